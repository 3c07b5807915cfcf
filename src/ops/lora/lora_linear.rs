//! `lora_linear` and `lora_delta`: a frozen layer's output plus K adapters, in one call.
//!
//! Y = X W^T + b + sum over k of s_k B_k A_k drop_k(X), or the same sum added to a given base output.
//! Row weights (`row_weights.rs`) scale each adapter per row.
//! `frozen.rs` computes the base matmul; the adapters' matmuls read X once and add to Y in place.

use super::balance;
use super::few_rows;
use super::lora_expand::expand;
use super::lora_shrink::shrink;
use super::quantized_linear::check_input;
use super::row_weights::{self, RowWeights};
use crate::cpu::num::Real;
use crate::cpu::quantized::Quantized;
use crate::cpu::weight::{Balance, LowRank, Matmul, Weight};
use crate::error::Result;
use crate::ops::arguments::{
    Adapters, check_adapters, check_dropout, check_in_features, check_out_features, matrix, rows,
    same_device, same_dtype, same_rows,
};
use crate::ops::scratch::copy_rows;
use crate::philox::Dropout;
use crate::refuse;
use crate::tensor::{DType, Mat, MatMut, TensorRef, require_float, shape};

pub const LINEAR: &str = "lora_linear";
pub const DELTA: &str = "lora_delta";

/// The source of the frozen layer's output.
pub enum Base<'a> {
    /// Compute it: W [O, I] and an optional bias, as a row [1, O].
    Weight(Mat, Option<Mat>),
    /// The same with a quantized W, on the CPU.
    Quantized(&'a Quantized<'a>, Option<Mat>),
    /// It is given, [M, O].
    Output(Mat),
}

/// A validated call.
pub struct Call<'a> {
    op: &'static str,
    pub x: Mat,
    pub base: Base<'a>,
    pub adapters: Adapters,
    pub dropout: Vec<Option<Dropout>>,
    pub row_weights: Option<RowWeights>,
    pub h_dtype: DType,
    pub out_features: usize,
    allow_int8: bool,
    balance: Option<Balance>,
}

/// Arguments of both operators: exactly one of `base`, `weight` and `quantized` is given.
pub struct Args<'a, 'w> {
    pub base: Option<TensorRef<'a>>,
    pub x: TensorRef<'a>,
    pub weight: Option<TensorRef<'a>>,
    pub quantized: Option<&'w Quantized<'w>>,
    pub bias: Option<TensorRef<'a>>,
    pub a: &'a [TensorRef<'a>],
    pub b: &'a [TensorRef<'a>],
    pub scaling: &'a [f64],
    pub dropout_p: f64,
    pub rng: Option<TensorRef<'a>>,
    pub row_weights: Option<TensorRef<'a>>,
    /// Also computes H in rows of weight 0, which the weights' gradient needs.
    pub every_row: bool,
    /// Whether the frozen matmul may run in int8 on the CPU.
    pub allow_int8: bool,
    pub balance: balance::Args<'a>,
}

pub fn check<'w>(args: &Args<'_, 'w>) -> Result<Call<'w>> {
    let op = if args.weight.is_some() || args.quantized.is_some() {
        LINEAR
    } else {
        DELTA
    };
    let x = &args.x;
    require_float(op, "x", x)?;
    let x_mat = rows(op, "x", x)?;
    let adapters = check_adapters(op, ("x", x), Some(args.a), Some(args.b), Some(args.scaling))?;
    check_in_features(op, "x", x.sizes(), x_mat.cols, &adapters)?;
    let (base, out_features) = match (&args.weight, args.quantized, &args.base) {
        (Some(weight), None, None) => {
            same_device(op, "weight", weight, x.device(), "x")?;
            same_dtype(op, "weight", weight, x.dtype(), "x")?;
            let w = matrix(op, "weight", weight, "[out_features, in_features]")?;
            check_weight_sizes(op, x, [w.rows, w.cols], &adapters)?;
            (Base::Weight(w, check_bias(op, args, w.rows)?), w.rows)
        }
        (None, Some(w), None) => {
            check_input(op, "x", x)?;
            check_weight_sizes(op, x, [w.rows, w.cols], &adapters)?;
            (Base::Quantized(w, check_bias(op, args, w.rows)?), w.rows)
        }
        (None, None, Some(base)) => {
            same_device(op, "base", base, x.device(), "x")?;
            same_dtype(op, "base", base, x.dtype(), "x")?;
            let mat = rows(op, "base", base)?;
            same_rows(op, "base", base, x, "x")?;
            check_out_features(op, "base", base.sizes(), mat.cols, &adapters)?;
            (Base::Output(mat), mat.cols)
        }
        _ => refuse!(
            op,
            "exactly one of base, weight and quantized must be given"
        ),
    };
    let dropout = check_dropout(
        op,
        args.dropout_p,
        args.rng.as_ref(),
        x.device(),
        args.a.len(),
    )?;
    let row_weights = row_weights::check(
        op,
        args.row_weights.as_ref(),
        ("x", x),
        args.a.len(),
        args.every_row,
        &dropout,
    )?;
    Ok(Call {
        op,
        row_weights,
        x: x_mat,
        base,
        h_dtype: x.dtype().promote(adapters.dtype),
        adapters,
        dropout,
        out_features,
        allow_int8: args.allow_int8,
        balance: balance::check(op, &args.balance, &x_mat)?,
    })
}

fn check_weight_sizes(
    op: &'static str,
    x: &TensorRef<'_>,
    [outputs, inputs]: [usize; 2],
    adapters: &Adapters,
) -> Result<()> {
    if inputs != x.last() {
        refuse!(
            op,
            "x is {} but weight is [{outputs}, {inputs}]: x's last size must be weight's in_features",
            shape(x.sizes())
        );
    }
    check_out_features(
        op,
        "weight.T",
        &[inputs as i64, outputs as i64],
        outputs,
        adapters,
    )
}

fn check_bias(op: &'static str, args: &Args<'_, '_>, outputs: usize) -> Result<Option<Mat>> {
    let Some(bias) = &args.bias else {
        return Ok(None);
    };
    same_device(op, "bias", bias, args.x.device(), "x")?;
    same_dtype(op, "bias", bias, args.x.dtype(), "x")?;
    if bias.sizes() != [outputs as i64] {
        refuse!(
            op,
            "bias is {}; it must be [{outputs}]",
            shape(bias.sizes())
        );
    }
    Ok(bias.rows())
}

impl Call<'_> {
    /// Computes the output into `y` [M, O] and the down projection into `h` [M, R].
    pub fn run(&self, y: MatMut, h: MatMut) -> Result<()> {
        let dense = match self.base {
            Base::Weight(weight, bias) => Some((Some(weight), bias)),
            Base::Quantized(..) => None,
            Base::Output(output) => Some((None, Some(output))),
        };
        if let Some(base) = dense
            && few_rows::serves(&self.x, &self.adapters, &[base.0])
        {
            let (x, adapters, dropout) = (&self.x, &self.adapters, &self.dropout);
            let weights = self.row_weights.as_ref();
            return few_rows::forward(self.op, x, base, adapters, dropout, weights, y, h);
        }
        if self.h_dtype == DType::F64 {
            self.run_in::<f64>(y, h)
        } else {
            self.run_in::<f32>(y, h)
        }
    }

    fn run_in<T: Real>(&self, y: MatMut, h: MatMut) -> Result<()> {
        let (op, x, adapters) = (self.op, self.x, &self.adapters);
        let (weight, bias) = match self.base {
            Base::Weight(weight, bias) => (Weight::Dense(weight.t()), bias),
            Base::Quantized(weight, bias) => (Weight::Transposed(weight), bias),
            Base::Output(base) => {
                copy_rows(op, y, |row| base.at_row(row))?;
                return self.add_adapters::<T>(y, h);
            }
        };
        let mut matmul = Matmul {
            bias,
            allow_int8: self.allow_int8,
            balance: self.balance.as_ref(),
            ..Matmul::new(op, x, weight, y)
        };

        let kernel = matmul.kernel();
        if kernel.fuses_adapters()
            && self.row_weights.is_none()
            && h.mat().cols > 0
            && T::DTYPE == DType::F32
        {
            shrink::<T>(op, x, adapters, &self.dropout, h)?;
            let b = adapters.b.iter().map(|b| b.t());
            let factors: Vec<_> = b.zip(adapters.scaling.iter().copied()).collect();
            matmul.low_rank = Some(LowRank {
                left: *h.mat(),
                factors: &factors,
            });
            return matmul.run_on(kernel);
        }
        matmul.run_on(kernel)?;
        self.add_adapters::<T>(y, h)
    }

    fn add_adapters<T: Real>(&self, y: MatMut, h: MatMut) -> Result<()> {
        let (op, x, adapters) = (self.op, self.x, &self.adapters);
        if let Some(weights) = &self.row_weights {
            return weights.forward::<T>(op, x, adapters, &self.dropout, (y, h), &|part| {
                let (own, none) = (&part.adapters, vec![None; part.adapters.a.len()]);
                let onto = Some(*part.y.mat());
                if part.group.weights.is_none() && few_rows::serves(&part.x, own, &[onto]) {
                    return few_rows::forward(
                        op,
                        &part.x,
                        (None, onto),
                        own,
                        &none,
                        None,
                        part.y,
                        part.h,
                    );
                }
                shrink::<T>(op, part.x, own, &none, part.h)?;
                let mut memory = None;
                let weighted = part.group.weighted(op, *part.h.mat(), own, &mut memory)?;
                expand::<T>(op, weighted, own, part.y)
            });
        }
        shrink::<T>(op, x, adapters, &self.dropout, h)?;
        expand::<T>(op, *h.mat(), adapters, y)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::num::Stored;
    use crate::ops::testing::{Owned, noise};

    /// The formula, in float64, on the stored values.
    fn expected(
        x: &[f64],
        w: &[f64],
        bias: &[f64],
        a: &[f64],
        b: &[f64],
        s: f64,
        sizes: [usize; 4],
    ) -> Vec<f64> {
        let [m, i, o, r] = sizes;
        let mut y = vec![0.0; m * o];
        for t in 0..m {
            for p in 0..o {
                let mut sum = bias[p];
                for q in 0..i {
                    sum += x[t * i + q] * w[p * i + q];
                    for k in 0..r {
                        sum += s * b[p * r + k] * a[k * i + q] * x[t * i + q];
                    }
                }
                y[t * o + p] = sum;
            }
        }
        y
    }

    fn wide<E: Stored>(t: &Owned<E>) -> Vec<f64> {
        t.data.iter().map(|v| v.widen()).collect()
    }

    fn matches<E: Stored>(tolerance: f64) {
        for (m, i, o, r) in [
            (1, 1, 1, 1),
            (5, 7, 9, 3),
            (129, 64, 127, 8),
            (0, 4, 4, 2),
            (20, 33, 65, 1),
        ] {
            let x = Owned::<E>::new(&[m, i], noise(1));
            let w = Owned::<E>::new(&[o, i], noise(2));
            let bias = Owned::<E>::new(&[o], noise(3));
            let a = Owned::<E>::new(&[r, i], noise(4));
            let b = Owned::<E>::new(&[o, r], noise(5));
            let (mut y, mut h) = (
                Owned::<E>::new(&[m, o], |_| f64::NAN),
                Owned::<E>::new(&[m, r], |_| f64::NAN),
            );
            let call = check(&Args {
                base: None,
                x: x.view(),
                weight: Some(w.view()),
                quantized: None,
                bias: Some(bias.view()),
                a: &[a.view()],
                b: &[b.view()],
                scaling: &[2.0],
                dropout_p: 0.0,
                rng: None,
                row_weights: None,
                every_row: false,
                allow_int8: false,
                balance: Default::default(),
            })
            .unwrap();
            call.run(y.view_mut().rows().unwrap(), h.view_mut().rows().unwrap())
                .unwrap();
            let want = expected(
                &wide(&x),
                &wide(&w),
                &wide(&bias),
                &wide(&a),
                &wide(&b),
                2.0,
                [m, i, o, r],
            );
            let norm = want.iter().map(|v| v * v).sum::<f64>().sqrt().max(1e-30);
            let error = wide(&y)
                .iter()
                .zip(&want)
                .map(|(a, b)| (a - b).powi(2))
                .sum::<f64>()
                .sqrt();
            assert!(
                error <= tolerance * norm,
                "{m} {i} {o} {r}: {}",
                error / norm
            );
        }
    }

    #[test]
    fn equals_the_formula_in_every_dtype() {
        matches::<f32>(1e-6);
        matches::<f64>(1e-14);
        matches::<half::bf16>(8e-3);
        matches::<half::f16>(2e-3);
    }

    #[test]
    fn invalid_argument_errors() {
        let x = Owned::<f32>::new(&[5, 6], noise(1));
        let a = Owned::<f32>::new(&[3, 7], noise(2));
        let b = Owned::<f32>::new(&[4, 3], noise(3));
        let w = Owned::<f32>::new(&[4, 6], noise(4));
        let mut args = Args {
            base: None,
            x: x.view(),
            weight: Some(w.view()),
            quantized: None,
            bias: None,
            a: &[a.view()],
            b: &[b.view()],
            scaling: &[1.0],
            dropout_p: 0.0,
            rng: None,
            row_weights: None,
            every_row: false,
            allow_int8: false,
            balance: Default::default(),
        };
        let text = |args: &Args<'_, '_>| check(args).err().unwrap().to_string();
        assert!(text(&args).starts_with("lora_linear: x is [5, 6] but A[0] is [3, 7]"));
        let good = Owned::<f32>::new(&[3, 6], noise(2));
        let list = [good.view()];
        args.a = &list;
        assert!(check(&args).is_ok());
        args.scaling = &[1.0, 2.0];
        assert!(text(&args).contains("scaling has 2 factors but A has 1"));
        args.scaling = &[f64::NAN];
        assert!(text(&args).contains("scaling[0] is NaN"));
        args.scaling = &[1.0];
        args.dropout_p = 1.0;
        assert!(text(&args).contains("dropout_p is 1"));
        args.dropout_p = 0.5;
        assert!(text(&args).contains("rng is None"));
        args.dropout_p = 0.0;
        args.a = &[];
        assert!(text(&args).contains("A is an empty list"));
    }
}
