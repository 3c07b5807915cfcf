//! Shuffles of eight-lane vectors, for the kernels that pack matrices or multiply few rows.
//!
//! Those are memory-bound, so eight lanes are enough for wider instruction sets too.

use super::Simd;

pub(crate) const LANES: usize = 8;

/// 4-bit codes that are decoded at once.
pub(crate) const NIBBLES: usize = 32;

/// The values of the 16 codes of a 4-bit format.
#[derive(Clone, Copy)]
pub struct NibbleTable {
    values: [f32; 16],
    /// Byte `i` of every value, for byte shuffles.
    #[cfg_attr(
        not(any(target_arch = "x86_64", target_arch = "aarch64")),
        allow(dead_code)
    )]
    pub(super) planes: [[u8; 16]; 4],
}

impl NibbleTable {
    pub fn new(values: [f32; 16]) -> Self {
        let planes = std::array::from_fn(|i| values.map(|value| value.to_le_bytes()[i]));
        NibbleTable { values, planes }
    }

    #[inline(always)]
    pub fn values(&self) -> &[f32; 16] {
        &self.values
    }

    /// The value of code number `index` in `bytes`, where the high half of a byte comes first.
    #[inline(always)]
    pub(crate) fn get(&self, bytes: &[u8], index: usize) -> f32 {
        self.values[usize::from(bytes[index / 2] >> (4 - index % 2 * 4) & 15)]
    }

    /// The value of code number `index` in `bytes`, where all low halves come before the high halves.
    #[inline(always)]
    pub(crate) fn in_halves(&self, bytes: &[u8; NIBBLES / 2], index: usize) -> f32 {
        self.values[usize::from(bytes[index % bytes.len()] >> (index / bytes.len() * 4) & 15)]
    }
}

/// An instruction set whose vectors have [`LANES`] lanes.
pub(crate) trait Lanes: Simd {
    /// The columns of a matrix of eight rows and four columns.
    ///
    /// # Safety
    /// `from` points to such a matrix, at any address, whose rows are `stride` bytes apart.
    #[inline(always)]
    unsafe fn load_columns(self, from: *const f32, stride: isize) -> [Self::Register; 4] {
        // SAFETY: guaranteed by the caller.
        std::array::from_fn(|j| unsafe {
            let cell = |i: usize| {
                from.byte_offset(i as isize * stride)
                    .add(j)
                    .read_unaligned()
            };
            self.read(std::array::from_fn::<f32, LANES, _>(cell).as_ptr())
        })
    }
    /// The first and the second value of each lane, whose bits are two bfloat16 values.
    #[inline(always)]
    fn split_bfloat16(self, pairs: Self::Register) -> [Self::Register; 2] {
        let mut bits = [0u32; LANES];
        // SAFETY: all arrays have eight elements of four bytes.
        unsafe {
            self.write(bits.as_mut_ptr().cast::<f32>(), pairs);
            [bits.map(|bits| bits << 16), bits.map(|bits| bits & !0xffff)]
                .map(|bits| self.read(bits.as_ptr().cast::<f32>()))
        }
    }
    /// The values of `NIBBLES` consecutive codes.
    fn decode_nibbles(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [Self::Register; 4];
}

/// Returns the result of `$generic`, called with the best [`Lanes`] of this CPU.
macro_rules! on_lanes {
    ($generic:ident($($argument:expr),*)) => {{
        #[cfg(target_arch = "x86_64")]
        if let Some(lanes) = $crate::cpu::simd::Avx2::new() {
            return $crate::cpu::simd::Simd::run(
                lanes,
                #[inline(always)]
                || $generic(lanes, $($argument),*),
            );
        }
        #[cfg(target_arch = "aarch64")]
        if let Some(lanes) = $crate::cpu::simd::Neon::new() {
            return $generic(lanes, $($argument),*);
        }
        $generic($crate::cpu::simd::Portable, $($argument),*)
    }};
}
pub(crate) use on_lanes;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::num::Stored;
    use half::{bf16, f16};

    fn stored<L: Lanes>(lanes: L, vector: L::Register) -> [f32; LANES] {
        let mut out = [0.0; LANES];
        // SAFETY: `out` has eight elements.
        unsafe { lanes.write(out.as_mut_ptr(), vector) };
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
                lanes.read::<E>(bytes[1..].as_ptr().cast())
            });
            assert!(
                (0..LANES).all(|i| same(wide[i], from_bits(bits[i]).widen())),
                "{first}"
            );
            for offset in [0, 0x1000, 0x1001, 0x8000, 0x8001] {
                let wide = wide.map(|value| f32::from_bits(value.to_bits() | offset));
                let mut narrow = [from_bits(0); LANES];
                // SAFETY: both arrays have eight elements.
                unsafe { lanes.write(narrow.as_mut_ptr(), lanes.read(wide.as_ptr())) };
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
