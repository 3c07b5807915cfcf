//! The left and the right operand, and how each is packed for the register tiles.

use super::lines::{load_line, load_rows, load_transposed, mask_line, prefetch};
use super::{NC_FEW, NC_WIDE, ROW_STRIDE};
use crate::cpu::convert::{typed, widen_slice};
use crate::cpu::num::{Real, Stored};
use crate::cpu::vectorized;
use crate::philox::Dropout;
use crate::tensor::{Loose, Mat};
use crate::with_float;
use std::ops::Range;

/// Prefetch distance in rows while packing `NC_WIDE` columns.
const AHEAD: usize = 12;

/// The left operand: one matrix [m, k], optionally under dropout (element (row, column)).
pub struct Plain {
    pub(super) mat: Mat,
    pub(super) dropout: Option<Dropout>,
}

impl Plain {
    pub fn new(mat: Mat) -> Self {
        Plain { mat, dropout: None }
    }

    pub fn with_dropout(mat: Mat, dropout: Option<Dropout>) -> Self {
        Plain { mat, dropout }
    }

    pub(super) fn is_direct<T: Real>(&self) -> bool {
        self.mat.dtype == T::DTYPE && self.dropout.is_none()
    }

    /// L[rows, ks] as a strided matrix of the compute type, in place if it is one already.
    pub(in crate::cpu) fn block<T: Real>(
        &self,
        rows: Range<usize>,
        ks: Range<usize>,
        scratch: &mut Vec<T>,
    ) -> Block<T> {
        if rows.is_empty() || ks.is_empty() {
            return Block {
                data: scratch.as_ptr(),
                rs: 0,
                cs: 0,
            };
        }
        if self.is_direct::<T>() {
            return Block {
                data: self.mat.at::<T>(rows.start, ks.start),
                rs: self.mat.rs,
                cs: self.mat.cs,
            };
        }
        let (m, k) = (rows.len(), ks.len());
        let by_rows = self.dropout.is_some() || self.mat.cs.abs() <= self.mat.rs.abs();
        scratch.resize(m * k, T::default());
        let (lines, length) = if by_rows { (m, k) } else { (k, m) };
        vectorized(
            #[inline(always)]
            || {
                for (line, out) in scratch.chunks_exact_mut(length).enumerate().take(lines) {
                    if by_rows {
                        let row = rows.start + line;
                        prefetch(&self.mat, row + 4, ks.clone());
                        load_line(&self.mat, row, ks.start, 1.0, out);
                        if let Some(dropout) = &self.dropout {
                            mask_line(dropout, row, ks.start, out);
                        }
                    } else {
                        load_line(&self.mat.t(), ks.start + line, rows.start, 1.0, out);
                    }
                }
            },
        );
        let (rs, cs) = if by_rows {
            (k as isize, 1)
        } else {
            (1, m as isize)
        };
        Block {
            data: scratch.as_ptr(),
            rs,
            cs,
        }
    }
}

pub(in crate::cpu) struct Block<T> {
    pub(in crate::cpu) data: *const T,
    pub(in crate::cpu) rs: isize,
    pub(in crate::cpu) cs: isize,
}

/// The axis along which the parts of R are concatenated.
#[derive(Clone, Copy, PartialEq)]
pub enum Axis {
    /// Parts are [k, n_i], concatenated by columns.
    Columns,
    /// Parts are [k_i, n], concatenated by rows.
    Rows,
}

pub(super) struct Part {
    pub(super) mat: Mat,
    start: usize,
    pub(super) scale: f64,
}

/// The right operand: one or more matrices, each with a factor, optionally under dropout.
pub struct Parts {
    pub(super) parts: Vec<Part>,
    pub(super) axis: Axis,
    pub(super) dropout: Option<Dropout>,
}

impl Parts {
    pub fn one(mat: Mat, scale: f64) -> Self {
        Parts::stacked(Axis::Columns, std::iter::once((mat, scale)))
    }

    pub fn stacked(axis: Axis, mats: impl IntoIterator<Item = (Mat, f64)>) -> Self {
        let mut start = 0;
        let parts = mats
            .into_iter()
            .map(|(mat, scale)| {
                let part = Part { mat, start, scale };
                start += if axis == Axis::Columns {
                    mat.cols
                } else {
                    mat.rows
                };
                part
            })
            .collect();
        Parts {
            parts,
            axis,
            dropout: None,
        }
    }

    /// The mask's row is R's row, its column R's column; for one matrix only.
    pub fn with_dropout(mut self, dropout: Option<Dropout>) -> Self {
        debug_assert!(self.parts.len() == 1);
        self.dropout = dropout;
        self
    }

    /// The transpose of an R without dropout.
    pub(super) fn t(&self) -> Parts {
        let axis = match self.axis {
            Axis::Columns => Axis::Rows,
            Axis::Rows => Axis::Columns,
        };
        Parts::stacked(
            axis,
            self.parts.iter().map(|part| (part.mat.t(), part.scale)),
        )
    }

    /// The address of R[ks.start, cols.start] and the row stride, if a tile can read R without packing.
    pub(super) fn direct<T: Real>(
        &self,
        ks: &Range<usize>,
        cols: &Range<usize>,
    ) -> Option<(*const T, isize)> {
        match self.parts.as_slice() {
            [part]
                if part.scale == 1.0
                    && part.mat.cs == 1
                    && part.mat.dtype == T::DTYPE
                    && self.dropout.is_none()
                    && !ks.is_empty() =>
            {
                Some((part.mat.at::<T>(ks.start, cols.start), part.mat.rs))
            }
            _ => None,
        }
    }

    /// Packs R[ks, cols] as `dst[(k - ks.start) * nr + (n - cols.start)]`, zero beyond the columns.
    pub(in crate::cpu) fn pack<T: Real>(
        &self,
        ks: Range<usize>,
        cols: Range<usize>,
        nr: usize,
        dst: &mut [T],
    ) {
        if cols.len() < nr {
            dst.fill(T::default());
        }
        self.pack_onto_zeros(ks, cols, nr, dst);
    }

    /// Like [`Parts::pack`], but writes nothing beyond the columns.
    pub(super) fn pack_onto_zeros<T: Real>(
        &self,
        ks: Range<usize>,
        cols: Range<usize>,
        nr: usize,
        dst: &mut [T],
    ) {
        let width = cols.len();
        if ks.is_empty() {
            // With k = 0 the panel is empty, and later parts' offsets would be out of bounds.
            return;
        }
        vectorized(
            #[inline(always)]
            || {
                for part in &self.parts {
                    let (span, wanted) = match self.axis {
                        Axis::Columns => (part.start..part.start + part.mat.cols, &cols),
                        Axis::Rows => (part.start..part.start + part.mat.rows, &ks),
                    };
                    let first = span.start.max(wanted.start);
                    let last = span.end.min(wanted.end);
                    if first >= last {
                        continue;
                    }
                    let inside = first - span.start..last - span.start;
                    let (rows, columns, k0, j0) = match self.axis {
                        Axis::Columns => (ks.clone(), inside, 0, first - cols.start),
                        Axis::Rows => (inside, cols.clone(), first - ks.start, 0),
                    };
                    if part.mat.rs != 1 || part.mat.cs == 1 {
                        load_rows(
                            &part.mat,
                            rows,
                            columns,
                            part.scale,
                            &mut dst[k0 * nr + j0..],
                            nr,
                        );
                    } else {
                        load_transposed(
                            &part.mat,
                            rows,
                            columns,
                            part.scale,
                            &mut dst[k0 * nr + j0..],
                            nr,
                        );
                    }
                }
                if let Some(dropout) = &self.dropout {
                    for (k, line) in ks.clone().zip(dst.chunks_exact_mut(nr)) {
                        mask_line(dropout, k, cols.start, &mut line[..width]);
                    }
                }
            },
        );
    }
}

impl Parts {
    /// The only part, if [`Parts::pack_rows`] packs it faster than [`Parts::pack`].
    pub(super) fn by_rows(&self) -> Option<&Part> {
        match self.parts.as_slice() {
            [part] if part.mat.cs == 1 || self.dropout.is_some() => Some(part),
            _ => None,
        }
    }

    /// Packs `part[ks, cols]` as `dst[(k - ks.start) * ROW_STRIDE + (n - cols.start)]`. Longer lines are converted and masked faster.
    pub(super) fn pack_rows<T: Real>(
        &self,
        part: &Part,
        ks: Range<usize>,
        cols: Range<usize>,
        dst: &mut [T],
    ) {
        vectorized(
            #[inline(always)]
            || {
                for (k, line) in ks.clone().zip(dst.as_chunks_mut::<ROW_STRIDE>().0) {
                    prefetch(&part.mat, k + AHEAD, cols.clone());
                    // The compiler unrolls the conversion of a whole line.
                    match cols.len() {
                        NC_WIDE => {
                            load_line(&part.mat, k, cols.start, part.scale, &mut line[..NC_WIDE])
                        }
                        width => {
                            load_line(&part.mat, k, cols.start, part.scale, &mut line[..width])
                        }
                    }
                    if let Some(dropout) = &self.dropout {
                        mask_line(dropout, k, cols.start, &mut line[..cols.len()]);
                    }
                }
            },
        );
    }

    /// `results[i, j] += sum over k of lines[i, k] R[k, cols.start + j]`, both row-major.
    #[inline(always)]
    pub(super) fn add_products<T: Real>(
        &self,
        lines: &[T],
        k: usize,
        cols: Range<usize>,
        results: &mut [T],
    ) {
        let width = cols.len();
        if k == 0 {
            return;
        }
        for part in &self.parts {
            let (ks, columns, j0) = match self.axis {
                Axis::Columns => {
                    let first = part.start.max(cols.start);
                    let last = (part.start + part.mat.cols).min(cols.end);
                    if first >= last {
                        continue;
                    }
                    (
                        0..k,
                        first - part.start..last - part.start,
                        first - cols.start,
                    )
                }
                Axis::Rows => (part.start..part.start + part.mat.rows, cols.clone(), 0),
            };
            if ks.is_empty() {
                continue;
            }
            with_float!(part.mat.dtype, E => {
                part.add_products::<E, T>(lines, k, ks, columns, &mut results[j0..], width)
            });
        }
    }
}

impl Part {
    /// [`Parts::add_products`] for one part, which covers the range `ks` of the lines.
    #[inline(always)]
    fn add_products<E: Stored, T: Real>(
        &self,
        lines: &[T],
        k: usize,
        ks: Range<usize>,
        columns: Range<usize>,
        results: &mut [T],
        width: usize,
    ) {
        let factor = T::from_f64(self.scale);
        let mat = &self.mat;
        let mut buffer = [T::default(); NC_FEW];
        if mat.rs == 1 && mat.cs != 1 {
            for (j, column) in columns.enumerate() {
                // SAFETY: the column's ks.len() elements lie inside the matrix, contiguous.
                let source = unsafe { mat.run::<E>(0, column, ks.len()) };
                for (line, sums) in lines.chunks_exact(k).zip(results.chunks_mut(width)) {
                    sums[j] = sums[j] + factor * dot(source, &line[ks.clone()], &mut buffer);
                }
            }
            return;
        }
        for (i, depth) in ks.enumerate() {
            let row: &[T] = if mat.cs == 1 {
                // SAFETY: these columns of row i lie inside the matrix, contiguous.
                let source = unsafe { mat.run::<E>(i, columns.start, columns.len()) };
                widened(source, &mut buffer)
            } else {
                load_line(mat, i, columns.start, 1.0, &mut buffer[..columns.len()]);
                &buffer[..columns.len()]
            };
            for (line, sums) in lines.chunks_exact(k).zip(results.chunks_mut(width)) {
                let value = factor * line[depth];
                for (sum, right) in sums.iter_mut().zip(row) {
                    *sum = *sum + value * *right;
                }
            }
        }
    }
}

/// `source` in the compute type: itself, or converted into `buffer`.
#[inline(always)]
fn widened<'a, E: Stored, T: Real>(source: &'a [Loose<E>], buffer: &'a mut [T]) -> &'a [T] {
    if let Some(source) = Loose::aligned(source).and_then(typed::<E, T>) {
        return source;
    }
    let out = &mut buffer[..source.len()];
    widen_slice(source, out);
    out
}

/// Dot product with 16 interleaved partial sums, added in a fixed order.
#[inline(always)]
fn dot<E: Stored, T: Real>(source: &[Loose<E>], line: &[T], buffer: &mut [T; NC_FEW]) -> T {
    const SUMS: usize = 16;
    let mut sums = [T::default(); SUMS];
    for (from, with) in source.chunks(NC_FEW).zip(line.chunks(NC_FEW)) {
        let wide = widened(from, buffer);
        let (a, rest_of_a) = wide.as_chunks::<SUMS>();
        let (b, rest_of_b) = with.as_chunks::<SUMS>();
        for (a, b) in a.iter().zip(b) {
            for i in 0..SUMS {
                sums[i] = sums[i] + a[i] * b[i];
            }
        }
        for (i, (a, b)) in rest_of_a.iter().zip(rest_of_b).enumerate() {
            sums[i] = sums[i] + *a * *b;
        }
    }
    let mut half = SUMS / 2;
    while half > 0 {
        for i in 0..half {
            sums[i] = sums[i] + sums[i + half];
        }
        half /= 2;
    }
    sums[0]
}
