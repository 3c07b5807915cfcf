//! `lora_expand_`: Y += H diag(s) B_cat^T, in place, [M, R] x K matrices [O, r_k] -> [M, O].

use super::torch_products;
use crate::cpu::gemm::{Axis, Out, Parts, Plain, gemm};
use crate::cpu::num::Real;
use crate::error::Result;
use crate::ops::arguments::{Adapters, check_adapters, check_out_features, matrix_of_ranks, rows};
use crate::refuse;
use crate::tensor::{DType, Mat, MatMut, TensorRef, require_float, shape};

pub const OP: &str = "lora_expand_";

/// A validated call.
pub struct Call {
    pub op: &'static str,
    pub h: Mat,
    pub adapters: Adapters,
}

pub fn check(
    op: &'static str,
    y: &TensorRef<'_>,
    h: &TensorRef<'_>,
    b: &[TensorRef<'_>],
    scaling: &[f64],
) -> Result<Call> {
    require_float(op, "y", y)?;
    let y_mat = rows(op, "y", y)?;
    let adapters = check_adapters(op, ("y", y), None, Some(b), Some(scaling))?;
    check_out_features(op, "y", y.sizes(), y_mat.cols, &adapters)?;
    let shared = |(&size, &stride): (&i64, &i64)| size > 1 && stride == 0;
    if y.sizes().iter().zip(y.strides()).any(shared) {
        refuse!(
            op,
            "y is {} with strides {:?}: its elements share memory, so it cannot be written in place",
            shape(y.sizes()),
            y.strides()
        );
    }
    let h = matrix_of_ranks(op, "h", h, ("y", y), &adapters)?;
    Ok(Call { op, h, adapters })
}

impl Call {
    /// Adds to `y` [M, O].
    pub fn run(&self, y: MatMut) -> Result<()> {
        if [y.mat().dtype, self.h.dtype, self.adapters.dtype].contains(&DType::F64) {
            expand::<f64>(self.op, self.h, &self.adapters, y)
        } else {
            expand::<f32>(self.op, self.h, &self.adapters, y)
        }
    }
}

pub(crate) fn expand<T: Real>(
    op: &'static str,
    h: Mat,
    adapters: &Adapters,
    y: MatMut,
) -> Result<()> {
    let parts = adapters
        .b
        .iter()
        .zip(&adapters.scaling)
        .map(|(b, s)| (b.t(), *s));
    let right = Parts::stacked(Axis::Rows, parts);
    if h.cols == 0 {
        return Ok(());
    }
    if h.dtype == y.mat().dtype && torch_products::serves_forward(h.dtype, h.rows, adapters, &[]) {
        return torch_products::expand(op, h, adapters, y);
    }
    gemm::<T>(op, &Plain::new(h), &right, &Out::one(y, true))
}

/// dH = s dY B and dB = s dY^T H, each if it is needed.
pub(crate) fn expand_backward<T: Real>(
    op: &'static str,
    grad: Mat,
    h: Option<Mat>,
    adapters: &Adapters,
    dh: Option<MatMut>,
    db: Option<&[MatMut]>,
) -> Result<()> {
    if let Some(dh) = dh.filter(|dh| dh.mat().rows * dh.mat().cols > 0) {
        let parts = adapters
            .b
            .iter()
            .copied()
            .zip(adapters.scaling.iter().copied());
        let right = Parts::stacked(Axis::Columns, parts);
        gemm::<T>(op, &Plain::new(grad), &right, &Out::one(dh, false))?;
    }
    if let (Some(db), Some(h)) = (db, h) {
        let parts = db.iter().zip(&adapters.scaling).map(|(b, s)| (b.t(), *s));
        let right = Parts::one(grad, 1.0);
        gemm::<T>(op, &Plain::new(h.t()), &right, &Out::stacked(parts))?;
    }
    Ok(())
}
