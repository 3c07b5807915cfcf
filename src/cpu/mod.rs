//! CPU kernels: dtype conversions, the float32 GEMM for low-rank matmuls, and the integer and AMX GEMMs for frozen weights.

mod aligned;
#[cfg(target_arch = "x86_64")]
pub mod amx;
pub mod attention;
#[cfg(feature = "extension")]
mod blas;
pub mod choice;
pub(crate) mod convert;
pub mod dense;
mod features;
pub(crate) mod few_rows;
pub mod gemm;
pub mod gguf;
pub(crate) mod grouped;
pub mod integer;
pub(crate) mod matrix;
pub mod num;
pub mod panels;
mod prefetcher;
mod q4k_dots;
pub mod quantized;
pub mod rows;
pub(crate) mod sampled;
pub mod scan;
pub mod segments;
pub mod simd;
mod table_blocks;
#[cfg(test)]
mod test_matrix;
pub mod weight;

pub use choice::torch_product_is_fast;
pub(crate) use choice::{
    own_thin_product_is_faster, torch_leaves_lanes_idle, torch_thin_product_is_faster,
};

use crate::error::{Error, Result};
use pulp::Arch;
use std::sync::atomic::AtomicU64;

/// The widest instruction set that this CPU has and that `ONEDNN_MAX_CPU_ISA` allows.
pub(crate) fn arch() -> Arch {
    match Arch::new() {
        #[cfg(target_arch = "x86_64")]
        Arch::V4(wide) if !features::features().avx512 => Arch::V3(*wide),
        widest => widest,
    }
}

/// The instruction set chosen at run time, for `doctor` and for benchmarks' headers.
pub fn instruction_set() -> &'static str {
    match arch() {
        #[cfg(target_arch = "x86_64")]
        Arch::V4(_) => "AVX-512",
        #[cfg(target_arch = "x86_64")]
        Arch::V3(_) => "AVX2 + FMA",
        #[cfg(target_arch = "aarch64")]
        Arch::Neon(_) => "NEON",
        _ => "scalar",
    }
}

/// Allocates `count` zeros. Returns an error instead of aborting if memory runs out.
pub(crate) fn zeros<T: Clone + Default>(op: &'static str, count: usize) -> Result<Vec<T>> {
    let mut out = room(op, count)?;
    out.resize(count, T::default());
    Ok(out)
}

/// An empty vector with room for `count` elements, or an error.
pub(crate) fn room<T>(op: &'static str, count: usize) -> Result<Vec<T>> {
    let mut out = Vec::new();
    out.try_reserve_exact(count).map_err(|_| Error::Internal {
        op,
        what: format!("no memory for {count} elements of an intermediate result"),
    })?;
    Ok(out)
}

/// Allocates `count` per-task sums, stored as float64 bits.
pub(crate) fn partial_sums(op: &'static str, count: usize) -> Result<Vec<AtomicU64>> {
    let zeros = zeros::<u64>(op, count)?;
    Ok(zeros.into_iter().map(AtomicU64::new).collect())
}

/// Runs `body` compiled for the best instruction set of this machine.
///
/// `body` must be an `#[inline(always)]` closure, or it may be compiled separately for the baseline instruction set.
/// It is `FnMut` for the same reason: calling a shared closure as `FnOnce` goes through a shim.
pub(crate) fn vectorized<R>(body: impl FnMut() -> R) -> R {
    struct Body<F>(F);
    impl<R, F: FnMut() -> R> pulp::WithSimd for Body<F> {
        type Output = R;
        #[inline(always)]
        fn with_simd<S: pulp::Simd>(mut self, _: S) -> R {
            (self.0)()
        }
    }
    arch().dispatch(Body(body))
}

/// Requests a cache line into the L2 cache.
#[inline(always)]
pub(crate) fn prefetch(address: *const u8) {
    // SAFETY: a prefetch may name any address.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T1 }>(address.cast());
        #[cfg(target_arch = "aarch64")]
        std::arch::asm!("prfm pldl2keep, [{}]", in(reg) address, options(readonly, nostack, preserves_flags));
    }
}

/// Requests a cache line into the L1 cache.
#[inline(always)]
pub(crate) fn prefetch_to_l1(address: *const u8) {
    // SAFETY: a prefetch may name any address.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
        #[cfg(target_arch = "aarch64")]
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(readonly, nostack, preserves_flags));
    }
}
