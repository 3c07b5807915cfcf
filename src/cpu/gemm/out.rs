//! The output, which is scaled, masked and rounded as it is stored.

use super::lines::{LINES, mask_line};
use super::shallow::Target;
use crate::cpu::convert::narrow_slice;
use crate::cpu::num::{Real, Stored};
use crate::cpu::vectorized;
use crate::philox::Dropout;
use crate::tensor::{DType, Mat, MatMut};
use crate::with_float;
use std::ops::Range;

/// The output: one matrix, or several that split C by rows.
pub struct Out {
    pub(super) parts: Vec<(MatMut, usize, f64)>,
    accumulate: bool,
    bias: Option<Mat>,
    dropout: Option<Dropout>,
}

impl Out {
    /// All of C goes to `mat` (added to it if `accumulate`).
    pub fn one(mat: MatMut, accumulate: bool) -> Self {
        Out {
            parts: vec![(mat, 0, 1.0)],
            accumulate,
            bias: None,
            dropout: None,
        }
    }

    /// Consecutive rows of C go to consecutive matrices, each multiplied by its factor.
    pub fn stacked(mats: impl IntoIterator<Item = (MatMut, f64)>) -> Self {
        let mut start = 0;
        let parts = mats
            .into_iter()
            .map(|(mat, scale)| {
                let part = (mat, start, scale);
                start += mat.mat().rows;
                part
            })
            .collect();
        Out {
            parts,
            accumulate: false,
            bias: None,
            dropout: None,
        }
    }

    /// A row [1, n] added to every row of the result.
    pub fn with_bias(mut self, bias: Option<Mat>) -> Self {
        self.bias = bias;
        self
    }

    /// Results are multiplied by the mask of their (row, column) before they are written.
    pub fn with_dropout(mut self, dropout: Option<Dropout>) -> Self {
        self.dropout = dropout;
        self
    }

    /// The base pointer and row stride, if tiles can be stored directly from registers.
    pub(super) fn direct<T: Real>(&self) -> Option<(MatMut, bool)> {
        match self.parts.as_slice() {
            [(mat, 0, scale)]
                if *scale == 1.0
                    && mat.mat().dtype == T::DTYPE
                    && mat.mat().cs == 1
                    && self.bias.is_none()
                    && self.dropout.is_none() =>
            {
                Some((*mat, self.accumulate))
            }
            _ => None,
        }
    }

    /// The output for the shallow kernel, if it can be stored from registers with at most a conversion.
    pub(super) fn target(&self) -> Option<Target> {
        let [(mat, 0, 1.0)] = *self.parts.as_slice() else {
            return None;
        };
        let is_plain = self.bias.is_none() && self.dropout.is_none();
        let fits = mat.mat().cs == 1 && mat.mat().dtype != DType::F64;
        (is_plain && fits).then_some(Target {
            mat,
            accumulate: self.accumulate,
        })
    }

    /// Writes C[rows, cols], given row-major with `cols.len()` elements a row.
    pub(in crate::cpu) fn store<T: Real>(
        &self,
        rows: Range<usize>,
        cols: Range<usize>,
        c: &mut [T],
    ) {
        let width = cols.len();
        if width == 0 {
            return;
        }
        vectorized(
            #[inline(always)]
            || {
                for (part, start, scale) in &self.parts {
                    let first = rows.start.max(*start);
                    let last = rows.end.min(start + part.mat().rows);
                    if first >= last {
                        continue;
                    }
                    if *scale != 1.0 || self.dropout.is_some() || self.bias.is_some() {
                        for row in first..last {
                            let line = &mut c[(row - rows.start) * width..][..width];
                            self.finish_line(row, cols.start, *scale, line);
                        }
                    }
                    let block = &c[(first - rows.start) * width..][..(last - first) * width];
                    with_float!(part.mat().dtype, E => {
                        store_block::<E, T>(part, first - start, cols.start, width, block, self.accumulate)
                    });
                }
            },
        );
    }

    /// [`Out::store`] for rows that are `stride` elements apart.
    pub(in crate::cpu) fn store_padded(
        &self,
        rows: Range<usize>,
        cols: Range<usize>,
        c: &mut [f32],
        stride: usize,
    ) {
        let width = cols.len();
        if width < stride {
            (1..rows.len()).for_each(|i| c.copy_within(i * stride..i * stride + width, i * width));
        }
        self.store(rows, cols, c);
    }

    /// Applies the scale, the dropout mask and the bias to the part of a row that starts at `column`.
    #[inline(always)]
    fn finish_line<T: Real>(&self, row: usize, column: usize, scale: f64, line: &mut [T]) {
        if scale != 1.0 {
            let scale = T::from_f64(scale);
            line.iter_mut().for_each(|value| *value = *value * scale);
        }
        if let Some(dropout) = &self.dropout {
            mask_line(dropout, row, column, line);
        }
        if let Some(bias) = &self.bias {
            with_float!(bias.dtype, E => {
                for (i, value) in line.iter_mut().enumerate() {
                    // SAFETY: the column is below n, the bias' length, checked by the caller of `gemm`.
                    *value = *value + unsafe { *bias.at::<E>(0, column + i) }.widen();
                }
            });
        }
    }
}

#[inline(always)]
fn store_block<E: Stored, T: Real>(
    out: &MatMut,
    row0: usize,
    col0: usize,
    width: usize,
    block: &[T],
    accumulate: bool,
) {
    let put = |row: usize, col: usize, value: T| {
        let cell = out.at::<E>(row0 + row, col0 + col);
        // SAFETY: (row, col) lies inside the matrix, and threads write disjoint blocks of it
        // (`gemm` hands every (rows, cols) block to one task).
        unsafe {
            *cell = E::narrow(if accumulate {
                (*cell).widen::<T>() + value
            } else {
                value
            });
        }
    };
    if out.mat().rs.abs() < out.mat().cs.abs() {
        // Columns are (nearly) contiguous: go down them in strips, so that both sides stay in cache.
        let rows = block.len() / width;
        for strip in (0..rows).step_by(LINES) {
            let lines = &block[strip * width..];
            let count = LINES.min(rows - strip);
            if count == LINES && out.mat().rs == 1 && !accumulate {
                for col in 0..width {
                    let cells = out.at::<E>(row0 + strip, col0 + col);
                    // SAFETY: as in `put`; the column's cells are contiguous.
                    let cells = unsafe { &mut *cells.cast::<[E; LINES]>() };
                    for (j, cell) in cells.iter_mut().enumerate() {
                        *cell = E::narrow(lines[j * width + col]);
                    }
                }
                continue;
            }
            for col in 0..width {
                for j in 0..count {
                    put(strip + j, col, lines[j * width + col]);
                }
            }
        }
        return;
    }
    for (row, line) in block.chunks_exact(width).enumerate() {
        if out.mat().cs == 1 {
            let cells = out.at::<E>(row0 + row, col0);
            // SAFETY: as in `put`; the row's cells are contiguous.
            let cells = unsafe { std::slice::from_raw_parts_mut(cells, width) };
            narrow_slice(line, cells, accumulate);
        } else {
            for (col, value) in line.iter().enumerate() {
                put(row, col, *value);
            }
        }
    }
}
