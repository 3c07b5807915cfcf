//! The int16 format, which has TF32-class precision. x86-64 only.
//!
//! A block is scaled to a Euclidean norm just below `sqrt(2^31)` and rounded. By the Cauchy-Schwarz inequality the dot product of
//! two blocks fits in int32 for any data. Each value is off by at most 2^-15 of its block's norm.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::LINES;
use super::pack::{ORDINARY, Packed, TOO_LARGE, shift_left, store};
use pulp::{Simd, WithSimd};
use std::mem::MaybeUninit;

/// Values along the reduction dimension that share a scale. An outlier costs the others in its block precision, and
/// activations have outliers: the error of LoRA gradients is 1 to 2 times TF32's with 64, and up to 5 times with 128, which is 4% faster.
const DEPTH: usize = 64;
/// The norm that a block is scaled to. Rounding adds at most `sqrt(DEPTH) / 2`, and `46340^2 < 2^31`.
const NORM: f32 = 46330.0;
/// The magnitude that no value may exceed after scaling.
const LARGEST: f32 = 32766.0;
/// Adding this to a value of at most `LARGEST` rounds it, and leaves the value plus 2^15 in the lowest two bytes.
const ROUNDER: f32 = ((1 << 23) + (1 << 15)) as f32;

/// Quantizes `LINES` columns of a block. The output says whether all values could be quantized.
pub(super) struct Quantize<'a, const COLUMNS: usize, const WORDS: usize> {
    pub block: &'a [[f32; COLUMNS]],
    /// The first of the columns.
    pub first: usize,
    pub out: &'a mut MaybeUninit<Packed<WORDS>>,
}

impl<const COLUMNS: usize, const WORDS: usize> WithSimd for Quantize<'_, COLUMNS, WORDS> {
    type Output = bool;

    #[inline(always)]
    fn with_simd<S: Simd>(mut self, simd: S) -> bool {
        let (block, first) = (self.block, self.first);
        let lanes = size_of::<S::f32s>() / size_of::<f32>();
        assert!(first + LINES <= COLUMNS && LINES.is_multiple_of(lanes));
        assert!(block.len() == DEPTH && 2 * WORDS == DEPTH);
        let mut is_extreme = [0u32; LINES];
        for line in (0..LINES).step_by(lanes) {
            // SAFETY: a vector from `line` on is inside the `LINES` columns, as asserted above.
            unsafe { store(is_extreme.as_mut_ptr().add(line), self.lines(simd, line)) };
        }
        // SAFETY: the loop above has initialized every field.
        let out = unsafe { self.out.assume_init_mut() };
        is_extreme == [0; LINES]
            || (0..LINES)
                .filter(|&line| is_extreme[line] != 0)
                .all(|line| {
                    quantize_extreme(std::array::from_fn(|k| block[k][first + line]), line, out)
                })
    }
}

impl<const COLUMNS: usize, const WORDS: usize> Quantize<'_, COLUMNS, WORDS> {
    /// Quantizes one vector of lines, and initializes all of their fields in `out`. The result is nonzero for each line that
    /// needs [`quantize_extreme`] instead.
    ///
    /// # Safety
    /// The assertions of `with_simd` hold, and a vector from `line` on has at most `LINES - line` lanes.
    #[inline(always)]
    unsafe fn lines<S: Simd>(&mut self, simd: S, line: usize) -> S::u32s {
        let values = self.block.as_ptr().cast::<f32>();
        let values = values.wrapping_add(self.first + line);
        let row = |k: usize| values.wrapping_add(k * COLUMNS).cast::<S::f32s>();
        let (zero, no_bits, out) = (
            simd.splat_f32s(0.0),
            simd.splat_u32s(0),
            self.out.as_mut_ptr(),
        );
        // SAFETY: every row is below `DEPTH`, every word below `WORDS`, and the caller vouches for the lanes.
        unsafe {
            let (mut squares, mut maxima) = ([zero; 4], [no_bits; 4]);
            for k in (0..DEPTH).step_by(4) {
                for i in 0..4 {
                    let value = row(k + i).read_unaligned();
                    squares[i] = simd.mul_add_f32s(value, value, squares[i]);
                    // As integers, magnitudes keep their order and NaN is the largest.
                    let magnitude = simd.transmute_u32s_f32s(simd.abs_f32s(value));
                    maxima[i] = simd.max_u32s(maxima[i], magnitude);
                }
            }
            let [a, b, c, d] = squares;
            let norm = simd.sqrt_f32s(simd.add_f32s(simd.add_f32s(a, b), simd.add_f32s(c, d)));
            let [a, b, c, d] = maxima;
            let bits = simd.max_u32s(simd.max_u32s(a, b), simd.max_u32s(c, d));
            let max = simd.transmute_f32s_u32s(bits);
            let is_ordinary = simd.and_m32s(
                simd.greater_than_or_equal_f32s(max, simd.splat_f32s(ORDINARY.start)),
                simd.less_than_f32s(max, simd.splat_f32s(ORDINARY.end)),
            );
            let scale = simd.max_f32s(
                simd.mul_f32s(norm, simd.splat_f32s(1.0 / NORM)),
                simd.mul_f32s(max, simd.splat_f32s(1.0 / LARGEST)),
            );
            store(&raw mut (*out).scales[line], scale);
            store(&raw mut (*out).starts[line], no_bits);

            let inverse = simd.select_f32s(
                is_ordinary,
                simd.div_f32s(simd.splat_f32s(1.0), scale),
                zero,
            );
            // Removes both offsets, and the first value's exponent. The second one loses its own in the shift.
            let flips = simd.splat_u32s(ROUNDER.to_bits() ^ 0x8000_0000);
            for pair in 0..WORDS {
                let mut word = flips;
                for i in 0..2 {
                    let scaled = simd.mul_f32s(row(2 * pair + i).read_unaligned(), inverse);
                    let rounded =
                        simd.transmute_u32s_f32s(simd.add_f32s(scaled, simd.splat_f32s(ROUNDER)));
                    word = simd.xor_u32s(word, shift_left(simd, rounded, 16 * i as u32));
                }
                store(&raw mut (*out).words[pair][line], word);
            }
            simd.select_u32s(is_ordinary, no_bits, bits)
        }
    }
}

/// Quantizes one line of very small or very large values in float64. Returns whether that is possible.
#[cold]
fn quantize_extreme<const WORDS: usize>(
    values: [f32; DEPTH],
    line: usize,
    out: &mut Packed<WORDS>,
) -> bool {
    if !values.iter().all(|value| value.abs() < TOO_LARGE) {
        return false;
    }
    let values = values.map(f64::from);
    let norm = values.iter().map(|value| value * value).sum::<f64>().sqrt();
    let max = values.iter().fold(0.0, |max, value| value.abs().max(max));
    // Rounded up, because a subnormal scale has few bits and the norm must not grow.
    let scale = ((norm / f64::from(NORM)).max(max / f64::from(LARGEST)) as f32).next_up();
    let inverse = 1.0 / f64::from(scale);
    let round = |value: f64| (value * inverse + 0.5f64.copysign(value)) as i16;
    for (pair, [low, high]) in out.words.iter_mut().zip(values.as_chunks().0) {
        pair[line] = i32::from(round(*high)) << 16 | i32::from(round(*low) as u16);
    }
    out.scales[line] = scale;
    true
}
