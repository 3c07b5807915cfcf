//! The int8 format: blocks are rotated by a Hadamard matrix, scaled and rounded to 8 bits.
//!
//! The rotation mixes [`ROTATION`] consecutive values of both operands. It leaves their dot product unchanged and spreads an
//! outlier over all of them, so that the largest value no longer wastes most of the 8 bits. A matmul is off by about 1%.
//!
//! x86 multiplies unsigned by signed bytes. There the weight is stored with an offset of 128, and each sum starts at -128
//! times the sum of x's block.
//!
//! VNNI and NEON sum in 32 bits, which 128 products cannot overflow. Without VNNI, x86 is fast only if it sums in 16 bits:
//! `vpmaddubsw` adds the first two products of each word to one lane, and the last two to another. Its blocks are therefore *narrow*:
//!
//! - They hold 64 values, and the 32 values of each lane have a norm of at most [`NORM`]. By the Cauchy-Schwarz inequality the
//!   lane's final sum fits in int16 for any data. Partial sums may wrap around.
//! - The magnitudes of each pair in x add up to at most 128, because `vpmaddubsw` saturates the sum of a pair's products.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::LINES;
use super::pack::{ORDINARY, Packed, Side, TOO_LARGE, shift_left, store};
use pulp::{Simd, WithSimd};
use std::mem::MaybeUninit;

/// The order of the Hadamard matrix.
pub(super) const ROTATION: usize = 64;
/// Words per line of a narrow block.
pub(super) const NARROW: usize = ROTATION / 4;
/// Whether the weight is stored with an offset of 128.
pub(super) const WEIGHT_IS_UNSIGNED: bool = cfg!(target_arch = "x86_64");
/// The norm of a lane of a narrow block. Rounding adds at most `sqrt(32) / 2`, and `181^2 < 2^15`.
const NORM: f32 = 178.0;
/// The factor by which the butterflies lengthen a vector.
const GAIN: f32 = ROTATION.isqrt() as f32;
/// Adding this to a value in -127..=127 rounds it, and leaves the value plus 128 in the lowest byte.
const ROUNDER: f32 = ((1 << 23) + 128) as f32;

/// Quantizes `LINES` columns of a block in place. The output says whether all values could be quantized.
pub(super) struct Quantize<'a, const COLUMNS: usize, const WORDS: usize> {
    /// One or two times `ROTATION` rows.
    pub block: &'a mut [[f32; COLUMNS]],
    /// The first of the columns.
    pub first: usize,
    /// What each row is multiplied by.
    pub factors: Option<&'a [f32]>,
    pub side: Side,
    pub out: &'a mut MaybeUninit<Packed<WORDS>>,
}

impl<const COLUMNS: usize, const WORDS: usize> WithSimd for Quantize<'_, COLUMNS, WORDS> {
    type Output = bool;

    #[inline(always)]
    fn with_simd<S: Simd>(mut self, simd: S) -> bool {
        let (depth, lanes) = (self.block.len(), size_of::<S::f32s>() / size_of::<f32>());
        assert!(self.first + LINES <= COLUMNS && LINES.is_multiple_of(lanes));
        assert!(depth <= 4 * WORDS && depth.is_multiple_of(ROTATION));
        let mut ok = true;
        for line in (0..LINES).step_by(lanes) {
            // SAFETY: a vector from `line` on is inside the `LINES` columns, as asserted above.
            ok &= unsafe {
                match self.side {
                    Side::Input => self.lines::<S, true>(simd, line),
                    Side::Weight => self.lines::<S, false>(simd, line),
                }
            };
        }
        ok
    }
}

impl<const COLUMNS: usize, const WORDS: usize> Quantize<'_, COLUMNS, WORDS> {
    /// Quantizes one vector of lines, and initializes all of their fields in `out`.
    ///
    /// # Safety
    /// The assertions of `with_simd` hold, and a vector from `line` on has at most `LINES - line` lanes.
    #[inline(always)]
    unsafe fn lines<S: Simd, const IS_INPUT: bool>(&mut self, simd: S, line: usize) -> bool {
        let (depth, out) = (self.block.len(), self.out.as_mut_ptr());
        let values = self.block.as_mut_ptr().cast::<f32>();
        let values = values.wrapping_add(self.first + line);
        let row = |k: usize| values.wrapping_add(k * COLUMNS).cast::<S::f32s>();
        let no_bits = simd.splat_u32s(0);
        // SAFETY: every row is below `depth`, every word below `WORDS`, and the caller vouches for the lanes.
        unsafe {
            // The Hadamard matrix of order 64 is the Kronecker product of two of order 8, each of which fits in registers.
            for start in (0..depth).step_by(ROTATION) {
                let factors = self.factors.map(|factors| &factors[start..][..ROTATION]);
                for k in 0..8 {
                    let mut values = load_eight(simd, row(start + k), 8 * COLUMNS);
                    if let Some(factors) = factors {
                        for i in 0..8 {
                            values[i] =
                                simd.mul_f32s(values[i], simd.splat_f32s(factors[k + 8 * i]));
                        }
                    }
                    rotate(simd, values, row(start + k), 8 * COLUMNS);
                }
            }
            let mut extent = Extent::new(simd);
            for k in (0..depth).step_by(8) {
                let values = load_eight(simd, row(k), COLUMNS);
                extent.add::<WORDS, IS_INPUT>(simd, rotate(simd, values, row(k), COLUMNS));
            }
            let max = extent.max(simd);
            let mut step = simd.mul_f32s(max, simd.splat_f32s(1.0 / 127.0));
            if WORDS == NARROW {
                let norm = extent.safe_norm(simd, row(0), COLUMNS);
                step = simd.max_f32s(step, simd.mul_f32s(norm, simd.splat_f32s(1.0 / NORM)));
            }
            // The scale stays a normal number, and the step's inverse finite.
            let step = simd.max_f32s(step, simd.splat_f32s(GAIN * f32::MIN_POSITIVE));
            let scale = simd.mul_f32s(step, simd.splat_f32s(1.0 / GAIN));
            store(&raw mut (*out).scales[line], scale);

            let inverse = simd.div_f32s(simd.splat_f32s(1.0), step);
            let rounder = simd.splat_f32s(ROUNDER);
            let is_signed = IS_INPUT || !WEIGHT_IS_UNSIGNED;
            // Removes the first value's exponent, which the other three lose in their shifts.
            let flips = ROUNDER.to_bits() & !0xff;
            let flips = simd.splat_u32s(flips ^ if is_signed { 0x8080_8080 } else { 0 });
            let mut negated_sums =
                [simd.splat_u32s(ROUNDER.to_bits().wrapping_mul(depth as u32 / 2)); 2];
            for p in 0..depth / 4 {
                let mut word = flips;
                for i in 0..4 {
                    let rounded =
                        simd.mul_add_f32s(row(4 * p + i).read_unaligned(), inverse, rounder);
                    let bits = simd.transmute_u32s_f32s(rounded);
                    word = simd.xor_u32s(word, shift_left(simd, bits, 8 * i as u32));
                    negated_sums[i / 2] = simd.sub_u32s(negated_sums[i / 2], bits);
                }
                store(&raw mut (*out).words[p][line], word);
            }
            for p in depth / 4..WORDS {
                store(&raw mut (*out).words[p][line], no_bits);
            }
            let low = shift_left(simd, negated_sums[0], 7);
            let high = shift_left(simd, negated_sums[1], 7);
            let start = if !(IS_INPUT && WEIGHT_IS_UNSIGNED) {
                no_bits
            } else if WORDS == NARROW {
                simd.or_u32s(
                    simd.and_u32s(low, simd.splat_u32s(0xffff)),
                    shift_left(simd, high, 16),
                )
            } else {
                simd.add_u32s(low, high)
            };
            store(&raw mut (*out).starts[line], start);
            simd.reduce_max_f32s(max) < TOO_LARGE
        }
    }
}

/// How large the rotated values of a vector of lines are.
struct Extent<S: Simd> {
    /// The bits of the largest magnitudes. As integers they keep their order, and NaN is the largest.
    maxima: [S::u32s; 2],
    /// Sums of squares by position in the word. Only for narrow blocks.
    squares: [S::f32s; 4],
}

impl<S: Simd> Extent<S> {
    #[inline(always)]
    fn new(simd: S) -> Self {
        Extent {
            maxima: [simd.splat_u32s(0); 2],
            squares: [simd.splat_f32s(0.0); 4],
        }
    }

    #[inline(always)]
    fn add<const WORDS: usize, const IS_INPUT: bool>(&mut self, simd: S, values: [S::f32s; 8]) {
        for pair in 0..4 {
            let (a, b) = (
                simd.abs_f32s(values[2 * pair]),
                simd.abs_f32s(values[2 * pair + 1]),
            );
            let largest = if WORDS == NARROW && IS_INPUT {
                simd.transmute_u32s_f32s(simd.add_f32s(a, b))
            } else {
                simd.max_u32s(simd.transmute_u32s_f32s(a), simd.transmute_u32s_f32s(b))
            };
            self.maxima[pair % 2] = simd.max_u32s(self.maxima[pair % 2], largest);
        }
        for i in 0..if WORDS == NARROW { 8 } else { 0 } {
            self.squares[i % 4] = simd.mul_add_f32s(values[i], values[i], self.squares[i % 4]);
        }
    }

    /// The largest magnitude, or `TOO_LARGE` if that is larger or NaN.
    #[inline(always)]
    fn max(&self, simd: S) -> S::f32s {
        let bits = simd.max_u32s(self.maxima[0], self.maxima[1]);
        simd.transmute_f32s_u32s(simd.min_u32s(bits, simd.splat_u32s(TOO_LARGE.to_bits())))
    }

    /// The larger of the norms of a narrow block's two lanes.
    #[inline(always)]
    fn norm(&self, simd: S) -> S::f32s {
        let [a, b, c, d] = self.squares;
        simd.sqrt_f32s(simd.max_f32s(simd.add_f32s(a, b), simd.add_f32s(c, d)))
    }

    /// [`Extent::norm`], computed again from normalized values where the squares have overflowed or underflowed.
    ///
    /// # Safety
    /// The block's `ROTATION` vectors are `stride` values apart from `first` on.
    #[inline(always)]
    unsafe fn safe_norm(&self, simd: S, first: *const S::f32s, stride: usize) -> S::f32s {
        let (max, norm) = (self.max(simd), self.norm(simd));
        let is_ordinary = simd.and_m32s(
            simd.greater_than_or_equal_f32s(max, simd.splat_f32s(ORDINARY.start)),
            simd.less_than_f32s(max, simd.splat_f32s(ORDINARY.end)),
        );
        if simd.reduce_max_f32s(simd.select_f32s(is_ordinary, simd.splat_f32s(0.0), max)) == 0.0 {
            return norm;
        }
        let unit = simd.max_f32s(max, simd.splat_f32s(f32::MIN_POSITIVE));
        let mut normalized = Extent::new(simd);
        for k in 0..ROTATION {
            // SAFETY: guaranteed by the caller.
            let value = unsafe {
                first
                    .byte_add(k * stride * size_of::<f32>())
                    .read_unaligned()
            };
            let value = simd.div_f32s(value, unit);
            normalized.squares[k % 4] = simd.mul_add_f32s(value, value, normalized.squares[k % 4]);
        }
        simd.select_f32s(
            is_ordinary,
            norm,
            simd.mul_f32s(normalized.norm(simd), unit),
        )
    }
}

/// # Safety
/// Eight vectors, `stride` values apart from `first` on, may be read.
#[inline(always)]
unsafe fn load_eight<S: Simd>(simd: S, first: *const S::f32s, stride: usize) -> [S::f32s; 8] {
    let mut v = [simd.splat_f32s(0.0); 8];
    for i in 0..8 {
        // SAFETY: guaranteed by the caller.
        v[i] = unsafe {
            first
                .byte_add(i * stride * size_of::<f32>())
                .read_unaligned()
        };
    }
    v
}

/// Multiplies eight vectors by the Hadamard matrix of order 8, and stores and returns the results.
///
/// # Safety
/// Eight vectors, `stride` values apart from `first` on, may be written.
#[inline(always)]
unsafe fn rotate<S: Simd>(
    simd: S,
    mut v: [S::f32s; 8],
    first: *mut S::f32s,
    stride: usize,
) -> [S::f32s; 8] {
    let at = |i: usize| first.wrapping_byte_add(i * stride * size_of::<f32>());
    for _ in 0..3 {
        let from = v;
        for i in 0..4 {
            v[i] = simd.add_f32s(from[2 * i], from[2 * i + 1]);
            v[i + 4] = simd.sub_f32s(from[2 * i], from[2 * i + 1]);
        }
    }
    for i in 0..8 {
        // SAFETY: guaranteed by the caller.
        unsafe { at(i).write_unaligned(v[i]) };
    }
    v
}
