//! The operands of a frozen layer's matmul. The weight, dense or quantized, is read in float32 tiles.

use super::gemm::{Axis, Parts, load_line};
use super::quantized::Quantized;
use super::simd::{LANES, Lanes};
use crate::tensor::{Mat, MatMut};
use crate::with_float;
use std::ops::Range;

/// `out = x weight + bias + low_rank`, with `x` of `[m, k]`, `weight` of `[k, n]` and `bias` of `[1, n]`.
#[derive(Clone, Copy)]
pub struct Matmul<'a> {
    pub op: &'static str,
    pub x: Mat,
    pub weight: Weight<'a>,
    pub bias: Option<Mat>,
    pub low_rank: Option<LowRank<'a>>,
    pub out: MatMut,
    /// Whether the result is added to `out`. Not together with a bias.
    pub accumulate: bool,
    /// Whether the caller accepts TF32-class precision for float32, whatever torch's setting.
    pub allow_int16: bool,
    /// Whether the caller accepts an error of about 1%. A dense float32 weight also needs torch's setting `"medium"`.
    pub allow_int8: bool,
    pub balance: Option<&'a Balance>,
    /// Whether it must not call torch's matmul, as on a thread of a parallel loop.
    pub avoids_torch: bool,
}

/// Makes an int8 GEMM more accurate (`integer/balance.rs`). Other kernels have no use for it.
pub struct Balance {
    /// For each column of x, a positive number by which it is divided, and the weight's row is multiplied.
    pub column_scales: Vec<f32>,
    /// The rows of x that are multiplied in float32, in ascending order.
    pub exact_rows: Vec<usize>,
}

impl<'a> Matmul<'a> {
    /// `out = x weight`.
    pub fn new(op: &'static str, x: Mat, weight: Weight<'a>, out: MatMut) -> Self {
        Matmul {
            op,
            x,
            weight,
            bias: None,
            low_rank: None,
            out,
            accumulate: false,
            allow_int16: false,
            allow_int8: false,
            balance: None,
            avoids_torch: false,
        }
    }

    /// The same for a range of rows, without the balance.
    pub fn rows(&self, rows: Range<usize>) -> Self {
        Matmul {
            x: self.x.row_range(rows.clone()),
            out: self.out.row_range(rows.clone()),
            low_rank: self.low_rank.map(|term| LowRank {
                left: term.left.row_range(rows),
                ..term
            }),
            balance: None,
            ..*self
        }
    }
}

/// The adapters' term: `left` of `[m, r]` times the matrices of `[r_k, n]` in `factors`, each scaled, stacked along their rows.
#[derive(Clone, Copy)]
pub struct LowRank<'a> {
    pub left: Mat,
    pub factors: &'a [(Mat, f64)],
}

impl LowRank<'_> {
    /// The right operand for a range of output columns.
    pub fn right(&self, columns: Range<usize>) -> Parts {
        let part = |(mat, scale): &(Mat, f64)| (mat.columns(columns.start, columns.len()), *scale);
        Parts::stacked(Axis::Rows, self.factors.iter().map(part))
    }
}

/// A read-only matrix.
#[derive(Clone, Copy)]
pub enum Weight<'a> {
    Dense(Mat),
    Quantized(&'a Quantized<'a>),
    /// The transpose of a quantized matrix.
    Transposed(&'a Quantized<'a>),
}

impl Weight<'_> {
    /// The transpose, without touching memory.
    pub fn t(self) -> Self {
        match self {
            Weight::Dense(mat) => Weight::Dense(mat.t()),
            Weight::Quantized(matrix) => Weight::Transposed(matrix),
            Weight::Transposed(matrix) => Weight::Quantized(matrix),
        }
    }

    /// Whether the elements of a column are closer in memory than those of a row.
    pub fn is_column_major(&self) -> bool {
        match self {
            Weight::Dense(mat) => mat.rs.abs() < mat.cs.abs(),
            Weight::Quantized(_) => false,
            Weight::Transposed(_) => true,
        }
    }

    /// Converts `rows` by `columns` of a row-major matrix to float32 and pads the rest of `out` with zeros.
    #[inline(always)]
    pub(super) fn load_tile<L: Lanes, const WIDTH: usize>(
        &self,
        lanes: L,
        rows: Range<usize>,
        columns: Range<usize>,
        out: &mut [[f32; WIDTH]],
    ) {
        let (out, padding) = out.split_at_mut(rows.len());
        padding.as_flattened_mut().fill(0.0);
        if columns.len() < WIDTH {
            out.as_flattened_mut().fill(0.0);
        }
        match self {
            Weight::Dense(mat) if mat.cs == 1 && columns.len() == WIDTH => {
                assert!(rows.end <= mat.rows && columns.end <= mat.cols);
                with_float!(mat.dtype, E => for (i, out) in out.iter_mut().enumerate() {
                    let row = mat.at::<E>(rows.start + i, columns.start);
                    for j in 0..WIDTH / LANES {
                        // SAFETY: `WIDTH` contiguous elements are inside the matrix (asserted above) and inside `out`.
                        unsafe { lanes.write(out.as_mut_ptr().add(j * LANES), lanes.read(row.add(j * LANES))) };
                    }
                });
            }
            Weight::Dense(mat) => {
                for (row, out) in rows.zip(out) {
                    load_line(mat, row, columns.start, 1.0, &mut out[..columns.len()]);
                }
            }
            Weight::Quantized(matrix) => matrix.decode_tile(lanes, rows.start, columns, out),
            Weight::Transposed(_) => unreachable!("tiles are loaded from row-major matrices"),
        }
    }

    /// For prefetching a row-major matrix: the address of `columns` in `row`, the row stride and the length, both in bytes.
    pub(super) fn memory(&self, row: usize, columns: Range<usize>) -> (*const u8, isize, usize) {
        match self {
            Weight::Dense(mat) if mat.cs == 1 => {
                let size = mat.dtype.size() as isize;
                let offset = (row as isize * mat.rs + columns.start as isize) * size;
                let bytes = columns.len() * mat.dtype.size();
                (mat.data().wrapping_offset(offset), mat.rs * size, bytes)
            }
            Weight::Quantized(matrix) => matrix.memory(row, columns),
            _ => (std::ptr::null(), 0, 0),
        }
    }
}
