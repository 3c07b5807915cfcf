//! The instructions that make words and multiply them.

use crate::cpu::simd::{Avx2, Avx512, Simd, Vector};
use bytemuck::cast;
use std::arch::x86_64::*;
use std::mem::transmute;

/// The operations of one format and instruction set. A value of such a type proves that the CPU supports them.
pub(in crate::cpu::attention) trait Words: Copy {
    type Simd: Simd;
    const IS_INTEGER: bool;

    fn simd(self) -> Self::Simd;

    /// Runs `body`, an `#[inline(always)]` closure, compiled for these instructions.
    fn run(self, body: impl FnOnce());

    /// Rounds two vectors. Word `i` gets lane `i` of each.
    fn pair_lanes(
        self,
        first: Vector<Self::Simd>,
        second: Vector<Self::Simd>,
    ) -> Vector<Self::Simd>;

    /// Rounds two vectors, and keeps the order of their values.
    fn pair_neighbors(
        self,
        first: Vector<Self::Simd>,
        second: Vector<Self::Simd>,
    ) -> Vector<Self::Simd>;

    /// Adds the dot product of the words in each lane to its sum. In both formats, a sum without bits is zero.
    fn add_dots(self, sums: Register<Self>, a: Register<Self>, b: Register<Self>)
    -> Register<Self>;

    fn to_float(self, sums: Register<Self>) -> Register<Self>;
}

pub(super) type Register<W> = <<W as Words>::Simd as Simd>::Register;

/// Defines a function that calls its closure with these target features.
macro_rules! run_with {
    ($features:literal, $body:expr) => {{
        #[target_feature(enable = $features)]
        fn compiled(body: impl FnOnce()) {
            body();
        }
        // SAFETY: the caller's `self` exists, so the processor has the instructions.
        unsafe { compiled($body) }
    }};
}

/// AVX-512 BF16. Subnormal values become zero, as in torch's matmul.
#[derive(Clone, Copy)]
pub struct Bfloat16(pub(super) Avx512);

// SAFETY of every block here: `self` exists, so the processor has the instructions. All types are 512 arbitrary bits.
impl Words for Bfloat16 {
    type Simd = Avx512;
    const IS_INTEGER: bool = false;

    #[inline(always)]
    fn simd(self) -> Avx512 {
        self.0
    }

    #[inline(always)]
    fn run(self, body: impl FnOnce()) {
        run_with!("avx512bf16,avx512bw,avx512dq,avx512vl", body);
    }

    #[inline(always)]
    fn pair_lanes(self, first: Vector<Avx512>, second: Vector<Avx512>) -> Vector<Avx512> {
        const ORDER: [u16; 32] = [
            0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23, 8, 24, 9, 25, 10, 26, 11, 27,
            12, 28, 13, 29, 14, 30, 15, 31,
        ];
        let values = cast(self.pair_neighbors(first, second).register());
        first.with(cast(unsafe {
            _mm512_permutexvar_epi16(cast(ORDER), values)
        }))
    }

    #[inline(always)]
    fn pair_neighbors(self, first: Vector<Avx512>, second: Vector<Avx512>) -> Vector<Avx512> {
        unsafe {
            let values = _mm512_cvtne2ps_pbh(second.register(), first.register());
            first.with(transmute::<__m512bh, __m512>(values))
        }
    }

    #[inline(always)]
    fn add_dots(self, sums: __m512, a: __m512, b: __m512) -> __m512 {
        unsafe {
            let a = transmute::<__m512, __m512bh>(a);
            let b = transmute::<__m512, __m512bh>(b);
            _mm512_dpbf16_ps(sums, a, b)
        }
    }

    #[inline(always)]
    fn to_float(self, sums: __m512) -> __m512 {
        sums
    }
}

/// int16 on vectors of this width. Without VNNI, a dot product takes a second instruction for the addition.
#[derive(Clone, Copy)]
pub struct Int16<S, const VNNI: bool>(pub(super) S);

// SAFETY of every block here: `self` exists, so the processor has the instructions.
impl<const VNNI: bool> Words for Int16<Avx512, VNNI> {
    type Simd = Avx512;
    const IS_INTEGER: bool = true;

    #[inline(always)]
    fn simd(self) -> Avx512 {
        self.0
    }

    #[inline(always)]
    fn run(self, body: impl FnOnce()) {
        match VNNI {
            true => run_with!("avx512vnni,avx512bw,avx512dq,avx512vl", body),
            false => self.0.run(body),
        }
    }

    #[inline(always)]
    fn pair_lanes(self, first: Vector<Avx512>, second: Vector<Avx512>) -> Vector<Avx512> {
        unsafe {
            let low = _mm512_cvtps_epi32(first.register());
            let high = _mm512_slli_epi32::<16>(_mm512_cvtps_epi32(second.register()));
            first.with(cast(_mm512_mask_blend_epi16(0xaaaa_aaaa, low, high)))
        }
    }

    #[inline(always)]
    fn pair_neighbors(self, first: Vector<Avx512>, second: Vector<Avx512>) -> Vector<Avx512> {
        unsafe {
            let low = _mm512_cvtps_epi32(first.register());
            let high = _mm512_cvtps_epi32(second.register());
            // Packing alternates between four values of each vector.
            let order = _mm512_setr_epi64(0, 2, 4, 6, 1, 3, 5, 7);
            first.with(cast(_mm512_permutexvar_epi64(
                order,
                _mm512_packs_epi32(low, high),
            )))
        }
    }

    #[inline(always)]
    fn add_dots(self, sums: __m512, a: __m512, b: __m512) -> __m512 {
        let (sums, a, b) = (cast(sums), cast(a), cast(b));
        cast(match VNNI {
            true => unsafe { _mm512_dpwssd_epi32(sums, a, b) },
            false => unsafe { _mm512_add_epi32(sums, _mm512_madd_epi16(a, b)) },
        })
    }

    #[inline(always)]
    fn to_float(self, sums: __m512) -> __m512 {
        unsafe { _mm512_cvtepi32_ps(cast(sums)) }
    }
}

// SAFETY of every block here: `self` exists, so the processor has the instructions.
impl<const VNNI: bool> Words for Int16<Avx2, VNNI> {
    type Simd = Avx2;
    const IS_INTEGER: bool = true;

    #[inline(always)]
    fn simd(self) -> Avx2 {
        self.0
    }

    #[inline(always)]
    fn run(self, body: impl FnOnce()) {
        match VNNI {
            true => run_with!("avxvnni,avx2,fma,f16c", body),
            false => self.0.run(body),
        }
    }

    #[inline(always)]
    fn pair_lanes(self, first: Vector<Avx2>, second: Vector<Avx2>) -> Vector<Avx2> {
        unsafe {
            let low = _mm256_cvtps_epi32(first.register());
            let high = _mm256_slli_epi32::<16>(_mm256_cvtps_epi32(second.register()));
            first.with(cast(_mm256_blend_epi16::<0xaa>(low, high)))
        }
    }

    #[inline(always)]
    fn pair_neighbors(self, first: Vector<Avx2>, second: Vector<Avx2>) -> Vector<Avx2> {
        unsafe {
            let low = _mm256_cvtps_epi32(first.register());
            let high = _mm256_cvtps_epi32(second.register());
            // Packing alternates between four values of each vector.
            first.with(cast(_mm256_permute4x64_epi64::<0b11_01_10_00>(
                _mm256_packs_epi32(low, high),
            )))
        }
    }

    #[inline(always)]
    fn add_dots(self, sums: __m256, a: __m256, b: __m256) -> __m256 {
        let (sums, a, b) = (cast(sums), cast(a), cast(b));
        cast(match VNNI {
            true => unsafe { _mm256_dpwssd_avx_epi32(sums, a, b) },
            false => unsafe { _mm256_add_epi32(sums, _mm256_madd_epi16(a, b)) },
        })
    }

    #[inline(always)]
    fn to_float(self, sums: __m256) -> __m256 {
        unsafe { _mm256_cvtepi32_ps(cast(sums)) }
    }
}
