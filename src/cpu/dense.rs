//! Dense matmul: torch's if available, otherwise this crate's.

use super::gemm::{Out, Parts, Plain, gemm};
use crate::error::Result;
use crate::tensor::{DType, DenseProduct};

/// Uses torch (oneDNN or MKL) inside Python, except in a forked child, where torch's thread pool is unusable.
pub fn dense_product(op: &'static str, product: &DenseProduct) -> Result<()> {
    #[cfg(feature = "extension")]
    if !crate::torch::forked() {
        if super::blas::try_product(product) {
            return Ok(());
        }
        return crate::torch::dense_product(op, product);
    }
    own_product(op, product)
}

/// Always uses this crate's GEMM.
pub(crate) fn own_product(op: &'static str, product: &DenseProduct) -> Result<()> {
    let DenseProduct {
        out,
        beta,
        alpha,
        a,
        b,
    } = *product;
    let left = Plain::new(a);
    let sink = Out::one(out, beta != 0.0);
    let right = Parts::one(b, alpha);
    if out.mat().dtype == DType::F64 {
        gemm::<f64>(op, &left, &right, &sink)
    } else {
        gemm::<f32>(op, &left, &right, &sink)
    }
}
