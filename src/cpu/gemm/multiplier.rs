//! The multiply-add of the narrow and the shallow kernel. It works on 32-bit words, so one kernel serves two element types.

use crate::cpu::num::Stored;
use crate::cpu::simd::{Isa, Simd};

/// Multiplies vectors of words, and adds the products to float32 sums.
pub(super) trait Multiplier: Copy {
    type Simd: Simd;

    fn simd(self) -> Self::Simd;
    fn add_products(self, a: Words<Self>, b: Words<Self>, sums: Words<Self>) -> Words<Self>;

    /// Rounds and stores a vector of sums.
    ///
    /// # Safety
    /// As for [`Simd::write`].
    #[inline(always)]
    unsafe fn write<E: Stored>(self, to: *mut E, sums: Words<Self>) {
        // SAFETY: guaranteed by the caller.
        unsafe { self.simd().write(to, sums) }
    }
}

/// A vector register of a [`Multiplier`].
pub(super) type Words<M> = <<M as Multiplier>::Simd as Simd>::Register;

/// A word is one float32 value.
#[derive(Clone, Copy)]
pub(super) struct Float32<S>(pub S);

impl<S: Simd> Multiplier for Float32<S> {
    type Simd = S;

    #[inline(always)]
    fn simd(self) -> S {
        self.0
    }

    #[inline(always)]
    fn add_products(self, a: S::Register, b: S::Register, sums: S::Register) -> S::Register {
        self.0.fma(a, b, sums)
    }
}

#[cfg(target_arch = "x86_64")]
pub(super) use x86::Avx512Bf16;

#[cfg(target_arch = "x86_64")]
mod x86 {
    use super::Multiplier;
    use crate::cpu::features::features;
    use crate::cpu::num::Stored;
    use crate::cpu::simd::{Avx512, Simd as _};
    use crate::tensor::DType;
    use std::arch::x86_64::{__m256bh, __m512, __m512bh, _mm512_cvtneps_pbh, _mm512_dpbf16_ps};
    use std::mem::transmute;

    /// AVX-512 BF16, which rounds to bfloat16 in one instruction. A word is two bfloat16 values with `PAIRS`, and else one
    /// float32 value. Subnormal bfloat16 values become zero, as in torch's matmul.
    #[derive(Clone, Copy)]
    pub(in crate::cpu::gemm) struct Avx512Bf16<const PAIRS: bool>(Avx512);

    impl<const PAIRS: bool> Avx512Bf16<PAIRS> {
        /// Intel's CPUs multiply pairs no faster than float32 values, so they have only the latter.
        pub fn new() -> Option<Self> {
            let pays = features().avx512_bf16 && !(PAIRS && features().intel);
            Avx512::new().filter(|_| pays).map(Avx512Bf16)
        }

        /// Runs `body`, an `#[inline(always)]` closure, compiled for these instructions.
        #[inline(always)]
        pub fn run(self, body: impl FnOnce()) {
            #[target_feature(enable = "avx512bf16,avx512bw,avx512dq,avx512vl")]
            fn compiled(body: impl FnOnce()) {
                body();
            }
            // SAFETY: `self` exists, so the processor has the instructions.
            unsafe { compiled(body) }
        }
    }

    impl<const PAIRS: bool> Multiplier for Avx512Bf16<PAIRS> {
        type Simd = Avx512;

        #[inline(always)]
        fn simd(self) -> Avx512 {
            self.0
        }

        #[inline(always)]
        fn add_products(self, a: __m512, b: __m512, sums: __m512) -> __m512 {
            if !PAIRS {
                return self.0.fma(a, b, sums);
            }
            // SAFETY: `self` exists, so the processor has the instruction. Both types are 512 arbitrary bits.
            unsafe {
                let a = transmute::<__m512, __m512bh>(a);
                let b = transmute::<__m512, __m512bh>(b);
                _mm512_dpbf16_ps(sums, a, b)
            }
        }

        #[inline(always)]
        unsafe fn write<E: Stored>(self, to: *mut E, sums: __m512) {
            // SAFETY: `self` exists, so the processor has the instruction. The caller guarantees 16 elements.
            unsafe {
                match E::DTYPE {
                    DType::BF16 => to
                        .cast::<__m256bh>()
                        .write_unaligned(_mm512_cvtneps_pbh(sums)),
                    _ => self.0.write(to, sums),
                }
            }
        }
    }
}

/// A [`Multiplier`] that is chosen at run time.
#[derive(Clone, Copy)]
pub(super) enum Instruction {
    Float32(Isa),
    #[cfg(target_arch = "x86_64")]
    Float32WithRounding(Avx512Bf16<false>),
    #[cfg(target_arch = "x86_64")]
    Bfloat16Pairs(Avx512Bf16<true>),
}

impl Instruction {
    /// The fastest one for float32 words.
    pub fn float32() -> Self {
        #[cfg(target_arch = "x86_64")]
        if let Some(multiplier) = Avx512Bf16::new() {
            return Instruction::Float32WithRounding(multiplier);
        }
        Instruction::Float32(Isa::fastest())
    }
}

/// Runs `$body` compiled for `$instruction`, with `$multiplier` bound to its [`Multiplier`].
macro_rules! with_multiplier {
    ($instruction:expr, $multiplier:ident => $body:expr) => {
        match $instruction {
            $crate::cpu::gemm::multiplier::Instruction::Float32(isa) => {
                $crate::cpu::simd::with_simd!(isa, simd => {
                    let $multiplier = $crate::cpu::gemm::multiplier::Float32(simd);
                    $body
                })
            }
            #[cfg(target_arch = "x86_64")]
            $crate::cpu::gemm::multiplier::Instruction::Float32WithRounding($multiplier) => {
                $multiplier.run(#[inline(always)] || $body)
            }
            #[cfg(target_arch = "x86_64")]
            $crate::cpu::gemm::multiplier::Instruction::Bfloat16Pairs($multiplier) => {
                $multiplier.run(#[inline(always)] || $body)
            }
        }
    };
}
pub(super) use with_multiplier;
