//! Small float32 matrices in the cache, and their matmul.
//!
//! It has a microkernel of its own, because attention took about 8% longer on that of `cpu::gemm`.

use crate::cpu::aligned::Aligned;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{MAX_WIDTH, Simd, for_vectors};
use crate::error::Result;
use std::ops::Range;

/// A row-major matrix whose rows are aligned and padded to whole vectors. It is initially zero.
pub(crate) struct Matrix {
    values: Aligned<f32>,
    stride: usize,
}

impl Matrix {
    pub fn new(op: &'static str, rows: usize, columns: usize) -> Result<Self> {
        let mut stride = columns.next_multiple_of(MAX_WIDTH);
        // An odd number of cache lines per row spreads a column over all cache sets.
        if stride.is_multiple_of(4 * MAX_WIDTH) {
            stride += MAX_WIDTH;
        }
        let values = Aligned::new(op, rows.next_multiple_of(MAX_WIDTH).saturating_mul(stride))?;
        Ok(Matrix { values, stride })
    }

    pub fn try_clone(&self, op: &'static str) -> Result<Self> {
        let mut values = Aligned::new(op, self.values.len())?;
        values.copy_from_slice(&self.values);
        Ok(Matrix { values, ..*self })
    }

    /// A row, including its padding.
    #[inline(always)]
    pub fn row(&self, row: usize) -> &[f32] {
        &self.values[row * self.stride..][..self.stride]
    }

    #[inline(always)]
    pub fn row_mut(&mut self, row: usize) -> &mut [f32] {
        &mut self.values[row * self.stride..][..self.stride]
    }

    /// Some rows, of which each has room for `columns` values, and the distance between them.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    pub fn rows_mut(&mut self, rows: Range<usize>, columns: usize) -> (&mut [f32], usize) {
        assert!(columns <= self.stride);
        (
            &mut self.values[rows.start * self.stride..rows.end * self.stride],
            self.stride,
        )
    }

    /// The vector at `column` of each of the first `rows` rows.
    #[inline(always)]
    pub fn column<S: Simd>(
        &self,
        rows: usize,
        column: usize,
    ) -> impl Iterator<Item = &[f32]> + Clone {
        assert!(column <= self.stride - S::WIDTH);
        let all = self.values[..rows * self.stride].chunks_exact(self.stride);
        all.map(move |row| &row[column..][..S::WIDTH])
    }

    /// The vector at `column` of each of the first `rows` rows.
    #[inline(always)]
    pub fn column_mut<S: Simd>(
        &mut self,
        rows: usize,
        column: usize,
    ) -> impl Iterator<Item = &mut [f32]> {
        assert!(column <= self.stride - S::WIDTH);
        let all = self.values.chunks_exact_mut(self.stride);
        all.take(rows)
            .map(move |row| &mut row[column..][..S::WIDTH])
    }

    #[inline(always)]
    pub fn view(&self, rows: Range<usize>, columns: usize) -> View<'_> {
        assert!(columns <= self.stride);
        View {
            values: &self.values[rows.start * self.stride..rows.end * self.stride],
            rows: rows.len(),
            columns,
            stride: self.stride,
        }
    }

    /// Sets this matrix to the transpose of the first `rows` x `columns` values of `from`, both rounded up to whole vectors.
    #[inline(never)]
    pub fn transpose_from<S: Simd>(&mut self, simd: S, from: &Matrix, rows: usize, columns: usize) {
        let [rows, columns] = [rows, columns].map(|size| size.next_multiple_of(S::WIDTH));
        assert!(rows <= self.stride);
        let (from_stride, to_stride) = (from.stride, self.stride);
        let from = from.view(0..rows, columns).values;
        let to = &mut self.values[..columns * to_stride];
        simd.run(
            #[inline(always)]
            move || {
                for row in simd.offsets(rows) {
                    for column in simd.offsets(columns) {
                        // SAFETY: both slices contain the whole square.
                        unsafe {
                            let from = from.as_ptr().add(row * from_stride + column);
                            let to = to.as_mut_ptr().add(column * to_stride + row);
                            transpose_square(simd, from, from_stride, to, to_stride);
                        }
                    }
                }
            },
        );
    }

    /// Multiplies the first `rows` x `columns` values by those of `factors`.
    #[inline(always)]
    pub fn scale<S: Simd>(&mut self, simd: S, factors: &Matrix, rows: usize, columns: usize) {
        for row in 0..rows {
            let (values, factors) = (self.row_mut(row), factors.row(row));
            for at in simd.offsets(columns) {
                (simd.load(&values[at..]) * simd.load(&factors[at..])).store(&mut values[at..]);
            }
        }
    }

    /// Sets the first rows to `a b`.
    #[inline(always)]
    pub fn set_product<S: Simd, const T: bool>(&mut self, simd: S, a: View<'_, T>, b: View<'_>) {
        self.multiply(simd, 0, a, b, false);
    }

    /// Adds `a b` to the rows from `first_row` on.
    #[inline(always)]
    pub fn add_product<S: Simd, const T: bool>(
        &mut self,
        simd: S,
        first_row: usize,
        a: View<'_, T>,
        b: View<'_>,
    ) {
        self.multiply(simd, first_row, a, b, true);
    }

    /// Writes `a b` to the rows from `first_row` on, or adds it with `accumulate`. The columns of `b` are rounded up to whole vectors.
    #[inline(never)]
    pub fn multiply<S: Simd, const T: bool>(
        &mut self,
        simd: S,
        first_row: usize,
        a: View<'_, T>,
        b: View<'_>,
        accumulate: bool,
    ) {
        let (rows, columns) = (a.rows, b.columns.next_multiple_of(S::WIDTH));
        assert!(a.columns == b.rows && columns <= b.stride && columns <= self.stride);
        let c = &mut self.values[first_row * self.stride..][..rows * self.stride];
        let (c, c_stride) = (c.as_mut_ptr(), self.stride);
        simd.run(
            #[inline(always)]
            move || {
                let product = Product {
                    a,
                    b,
                    c,
                    c_stride,
                    accumulate,
                };
                let mut row = 0;
                while row < rows {
                    // SAFETY: `a` and `c` have these rows, and the assertion covers the columns.
                    row += unsafe {
                        match rows - row {
                            1 => product.strip::<S, 1>(simd, row),
                            2 | 3 => product.strip::<S, 2>(simd, row),
                            // 8 rows need 19 registers, which only AVX-512 has.
                            8.. if S::WIDTH == MAX_WIDTH => product.strip::<S, 8>(simd, row),
                            // Fewer than 4 rows cannot hide the latency of an FMA, so 8 rows are not split into 6 and 2.
                            4 | 5 | 8 | 9 => product.strip::<S, 4>(simd, row),
                            _ => product.strip::<S, 6>(simd, row),
                        }
                    };
                }
            },
        );
    }
}

/// Sets `to` to `factor` times one row of a tensor.
#[inline(always)]
pub(crate) fn load_row<S: Simd>(
    simd: S,
    from: &Rows<'_, 2>,
    index: [usize; 2],
    factor: f32,
    to: &mut [f32],
) {
    with_element!(from.dtype(), E => {
        let from = from.get::<E>(index);
        for_vectors!(simd, at in from.len() => {
            (simd.load(&from[at]) * factor).store(&mut to[at.whole(simd)]);
        });
    });
}

/// Sets one row of a tensor to `factor` times `from`.
///
/// # Safety
/// No other thread accesses that row.
#[inline(always)]
pub(crate) unsafe fn store_row<S: Simd>(
    simd: S,
    from: &[f32],
    factor: f32,
    to: &RowsMut<'_, 2>,
    index: [usize; 2],
) {
    with_element!(to.dtype(), E => {
        // SAFETY: guaranteed by the caller.
        let to = unsafe { to.get::<E>(index) };
        for_vectors!(simd, at in to.len() => {
            (simd.load(&from[at.whole(simd)]) * factor).store(&mut to[at]);
        });
    });
}

/// The dot product of the first `width` values of two rows.
#[inline(always)]
pub(crate) fn dot<S: Simd>(simd: S, a: &[f32], b: &[f32], width: usize) -> f32 {
    let (a, b) = (&a[..width], &b[..width]);
    simd.sum(
        width,
        #[inline(always)]
        |at| simd.load(&a[at]) * simd.load(&b[at]),
    )
}

/// The vectors that hold the first `width` values of a padded row.
#[inline(always)]
fn vectors_of<S: Simd>(row: &mut [f32], width: usize) -> impl Iterator<Item = &mut [f32]> {
    row[..width.next_multiple_of(S::WIDTH)].chunks_exact_mut(S::WIDTH)
}

/// `row *= factor`, for a padded row.
#[inline(always)]
pub(crate) fn scale<S: Simd>(simd: S, row: &mut [f32], factor: f32, width: usize) {
    for values in vectors_of::<S>(row, width) {
        (simd.load(values) * factor).store(values);
    }
}

/// `to = factor from`, for padded rows.
#[inline(always)]
pub(crate) fn set_scaled<S: Simd>(
    simd: S,
    to: &mut [f32],
    from: &[f32],
    factor: f32,
    width: usize,
) {
    for (to, from) in vectors_of::<S>(to, width).zip(from.chunks_exact(S::WIDTH)) {
        (simd.load(from) * factor).store(to);
    }
}

/// `to += factor from`, for padded rows.
#[inline(always)]
pub(crate) fn add_scaled<S: Simd>(
    simd: S,
    to: &mut [f32],
    from: &[f32],
    factor: f32,
    width: usize,
) {
    for (to, from) in vectors_of::<S>(to, width).zip(from.chunks_exact(S::WIDTH)) {
        simd.load(from)
            .mul_add(simd.splat(factor), simd.load(to))
            .store(to);
    }
}

/// Transposes `WIDTH` rows of one vector.
///
/// # Safety
/// Both pointers address that many rows, and the rows of `to` are writable.
#[inline(always)]
unsafe fn transpose_square<S: Simd>(
    simd: S,
    from: *const f32,
    from_stride: usize,
    to: *mut f32,
    to_stride: usize,
) {
    let mut rows = [simd.broadcast(0.0); MAX_WIDTH];
    for (i, row) in rows[..S::WIDTH].iter_mut().enumerate() {
        // SAFETY: guaranteed by the caller.
        *row = unsafe { simd.read(from.add(i * from_stride)) };
    }
    simd.transpose(&mut rows);
    for (i, row) in rows[..S::WIDTH].iter().enumerate() {
        // SAFETY: guaranteed by the caller.
        unsafe { simd.write(to.add(i * to_stride), *row) };
    }
}

/// Some rows of a [`Matrix`], or their transpose. The layout is in the type, so that the microkernel's addresses are simple.
#[derive(Clone, Copy)]
pub(crate) struct View<'a, const TRANSPOSED: bool = false> {
    values: &'a [f32],
    rows: usize,
    columns: usize,
    stride: usize,
}

impl<'a> View<'a> {
    #[inline(always)]
    pub fn t(self) -> View<'a, true> {
        View {
            values: self.values,
            rows: self.columns,
            columns: self.rows,
            stride: self.stride,
        }
    }
}

#[cfg(target_arch = "x86_64")]
impl<'a, const TRANSPOSED: bool> View<'a, TRANSPOSED> {
    #[inline(always)]
    pub fn rows(&self) -> usize {
        self.rows
    }

    #[inline(always)]
    pub fn columns(&self) -> usize {
        self.columns
    }

    /// The rows of the matrix, without the transposition.
    #[inline(always)]
    pub fn stored_rows(&self) -> impl ExactSizeIterator<Item = &'a [f32]> {
        let columns = if TRANSPOSED { self.rows } else { self.columns };
        self.values
            .chunks_exact(self.stride)
            .map(move |row| &row[..columns])
    }
}

impl<const TRANSPOSED: bool> View<'_, TRANSPOSED> {
    #[inline(always)]
    pub fn at(&self, row: usize, column: usize) -> *const f32 {
        let (major, minor) = if TRANSPOSED {
            (column, row)
        } else {
            (row, column)
        };
        self.values
            .as_ptr()
            .wrapping_add(major * self.stride)
            .wrapping_add(minor)
    }
}

/// The operands of `c = a b` or `c += a b`. Elements of `a` are broadcast, so it needs no packing in either layout.
struct Product<'a, const T: bool> {
    a: View<'a, T>,
    b: View<'a>,
    c: *mut f32,
    c_stride: usize,
    accumulate: bool,
}

impl<const T: bool> Product<'_, T> {
    /// Computes `ROWS` rows from `row` on, and returns their number.
    ///
    /// # Safety
    /// `a` and `c` have these rows. `b` and `c` have room for the columns of `b` in whole vectors.
    #[inline(always)]
    unsafe fn strip<S: Simd, const ROWS: usize>(&self, simd: S, row: usize) -> usize {
        let mut column = 0;
        // SAFETY: guaranteed by the caller, since each vector starts at a column of `b`.
        unsafe {
            while column + S::WIDTH < self.b.columns {
                self.microkernel::<S, ROWS, 2>(simd, row, column);
                column += 2 * S::WIDTH;
            }
            if column < self.b.columns {
                self.microkernel::<S, ROWS, 1>(simd, row, column);
            }
        }
        ROWS
    }

    /// Computes `ROWS` rows of `VECTORS` vectors in registers.
    ///
    /// # Safety
    /// `a` and `c` have these rows, and `b` and `c` have these columns.
    #[inline(always)]
    unsafe fn microkernel<S: Simd, const ROWS: usize, const VECTORS: usize>(
        &self,
        simd: S,
        row: usize,
        column: usize,
    ) {
        const UNROLL: usize = 4;
        let mut sums = [[simd.broadcast(0.0); VECTORS]; ROWS];
        // SAFETY: every access is within the rows and columns that the caller guarantees.
        unsafe {
            // Unrolling shares the address arithmetic, which otherwise makes up a third of the instructions.
            let unrolled = self.b.rows - self.b.rows % UNROLL;
            for group in 0..unrolled / UNROLL {
                for k in 0..UNROLL {
                    self.add_outer_product(simd, &mut sums, row, column, group * UNROLL + k);
                }
            }
            for k in unrolled..self.b.rows {
                self.add_outer_product(simd, &mut sums, row, column, k);
            }
            let c = self.c.add(row * self.c_stride + column);
            if self.accumulate {
                for (i, sums) in sums.iter_mut().enumerate() {
                    for (j, sum) in sums.iter_mut().enumerate() {
                        *sum = simd.add(*sum, simd.read(c.add(i * self.c_stride + j * S::WIDTH)));
                    }
                }
            }
            for (i, sums) in sums.iter().enumerate() {
                for (j, sum) in sums.iter().enumerate() {
                    simd.write(c.add(i * self.c_stride + j * S::WIDTH), *sum);
                }
            }
        }
    }

    /// Adds the product of column `k` of `a` and row `k` of `b`.
    ///
    /// # Safety
    /// As for `microkernel`, and `b` has row `k`.
    #[inline(always)]
    unsafe fn add_outer_product<S: Simd, const ROWS: usize, const VECTORS: usize>(
        &self,
        simd: S,
        sums: &mut [[S::Register; VECTORS]; ROWS],
        row: usize,
        column: usize,
        k: usize,
    ) {
        let mut right = [simd.broadcast(0.0); VECTORS];
        for (j, right) in right.iter_mut().enumerate() {
            // SAFETY: guaranteed by the caller.
            *right = unsafe { simd.read(self.b.at(k, column + j * S::WIDTH)) };
        }
        for (i, sums) in sums.iter_mut().enumerate() {
            // SAFETY: guaranteed by the caller.
            let left = simd.broadcast(unsafe { *self.a.at(row + i, k) });
            for (sum, right) in sums.iter_mut().zip(right) {
                *sum = simd.fma(left, right, *sum);
            }
        }
    }
}
