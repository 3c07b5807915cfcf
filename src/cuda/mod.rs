//! The CUDA backend: selects the kernel, grid and parameters for each operation.
//!
//! | module | contents |
//! | --- | --- |
//! | [`lora`] | lora_linear, lora_delta, lora_shrink, lora_expand_, lora_backward |
//! | [`experts`] | lora_experts and its gradients |
//! | `row_weights` | per-row adapter weights, applied between the two matmuls |
//! | [`buffer`] | sideband_accumulate_, sideband_stats, sideband_drain_, buffer_variance |
//! | [`wire`] | wire_pack, wire_unpack |
//! | [`sparse`] | sparse_pack, sparse_add_ |
//! | [`gated`], [`rope`], [`softmax_gradient`] | the operators of a decoder layer with these names |
//! | [`decode_blocks`] | the blocks of GGUF as a dense tensor |
//! | [`int8`] | the operands and the matmul of a frozen weight in int8 |
//! | [`params`] | shared kernel parameter structs |
//! | [`plan`] | the launches of a layer, recorded instead of run |
//! | [`tile`] | the block sizes, read from `kernels/` at build time |
//! | `driver` | feature `cuda`: the fatbin, the driver API, torch's stream |
//!
//! Only `driver` calls CUDA. The rest targets the [`Machine`] trait, implemented by the driver in the Python extension
//! and by the CPU executor in `tests/kernels/executor.rs`, so tests without a GPU exercise the same launch code.
//!
//! Nothing here allocates or frees PyTorch memory, synchronizes, or copies to the device. Parameters are passed by
//! value with the launch, so calls can be captured in a CUDA graph.

pub mod buffer;
pub mod decode_blocks;
pub mod experts;
pub mod gated;
pub mod int8;
pub mod lora;
pub mod params;
pub mod plan;
pub mod rope;
mod row_weights;
pub mod softmax_gradient;
pub mod sparse;
pub mod wire;

#[cfg(feature = "cuda")]
pub mod driver;

/// Block sizes, generated from the kernel sources.
pub mod tile {
    include!(concat!(env!("OUT_DIR"), "/tile.rs"));
}

use crate::error::{Error, Result};
use crate::refuse;
use crate::tensor::{DType, DenseProduct};
use params::{TensorMap, Tiled};
use std::ffi::c_void;

/// One kernel launch.
pub struct Launch<'a> {
    pub kernel: &'a str,
    pub grid: [usize; 3],
    pub threads: usize,
    /// Bytes of dynamic shared memory.
    pub shared: usize,
    /// The kernel's only parameter.
    pub params: *const c_void,
    pub params_bytes: usize,
}

/// The device interface that operations launch on. The launches of one call run in order.
pub trait Machine {
    /// # Safety
    /// The parameters are those of this kernel, and every address in them is valid for it until it has run.
    unsafe fn launch(&self, op: &'static str, launch: &Launch<'_>) -> Result<()>;
    /// Allocates 16-byte-aligned device memory that stays valid until this call's launches have run.
    fn scratch(&self, op: &'static str, bytes: usize) -> Result<*mut c_void>;
    /// Returns the number of SMs.
    fn processors(&self) -> usize;
    /// Returns the bytes of shared memory per SM.
    fn shared_memory(&self) -> usize;
    /// Runs the vendor GEMM; see [`crate::cpu::dense::dense_product`].
    fn dense_product(&self, op: &'static str, product: &DenseProduct) -> Result<()>;
    /// Describes a tensor to the copy engine of sm_90. Only a real device has one.
    fn tensor_map(&self, op: &'static str, _tiled: &Tiled<'_>) -> Result<TensorMap> {
        refuse!(op, "this machine cannot copy tiles as sm_90 does")
    }
}

/// Launches `kernel` with `params`, unless the grid is empty.
///
/// # Safety
/// As [`Machine::launch`]: `P` is the struct that `kernel` takes.
unsafe fn launch<P>(
    machine: &dyn Machine,
    op: &'static str,
    kernel: &str,
    grid: [usize; 3],
    threads: usize,
    shared: usize,
    params: &P,
) -> Result<()> {
    if grid.contains(&0) {
        return Ok(());
    }
    if grid[0] > i32::MAX as usize || grid[1] > 65535 || grid[2] > 65535 {
        refuse!(
            op,
            "the tensors are too large for one launch of {kernel}: its grid would be {grid:?}"
        );
    }
    let launch = Launch {
        kernel,
        grid,
        threads,
        shared,
        params: std::ptr::from_ref(params).cast(),
        params_bytes: size_of::<P>(),
    };
    // SAFETY: guaranteed by the caller.
    unsafe { machine.launch(op, &launch) }
}

/// Returns the dtype's suffix in kernel names.
fn name(op: &'static str, dtype: DType) -> Result<&'static str> {
    match dtype {
        DType::BF16 => Ok("bf16"),
        DType::F16 => Ok("f16"),
        DType::F32 => Ok("f32"),
        DType::F64 => Ok("f64"),
        other => Err(Error::Internal {
            op,
            what: format!("no kernel for {other}"),
        }),
    }
}

/// Returns the names of all kernels that this module can launch.
pub fn kernel_names() -> Vec<String> {
    let mut names = lora::kernel_names();
    names.extend(experts::kernel_names());
    names.extend(row_weights::kernel_names());
    names.extend(buffer::kernel_names());
    names.extend(wire::kernel_names());
    names.extend(sparse::kernel_names());
    names.extend(int8::kernel_names());
    let of_decoder = ["gated", "gated_backward", "rope", "softmax_gradient"];
    for stem in of_decoder.into_iter().chain(["decode_blocks"]) {
        names.extend(["bf16", "f16", "f32"].map(|dtype| format!("tsugi_{stem}_{dtype}")));
    }
    names
}
