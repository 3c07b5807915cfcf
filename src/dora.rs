//! DoRA's row norms of W + s B A, computed from low-rank terms without materializing the sum. See `backend/lora/dora.py`.
//!
//! ```text
//! ||w + s b A||^2 = ||w||^2 + s b . (2 A w + s A A^T b)   for a row w of W and the matching row b of B
//! ```

use crate::cpu::vectorized;
use crate::error::Result;
use crate::host::parallel_for;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Minimum multiplications per task for multithreading to pay off.
const GRAIN: usize = 1 << 17;

/// The inputs of the norms. All matrices have r columns.
pub struct Known<'a> {
    /// ||w||^2.
    pub squares: &'a [f64],
    /// W A^T `[O, r]`.
    pub shrunk: &'a [f32],
    /// A A^T `[r, r]`.
    pub gram: &'a [f32],
    /// B `[O, r]`.
    pub b: &'a [f32],
    pub s: f64,
}

impl Known<'_> {
    /// Returns the norms, or `None` on a NaN or on cancellation: a squared norm below `least` times its ||w||^2.
    pub fn norms(&self, least: f64) -> Result<Option<Vec<f32>>> {
        let (r, rows) = (self.gram.len().isqrt(), self.squares.len());
        // A A^T by blocks of columns.
        let gram: Vec<Vec<[f32; LANES]>> = (0..r)
            .step_by(LANES)
            .map(|column| {
                self.gram
                    .chunks_exact(r)
                    .map(|row| lanes(row, column))
                    .collect()
            })
            .collect();
        let norms = Vec::from_fn(rows, |_| AtomicU32::new(0));
        let cancelled = AtomicBool::new(false);
        parallel_for("dora_norms", rows, GRAIN / (r * r + 1) + 1, &|range| {
            let part = range.start * r..range.end * r;
            let b = self.b.get(part.clone()).unwrap_or_default();
            let shrunk = self.shrunk.get(part).unwrap_or_default();
            let squares = self.squares.get(range.clone()).unwrap_or_default();
            let norms = norms.get(range).unwrap_or_default();
            vectorized(
                #[inline(always)]
                || {
                    let rows = b.chunks_exact(r.max(1)).zip(shrunk.chunks_exact(r.max(1)));
                    for ((norm, &square), (b, shrunk)) in norms.iter().zip(squares).zip(rows) {
                        let added = added(self.s as f32, &gram, b, shrunk);
                        let total = square + self.s * f64::from(added);
                        if total < least * square || total.is_nan() {
                            cancelled.store(true, Ordering::Relaxed);
                        }
                        norm.store((total.sqrt() as f32).to_bits(), Ordering::Relaxed);
                    }
                },
            );
        })?;
        let norms = norms
            .into_iter()
            .map(|norm| f32::from_bits(norm.into_inner()));
        Ok((!cancelled.into_inner()).then(|| norms.collect()))
    }
}

/// SIMD width.
const LANES: usize = 8;

/// Loads `LANES` elements of a row from `start`, zero-padded.
#[inline(always)]
fn lanes(row: &[f32], start: usize) -> [f32; LANES] {
    let whole = row
        .get(start..start + LANES)
        .and_then(|lanes| lanes.try_into().ok());
    whole.unwrap_or_else(|| std::array::from_fn(|i| row.get(start + i).copied().unwrap_or(0.0)))
}

/// b . (2 A w + s A A^T b) of a row.
#[inline(always)]
fn added(s: f32, gram: &[Vec<[f32; LANES]>], b: &[f32], shrunk: &[f32]) -> f32 {
    let mut sums = [0.0; LANES];
    for (block, gram) in gram.iter().enumerate() {
        let mut inner = lanes(shrunk, block * LANES).map(|dot| 2.0 * dot);
        for (&factor, dots) in b.iter().zip(gram) {
            let factor = s * factor;
            for (inner, &dot) in inner.iter_mut().zip(dots) {
                *inner += factor * dot;
            }
        }
        for ((sum, inner), b) in sums.iter_mut().zip(inner).zip(lanes(b, block * LANES)) {
            *sum += inner * b;
        }
    }
    sums.iter().sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes the norms for W = [[3, 4], [1, 0]] and a rank-1 update.
    fn norms(b: &[f32]) -> Option<Vec<f32>> {
        let known = Known {
            squares: &[25.0, 1.0],
            shrunk: &[4.0, 0.0], // A = [0, 1]
            gram: &[1.0],
            b,
            s: 2.0,
        };
        known.norms(0.01).unwrap()
    }

    #[test]
    fn matches_the_norms_of_the_merged_weight() {
        assert_eq!(norms(&[4.0, 0.0]), Some(vec![153f32.sqrt(), 1.0])); // [3, 12]
        assert_eq!(norms(&[0.0, 1.0]), Some(vec![5.0, 5f32.sqrt()])); // [1, 2]
    }

    #[test]
    fn detects_cancellation_and_nan() {
        let known = |b| Known {
            squares: &[16.0],
            shrunk: &[4.0],
            gram: &[1.0],
            b,
            s: 1.0,
        };
        assert_eq!(known(&[-3.0]).norms(0.01).unwrap(), Some(vec![1.0]));
        assert_eq!(known(&[-3.9]).norms(0.01).unwrap(), None);
        assert_eq!(known(&[f32::NAN]).norms(0.01).unwrap(), None);
    }
}
