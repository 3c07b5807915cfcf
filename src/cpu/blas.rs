//! Float32 matmuls on the BLAS library inside torch.
//!
//! With the precision `"medium"`, torch gives them to oneDNN on every CPU with AVX-512. Without AMX, that still computes in
//! float32, and takes up to twice as long for thin matrices. So this calls the function that torch uses by default.

use super::features::features;
use crate::host::float32_precision;
use crate::system::find_in_torch;
use crate::tensor::{DType, DenseProduct, Mat, Precision};
use std::ffi::c_void;
use std::sync::LazyLock;

/// Fortran's `sgemm`. On a little-endian CPU, a library with 32-bit integers reads the lower half of each.
#[rustfmt::skip]
type Sgemm = unsafe extern "C" fn(
    transpose_a: &u8, transpose_b: &u8, m: &i64, n: &i64, k: &i64,
    alpha: &f32, a: *const f32, a_stride: &i64, b: *const f32, b_stride: &i64,
    beta: &f32, c: *mut f32, c_stride: &i64,
);

static SGEMM: LazyLock<Option<Sgemm>> = LazyLock::new(|| {
    let cpu = features();
    // SAFETY: the address is null, or that of BLAS's function of this name.
    let function =
        unsafe { std::mem::transmute::<*mut c_void, Option<Sgemm>>(find_in_torch(c"sgemm_")) };
    function.filter(|_| cpu.intel && cpu.avx512 && !cpu.amx)
});

/// Computes the product if torch would be slower, and returns whether it has.
pub(super) fn try_product(product: &DenseProduct) -> bool {
    let DenseProduct { out, a, b, .. } = *product;
    let Some(sgemm) = *SGEMM else {
        return false;
    };
    let [Some(of_a), Some(of_b), Some((b'N', stride))] = [a, b, *out.mat()].map(layout) else {
        return false;
    };
    // MKL would divide a long sum among its threads, so that their number would change the result.
    let is_deep = a.cols > 8 * a.rows.min(b.cols);
    if is_deep || float32_precision() != Some(Precision::Low) {
        return false;
    }

    assert!((a.rows, a.cols, b.cols) == (out.mat().rows, b.rows, out.mat().cols));
    let [m, n, k] = [a.rows, b.cols, a.cols].map(|size| size as i64);
    let (alpha, beta) = (product.alpha as f32, product.beta as f32);
    let (a, b, out) = (a.at(0, 0), b.at(0, 0), out.at(0, 0));
    // SAFETY: the sizes and the strides are those of the matrices. Fortran reads them by columns, so this is out^T = b^T a^T.
    unsafe {
        sgemm(
            &of_b.0, &of_a.0, &n, &m, &k, &alpha, b, &of_b.1, a, &of_a.1, &beta, out, &stride,
        )
    };
    true
}

/// Returns BLAS's flag and stride for the transpose of a matrix, if it can read that.
fn layout(mat: Mat) -> Option<(u8, i64)> {
    let (flag, stored) = if mat.cs == 1 {
        (b'N', mat)
    } else {
        (b'T', mat.t())
    };
    let sizes = [stored.rows as isize, stored.cols as isize, stored.rs];
    let fits = sizes
        .iter()
        .all(|size| (1..=i32::MAX as isize).contains(size));
    let has_rows = stored.cs == 1 && stored.rs >= stored.cols as isize;
    let is_float32 = mat.dtype == DType::F32 && mat.data().cast::<f32>().is_aligned();
    (fits && has_rows && is_float32).then_some((flag, stored.rs as i64))
}
