//! [`Simd`] for AVX2 and AVX-512.

use super::{LANES, Lanes, MAX_WIDTH, NIBBLES, NibbleTable, Simd, transpose_by_zips};
use crate::cpu::features::features;
use crate::cpu::num::Stored;
use crate::tensor::DType;
use pulp::x86::V4;
use std::arch::x86_64::*;

/// AVX2, FMA and F16C.
#[derive(Clone, Copy)]
pub struct Avx2(());

impl Avx2 {
    pub(crate) fn new() -> Option<Self> {
        let has_all = is_x86_feature_detected!("avx2")
            && is_x86_feature_detected!("fma")
            && is_x86_feature_detected!("f16c");
        has_all.then_some(Avx2(()))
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

    #[inline(always)]
    fn in_both_halves(self, bytes: &[u8; 16]) -> __m256i {
        // SAFETY: `self` exists, so the processor has the instructions.
        unsafe { _mm256_broadcastsi128_si256(_mm_loadu_si128(bytes.as_ptr().cast())) }
    }

    /// Looks up the low four bits of each byte. Vector `i` gets word `i` of the first half, and then that of the second half.
    #[inline(always)]
    fn values_of(self, codes: __m256i, table: &NibbleTable) -> [__m256; 4] {
        // SAFETY: `self` exists, so the processor has the instructions.
        unsafe {
            let codes = _mm256_and_si256(codes, _mm256_set1_epi8(15));
            let plane =
                |i: usize| _mm256_shuffle_epi8(self.in_both_halves(&table.planes[i]), codes);
            let (a, b, c, d) = (plane(0), plane(1), plane(2), plane(3));
            let low = [_mm256_unpacklo_epi8(a, b), _mm256_unpackhi_epi8(a, b)];
            let high = [_mm256_unpacklo_epi8(c, d), _mm256_unpackhi_epi8(c, d)];
            [
                _mm256_castsi256_ps(_mm256_unpacklo_epi16(low[0], high[0])),
                _mm256_castsi256_ps(_mm256_unpackhi_epi16(low[0], high[0])),
                _mm256_castsi256_ps(_mm256_unpacklo_epi16(low[1], high[1])),
                _mm256_castsi256_ps(_mm256_unpackhi_epi16(low[1], high[1])),
            ]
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
        #[target_feature(enable = "avx2,fma,f16c")]
        fn compiled(body: impl FnOnce()) {
            body();
        }
        unsafe { compiled(body) }
    }

    #[inline(always)]
    unsafe fn read<E: Stored>(self, from: *const E) -> __m256 {
        unsafe {
            match E::DTYPE {
                DType::F32 => _mm256_loadu_ps(from.cast()),
                DType::BF16 => {
                    let bits = _mm256_cvtepu16_epi32(_mm_loadu_si128(from.cast()));
                    _mm256_castsi256_ps(_mm256_slli_epi32::<16>(bits))
                }
                DType::F16 => _mm256_cvtph_ps(_mm_loadu_si128(from.cast())),
                _ => {
                    let wide: [f32; LANES] =
                        std::array::from_fn(|i| from.add(i).read_unaligned().widen());
                    _mm256_loadu_ps(wide.as_ptr())
                }
            }
        }
    }

    #[inline(always)]
    unsafe fn write<E: Stored>(self, to: *mut E, value: __m256) {
        unsafe {
            const { assert!(matches!(E::DTYPE, DType::F32 | DType::BF16 | DType::F16)) };
            let halves = match E::DTYPE {
                DType::BF16 => {
                    let bits = _mm256_srli_epi32::<16>(self.bfloat16_bits(value));
                    let high = _mm256_extracti128_si256::<1>(bits);
                    _mm_packus_epi32(_mm256_castsi256_si128(bits), high)
                }
                DType::F16 => _mm256_cvtps_ph::<_MM_FROUND_TO_NEAREST_INT>(value),
                _ => return _mm256_storeu_ps(to.cast(), value),
            };
            _mm_storeu_si128(to.cast(), halves);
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
        unsafe { _mm256_set1_ps(value) }
    }

    #[inline(always)]
    fn fma(self, a: __m256, b: __m256, c: __m256) -> __m256 {
        unsafe { _mm256_fmadd_ps(a, b, c) }
    }

    #[inline(always)]
    fn nonzero(self, a: __m256) -> u32 {
        unsafe { _mm256_movemask_ps(_mm256_cmp_ps::<_CMP_NEQ_UQ>(a, _mm256_setzero_ps())) as u32 }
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
    fn sums(self, [a, b, c, d]: [__m256; 4]) -> [f32; 4] {
        let mut out = [0.0; 4];
        unsafe {
            let halves = _mm256_hadd_ps(_mm256_hadd_ps(a, b), _mm256_hadd_ps(c, d));
            let (low, high) = (
                _mm256_castps256_ps128(halves),
                _mm256_extractf128_ps::<1>(halves),
            );
            _mm_storeu_ps(out.as_mut_ptr(), _mm_add_ps(low, high));
        }
        out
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

    #[inline(always)]
    fn look_up(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [__m256; 4] {
        unsafe {
            let order = _mm256_setr_epi32(0, 2, 0, 2, 1, 3, 1, 3);
            let words = _mm256_castps_si256(_mm256_permutevar_ps(
                _mm256_castsi256_ps(self.in_both_halves(bytes)),
                order,
            ));
            let shifts = _mm256_setr_epi32(0, 0, 4, 4, 0, 0, 4, 4);
            self.values_of(_mm256_srlv_epi32(words, shifts), table)
        }
    }
}

// SAFETY of every block here: `self` exists, so the processor has the instructions; pointers are the callers'.
impl Lanes for Avx2 {
    #[inline(always)]
    fn decode_nibbles(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [__m256; 4] {
        unsafe {
            // One source byte per 16-bit word, in the order that the in-lane unpacking below turns into 0, 1, 2, ...
            const Z: i16 = i16::MIN;
            #[rustfmt::skip]
            let order = _mm256_setr_epi16(
                Z, Z | 1, Z | 4, Z | 5, Z | 8, Z | 9, Z | 12, Z | 13,
                Z | 2, Z | 3, Z | 6, Z | 7, Z | 10, Z | 11, Z | 14, Z | 15,
            );
            let words = _mm256_shuffle_epi8(self.in_both_halves(bytes), order);
            let codes =
                _mm256_or_si256(_mm256_srli_epi16::<4>(words), _mm256_slli_epi16::<8>(words));
            self.values_of(codes, table)
        }
    }

    #[inline(always)]
    fn split_bfloat16(self, pairs: __m256) -> [__m256; 2] {
        unsafe {
            let bits = _mm256_castps_si256(pairs);
            [
                _mm256_castsi256_ps(_mm256_slli_epi32::<16>(bits)),
                _mm256_castsi256_ps(_mm256_and_si256(bits, _mm256_set1_epi32(!0xffff))),
            ]
        }
    }

    #[inline(always)]
    unsafe fn load_columns(self, from: *const f32, stride: isize) -> [__m256; 4] {
        unsafe {
            let row = |i: usize| from.byte_offset(i as isize * stride);
            let mut r = [_mm256_setzero_ps(); 4];
            for (i, r) in r.iter_mut().enumerate() {
                *r = _mm256_loadu2_m128(row(i + 4), row(i));
            }
            let (a, b) = (
                _mm256_unpacklo_ps(r[0], r[1]),
                _mm256_unpacklo_ps(r[2], r[3]),
            );
            let (c, d) = (
                _mm256_unpackhi_ps(r[0], r[1]),
                _mm256_unpackhi_ps(r[2], r[3]),
            );
            [
                _mm256_shuffle_ps::<0x44>(a, b),
                _mm256_shuffle_ps::<0xee>(a, b),
                _mm256_shuffle_ps::<0x44>(c, d),
                _mm256_shuffle_ps::<0xee>(c, d),
            ]
        }
    }
}

/// AVX-512, through the safe intrinsics of `pulp`.
#[derive(Clone, Copy)]
pub struct Avx512(V4);

impl Avx512 {
    pub(crate) fn new() -> Option<Self> {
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
    const REGISTERS: usize = 32;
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
    fn nonzero(self, a: __m512) -> u32 {
        let f = self.0.avx512f;
        f._mm512_cmp_ps_mask::<_CMP_NEQ_UQ>(a, f._mm512_setzero_ps())
            .into()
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
    fn sums(self, [a, b, c, d]: [__m512; 4]) -> [f32; 4] {
        // Two rounds leave a partial sum of each vector in every 128-bit quarter.
        let f = self.0.avx512f;
        let ab = self.add(f._mm512_unpacklo_ps(a, b), f._mm512_unpackhi_ps(a, b));
        let cd = self.add(f._mm512_unpacklo_ps(c, d), f._mm512_unpackhi_ps(c, d));
        let quarters = self.add(
            f._mm512_shuffle_ps::<0x44>(ab, cd),
            f._mm512_shuffle_ps::<0xee>(ab, cd),
        );

        let [low, high]: [__m256; 2] = bytemuck::cast(quarters);
        let [low, high]: [__m128; 2] = bytemuck::cast(self.0.avx._mm256_add_ps(low, high));
        bytemuck::cast(self.0.sse._mm_add_ps(low, high))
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

    #[inline(always)]
    fn look_up(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [__m512; 4] {
        // A permutation reads only the lowest four bits of an index.
        let (f, values) = (self.0.avx512f, bytemuck::cast(*table.values()));
        let codes = f._mm512_cvtepu8_epi32(bytemuck::cast(*bytes));
        let low = f._mm512_permutexvar_ps(codes, values);
        let high = f._mm512_permutexvar_ps(f._mm512_srli_epi32::<4>(codes), values);
        [low, high, low, high]
    }
}

/// Turns 16 consecutive rows of `N` words into `N` columns, by repeatedly separating the even words from the odd ones.
#[inline]
#[target_feature(enable = "avx512f")]
pub(crate) fn transpose_words<const N: usize>(mut vectors: [__m512i; N]) -> [__m512i; N] {
    let even = _mm512_setr_epi32(0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22, 24, 26, 28, 30);
    let odd = _mm512_add_epi32(even, _mm512_set1_epi32(1));
    for _ in 0..N.ilog2() {
        let from = vectors;
        for i in 0..N / 2 {
            vectors[i] = _mm512_permutex2var_epi32(from[2 * i], even, from[2 * i + 1]);
            vectors[i + N / 2] = _mm512_permutex2var_epi32(from[2 * i], odd, from[2 * i + 1]);
        }
    }
    vectors
}
