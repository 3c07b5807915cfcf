//! The adapters' matmuls through torch, where that is faster: 16-bit types with hardware support (AMX, AVX-512 BF16),
//! float32 on Intel's AVX-512, large ranks, and a handful of tokens, for which torch has GEMV kernels. On AMD's CPUs, only
//! dA and dB of the usual ranks are left to torch.
//!
//! With many tokens, the K adapters are concatenated (small compared with X), so that X and dY are read once. With
//! fewer tokens than the rank, reading the adapters dominates, so they are used in place, one at a time. Results accumulate
//! into Y and dX. This path requires no dropout and adapters of x's dtype.

use crate::cpu::dense::{dense_product, own_product};
use crate::cpu::num::Stored;
use crate::cpu::{
    own_thin_product_is_faster, torch_leaves_lanes_idle, torch_product_is_fast,
    torch_thin_product_is_faster,
};
use crate::error::Result;
use crate::ops::arguments::{Adapters, Gradients};
use crate::ops::scratch::Scratch;
use crate::philox::Dropout;
use crate::tensor::{DType, DenseProduct, Mat, MatMut};
use crate::with_float;

/// Tokens up to which torch's GEMV is faster.
const FEW: usize = 4;
/// Tokens up to which packing the adapters makes this crate's float32 GEMM slower than torch's.
const MAX_FLOAT32_ROWS: usize = 64;
/// The rank from which the matmuls are no longer skinny, the case that our GEMM is tuned for.
const WIDE: usize = 32;
/// The rank up to which this crate's low-rank kernels win at any number of tokens, on the CPUs that prefer them.
const MAX_OWN_RANK: usize = 64;

/// Whether to process adapters one at a time, because concatenating them costs more than rereading X.
fn one_by_one(rows: usize, adapters: &Adapters) -> bool {
    let count = adapters.a.len();
    count <= 1 || rows <= FEW.max(adapters.total_r() / count)
}

/// Whether this path serves a call on `rows` tokens.
pub(crate) fn serves(
    x: DType,
    rows: usize,
    adapters: &Adapters,
    dropout: &[Option<Dropout>],
) -> bool {
    let fast = match x {
        DType::BF16 | DType::F16 => torch_product_is_fast(x),
        DType::F32 => {
            let is_wide = adapters.a.iter().any(|a| a.rows >= WIDE) && !torch_leaves_lanes_idle(x);
            rows <= MAX_FLOAT32_ROWS || is_wide || torch_thin_product_is_faster()
        }
        _ => rows <= FEW,
    };
    fast && adapters.dtype == x && dropout.iter().all(Option::is_none)
}

/// Like [`serves`], for the two matmuls of the forward pass.
pub(crate) fn serves_forward(
    x: DType,
    rows: usize,
    adapters: &Adapters,
    dropout: &[Option<Dropout>],
) -> bool {
    serves(x, rows, adapters, dropout) && !prefers_own(x, rows, adapters.total_r())
}

/// Whether this crate's kernels beat torch's matmul of the tokens with an adapter.
fn prefers_own(dtype: DType, rows: usize, rank: usize) -> bool {
    rows > FEW && rank <= MAX_OWN_RANK && own_thin_product_is_faster(dtype)
}

/// `to = factor * from`, element by element, of one dtype and shape.
fn copy(from: Mat, to: MatMut, factor: f64) {
    let factor = factor as f32;
    with_float!(from.dtype, E => {
        for row in 0..from.rows {
            for col in 0..from.cols {
                // SAFETY: (row, col) lies inside both; `to` is written by this call alone.
                unsafe { *to.at::<E>(row, col) = E::narrow(factor * (*from.at::<E>(row, col)).widen::<f32>()) };
            }
        }
    });
}

/// One factor for all adapters, if they share it.
fn common(scaling: &[f64]) -> Option<f64> {
    let first = *scaling.first()?;
    scaling.iter().all(|s| *s == first).then_some(first)
}

/// A_cat [R, I], copied only where there are several adapters.
fn stack_a(op: &'static str, adapters: &Adapters, scratch: &mut Option<Scratch>) -> Result<Mat> {
    if let [only] = adapters.a.as_slice() {
        return Ok(*only);
    }
    let cols = adapters.a.first().map_or(0, |a| a.cols);
    let out = scratch
        .insert(Scratch::new(op, adapters.dtype, adapters.total_r(), cols)?)
        .mat();
    for (a, span) in adapters.a.iter().zip(adapters.columns()) {
        copy(*a, out.t().columns(span.start, span.len()).t(), 1.0);
    }
    Ok(*out.mat())
}

/// B_cat [O, R] and its scaling. Unequal scalings are folded into the matrix.
fn stack_b(
    op: &'static str,
    adapters: &Adapters,
    scratch: &mut Option<Scratch>,
) -> Result<(Mat, f64)> {
    if let ([only], [s]) = (adapters.b.as_slice(), adapters.scaling.as_slice()) {
        return Ok((*only, *s));
    }
    let rows = adapters.b.first().map_or(0, |b| b.rows);
    let out = scratch
        .insert(Scratch::new(op, adapters.dtype, rows, adapters.total_r())?)
        .mat();
    let alpha = common(&adapters.scaling);
    for ((b, span), s) in adapters
        .b
        .iter()
        .zip(adapters.columns())
        .zip(&adapters.scaling)
    {
        copy(
            *b,
            out.columns(span.start, span.len()),
            if alpha.is_some() { 1.0 } else { *s },
        );
    }
    Ok((*out.mat(), alpha.unwrap_or(1.0)))
}

pub(crate) fn shrink(op: &'static str, x: Mat, adapters: &Adapters, h: MatMut) -> Result<()> {
    if one_by_one(x.rows, adapters) {
        for (a, span) in adapters.a.iter().zip(adapters.columns()) {
            let part = h.columns(span.start, span.len());
            dense_product(op, &DenseProduct::new(part, x, a.t()))?;
        }
        return Ok(());
    }
    let mut scratch = None;
    let a = stack_a(op, adapters, &mut scratch)?;
    dense_product(op, &DenseProduct::new(h, x, a.t()))
}

pub(crate) fn expand(op: &'static str, h: Mat, adapters: &Adapters, y: MatMut) -> Result<()> {
    if one_by_one(h.rows, adapters) {
        for ((b, span), s) in adapters
            .b
            .iter()
            .zip(adapters.columns())
            .zip(&adapters.scaling)
        {
            let part = h.columns(span.start, span.len());
            let product = DenseProduct::new(y, part, b.t()).times(*s);
            dense_product(op, &product.onto(true))?;
        }
        return Ok(());
    }
    let mut scratch = None;
    let (b, alpha) = stack_b(op, adapters, &mut scratch)?;
    dense_product(op, &DenseProduct::new(y, h, b.t()).times(alpha).onto(true))
}

/// Computes dH or dX, which have the shapes of the forward pass.
fn by_adapter(op: &'static str, product: &DenseProduct) -> Result<()> {
    let adapter = product.b;
    if prefers_own(
        adapter.dtype,
        product.a.rows,
        adapter.rows.min(adapter.cols),
    ) {
        return own_product(op, product);
    }
    dense_product(op, product)
}

/// All gradients except the frozen term of dX, which `out.x` already holds if `onto_x`.
pub(crate) fn backward(
    op: &'static str,
    grad: Mat,
    x: Option<Mat>,
    h: Option<Mat>,
    adapters: &Adapters,
    out: &Gradients,
    onto_x: bool,
) -> Result<()> {
    if one_by_one(grad.rows, adapters) {
        return backward_one_by_one(op, grad, x, h, adapters, out, onto_x);
    }
    let r = adapters.total_r();
    let (mut a_scratch, mut b_scratch) = (None, None);
    let needs_dh = out.x.is_some() || out.a.is_some();
    let mut dh = Scratch::new(op, adapters.dtype, if needs_dh { grad.rows } else { 0 }, r)?;
    let dh = dh.mat();
    if needs_dh {
        let (b, alpha) = stack_b(op, adapters, &mut b_scratch)?;
        by_adapter(op, &DenseProduct::new(dh, grad, b).times(alpha))?;
    }
    let dh = *dh.mat();
    if let (Some(db), Some(h)) = (&out.b, h) {
        // One pass over dY for all adapters; each then takes its columns.
        let mut all = Scratch::new(op, adapters.dtype, grad.cols, r)?;
        let all = all.mat();
        dense_product(op, &DenseProduct::new(all, grad.t(), h))?;
        for ((b, span), s) in db.iter().zip(adapters.columns()).zip(&adapters.scaling) {
            copy(all.mat().columns(span.start, span.len()), *b, *s);
        }
    }
    if let (Some(da), Some(x)) = (&out.a, x) {
        let mut all = Scratch::new(op, adapters.dtype, r, x.cols)?;
        let all = all.mat();
        dense_product(op, &DenseProduct::new(all, dh.t(), x))?;
        for (a, span) in da.iter().zip(adapters.columns()) {
            copy(all.mat().t().columns(span.start, span.len()).t(), *a, 1.0);
        }
    }
    match out.x {
        Some(dx) => {
            let a = stack_a(op, adapters, &mut a_scratch)?;
            by_adapter(op, &DenseProduct::new(dx, dh, a).onto(onto_x))
        }
        None => Ok(()),
    }
}

fn backward_one_by_one(
    op: &'static str,
    grad: Mat,
    x: Option<Mat>,
    h: Option<Mat>,
    adapters: &Adapters,
    out: &Gradients,
    onto_x: bool,
) -> Result<()> {
    let mut onto = onto_x;
    for (k, span) in adapters.columns().into_iter().enumerate() {
        let (a, b, s) = (adapters.a[k], adapters.b[k], adapters.scaling[k]);
        if let (Some(db), Some(h)) = (&out.b, h) {
            let part = h.columns(span.start, span.len());
            dense_product(op, &DenseProduct::new(db[k], grad.t(), part).times(s))?;
        }
        if out.x.is_none() && out.a.is_none() {
            continue;
        }
        let mut scratch = Scratch::new(op, adapters.dtype, grad.rows, span.len())?;
        let dh = scratch.mat();
        by_adapter(op, &DenseProduct::new(dh, grad, b).times(s))?;
        if let (Some(da), Some(x)) = (&out.a, x) {
            dense_product(op, &DenseProduct::new(da[k], dh.mat().t(), x))?;
        }
        if let Some(dx) = out.x {
            by_adapter(op, &DenseProduct::new(dx, *dh.mat(), a).onto(onto))?;
            onto = true;
        }
    }
    Ok(())
}
