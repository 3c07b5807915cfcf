//! The int16 format, which has TF32-class precision. x86-64 only.
//!
//! A block is scaled to a Euclidean norm just below `sqrt(2^31)` and rounded. By the Cauchy-Schwarz inequality the dot product of
//! two blocks fits in int32 for any data. Each value is off by at most 2^-15 of its block's norm.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::pack::{LINES, ORDINARY, Packed, TOO_LARGE};
use std::arch::x86_64::*;
use std::mem::MaybeUninit;

/// Values along the reduction dimension that share a scale. An outlier costs the others in its block precision, and
/// activations have outliers: the error of LoRA gradients is 1 to 2 times TF32's with 64, and up to 5 times with 128, which is 4% faster.
const DEPTH: usize = 64;
/// The norm that a block is scaled to. Rounding adds at most `sqrt(DEPTH) / 2`, and `46340^2 < 2^31`.
const NORM: f32 = 46330.0;
/// The magnitude that no value may exceed after scaling.
const LARGEST: f32 = 32766.0;

/// Quantizes the columns `first..first + LINES` of a block. Returns whether all values could be quantized.
#[target_feature(enable = "avx2,fma")]
pub(super) fn quantize<const COLUMNS: usize, const WORDS: usize>(
    block: &[[f32; COLUMNS]],
    first: usize,
    out: &mut MaybeUninit<Packed<WORDS>>,
) -> bool {
    assert!(first + LINES <= COLUMNS && block.len() == DEPTH && 2 * WORDS == DEPTH);
    let (zero, splat, out) = (_mm256_setzero_ps(), _mm256_set1_ps, out.as_mut_ptr());
    let mut unusual = 0;
    for line in [0, 8] {
        // SAFETY: the eight columns are inside the row (asserted above).
        let load = |k: usize| unsafe { _mm256_loadu_ps(block[k].as_ptr().add(first + line)) };
        let (mut squares, mut maxima) = ([zero; 4], [_mm256_setzero_si256(); 4]);
        for k in (0..DEPTH).step_by(4) {
            for i in 0..4 {
                let value = load(k + i);
                squares[i] = _mm256_fmadd_ps(value, value, squares[i]);
                // As integers, magnitudes keep their order and NaN is the largest.
                let magnitude = _mm256_castps_si256(_mm256_andnot_ps(splat(-0.0), value));
                maxima[i] = _mm256_max_epi32(maxima[i], magnitude);
            }
        }
        let [a, b, c, d] = squares;
        let norm = _mm256_sqrt_ps(_mm256_add_ps(_mm256_add_ps(a, b), _mm256_add_ps(c, d)));
        let [a, b, c, d] = maxima;
        let bits = _mm256_max_epi32(_mm256_max_epi32(a, b), _mm256_max_epi32(c, d));
        let max = _mm256_castsi256_ps(bits);
        let ordinary = _mm256_and_ps(
            _mm256_cmp_ps::<_CMP_GE_OQ>(max, splat(ORDINARY.start)),
            _mm256_cmp_ps::<_CMP_LT_OQ>(max, splat(ORDINARY.end)),
        );
        let all_zero = _mm256_castsi256_ps(_mm256_cmpeq_epi32(bits, _mm256_setzero_si256()));
        unusual |= (!_mm256_movemask_ps(_mm256_or_ps(ordinary, all_zero)) & 0xff) << line;
        let scale = _mm256_max_ps(
            _mm256_mul_ps(norm, splat(1.0 / NORM)),
            _mm256_mul_ps(max, splat(1.0 / LARGEST)),
        );
        let inverse = _mm256_and_ps(_mm256_div_ps(splat(1.0), scale), ordinary);
        // SAFETY: eight lines from `line` on are inside `scales` and each row of `words`. Both halves together write all fields.
        unsafe {
            _mm256_storeu_ps((&raw mut (*out).scales[line]).cast(), scale);
            _mm256_storeu_ps((&raw mut (*out).starts[line]).cast(), zero);
            for pair in 0..DEPTH / 2 {
                let low = _mm256_cvtps_epi32(_mm256_mul_ps(load(2 * pair), inverse));
                let high = _mm256_cvtps_epi32(_mm256_mul_ps(load(2 * pair + 1), inverse));
                let both = _mm256_blend_epi16::<0xaa>(low, _mm256_slli_epi32::<16>(high));
                _mm256_storeu_si256((&raw mut (*out).words[pair][line]).cast(), both);
            }
        }
    }
    // SAFETY: the loop above has initialized every field.
    let out = unsafe { &mut *out };
    unusual == 0
        || (0..LINES)
            .filter(|line| unusual >> line & 1 == 1)
            .all(|line| {
                quantize_extreme(std::array::from_fn(|k| block[k][first + line]), line, out)
            })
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
