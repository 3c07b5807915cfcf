//! [`Simd`] for AVX2 and AVX-512.

use super::{MAX_WIDTH, Simd, transpose_by_zips};
use crate::cpu::features::features;
use crate::cpu::lanes::{self, LANES, Lanes};
use crate::cpu::num::Stored;
use crate::tensor::DType;
use pulp::x86::V4;
use std::arch::x86_64::*;

#[derive(Clone, Copy)]
pub struct Avx2(lanes::Avx2);

impl Avx2 {
    pub(super) fn new() -> Option<Self> {
        lanes::Avx2::new().map(Avx2)
    }

    /// Rounds to nearest even in the upper 16 bits of each lane. The lower 16 bits are unspecified.
    #[inline(always)]
    fn bfloat16_bits(self, a: __m256) -> __m256i {
        // SAFETY: `self` exists, so the processor has the instructions.
        unsafe {
            let bits = _mm256_castps_si256(a);
            let odd = _mm256_and_si256(_mm256_srli_epi32::<16>(bits), _mm256_set1_epi32(1));
            let rounded = _mm256_add_epi32(_mm256_add_epi32(bits, _mm256_set1_epi32(0x7fff)), odd);
            // A comparison's all-ones result is a NaN.
            let is_nan = _mm256_castps_si256(_mm256_cmp_ps::<_CMP_UNORD_Q>(a, a));
            _mm256_or_si256(rounded, is_nan)
        }
    }
}

/// Defines binary operations that are one AVX intrinsic.
macro_rules! binary_256 {
    ($($name:ident => $intrinsic:ident),*) => {$(
        #[inline(always)]
        fn $name(self, a: __m256, b: __m256) -> __m256 {
            unsafe { $intrinsic(a, b) }
        }
    )*};
}

// SAFETY of every block here: `self` exists, so the processor has the instructions; pointers are the callers'.
impl Simd for Avx2 {
    const WIDTH: usize = LANES;
    type Register = __m256;

    binary_256!(
        add => _mm256_add_ps, sub => _mm256_sub_ps, mul => _mm256_mul_ps, div => _mm256_div_ps, max => _mm256_max_ps
    );

    #[inline(always)]
    fn run(self, body: impl FnOnce()) {
        self.0.run(body);
    }

    #[inline(always)]
    unsafe fn read<E: Stored>(self, from: *const E) -> __m256 {
        unsafe { self.0.load(from) }
    }

    #[inline(always)]
    unsafe fn write<E: Stored>(self, to: *mut E, value: __m256) {
        unsafe {
            if E::DTYPE != DType::BF16 {
                return self.0.store(to, value);
            }
            let bits = _mm256_srli_epi32::<16>(self.bfloat16_bits(value));
            let high = _mm256_extracti128_si256::<1>(bits);
            let packed = _mm_packus_epi32(_mm256_castsi256_si128(bits), high);
            _mm_storeu_si128(to.cast(), packed);
        }
    }

    #[inline(always)]
    fn round<E: Stored>(self, a: __m256) -> __m256 {
        unsafe {
            match E::DTYPE {
                DType::BF16 => {
                    let upper = _mm256_set1_epi32(!0xffff);
                    _mm256_castsi256_ps(_mm256_and_si256(self.bfloat16_bits(a), upper))
                }
                DType::F16 => _mm256_cvtph_ps(_mm256_cvtps_ph::<_MM_FROUND_TO_NEAREST_INT>(a)),
                _ => a,
            }
        }
    }

    #[inline(always)]
    fn broadcast(self, value: f32) -> __m256 {
        self.0.splat(value)
    }

    #[inline(always)]
    fn fma(self, a: __m256, b: __m256, c: __m256) -> __m256 {
        self.0.fma(a, b, c)
    }

    #[inline(always)]
    fn if_negative(self, a: __m256, then: __m256, otherwise: __m256) -> __m256 {
        unsafe {
            let is_negative = _mm256_cmp_ps::<_CMP_LT_OQ>(a, _mm256_setzero_ps());
            _mm256_blendv_ps(otherwise, then, is_negative)
        }
    }

    #[inline(always)]
    fn shift_to_exponent(self, a: __m256) -> __m256 {
        unsafe { _mm256_castsi256_ps(_mm256_slli_epi32::<23>(_mm256_castps_si256(a))) }
    }

    #[inline(always)]
    fn transpose(self, rows: &mut [__m256; MAX_WIDTH]) {
        // Shuffles across 128-bit halves are slow, so each 4 x 4 quarter is transposed within its half, and moved once.
        let (mut upper, mut lower) = (*rows, *rows);
        lower.copy_within(4..8, 0);
        unsafe {
            for half in [&mut upper, &mut lower] {
                transpose_by_zips(
                    half,
                    4,
                    #[inline(always)]
                    |a, b| [_mm256_unpacklo_ps(a, b), _mm256_unpackhi_ps(a, b)],
                );
            }
            for row in 0..4 {
                rows[row] = _mm256_permute2f128_ps::<0x20>(upper[row], lower[row]);
                rows[row + 4] = _mm256_permute2f128_ps::<0x31>(upper[row], lower[row]);
            }
        }
    }
}

/// AVX-512, through the safe intrinsics of `pulp`.
#[derive(Clone, Copy)]
pub struct Avx512(V4);

impl Avx512 {
    pub(super) fn new() -> Option<Self> {
        V4::try_new().filter(|_| features().avx512).map(Avx512)
    }

    /// Rounds to nearest even in the upper 16 bits of each lane. The lower 16 bits are unspecified.
    #[inline(always)]
    fn bfloat16_bits(self, a: __m512) -> __m512i {
        let (f, bits) = (self.0.avx512f, bytemuck::cast(a));
        let odd = f._mm512_and_si512(f._mm512_srli_epi32::<16>(bits), f._mm512_set1_epi32(1));
        let half = f._mm512_add_epi32(f._mm512_set1_epi32(0x7fff), odd);
        let is_number = f._mm512_cmp_ps_mask::<_CMP_ORD_Q>(a, a);
        f._mm512_mask_add_epi32(f._mm512_set1_epi32(!0), is_number, bits, half)
    }

    #[inline(always)]
    fn float16_bits(self, a: __m512) -> __m256i {
        const NEAREST: i32 = _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC;
        self.0.avx512f._mm512_cvtps_ph::<NEAREST>(a)
    }
}

/// Defines binary operations that are one AVX-512 intrinsic.
macro_rules! binary_512 {
    ($($name:ident => $intrinsic:ident),*) => {$(
        #[inline(always)]
        fn $name(self, a: __m512, b: __m512) -> __m512 {
            self.0.avx512f.$intrinsic(a, b)
        }
    )*};
}

impl Simd for Avx512 {
    const WIDTH: usize = 16;
    type Register = __m512;

    binary_512!(
        add => _mm512_add_ps, sub => _mm512_sub_ps, mul => _mm512_mul_ps, div => _mm512_div_ps, max => _mm512_max_ps
    );

    #[inline(always)]
    fn run(self, body: impl FnOnce()) {
        self.0.vectorize(body);
    }

    #[inline(always)]
    unsafe fn read<E: Stored>(self, from: *const E) -> __m512 {
        const { assert!(matches!(E::DTYPE, DType::F32 | DType::BF16 | DType::F16)) };
        let f = self.0.avx512f;
        // SAFETY: each branch reads the 16 elements that the caller guarantees.
        unsafe {
            match E::DTYPE {
                DType::BF16 => {
                    let bits = f._mm512_cvtepu16_epi32(from.cast::<__m256i>().read_unaligned());
                    bytemuck::cast(f._mm512_slli_epi32::<16>(bits))
                }
                DType::F16 => f._mm512_cvtph_ps(from.cast::<__m256i>().read_unaligned()),
                _ => from.cast::<__m512>().read_unaligned(),
            }
        }
    }

    #[inline(always)]
    unsafe fn write<E: Stored>(self, to: *mut E, value: __m512) {
        const { assert!(matches!(E::DTYPE, DType::F32 | DType::BF16 | DType::F16)) };
        let f = self.0.avx512f;
        let halves = match E::DTYPE {
            DType::BF16 => {
                f._mm512_cvtepi32_epi16(f._mm512_srli_epi32::<16>(self.bfloat16_bits(value)))
            }
            DType::F16 => self.float16_bits(value),
            // SAFETY: the caller guarantees 16 elements of 4 bytes.
            _ => return unsafe { to.cast::<__m512>().write_unaligned(value) },
        };
        // SAFETY: the caller guarantees 16 elements of 2 bytes.
        unsafe { to.cast::<__m256i>().write_unaligned(halves) }
    }

    #[inline(always)]
    fn round<E: Stored>(self, a: __m512) -> __m512 {
        let f = self.0.avx512f;
        match E::DTYPE {
            DType::BF16 => {
                let upper = f._mm512_set1_epi32(!0xffff);
                bytemuck::cast(f._mm512_and_si512(self.bfloat16_bits(a), upper))
            }
            DType::F16 => f._mm512_cvtph_ps(self.float16_bits(a)),
            _ => a,
        }
    }

    #[inline(always)]
    fn broadcast(self, value: f32) -> __m512 {
        self.0.avx512f._mm512_set1_ps(value)
    }

    #[inline(always)]
    fn fma(self, a: __m512, b: __m512, c: __m512) -> __m512 {
        self.0.avx512f._mm512_fmadd_ps(a, b, c)
    }

    #[inline(always)]
    fn if_negative(self, a: __m512, then: __m512, otherwise: __m512) -> __m512 {
        let f = self.0.avx512f;
        let is_negative = f._mm512_cmp_ps_mask::<_CMP_LT_OQ>(a, f._mm512_setzero_ps());
        f._mm512_mask_blend_ps(is_negative, otherwise, then)
    }

    #[inline(always)]
    fn shift_to_exponent(self, a: __m512) -> __m512 {
        bytemuck::cast(self.0.avx512f._mm512_slli_epi32::<23>(bytemuck::cast(a)))
    }

    #[inline(always)]
    fn transpose(self, rows: &mut [__m512; MAX_WIDTH]) {
        const LOW: [i32; 16] = [0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23];
        let (f, low) = (self.0.avx512f, bytemuck::cast(LOW));
        let high = f._mm512_add_epi32(low, f._mm512_set1_epi32(8));
        transpose_by_zips(
            rows,
            Self::WIDTH,
            #[inline(always)]
            |a, b| {
                [
                    f._mm512_permutex2var_ps(a, low, b),
                    f._mm512_permutex2var_ps(a, high, b),
                ]
            },
        );
    }
}
