//! `buffer_variance`: mean over elements of the unbiased variance over the filled slots of a ring.
//!
//! One pass: deviations from the first slot are summed with their squares in float64, so a mean far
//! from zero costs no precision (shifted-data variance; Chan, Golub, LeVeque, "Algorithms for
//! computing the sample variance", The American Statistician 37(3), 1983).

use crate::cpu::convert::widen_array;
use crate::cpu::num::Stored;
use crate::cpu::simd::{Isa, with_simd};
use crate::cpu::{partial_sums, prefetch_to_l1};
use crate::error::Result;
use crate::host::parallel_for;
use crate::refuse;
use crate::tensor::{Mat, TensorRef, require_float, shape};
use crate::with_float;
use std::sync::atomic::Ordering;

pub const OP: &str = "buffer_variance";

/// Elements per task.
const BLOCK: usize = 4096;
/// Elements that are followed through all slots at once. Their float64 accumulators stay in registers.
const LANES: usize = 64;
/// Bytes by which each slot is prefetched.
const AHEAD: usize = 1536;

/// The ring as a matrix [window, numel].
pub fn check(ring: &TensorRef<'_>, filled: i64) -> Result<Mat> {
    require_float(OP, "ring", ring)?;
    if ring.sizes().len() != 2 {
        refuse!(
            OP,
            "ring is {}; it must be [window, numel]",
            shape(ring.sizes())
        );
    }
    let window = ring.sizes()[0];
    if !(0..=window).contains(&filled) {
        refuse!(
            OP,
            "filled is {filled}; it must be in [0, {window}], the ring's window"
        );
    }
    crate::ops::arguments::matrix(OP, "ring", ring, "[window, numel]")
}

/// +inf for fewer than two filled slots; NaN for slots of no elements.
pub fn run(ring: Mat, filled: usize) -> Result<f64> {
    if filled < 2 {
        return Ok(f64::INFINITY);
    }
    let blocks = ring.cols.div_ceil(BLOCK);
    let partial = partial_sums(OP, blocks)?;
    parallel_for(OP, blocks, 2, &|range| {
        for index in range {
            let first = index * BLOCK;
            let count = BLOCK.min(ring.cols - first);
            let sum = with_float!(ring.dtype, E => block::<E>(&ring, filled, first, count));
            partial[index].store(sum.to_bits(), Ordering::Relaxed);
        }
    })?;
    let total: f64 = partial
        .iter()
        .map(|bits| f64::from_bits(bits.load(Ordering::Relaxed)))
        .sum();
    Ok(total / (filled - 1) as f64 / ring.cols as f64)
}

/// Sum over the block's elements of their sums of squared deviations from their means.
fn block<E: Stored>(ring: &Mat, filled: usize, first: usize, count: usize) -> f64 {
    let whole = if ring.cs == 1 {
        count - count % LANES
    } else {
        0
    };
    let mut totals = [0.0f64; LANES];
    with_simd!(Isa::fastest(), simd => {
        for start in (first..first + whole).step_by(LANES) {
            add_deviations::<E>(filled, &mut totals, #[inline(always)] |slot| {
                // SAFETY: these elements lie inside the slot, contiguous and aligned.
                let group = unsafe { &*ring.at::<E>(slot, start).cast::<[E; LANES]>() };
                for line in (0..size_of_val(group)).step_by(64) {
                    prefetch_to_l1(group.as_ptr().cast::<u8>().wrapping_add(AHEAD + line));
                }
                widen_array(simd, group)
            });
        }
    });

    // Missing elements are zero in every slot, so they add nothing.
    for start in (first + whole..first + count).step_by(LANES) {
        add_deviations::<E>(filled, &mut totals, |slot| {
            let mut values = [0.0; LANES];
            for (value, element) in values.iter_mut().zip(start..first + count) {
                // SAFETY: (slot, element) is within the ring.
                *value = unsafe { *ring.at::<E>(slot, element) }.widen();
            }
            values
        });
    }
    totals.iter().sum::<f64>() / filled as f64
}

/// Adds `filled` times each element's sum of squared deviations from its mean to its total.
///
/// `values_of` returns the elements of one slot, which are stored as `E`.
#[inline(always)]
fn add_deviations<E: Stored>(
    filled: usize,
    totals: &mut [f64; LANES],
    values_of: impl Fn(usize) -> [f64; LANES],
) {
    // The sums of 16-bit values that are close enough to cancel are exact, so those need no shift.
    let (shift, slots) = match size_of::<E>() {
        2 => ([0.0; LANES], 0..filled),
        _ => (values_of(0), 1..filled),
    };

    let mut sums = [0.0f64; LANES];
    let mut squares = [0.0f64; LANES];
    for slot in slots {
        let values = values_of(slot);
        for lane in 0..LANES {
            let deviation = values[lane] - shift[lane];
            sums[lane] += deviation;
            squares[lane] = deviation.mul_add(deviation, squares[lane]);
        }
    }

    for lane in 0..LANES {
        totals[lane] += filled as f64 * squares[lane] - sums[lane] * sums[lane];
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{Owned, noise};

    /// Compares with the two-pass formula, for values within `spread` of `center`.
    fn assert_two_pass_variance<E: Stored>(center: f64, spread: f64) {
        for (window, numel, filled) in [(4, 1, 2), (8, 9_000, 8), (8, 1_025, 5), (300, 70, 299)] {
            let ring = Owned::<E>::new(&[window, numel], |i| center + spread * noise(2)(i));
            let mut expected = 0.0;
            for i in 0..numel {
                let column: Vec<f64> = (0..filled)
                    .map(|t| ring.data[t * numel + i].widen())
                    .collect();
                let mean = column.iter().sum::<f64>() / filled as f64;
                expected +=
                    column.iter().map(|v| (v - mean).powi(2)).sum::<f64>() / (filled - 1) as f64;
            }
            expected /= numel as f64;
            let got = run(check(&ring.view(), filled as i64).unwrap(), filled).unwrap();
            assert!(
                (got - expected).abs() <= 1e-12 * expected,
                "{got} {expected}"
            );
        }
    }

    #[test]
    fn equals_the_two_pass_variance() {
        for (center, spread) in [(0.0, 1.0), (1000.0, 8.0), (1000.0, 1.0), (1000.0, 0.0)] {
            assert_two_pass_variance::<f64>(center, spread);
            assert_two_pass_variance::<f32>(center, spread);
            assert_two_pass_variance::<half::bf16>(center, spread);
            assert_two_pass_variance::<half::f16>(center, spread);
        }
    }

    #[test]
    fn handles_too_few_slots_and_invalid_arguments() {
        let ring = Owned::<f32>::new(&[3, 5], noise(1));
        assert_eq!(
            run(check(&ring.view(), 1).unwrap(), 1).unwrap(),
            f64::INFINITY
        );
        let text = check(&ring.view(), 4).unwrap_err().to_string();
        assert!(text.contains("filled is 4; it must be in [0, 3]"));
        assert!(check(&ring.view(), -1).is_err());
        let flat = Owned::<f32>::new(&[3], noise(1));
        assert!(
            check(&flat.view(), 0)
                .unwrap_err()
                .to_string()
                .contains("[window, numel]")
        );
    }
}
