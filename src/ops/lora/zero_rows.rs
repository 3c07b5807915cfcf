//! Skips the rows of dY that are exactly zero, as those of padding and of tokens without a label are.
//!
//! The other rows are gathered, the backward pass runs on them, and dX is scattered back. A zero row contributes nothing only
//! as long as no NaN or infinity multiplies it. So a row is kept if its activations are not finite, and one zero row is computed
//! along with the others: if its dX is not zero, a weight is not finite and nothing is skipped.

use crate::cpu::choice::has_matrix_units;
use crate::cpu::gemm::load_line;
use crate::cpu::{room, vectorized};
use crate::error::Result;
use crate::host::parallel_for;
use crate::ops::scratch::{Scratch, copy_row, copy_rows};
use crate::tensor::{Mat, MatMut};
use crate::with_float;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Rows below which reading the weights takes most of the time anyway.
const MIN_ROWS: usize = 32;
/// Elements below which a second thread costs more than it saves.
const GRAIN: usize = 1 << 14;
/// Rows that are sampled to see whether a search for zero rows is worth its cache misses, which are one per row.
const SAMPLE: usize = 64;

/// The operands of a backward pass that have one row per token.
#[derive(Clone, Copy)]
pub(crate) struct Tokens {
    pub grad: Mat,
    /// Saved activations.
    pub saved: [Option<Mat>; 2],
    pub dx: Option<MatMut>,
    /// Whether the gradient is added to `dx`.
    pub accumulate: bool,
}

impl Tokens {
    /// Runs `backward` on the rows that matter. It may run twice, so it must overwrite every output but `dx`.
    ///
    /// `dense` says whether it multiplies by a full weight, in which case skipping pays sooner.
    pub fn skip_zero_rows(
        &self,
        op: &'static str,
        dense: bool,
        backward: impl Fn(&Tokens) -> Result<()>,
    ) -> Result<()> {
        let m = self.grad.rows;
        if m < MIN_ROWS {
            return backward(self);
        }
        let is_costly = dense && !has_matrix_units(self.grad.dtype);
        let min_skipped = m / if is_costly { 8 } else { 2 };
        // Almost every row that is not zero shows it in its first element.
        let first = self.grad.columns(0, self.grad.cols.min(1));
        if m >= 2 * SAMPLE {
            let zeros = sampled_rows(m).filter(|row| is_zero(&first, *row)).count();
            if 2 * zeros * m < min_skipped * SAMPLE {
                return backward(self);
            }
        }

        let mut zero = room(op, m)?;
        zero.extend((0..m).filter(|row| is_zero(&first, *row)));
        if zero.len() <= min_skipped {
            return backward(self);
        }

        let mut keep = room(op, m)?;
        keep.extend((0..m).map(|_| AtomicBool::new(true)));
        parallel_for(
            op,
            zero.len(),
            GRAIN.div_ceil(self.grad.cols.max(1)),
            &|range| {
                for &row in &zero[range] {
                    let mut saved = self.saved.iter().flatten();
                    let is_idle =
                        is_zero(&self.grad, row) && saved.all(|saved| is_finite(saved, row));
                    keep[row].store(!is_idle, Relaxed);
                }
            },
        )?;
        let mut rows = room(op, m)?;
        rows.extend((0..m).filter(|row| keep[*row].load(Relaxed)));
        if m - rows.len() > min_skipped && self.gathered(op, &rows, &backward)? {
            return Ok(());
        }
        backward(self)
    }

    /// Runs `backward` on these rows and a zero row. Returns false, with `dx` unchanged, if the zero row has a gradient.
    fn gathered(
        &self,
        op: &'static str,
        rows: &[usize],
        backward: impl Fn(&Tokens) -> Result<()>,
    ) -> Result<bool> {
        let mut memory = Vec::new();
        let mut gather = |from: Mat, copy: bool| -> Result<MatMut> {
            let mut scratch = Scratch::new(op, from.dtype, rows.len() + 1, from.cols)?;
            let to = scratch.mat();
            memory.push(scratch);
            if copy {
                copy_rows(op, to.row_range(0..rows.len()), |i| from.at_row(rows[i]))?;
            }
            Ok(to)
        };
        let grad = *gather(self.grad, true)?.mat();
        let mut saved = self.saved;
        for saved in saved.iter_mut().flatten() {
            *saved = *gather(*saved, true)?.mat();
        }
        let dx = self
            .dx
            .map(|dx| gather(*dx.mat(), self.accumulate))
            .transpose()?;
        backward(&Tokens {
            grad,
            saved,
            dx,
            ..*self
        })?;

        let (Some(to), Some(from)) = (self.dx, dx.map(|dx| *dx.mat())) else {
            return Ok(true);
        };
        if !is_zero(&from, rows.len()) {
            return Ok(false);
        }
        if !self.accumulate {
            let position = |row| rows.binary_search(&row).unwrap_or(rows.len());
            copy_rows(op, to, |row| from.at_row(position(row)))?;
        } else if from.cols > 0 {
            parallel_for(op, rows.len(), GRAIN.div_ceil(from.cols), &|range| {
                for i in range {
                    with_float!(from.dtype, E => copy_row::<E>(to, rows[i], from.at_row(i)));
                }
            })?;
        }
        Ok(true)
    }
}

/// Picks one row from each of [`SAMPLE`] equal parts. A fixed offset could hit the same position of every sequence.
fn sampled_rows(count: usize) -> impl Iterator<Item = usize> {
    (0..SAMPLE).map(move |part| {
        let offset = ((part * part) as f64 * std::f64::consts::GOLDEN_RATIO).fract();
        (part * count + (offset * count as f64) as usize) / SAMPLE
    })
}

fn is_zero(mat: &Mat, row: usize) -> bool {
    all(mat, row, |value| value == 0.0)
}

fn is_finite(mat: &Mat, row: usize) -> bool {
    all(mat, row, f64::is_finite)
}

/// Whether `test` holds for every element of a row. Returns early, so a row that fails costs almost nothing.
#[inline(always)]
fn all(mat: &Mat, row: usize, test: impl Fn(f64) -> bool) -> bool {
    const STEP: usize = 64;
    let mut buffer = [0.0; STEP];
    vectorized(
        #[inline(always)]
        || {
            for start in (0..mat.cols).step_by(STEP) {
                let values = &mut buffer[..STEP.min(mat.cols - start)];
                load_line(mat, row, start, 1.0, values);
                if !values.iter().fold(true, |all, value| all & test(*value)) {
                    return false;
                }
            }
            true
        },
    )
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::tensor::DType;

    /// Returns the number of rows in each call of the backward pass, for a gradient whose first `nonzero` rows are ones.
    fn computed_rows(rows: usize, nonzero: usize, activation: f32) -> Vec<usize> {
        let filled = |rows, value| {
            let mut scratch = Scratch::new("test", DType::F32, rows, 70).unwrap();
            scratch.fill(value);
            scratch
        };
        let (mut grad, mut ones) = (filled(rows, 0.0), filled(1, 1.0));
        let mut saved = filled(rows, activation);
        let row = *ones.mat().mat();
        copy_rows("test", grad.mat().row_range(0..nonzero), |_| row).unwrap();
        let tokens = Tokens {
            grad: *grad.mat().mat(),
            saved: [Some(*saved.mat().mat()), None],
            dx: None,
            accumulate: false,
        };
        let calls = RefCell::new(Vec::new());
        let record = |tokens: &Tokens| {
            calls.borrow_mut().push(tokens.grad.rows);
            Ok(())
        };
        tokens.skip_zero_rows("test", false, record).unwrap();
        calls.into_inner()
    }

    #[test]
    fn zero_rows_are_not_computed() {
        assert_eq!(computed_rows(80, 30, 1.0), [31]);
        assert_eq!(computed_rows(80, 0, 1.0), [1]);
        assert_eq!(computed_rows(4096, 2000, 1.0), [2001]);
    }

    #[test]
    fn the_sample_finds_the_padding_of_any_batch() {
        for (sequences, length) in (1..=128).flat_map(|count| [(count, 16), (count, 100)]) {
            let rows = sampled_rows(sequences * length);
            let padding = rows.filter(|row| row % length >= length / 2).count();
            assert!(padding >= SAMPLE / 4, "{sequences} x {length}");
        }
    }

    #[test]
    fn all_rows_are_computed_if_skipping_would_not_pay_or_would_hide_a_nan() {
        assert_eq!(computed_rows(80, 60, 1.0), [80]);
        assert_eq!(computed_rows(MIN_ROWS - 1, 1, 1.0), [MIN_ROWS - 1]);
        assert_eq!(computed_rows(80, 30, f32::NAN), [80]);
    }
}
