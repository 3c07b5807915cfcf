//! Small float32 matrices in the cache, and their matmul.

use crate::cpu::simd::{MAX_WIDTH, Simd, Vector};
use crate::cpu::zeros;
use crate::error::Result;
use std::ops::Range;

/// Rows of the microkernel. With 2 vectors per row, its sums and operands fill 15 of AVX2's 16 registers.
const MR: usize = 6;

/// A row-major matrix whose rows are aligned and padded to whole vectors. It is initially zero.
pub(super) struct Matrix {
    values: Vec<f32>,
    /// The index of the first aligned value.
    start: usize,
    stride: usize,
}

impl Matrix {
    pub fn new(op: &'static str, rows: usize, columns: usize) -> Result<Self> {
        let mut stride = columns.next_multiple_of(MAX_WIDTH);
        // An odd number of cache lines per row spreads a column over all cache sets.
        if stride.is_multiple_of(4 * MAX_WIDTH) {
            stride += MAX_WIDTH;
        }
        let count = rows.next_multiple_of(MAX_WIDTH).saturating_add(1);
        let values = zeros::<f32>(op, count.saturating_mul(stride))?;
        let start = values.as_ptr().addr().wrapping_neg() / size_of::<f32>() % MAX_WIDTH;
        Ok(Matrix {
            values,
            start,
            stride,
        })
    }

    /// A row, including its padding.
    #[inline(always)]
    pub fn row(&self, row: usize) -> &[f32] {
        &self.values[self.start + row * self.stride..][..self.stride]
    }

    #[inline(always)]
    pub fn row_mut(&mut self, row: usize) -> &mut [f32] {
        &mut self.values[self.start + row * self.stride..][..self.stride]
    }

    /// The vector at `column` of each of the first `rows` rows.
    #[inline(always)]
    pub fn column_mut<S: Simd>(
        &mut self,
        rows: usize,
        column: usize,
    ) -> impl Iterator<Item = &mut [f32]> {
        assert!(column <= self.stride - S::WIDTH);
        let all = self.values[self.start..].chunks_exact_mut(self.stride);
        all.take(rows)
            .map(move |row| &mut row[column..][..S::WIDTH])
    }

    pub fn clear(&mut self) {
        self.values.fill(0.0);
    }

    #[inline(always)]
    pub fn view(&self, rows: Range<usize>, columns: usize) -> View<'_> {
        assert!(columns <= self.stride);
        View {
            values: &self.values[self.start..][rows.start * self.stride..rows.end * self.stride],
            sizes: [rows.len(), columns],
            strides: [self.stride, 1],
        }
    }

    /// Sets this matrix to the transpose of the first `rows` x `columns` values of `from`, both rounded up to whole vectors.
    #[inline(never)]
    pub fn transpose_from<S: Simd>(&mut self, simd: S, from: &Matrix, rows: usize, columns: usize) {
        simd.run(
            #[inline(always)]
            || {
                let mut square = [simd.splat(0.0); MAX_WIDTH];
                for row in simd.offsets(rows) {
                    for column in simd.offsets(columns) {
                        for (i, vector) in square[..S::WIDTH].iter_mut().enumerate() {
                            *vector = simd.load(&from.row(row + i)[column..][..S::WIDTH]);
                        }
                        Vector::transpose(&mut square);
                        for (i, vector) in square[..S::WIDTH].iter().enumerate() {
                            vector.store(&mut self.row_mut(column + i)[row..][..S::WIDTH]);
                        }
                    }
                }
            },
        );
    }

    /// Sets the first rows to `a b`.
    #[inline(always)]
    pub fn set_product<S: Simd>(&mut self, simd: S, a: View<'_>, b: View<'_>) {
        self.multiply(simd, 0, a, b, false);
    }

    /// Adds `a b` to the rows from `first_row` on.
    #[inline(always)]
    pub fn add_product<S: Simd>(&mut self, simd: S, first_row: usize, a: View<'_>, b: View<'_>) {
        self.multiply(simd, first_row, a, b, true);
    }

    /// `a` may be transposed. The columns of `b` are rounded up to whole vectors.
    #[inline(never)]
    fn multiply<S: Simd>(
        &mut self,
        simd: S,
        first_row: usize,
        a: View<'_>,
        b: View<'_>,
        accumulate: bool,
    ) {
        let ([rows, depth], columns) = (a.sizes, b.sizes[1].next_multiple_of(S::WIDTH));
        assert!(b.sizes[0] == depth && b.strides[1] == 1);
        assert!(columns <= b.strides[0] && columns <= self.stride);
        let c = &mut self.values[self.start + first_row * self.stride..][..rows * self.stride];
        let product = Product {
            a: a.values.as_ptr(),
            a_strides: a.strides,
            b: b.values.as_ptr(),
            b_stride: b.strides[0],
            c: c.as_mut_ptr(),
            c_stride: self.stride,
            depth,
            columns,
            accumulate,
        };
        simd.run(
            #[inline(always)]
            || {
                let mut row = 0;
                while row < rows {
                    // SAFETY: the views and `c` have these rows, and the assertions cover the depth and the columns.
                    row += unsafe {
                        match rows - row {
                            1 => product.strip::<S, 1>(simd, row),
                            2 | 3 => product.strip::<S, 2>(simd, row),
                            // Fewer than 4 rows cannot hide the latency of an FMA, so 8 rows are not split into 6 and 2.
                            4 | 5 | 8 | 9 => product.strip::<S, 4>(simd, row),
                            _ => product.strip::<S, MR>(simd, row),
                        }
                    };
                }
            },
        );
    }
}

/// Some rows of a [`Matrix`], or their transpose.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    values: &'a [f32],
    sizes: [usize; 2],
    strides: [usize; 2],
}

impl View<'_> {
    #[inline(always)]
    pub fn t(mut self) -> Self {
        self.sizes.reverse();
        self.strides.reverse();
        self
    }
}

/// The operands of `c = a b` or `c += a b`. Elements of `a` are broadcast, so it needs no packing in either layout.
struct Product {
    a: *const f32,
    a_strides: [usize; 2],
    b: *const f32,
    b_stride: usize,
    c: *mut f32,
    c_stride: usize,
    depth: usize,
    /// A multiple of the vector width.
    columns: usize,
    accumulate: bool,
}

impl Product {
    /// Computes `ROWS` rows from `row` on, and returns their number.
    ///
    /// # Safety
    /// `a` and `c` have these rows.
    #[inline(always)]
    unsafe fn strip<S: Simd, const ROWS: usize>(&self, simd: S, row: usize) -> usize {
        let mut column = 0;
        // SAFETY: the caller guarantees the rows, and the conditions guarantee the columns.
        unsafe {
            while column + 2 * S::WIDTH <= self.columns {
                self.microkernel::<S, ROWS, 2>(simd, row, column);
                column += 2 * S::WIDTH;
            }
            if column < self.columns {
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
        let zero = simd.broadcast(0.0);
        let mut sums = [[zero; VECTORS]; ROWS];
        // SAFETY: every access is within the rows and columns that the caller guarantees, and within the depth.
        unsafe {
            let (a, b) = (self.a.add(row * self.a_strides[0]), self.b.add(column));
            for k in 0..self.depth {
                let mut right = [zero; VECTORS];
                for (j, right) in right.iter_mut().enumerate() {
                    *right = simd.read(b.add(k * self.b_stride + j * S::WIDTH));
                }
                for (i, sums) in sums.iter_mut().enumerate() {
                    let left = *a.add(i * self.a_strides[0] + k * self.a_strides[1]);
                    for (sum, right) in sums.iter_mut().zip(right) {
                        *sum = simd.fma(simd.broadcast(left), right, *sum);
                    }
                }
            }
            for (i, sums) in sums.into_iter().enumerate() {
                for (j, mut sum) in sums.into_iter().enumerate() {
                    let c = self
                        .c
                        .add((row + i) * self.c_stride + column + j * S::WIDTH);
                    if self.accumulate {
                        sum = simd.add(sum, simd.read(c));
                    }
                    simd.write(c, sum);
                }
            }
        }
    }
}
