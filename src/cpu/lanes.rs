//! An eight-lane float32 vector abstraction for the few-row kernels.
//!
//! `pulp` lacks the vector loads of 16-bit types that they need. The kernels are memory-bound, so eight lanes are
//! enough for wider instruction sets too.

use super::num::Stored;

pub(super) const LANES: usize = 8;

/// 4-bit codes that are decoded at once.
pub(super) const NIBBLES: usize = 32;

/// The values of the 16 codes of a 4-bit format.
#[derive(Clone, Copy)]
pub struct NibbleTable {
    values: [f32; 16],
    /// Byte `i` of every value, for byte shuffles.
    #[cfg_attr(
        not(any(target_arch = "x86_64", target_arch = "aarch64")),
        allow(dead_code)
    )]
    planes: [[u8; 16]; 4],
}

impl NibbleTable {
    pub fn new(values: [f32; 16]) -> Self {
        let planes = std::array::from_fn(|i| values.map(|value| value.to_le_bytes()[i]));
        NibbleTable { values, planes }
    }

    /// The value of code number `index` in `bytes`, where the high half of a byte comes first.
    #[inline(always)]
    pub(super) fn get(&self, bytes: &[u8], index: usize) -> f32 {
        self.values[usize::from(bytes[index / 2] >> (4 - index % 2 * 4) & 15)]
    }
}

pub(super) trait Lanes: Copy {
    type Vector: Copy;
    fn splat(self, value: f32) -> Self::Vector;
    /// a b + c
    fn fma(self, a: Self::Vector, b: Self::Vector, c: Self::Vector) -> Self::Vector;
    /// The sum of each vector's lanes.
    fn sums(self, vectors: [Self::Vector; 4]) -> [f32; 4];
    /// # Safety
    /// `from` points to eight elements, at any address.
    unsafe fn load<E: Stored>(self, from: *const E) -> Self::Vector;
    /// # Safety
    /// `to` points to eight elements that this thread may write.
    unsafe fn store<E: Stored>(self, to: *mut E, value: Self::Vector);
    /// The columns of a matrix of eight rows and four columns.
    ///
    /// # Safety
    /// `from` points to such a matrix, at any address, whose rows are `stride` bytes apart.
    #[inline(always)]
    unsafe fn load_columns(self, from: *const f32, stride: isize) -> [Self::Vector; 4] {
        // SAFETY: guaranteed by the caller.
        std::array::from_fn(|j| unsafe {
            let cell = |i: usize| {
                from.byte_offset(i as isize * stride)
                    .add(j)
                    .read_unaligned()
            };
            self.load(std::array::from_fn::<f32, LANES, _>(cell).as_ptr())
        })
    }
    /// The first and the second value of each lane, whose bits are two bfloat16 values.
    #[inline(always)]
    fn split_bfloat16(self, pairs: Self::Vector) -> [Self::Vector; 2] {
        let mut bits = [0u32; LANES];
        // SAFETY: all arrays have eight elements of four bytes.
        unsafe {
            self.store(bits.as_mut_ptr().cast::<f32>(), pairs);
            [bits.map(|bits| bits << 16), bits.map(|bits| bits & !0xffff)]
                .map(|bits| self.load(bits.as_ptr().cast::<f32>()))
        }
    }
    /// a b
    fn mul(self, a: Self::Vector, b: Self::Vector) -> Self::Vector;
    /// The values of `NIBBLES` consecutive codes.
    fn decode_nibbles(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [Self::Vector; 4];
}

/// Returns the result of `$generic`, called with the best [`Lanes`] of this CPU.
macro_rules! on_lanes {
    ($generic:ident($($argument:expr),*)) => {{
        #[cfg(target_arch = "x86_64")]
        if let Some(lanes) = $crate::cpu::lanes::Avx2::new() {
            return lanes.run(
                #[inline(always)]
                || $generic(lanes, $($argument),*),
            );
        }
        #[cfg(target_arch = "aarch64")]
        if let Some(lanes) = $crate::cpu::lanes::Neon::new() {
            return $generic(lanes, $($argument),*);
        }
        $generic($crate::cpu::lanes::Portable, $($argument),*)
    }};
}
pub(super) use on_lanes;

/// The portable implementation.
#[derive(Clone, Copy)]
pub(super) struct Portable;

impl Lanes for Portable {
    type Vector = [f32; LANES];

    #[inline(always)]
    fn splat(self, value: f32) -> Self::Vector {
        [value; LANES]
    }

    #[inline(always)]
    fn fma(self, a: Self::Vector, b: Self::Vector, c: Self::Vector) -> Self::Vector {
        std::array::from_fn(|i| a[i] * b[i] + c[i])
    }

    #[inline(always)]
    fn mul(self, a: Self::Vector, b: Self::Vector) -> Self::Vector {
        std::array::from_fn(|i| a[i] * b[i])
    }

    #[inline(always)]
    fn decode_nibbles(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [Self::Vector; 4] {
        std::array::from_fn(|v| std::array::from_fn(|i| table.get(bytes, v * LANES + i)))
    }

    #[inline(always)]
    fn sums(self, vectors: [Self::Vector; 4]) -> [f32; 4] {
        vectors.map(|v| ((v[0] + v[1]) + (v[2] + v[3])) + ((v[4] + v[5]) + (v[6] + v[7])))
    }

    #[inline(always)]
    unsafe fn load<E: Stored>(self, from: *const E) -> Self::Vector {
        // SAFETY: guaranteed by the caller.
        std::array::from_fn(|i| unsafe { from.add(i).read_unaligned() }.widen())
    }

    #[inline(always)]
    unsafe fn store<E: Stored>(self, to: *mut E, value: Self::Vector) {
        for (i, value) in value.into_iter().enumerate() {
            // SAFETY: guaranteed by the caller.
            unsafe { to.add(i).write(E::narrow(value)) };
        }
    }
}

#[cfg(target_arch = "aarch64")]
pub(super) use arm::Neon;
#[cfg(target_arch = "x86_64")]
pub(super) use x86::Avx2;

#[cfg(target_arch = "x86_64")]
mod x86 {
    use super::{LANES, Lanes, NIBBLES, NibbleTable, Stored};
    use crate::tensor::DType;
    use std::arch::x86_64::*;

    /// AVX2, FMA and F16C. A value of this type proves that the CPU supports them.
    #[derive(Clone, Copy)]
    pub(in crate::cpu) struct Avx2(());

    impl Avx2 {
        pub fn new() -> Option<Self> {
            let has_all = is_x86_feature_detected!("avx2")
                && is_x86_feature_detected!("fma")
                && is_x86_feature_detected!("f16c");
            has_all.then_some(Avx2(()))
        }

        /// Runs `body`, an `#[inline(always)]` closure, compiled for these instructions.
        #[inline(always)]
        pub fn run(self, body: impl FnOnce()) {
            #[target_feature(enable = "avx2,fma,f16c")]
            fn compiled(body: impl FnOnce()) {
                body();
            }
            // SAFETY: `self` exists, so the processor has the instructions.
            unsafe { compiled(body) }
        }
    }

    // SAFETY of every block below: `self` exists, so the processor has the instructions; pointers are the callers'.
    impl Lanes for Avx2 {
        type Vector = __m256;

        #[inline(always)]
        fn splat(self, value: f32) -> __m256 {
            unsafe { _mm256_set1_ps(value) }
        }

        #[inline(always)]
        fn fma(self, a: __m256, b: __m256, c: __m256) -> __m256 {
            unsafe { _mm256_fmadd_ps(a, b, c) }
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
        fn mul(self, a: __m256, b: __m256) -> __m256 {
            unsafe { _mm256_mul_ps(a, b) }
        }

        #[inline(always)]
        fn decode_nibbles(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [__m256; 4] {
            unsafe {
                let both = |bytes: &[u8; 16]| {
                    _mm256_broadcastsi128_si256(_mm_loadu_si128(bytes.as_ptr().cast()))
                };
                // One source byte per 16-bit word, in the order that the in-lane unpacking below turns into 0, 1, 2, ...
                const Z: i16 = i16::MIN;
                #[rustfmt::skip]
                let order = _mm256_setr_epi16(
                    Z, Z | 1, Z | 4, Z | 5, Z | 8, Z | 9, Z | 12, Z | 13,
                    Z | 2, Z | 3, Z | 6, Z | 7, Z | 10, Z | 11, Z | 14, Z | 15,
                );
                let words = _mm256_shuffle_epi8(both(bytes), order);
                let codes =
                    _mm256_or_si256(_mm256_srli_epi16::<4>(words), _mm256_slli_epi16::<8>(words));
                let codes = _mm256_and_si256(codes, _mm256_set1_epi8(15));
                let plane = |i: usize| _mm256_shuffle_epi8(both(&table.planes[i]), codes);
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

        #[inline(always)]
        unsafe fn load<E: Stored>(self, from: *const E) -> __m256 {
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

        #[inline(always)]
        unsafe fn store<E: Stored>(self, to: *mut E, value: __m256) {
            unsafe {
                match E::DTYPE {
                    DType::F32 => _mm256_storeu_ps(to.cast(), value),
                    DType::F16 => {
                        let half = _mm256_cvtps_ph::<_MM_FROUND_TO_NEAREST_INT>(value);
                        _mm_storeu_si128(to.cast(), half);
                    }
                    _ => {
                        let mut wide = [0.0f32; LANES];
                        _mm256_storeu_ps(wide.as_mut_ptr(), value);
                        to.cast::<[E; LANES]>().write_unaligned(wide.map(E::narrow));
                    }
                }
            }
        }
    }
}

#[cfg(target_arch = "aarch64")]
mod arm {
    use super::{LANES, Lanes, NIBBLES, NibbleTable, Stored};
    use crate::tensor::DType;
    use std::arch::{aarch64::*, asm};

    /// NEON, with two registers per vector. A value of this type proves that the CPU supports it.
    #[derive(Clone, Copy)]
    pub(in crate::cpu) struct Neon(());

    impl Neon {
        pub fn new() -> Option<Self> {
            cfg!(target_feature = "neon").then_some(Neon(()))
        }
    }

    // SAFETY of every block below: `self` exists, so the processor has the instructions; pointers are the callers'.
    // The float16 conversions are assembly because their intrinsics need Rust 1.94.
    impl Lanes for Neon {
        type Vector = [float32x4_t; 2];

        #[inline(always)]
        fn splat(self, value: f32) -> Self::Vector {
            unsafe { [vdupq_n_f32(value); 2] }
        }

        #[inline(always)]
        fn fma(self, a: Self::Vector, b: Self::Vector, c: Self::Vector) -> Self::Vector {
            unsafe { [vfmaq_f32(c[0], a[0], b[0]), vfmaq_f32(c[1], a[1], b[1])] }
        }

        #[inline(always)]
        fn sums(self, [a, b, c, d]: [Self::Vector; 4]) -> [f32; 4] {
            unsafe {
                let pairs = |[low, high]: Self::Vector| vpaddq_f32(low, high);
                let halves = [pairs([pairs(a), pairs(b)]), pairs([pairs(c), pairs(d)])];
                std::mem::transmute::<float32x4_t, [f32; 4]>(pairs(halves))
            }
        }

        #[inline(always)]
        fn mul(self, a: Self::Vector, b: Self::Vector) -> Self::Vector {
            unsafe { [vmulq_f32(a[0], b[0]), vmulq_f32(a[1], b[1])] }
        }

        #[inline(always)]
        fn decode_nibbles(
            self,
            bytes: &[u8; NIBBLES / 2],
            table: &NibbleTable,
        ) -> [Self::Vector; 4] {
            unsafe {
                // Look up each byte of 16 values, then interleave the bytes.
                let decode = |codes: uint8x16_t| {
                    let plane = |i: usize| vqtbl1q_u8(vld1q_u8(table.planes[i].as_ptr()), codes);
                    let (low, high) = (vzipq_u8(plane(0), plane(1)), vzipq_u8(plane(2), plane(3)));
                    let values = |low, high| {
                        let words =
                            vzipq_u16(vreinterpretq_u16_u8(low), vreinterpretq_u16_u8(high));
                        [
                            vreinterpretq_f32_u16(words.0),
                            vreinterpretq_f32_u16(words.1),
                        ]
                    };
                    [values(low.0, high.0), values(low.1, high.1)]
                };
                let bytes = vld1q_u8(bytes.as_ptr());
                let codes = vzipq_u8(vshrq_n_u8::<4>(bytes), vandq_u8(bytes, vdupq_n_u8(15)));
                let ([a, b], [c, d]) = (decode(codes.0), decode(codes.1));
                [a, b, c, d]
            }
        }

        #[inline(always)]
        unsafe fn load<E: Stored>(self, from: *const E) -> Self::Vector {
            unsafe {
                match E::DTYPE {
                    DType::F32 => from.cast::<Self::Vector>().read_unaligned(),
                    DType::BF16 => {
                        let bits = from.cast::<uint16x8_t>().read_unaligned();
                        [
                            vreinterpretq_f32_u32(vshll_n_u16::<16>(vget_low_u16(bits))),
                            vreinterpretq_f32_u32(vshll_high_n_u16::<16>(bits)),
                        ]
                    }
                    DType::F16 => {
                        let (low, high);
                        asm!(
                            "fcvtl {low:v}.4s, {bits:v}.4h",
                            "fcvtl2 {high:v}.4s, {bits:v}.8h",
                            bits = in(vreg) from.cast::<uint16x8_t>().read_unaligned(),
                            low = out(vreg) low,
                            high = lateout(vreg) high,
                            options(pure, nomem, nostack),
                        );
                        [low, high]
                    }
                    _ => std::mem::transmute::<[f32; LANES], Self::Vector>(std::array::from_fn(
                        |i| from.add(i).read_unaligned().widen(),
                    )),
                }
            }
        }

        #[inline(always)]
        unsafe fn store<E: Stored>(self, to: *mut E, value: Self::Vector) {
            unsafe {
                match E::DTYPE {
                    DType::F32 => to.cast::<Self::Vector>().write_unaligned(value),
                    DType::F16 => {
                        let bits: uint16x8_t;
                        asm!(
                            "fcvtn {bits:v}.4h, {low:v}.4s",
                            "fcvtn2 {bits:v}.8h, {high:v}.4s",
                            bits = out(vreg) bits,
                            low = in(vreg) value[0],
                            high = in(vreg) value[1],
                            options(pure, nomem, nostack),
                        );
                        to.cast::<uint16x8_t>().write_unaligned(bits);
                    }
                    _ => {
                        let wide = std::mem::transmute::<Self::Vector, [f32; LANES]>(value);
                        to.cast::<[E; LANES]>().write_unaligned(wide.map(E::narrow));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use half::{bf16, f16};

    fn stored<L: Lanes>(lanes: L, vector: L::Vector) -> [f32; LANES] {
        let mut out = [0.0; LANES];
        // SAFETY: `out` has eight elements.
        unsafe { lanes.store(out.as_mut_ptr(), vector) };
        out
    }

    fn same(a: f32, b: f32) -> bool {
        a.to_bits() == b.to_bits() || a.is_nan() && b.is_nan()
    }

    /// Loads every 16-bit pattern from an odd address, and stores it with an offset that tests rounding and ties.
    fn converts<L: Lanes, E: Stored>(lanes: L, from_bits: fn(u16) -> E) {
        for first in (0..=u16::MAX).step_by(LANES) {
            let bits: [u16; LANES] = std::array::from_fn(|i| first + i as u16);
            let bytes = [&[0], bytemuck::cast_slice::<u16, u8>(&bits)].concat();
            // SAFETY: eight elements follow the first byte.
            let wide = stored(lanes, unsafe {
                lanes.load::<E>(bytes[1..].as_ptr().cast())
            });
            assert!(
                (0..LANES).all(|i| same(wide[i], from_bits(bits[i]).widen())),
                "{first}"
            );
            for offset in [0, 0x1000, 0x1001, 0x8000, 0x8001] {
                let wide = wide.map(|value| f32::from_bits(value.to_bits() | offset));
                let mut narrow = [from_bits(0); LANES];
                // SAFETY: both arrays have eight elements.
                unsafe { lanes.store(narrow.as_mut_ptr(), lanes.load(wide.as_ptr())) };
                let expected = wide.map(|value| E::narrow(value).widen());
                assert!(
                    (0..LANES).all(|i| same(narrow[i].widen(), expected[i])),
                    "{wide:?}"
                );
            }
        }
    }

    #[test]
    fn conversions_match_the_scalar_ones() {
        fn check<L: Lanes>(lanes: L) {
            converts(lanes, bf16::from_bits);
            converts(lanes, f16::from_bits);
        }
        on_lanes!(check())
    }

    #[test]
    fn nibbles_decode_in_order() {
        fn check<L: Lanes>(lanes: L) {
            let table = NibbleTable::new(std::array::from_fn(|i| (i as f32 - 7.3).tan()));
            for first in 0..=u8::MAX {
                let bytes = std::array::from_fn(|i| first.wrapping_add((i * 37) as u8));
                let values = lanes
                    .decode_nibbles(&bytes, &table)
                    .map(|v| stored(lanes, v));
                let expected: [f32; NIBBLES] = std::array::from_fn(|i| table.get(&bytes, i));
                assert_eq!(values.as_flattened(), expected);
            }
        }
        on_lanes!(check())
    }
}
