//! The matmul with a frozen weight, in the forward pass and for the input gradient: chooses a kernel and runs it.

use super::few_rows;
use crate::cpu::choice::{Gemm, fastest, has_matrix_units};
use crate::cpu::dense::dense_product;
use crate::cpu::gemm::{Out, Parts, Plain, gemm};
use crate::cpu::integer;
use crate::cpu::quantized::Quantized;
use crate::cpu::weight::{Matmul, Weight};
use crate::cpu::{torch_leaves_lanes_idle, torch_product_is_fast, torch_thin_product_is_faster};
use crate::error::Result;
use crate::host::float32_precision;
use crate::ops::arguments::Adapters;
use crate::ops::scratch::{Scratch, copy_rows};
use crate::tensor::{DType, DenseProduct, Mat, MatMut, Precision};
use std::cell::LazyCell;
use std::ops::Range;

/// Rows from which this crate's float32 GEMM beats torch's scalar fallback for bfloat16 and float16.
const MIN_OWN_ROWS: usize = 8;
/// Most rows for which torch's float32 matmul loses to this crate's, because it packs the whole weight.
const MAX_SHORT_ROWS: usize = 64;
/// Rows, and input and output features, from which the int16 and the AMX GEMM beat the other kernels.
const MIN_INT16_ROWS: usize = 17;
pub(crate) const MIN_INT16_WIDTH: usize = 64;
/// The same for the int8 GEMM against the int16 GEMM and bfloat16 instructions.
pub(crate) const MIN_INT8_ROWS: usize = 64;
pub(crate) const MIN_INT8_WIDTH: usize = 128;
/// Most rows for which a quantized weight is multiplied straight from its codes.
pub(crate) const MAX_DECODE_ROWS: usize = 8;
/// Elements of a quantized weight that are decoded at once for a floating-point GEMM.
const PANEL_ELEMENTS: usize = 1 << 19;

/// What the choice of a kernel depends on. See [`Matmul`].
pub(crate) struct Demand {
    pub dtype: DType,
    pub is_dense: bool,
    pub rows: usize,
    /// The smaller size of the weight.
    pub width: usize,
    pub allow_int16: bool,
    pub allow_int8: bool,
}

impl Demand {
    /// The fastest kernel that is allowed, and for which the matrices are large enough to pay for packing them.
    pub fn kernel(&self) -> Gemm {
        let Demand {
            dtype,
            is_dense,
            rows,
            width,
            ..
        } = *self;
        let min_rows = if is_dense {
            MIN_INT16_ROWS
        } else {
            MAX_DECODE_ROWS + 1
        };
        if rows < min_rows || width < MIN_INT16_WIDTH {
            return Gemm::floating(dtype);
        }
        let setting = LazyCell::new(|| match dtype {
            DType::F32 => float32_precision(),
            _ => Some(Precision::Low),
        });
        let int8_pays = rows >= MIN_INT8_ROWS && width >= MIN_INT8_WIDTH;
        let low = fastest(dtype, Precision::Low);
        if self.allow_int8
            && int8_pays
            && low.is_int8()
            && (!is_dense || *setting == Some(Precision::Low))
        {
            return low;
        }

        // Under "medium", torch multiplies float32 on the matrix units too, and in every pass.
        if has_matrix_units(DType::BF16) && !low.is_int8() && *setting == Some(Precision::Low) {
            return low;
        }

        let high = fastest(dtype, Precision::High);
        match high.fuses_adapters() && (self.allow_int16 || setting.is_some()) {
            true => high,
            false => Gemm::floating(dtype),
        }
    }
}

impl Matmul<'_> {
    /// Runs on the fastest kernel that the caller, the dtype and torch's precision setting allow.
    pub fn run(&self) -> Result<()> {
        self.run_on(self.kernel())
    }

    /// [`Matmul::run`] for a caller that has called [`Matmul::kernel`], which may have to take the GIL.
    pub(crate) fn run_on(&self, kernel: Gemm) -> Result<()> {
        if self.x.rows == 0 {
            return Ok(());
        }
        match kernel {
            Gemm::Torch | Gemm::Float32 => self.in_floating_point(0..self.out.mat().cols),
            Gemm::Integer(kernel) => {
                let mut skipped = integer::bounded_gemm(kernel, self)?.into_iter();
                skipped
                    .try_for_each(|region| self.rows(region.rows).in_floating_point(region.columns))
            }
            #[cfg(target_arch = "x86_64")]
            Gemm::Amx(amx) => amx.gemm(self),
        }
    }

    pub(crate) fn kernel(&self) -> Gemm {
        let demand = Demand {
            dtype: self.x.dtype,
            is_dense: matches!(self.weight, Weight::Dense(_)),
            rows: self.x.rows,
            width: self.x.cols.min(self.out.mat().cols),
            allow_int16: self.allow_int16,
            allow_int8: self.allow_int8,
        };
        demand.kernel()
    }

    /// Computes these output columns in floating point.
    fn in_floating_point(&self, columns: Range<usize>) -> Result<()> {
        let is_decode = self.x.rows <= MAX_DECODE_ROWS
            && !self.accumulate
            && columns.len() == self.out.mat().cols;
        match self.weight {
            Weight::Dense(mat) => {
                self.dense(mat.columns(columns.start, columns.len()), columns.clone())?
            }
            Weight::Transposed(matrix) if is_decode => {
                matrix.multiply_few(self.op, &self.x, self.bias, self.out)?
            }
            Weight::Quantized(matrix) | Weight::Transposed(matrix) => {
                self.by_panels(matrix, columns.clone())?
            }
        }
        self.low_rank.map_or(Ok(()), |term| {
            let out = Out::one(self.out.columns(columns.start, columns.len()), true);
            gemm::<f32>(self.op, &Plain::new(term.left), &term.right(columns), &out)
        })
    }

    /// Decodes a quantized weight one panel of output columns at a time, and multiplies by each panel.
    fn by_panels(&self, matrix: &Quantized<'_>, columns: Range<usize>) -> Result<()> {
        let (op, k, dtype) = (self.op, self.x.cols, self.x.dtype);
        let step = (PANEL_ELEMENTS / k.max(1)).max(1).next_multiple_of(64);
        let mut memory = Scratch::new(op, dtype, k, step.min(columns.len()))?;
        for start in columns.clone().step_by(step) {
            let columns = start..columns.end.min(start + step);
            let panel = if self.weight.is_column_major() {
                let panel = memory.reshaped(columns.len(), k);
                matrix.decode_into(op, start, 0, panel)?;
                panel.t()
            } else {
                let panel = memory.reshaped(k, columns.len());
                matrix.decode_into(op, 0, start, panel)?;
                panel
            };
            self.dense(*panel.mat(), columns)?;
        }
        Ok(())
    }

    /// Computes these output columns from the matching columns of the weight.
    fn dense(&self, weight: Mat, columns: Range<usize>) -> Result<()> {
        let (op, x) = (self.op, self.x);
        let out = self.out.columns(columns.start, columns.len());
        let bias = self
            .bias
            .map(|bias| bias.columns(columns.start, columns.len()));
        let is_large = x.rows > MAX_SHORT_ROWS && x.cols.min(columns.len()) >= MIN_INT16_WIDTH;
        let own_is_faster = is_large && torch_leaves_lanes_idle(x.dtype);
        // torch's scalar fallback is competitive only for a few dot products over contiguous rows.
        let is_few = x.rows < MIN_OWN_ROWS && weight.rs == 1;
        let is_fast = torch_product_is_fast(x.dtype) && !own_is_faster && !self.avoids_torch;
        if is_fast || is_few {
            if let Some(bias) = bias {
                copy_rows(op, out, |_| bias)?;
            }
            let accumulate = self.accumulate || bias.is_some();
            if self.avoids_torch {
                return dot_products(op, x, weight, out, accumulate);
            }
            let is_short = x.rows <= MAX_SHORT_ROWS && !torch_thin_product_is_faster();
            if is_short && x.dtype == DType::F32 && weight.rs == 1 && out.mat().cs == 1 {
                return short_float32(op, x, weight, out, accumulate);
            }
            return dense_product(op, &DenseProduct::new(out, x, weight).onto(accumulate));
        }
        let out = Out::one(out, self.accumulate).with_bias(bias);
        gemm::<f32>(op, &Plain::new(x), &Parts::one(weight, 1.0), &out)
    }
}

/// `out = x weight` for a column-major weight, as `out^T = weight^T x^T`: the GEMM then reads the weight in place and packs only x.
///
/// Tokens that would fill at most half of a register tile are cheaper as dot products.
fn short_float32(
    op: &'static str,
    x: Mat,
    weight: Mat,
    out: MatMut,
    accumulate: bool,
) -> Result<()> {
    let rest = Some(x.rows % 16).filter(|rest| *rest <= 8).unwrap_or(0);
    let (head, tail) = (0..x.rows - rest, x.rows - rest..x.rows);
    let sink = Out::one(out.row_range(head.clone()).t(), accumulate);
    gemm::<f32>(
        op,
        &Plain::new(weight.t()),
        &Parts::one(x.row_range(head).t(), 1.0),
        &sink,
    )?;
    if tail.is_empty() {
        return Ok(());
    }
    let (x, out) = (x.row_range(tail.clone()), out.row_range(tail));
    dot_products(op, x, weight, out, accumulate)
}

/// `out = x weight` for a few rows and a column-major weight.
fn dot_products(
    op: &'static str,
    x: Mat,
    weight: Mat,
    out: MatMut,
    accumulate: bool,
) -> Result<()> {
    let none = Adapters {
        a: vec![],
        b: vec![],
        scaling: vec![],
        dtype: DType::F32,
    };
    let base = (Some(weight.t()), accumulate.then_some(*out.mat()));
    few_rows::forward(op, &x, base, &none, &[], None, out, out.columns(0, 0))
}
