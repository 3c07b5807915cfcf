//! `lora_backward`: all gradients of `lora_linear` and `lora_delta`.
//!
//! dH_k = s_k dY B_k, dB_k = s_k dY^T H_k, dA_k = dH_k^T drop_k(X), and
//! dX = dY W + sum over k of mask_k (dH_k A_k); without W, the adapters' part of dX alone.
//! With row weights dH_k and H_k are weighted row by row, and the weights have a gradient (`row_weights.rs`).
//! H is saved by the forward pass, and masks are regenerated from (seed, offset).

use super::few_rows;
use super::lora_expand::expand_backward;
use super::lora_shrink::shrink_backward;
use super::quantized_linear::check_input;
use super::row_weights::{self, RowWeights, Weighing, fill_zero};
use super::torch_products;
use super::zero_rows::Tokens;
use crate::cpu::choice::Gemm;
use crate::cpu::num::Real;
use crate::cpu::quantized::Quantized;
use crate::cpu::weight::{LowRank, Matmul, Weight};
use crate::cpu::zeros;
use crate::error::{Error, Result};
use crate::ops::arguments::{
    Adapters, Gradients, check_adapters, check_dropout, check_in_features, check_out_features,
    have_same_rows, matrix, rows, same_device, same_dtype,
};
use crate::ops::scratch::Scratch;
use crate::philox::Dropout;
use crate::refuse;
use crate::tensor::{DType, Mat, MatMut, TensorRef, require_float, shape};

pub const OP: &str = "lora_backward";

/// Arguments of a call.
pub struct Args<'a, 'w> {
    pub grad: TensorRef<'a>,
    /// Needed only for dA.
    pub x: Option<TensorRef<'a>>,
    /// Needed only for dB and the gradient of the row weights.
    pub h: Option<TensorRef<'a>>,
    pub weight: Option<TensorRef<'a>>,
    /// In place of `weight`, on the CPU.
    pub quantized: Option<&'w Quantized<'w>>,
    pub a: &'a [TensorRef<'a>],
    pub b: &'a [TensorRef<'a>],
    pub scaling: &'a [f64],
    pub dropout_p: f64,
    pub rng: Option<TensorRef<'a>>,
    pub row_weights: Option<TensorRef<'a>>,
    pub need_a: bool,
    pub need_b: bool,
    pub need_weights: bool,
    /// Whether dY W may run in int8 on the CPU.
    pub allow_int8: bool,
}

/// A validated call.
pub struct Call<'a> {
    pub grad: Mat,
    /// Set if dA is needed.
    pub x: Option<Mat>,
    /// Set if dB or the gradient of the row weights is needed.
    pub h: Option<Mat>,
    pub in_features: usize,
    pub weight: Option<Mat>,
    quantized: Option<&'a Quantized<'a>>,
    pub adapters: Adapters,
    pub dropout: Vec<Option<Dropout>>,
    pub row_weights: Option<RowWeights>,
    allow_int8: bool,
}

pub fn check<'w>(args: &Args<'_, 'w>) -> Result<Call<'w>> {
    let grad = &args.grad;
    require_float(OP, "grad", grad)?;
    let grad_mat = rows(OP, "grad", grad)?;
    let adapters = check_adapters(
        OP,
        ("grad", grad),
        Some(args.a),
        Some(args.b),
        Some(args.scaling),
    )?;
    check_out_features(OP, "grad", grad.sizes(), grad_mat.cols, &adapters)?;
    let in_features = adapters.a.first().map_or(0, |a| a.cols);
    check_in_features(OP, "dx", &[in_features as i64], in_features, &adapters)?;
    let x = wanted(args.need_a, "x", "dA", &args.x)?;
    let h = match args.need_b {
        true => wanted(true, "h", "dB", &args.h)?,
        false => wanted(
            args.need_weights,
            "h",
            "the gradient of row_weights",
            &args.h,
        )?,
    };
    if let Some(x) = x {
        same_dtype(OP, "grad", grad, x.dtype(), "x")?;
        same_device(OP, "grad", grad, x.device(), "x")?;
    }
    if let Some(h) = h {
        require_float(OP, "h", h)?;
        same_device(OP, "h", h, grad.device(), "grad")?;
    }
    let x_mat = x.map(|x| rows(OP, "x", x)).transpose()?;
    let h_mat = h.map(|h| rows(OP, "h", h)).transpose()?;
    if let (Some(x), Some(mat)) = (x, x_mat) {
        check_in_features(OP, "x", x.sizes(), mat.cols, &adapters)?;
    }
    let r = adapters.total_r();
    let fits = x.into_iter().chain(h).all(|t| have_same_rows(t, grad));
    if !fits || h_mat.is_some_and(|h| h.cols != r) {
        let of = |t: Option<&TensorRef<'_>>| t.map_or("None".into(), |t| shape(t.sizes()));
        refuse!(
            OP,
            "grad is {}, x is {} and h is {}: their leading sizes must be the same and h's last size the ranks' sum, {r}",
            shape(grad.sizes()),
            of(x),
            of(h)
        );
    }
    let weight = match &args.weight {
        None => None,
        Some(weight) => {
            same_device(OP, "weight", weight, grad.device(), "grad")?;
            same_dtype(OP, "weight", weight, grad.dtype(), "grad")?;
            Some(matrix(OP, "weight", weight, "[out_features, in_features]")?)
        }
    };
    let sizes = match (weight, args.quantized) {
        (Some(_), Some(_)) => refuse!(OP, "weight and quantized are both given"),
        (None, Some(w)) => {
            check_input(OP, "grad", grad)?;
            Some([w.rows, w.cols])
        }
        (weight, None) => weight.map(|w| [w.rows, w.cols]),
    };
    if let Some(sizes) = sizes.filter(|sizes| *sizes != [grad_mat.cols, in_features]) {
        refuse!(
            OP,
            "weight is {sizes:?} but grad is {} and A[0] has {in_features} columns: weight must be [{}, {in_features}]",
            shape(grad.sizes()),
            grad_mat.cols
        );
    }
    let dropout = check_dropout(
        OP,
        args.dropout_p,
        args.rng.as_ref(),
        grad.device(),
        args.a.len(),
    )?;
    let row_weights = row_weights::check(
        OP,
        args.row_weights.as_ref(),
        ("grad", grad),
        args.a.len(),
        args.need_weights,
        &dropout,
    )?;
    Ok(Call {
        row_weights,
        grad: grad_mat,
        x: x_mat,
        h: h_mat,
        in_features,
        weight,
        quantized: args.quantized,
        adapters,
        dropout,
        allow_int8: args.allow_int8,
    })
}

/// Checks that the accumulation target matches dX, which has these sizes.
pub fn check_onto(onto: &TensorRef<'_>, grad: &TensorRef<'_>, sizes: &[i64]) -> Result<()> {
    same_device(OP, "dx", onto, grad.device(), "grad")?;
    same_dtype(OP, "dx", onto, grad.dtype(), "grad")?;
    if onto.sizes() != sizes {
        refuse!(
            OP,
            "dx is {}; it must be {}",
            shape(onto.sizes()),
            shape(sizes)
        );
    }
    Ok(())
}

/// An argument that is required if its gradient is needed, and ignored otherwise.
fn wanted<'a>(
    is_wanted: bool,
    name: &str,
    gradient: &str,
    tensor: &'a Option<TensorRef<'a>>,
) -> Result<Option<&'a TensorRef<'a>>> {
    match tensor {
        _ if !is_wanted => Ok(None),
        Some(tensor) => Ok(Some(tensor)),
        None => Err(Error::argument(
            OP,
            format!("{name} is None, but {gradient} is wanted and needs it"),
        )),
    }
}

impl<'a> Call<'a> {
    /// Computes the gradients that `out` asks for.
    pub fn run(&self, out: &Gradients) -> Result<()> {
        if self.row_weights.is_none()
            && self.quantized.is_none()
            // This path needs contiguous rows of dX. A new dX has them, but an accumulation target may not.
            && out.x.is_none_or(|dx| dx.mat().cs == 1)
            && few_rows::serves_backward(&self.grad, &self.adapters, &[self.weight, self.h])
        {
            let call = few_rows::Backward {
                grad: &self.grad,
                x: self.x,
                h: self.h,
                weight: self.weight,
                adapters: &self.adapters,
                dropout: &self.dropout,
            };
            return few_rows::backward(OP, &call, out);
        }
        let h = self.h.map_or(self.adapters.dtype, |h| h.dtype);
        if [self.grad.dtype, h, self.adapters.dtype].contains(&DType::F64) {
            self.run_in::<f64>(out)
        } else {
            self.run_in::<f32>(out)
        }
    }

    fn run_in<T: Real>(&self, out: &Gradients) -> Result<()> {
        let tokens = Tokens {
            grad: self.grad,
            saved: [self.x, self.h],
            dx: out.x,
            accumulate: out.onto_x,
        };
        let has_base = out.x.is_some() && self.base_weight().is_some();
        let onto_x = out.onto_x || has_base;
        if self.row_weights.is_none() && self.dropout.iter().all(Option::is_none) {
            return tokens.skip_zero_rows(OP, has_base, |tokens| {
                let call = Call {
                    grad: tokens.grad,
                    x: tokens.saved[0],
                    h: tokens.saved[1],
                    adapters: self.adapters.clone(),
                    dropout: self.dropout.clone(),
                    row_weights: None,
                    ..*self
                };
                let out = Gradients {
                    x: tokens.dx,
                    ..out.clone()
                };
                if let Some(matmul) = self.base_matmul(tokens) {
                    let kernel = matmul.kernel();
                    if kernel.fuses_adapters()
                        && T::DTYPE == DType::F32
                        && self.adapters.total_r() > 0
                    {
                        return call.fused(matmul, kernel, &out);
                    }
                    matmul.run_on(kernel)?;
                }
                call.adapters_part::<T>(None, &out, onto_x)
            });
        }
        // Dropout masks and row weights are indexed by row, so only the base matmul skips rows.
        if has_base {
            let tokens = Tokens {
                saved: [None; 2],
                ..tokens
            };
            tokens.skip_zero_rows(OP, true, |tokens| {
                self.base_matmul(tokens)
                    .map_or(Ok(()), |matmul| matmul.run())
            })?;
        }
        match &self.row_weights {
            None => self.adapters_part::<T>(None, out, onto_x),
            Some(weights) => self.parts::<T>(weights, out, onto_x),
        }
    }

    fn base_weight(&self) -> Option<Weight<'a>> {
        let dense = self.weight.map(Weight::Dense);
        dense.or(self.quantized.map(Weight::Quantized))
    }

    /// dX = dY W, if there is a weight and dX is needed.
    fn base_matmul(&self, tokens: &Tokens) -> Option<Matmul<'a>> {
        Some(Matmul {
            accumulate: tokens.accumulate,
            allow_int8: self.allow_int8,
            ..Matmul::new(OP, tokens.grad, self.base_weight()?, tokens.dx?)
        })
    }

    /// All gradients, with the adapters' part of dX added inside the base matmul. That saves a pass over dX and a rounding.
    fn fused(&self, base: Matmul<'_>, kernel: Gemm, out: &Gradients) -> Result<()> {
        let adapters = &self.adapters;
        let mut memory = Scratch::new(OP, DType::F32, self.grad.rows, adapters.total_r())?;
        let dh = memory.mat();
        expand_backward::<f32>(OP, self.grad, self.h, adapters, Some(dh), out.b.as_deref())?;
        let left = *dh.mat();
        shrink_backward::<f32>(
            OP,
            left,
            self.x,
            adapters,
            &self.dropout,
            out.a.as_deref(),
            None,
        )?;
        let factors: Vec<_> = adapters.a.iter().map(|a| (*a, 1.0)).collect();
        let low_rank = Some(LowRank {
            left,
            factors: &factors,
        });
        Matmul { low_rank, ..base }.run_on(kernel)
    }

    /// The adapters' gradients when each applies to its own rows.
    fn parts<T: Real>(&self, weights: &RowWeights, out: &Gradients, onto_x: bool) -> Result<()> {
        if let (Some(dx), false) = (out.x, onto_x) {
            fill_zero(OP, dx)?;
        }
        weights.backward::<T>(
            OP,
            (self.grad, self.x, self.h),
            &self.adapters,
            &self.dropout,
            out.x,
            out.weights,
            true,
            &|part| {
                let range = part.group.adapters.clone();
                let own =
                    |mats: &Option<Vec<MatMut>>| mats.as_ref().map(|m| m[range.clone()].to_vec());
                let call = Call {
                    grad: part.grad,
                    x: part.x,
                    h: part.h,
                    in_features: self.in_features,
                    allow_int8: false,
                    weight: None,
                    quantized: None,
                    dropout: vec![None; range.len()],
                    adapters: part.adapters,
                    row_weights: None,
                };
                let out = Gradients {
                    x: part.dx,
                    onto_x: part.onto_x,
                    a: own(&out.a),
                    b: own(&out.b),
                    weights: None,
                };
                call.adapters_part::<T>(part.weighing.as_ref(), &out, out.onto_x)
            },
        )
    }

    /// All gradients except the frozen term of dX. If `onto_x`, the adapters' term is added to dX.
    fn adapters_part<T: Real>(
        &self,
        weighing: Option<&Weighing>,
        out: &Gradients,
        onto_x: bool,
    ) -> Result<()> {
        let m = self.grad.rows;
        let adapters = &self.adapters;
        let r = adapters.total_r();
        if r == 0 && onto_x && weighing.is_none() {
            return Ok(());
        }
        let of_grad = |mat: Option<Mat>| mat.is_none_or(|mat| mat.dtype == self.grad.dtype);
        if torch_products::serves(self.grad.dtype, m, adapters, &self.dropout)
            && of_grad(self.h)
            // With dropout, a part's X and dX use the compute type.
            && of_grad(self.x)
            && of_grad(out.x.map(|dx| *dx.mat()))
            && weighing.is_none()
        {
            return torch_products::backward(OP, self.grad, self.x, self.h, adapters, out, onto_x);
        }
        // dH in the compute type: it is used twice and never leaves this function.
        let needs_dh = out.x.is_some()
            || out.a.is_some()
            || weighing.is_some_and(|weighing| weighing.gradient.is_some());
        let rows = if needs_dh { m } else { 0 };
        let mut memory = zeros::<T>(OP, rows.saturating_mul(r))?;
        // SAFETY: the memory has rows x r elements and outlives every use of this view; tasks of the products below write
        // disjoint parts, and it is only read afterwards.
        let dh = unsafe { MatMut::from_raw(memory.as_mut_ptr(), rows, r, r as isize, 1) };
        let wanted = needs_dh.then_some(dh);
        expand_backward::<T>(OP, self.grad, self.h, adapters, wanted, out.b.as_deref())?;
        if let Some(weighing) = weighing.filter(|_| needs_dh) {
            weighing.apply::<T>(dh, 0, &adapters.columns());
        }
        let into = out.x.map(|dx| (dx, onto_x));
        let (dh, dropout) = (*dh.mat(), &self.dropout);
        shrink_backward::<T>(OP, dh, self.x, adapters, dropout, out.a.as_deref(), into)
    }
}
