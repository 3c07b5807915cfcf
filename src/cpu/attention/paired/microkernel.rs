//! The matmul of two matrices of words, in vector registers.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::instructions::{Register, Words};
use crate::cpu::matrix::{Matrix, View};
use crate::cpu::prefetch_to_l1;
use crate::cpu::simd::{MAX_WIDTH, Simd};

/// `left right`, with a factor for each row and column. The columns of `right` are rounded up to whole vectors.
pub(super) struct Product<'a, const T: bool> {
    /// [rows, words]. Its words are broadcast, so either layout serves.
    pub left: View<'a, T>,
    /// [words, columns]
    pub right: View<'a>,
    pub row_factors: Option<&'a [f32]>,
    pub column_factors: Option<&'a [f32]>,
    /// Whether the product is added to the output.
    pub accumulate: bool,
}

/// The first row of the output, and the distance between its rows.
#[derive(Clone, Copy)]
struct Output(*mut f32, usize);

impl<const T: bool> Product<'_, T> {
    #[inline(always)]
    pub fn compute<W: Words>(&self, words: W, out: &mut Matrix, first_row: usize) {
        let width = W::Simd::WIDTH;
        let (rows, vectors) = (self.left.rows(), self.right.columns().div_ceil(width));
        assert!(self.left.columns() == self.right.rows());
        assert!(self.row_factors.is_none_or(|all| all.len() >= rows));
        assert!(
            self.column_factors
                .is_none_or(|all| all.len() >= vectors * width)
        );
        let (out, stride) = out.rows_mut(first_row..first_row + rows, vectors * width);
        let out = Output(out.as_mut_ptr(), stride);

        let mut vector = 0;
        while vector < vectors {
            // SAFETY: `right`, the output and the factors have these vectors.
            vector += unsafe {
                match vectors - vector {
                    1 => self.strip::<W, 1>(words, out, vector * width),
                    4.. if W::Simd::REGISTERS == 32 => {
                        self.strip::<W, 4>(words, out, vector * width)
                    }
                    _ => self.strip::<W, 2>(words, out, vector * width),
                }
            };
        }
    }

    /// Computes `VECTORS` vectors of all rows from `column` on, and returns their number.
    ///
    /// # Safety
    /// The assertions of `compute` hold, and `right` has these vectors.
    #[inline(always)]
    unsafe fn strip<W: Words, const VECTORS: usize>(
        &self,
        words: W,
        out: Output,
        column: usize,
    ) -> usize {
        let mut row = 0;
        while row < self.left.rows() {
            // SAFETY: `left` has these rows, and the caller guarantees the rest.
            row += unsafe {
                match self.left.rows() - row {
                    1 => self.tile::<W, 1, VECTORS>(words, out, [row, column]),
                    2 | 3 => self.tile::<W, 2, VECTORS>(words, out, [row, column]),
                    4 | 5 | 8 | 9 => self.tile::<W, 4, VECTORS>(words, out, [row, column]),
                    _ => self.tile::<W, 6, VECTORS>(words, out, [row, column]),
                }
            };
        }
        VECTORS
    }

    /// Computes `ROWS` rows of `VECTORS` vectors in registers, and returns the number of rows.
    ///
    /// # Safety
    /// As for `strip`, and `left` has these rows.
    #[inline(always)]
    unsafe fn tile<W: Words, const ROWS: usize, const VECTORS: usize>(
        &self,
        words: W,
        out: Output,
        [row, column]: [usize; 2],
    ) -> usize {
        let simd = words.simd();
        let mut sums = [[simd.broadcast(0.0); VECTORS]; ROWS];
        if self.accumulate {
            // The sums of all keys exceed the L2 cache for a long sequence.
            for i in 0..ROWS {
                for at in (0..VECTORS * simd.width()).step_by(MAX_WIDTH) {
                    prefetch_to_l1(out.0.wrapping_add((row + i) * out.1 + column + at).cast());
                }
            }
        }

        // SAFETY: every access is within the rows and columns that the caller guarantees.
        unsafe {
            for word in 0..self.right.rows() {
                let mut right = [simd.broadcast(0.0); VECTORS];
                for j in 0..VECTORS {
                    right[j] = simd.read(self.right.at(word, column + j * simd.width()));
                }
                for i in 0..ROWS {
                    let left = simd.broadcast(*self.left.at(row + i, word));
                    for j in 0..VECTORS {
                        sums[i][j] = words.add_dots(sums[i][j], left, right[j]);
                    }
                }
            }

            for i in 0..ROWS {
                let to = out.0.add((row + i) * out.1 + column);
                self.store(words, sums[i], [row + i, column], to);
            }
        }
        ROWS
    }

    /// Applies the factors to the sums of one row from `column` on, and writes or adds them.
    ///
    /// # Safety
    /// The factors have this row and these columns, and `to` points to their outputs.
    #[inline(always)]
    pub unsafe fn store<W: Words, const VECTORS: usize>(
        &self,
        words: W,
        mut sums: [Register<W>; VECTORS],
        [row, column]: [usize; 2],
        to: *mut f32,
    ) {
        let (simd, width) = (words.simd(), W::Simd::WIDTH);
        // SAFETY: guaranteed by the caller.
        unsafe {
            for j in 0..VECTORS {
                sums[j] = words.to_float(sums[j]);
            }
            if let Some(factors) = self.row_factors {
                let factor = simd.broadcast(*factors.get_unchecked(row));
                for j in 0..VECTORS {
                    sums[j] = simd.mul(sums[j], factor);
                }
            }
            if let Some(factors) = self.column_factors {
                for j in 0..VECTORS {
                    sums[j] =
                        simd.mul(sums[j], simd.read(factors.as_ptr().add(column + j * width)));
                }
            }
            if self.accumulate {
                for j in 0..VECTORS {
                    sums[j] = simd.add(sums[j], simd.read(to.add(j * width)));
                }
            }
            for j in 0..VECTORS {
                simd.write(to.add(j * width), sums[j]);
            }
        }
    }
}
