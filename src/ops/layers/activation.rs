//! `_activation` and `_activation_backward`: SiLU or GELU, without a gate.

use super::gated::{self, LAYOUT};
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, Vector, for_vectors, with_simd};
use crate::error::Result;
use crate::ops::activations::{parallel_rows, rows, rows_like};
use crate::refuse;
use crate::tensor::TensorRef;

pub const OP: &str = "_activation";
pub const BACKWARD: &str = "_activation_backward";

#[derive(Clone, Copy)]
enum Function {
    Gated(gated::Activation),
    /// x times the normal distribution function.
    ExactGelu,
}

impl Function {
    /// Returns the function's value and derivative.
    #[inline(always)]
    fn at<S: Simd>(self, simd: S, x: Vector<S>) -> (Vector<S>, Vector<S>) {
        /// The tail of the normal distribution within 7.5e-8: Abramowitz and Stegun, "Handbook of Mathematical Functions",
        /// 26.2.17. The coefficients are from the highest degree down.
        const P: f32 = 0.231_641_9;
        const TAIL: [f32; 5] = [
            1.330_274_5,
            -1.821_255_9,
            1.781_477_9,
            -0.356_563_78,
            0.319_381_53,
        ];
        /// 1 / sqrt(2 pi)
        const DENSITY: f32 = 0.398_942_3;

        if let Function::Gated(activation) = self {
            return activation.at(simd, x);
        }
        let one = simd.splat(1.0);
        let t = one / (x.if_negative(simd.splat(0.0) - x, x) * P + one);
        let mut polynomial = simd.splat(TAIL[0]);
        for &coefficient in &TAIL[1..] {
            polynomial = polynomial.mul_add(t, simd.splat(coefficient));
        }
        let density = (x * x * -0.5).flushed_exp() * DENSITY;
        let tail = density * polynomial * t;
        let distribution = x.if_negative(tail, one - tail);
        (x * distribution, x.mul_add(density, distribution))
    }
}

/// The arguments of both passes.
pub struct Activation<'a> {
    op: &'static str,
    sizes: &'a [i64],
    x: Rows<'a, 1>,
    function: Function,
}

impl<'a> Activation<'a> {
    pub fn check(op: &'static str, x: &TensorRef<'a>, kind: i64) -> Result<Self> {
        let function = match kind {
            0 | 1 => Function::Gated(gated::Activation::checked(op, kind)?),
            2 => Function::ExactGelu,
            _ => refuse!(
                op,
                "kind is {kind}; it must be 0 for SiLU, 1 for tanh-GELU or 2 for GELU"
            ),
        };
        Ok(Activation {
            op,
            sizes: x.sizes(),
            x: rows(op, "x", x, LAYOUT)?,
            function,
        })
    }

    /// Computes the function, or with `grad` the gradient of x.
    pub fn run(&self, isa: Isa, grad: Option<&TensorRef<'_>>, out: RowsMut<'_, 1>) -> Result<()> {
        let (dtype, width, function) = (self.x.dtype(), self.x.width(), self.function);
        let grad = grad.map(|grad| rows_like(self.op, "grad", grad, dtype, self.sizes));
        let grad = grad.transpose()?;
        let count = if width == 0 { 0 } else { self.x.sizes()[0] };
        parallel_rows(self.op, count, width, |range| {
            with_element!(dtype, E => with_simd!(isa, simd => for row in range {
                let x = self.x.get::<E>([row]);
                // SAFETY: each row belongs to one range.
                let out = unsafe { out.get::<E>([row]) };
                match grad.map(|grad| grad.get::<E>([row])) {
                    None => for_vectors!(simd, at in width => {
                        function.at(simd, simd.load(&x[at])).0.store(&mut out[at]);
                    }),
                    Some(grad) => for_vectors!(simd, at in width => {
                        let (_, derivative) = function.at(simd, simd.load(&x[at]));
                        (simd.load(&grad[at]) * derivative).store(&mut out[at]);
                    }),
                }
            }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{Owned, noise};

    #[test]
    fn gelu_matches_the_integral_of_the_density() {
        let density = |x: f64| (-x * x / 2.0).exp() / std::f64::consts::TAU.sqrt();
        let distribution = |x: f64| {
            let midpoints = (0..20_000).map(|i| density(x * (f64::from(i) + 0.5) / 2e4));
            0.5 + x * midpoints.sum::<f64>() / 2e4
        };
        let x = Owned::<f32>::new(&[3, 37], |i| (i as f64 - 55.0) / 8.0);
        let grad = Owned::<f32>::new(&[3, 37], noise(1));
        let values: Vec<_> = x.widened().iter().map(|&x| x * distribution(x)).collect();
        let pairs = x.widened().into_iter().zip(grad.widened());
        let gradients: Vec<_> = pairs
            .map(|(x, grad)| grad * (distribution(x) + x * density(x)))
            .collect();

        let activation = Activation::check(OP, &x.view(), 2).unwrap();
        for isa in Isa::supported() {
            let mut out = Owned::<f32>::new(&[3, 37], noise(2));
            activation.run(isa, None, out.rows_mut()).unwrap();
            out.assert_close(&values, 2e-7);
            activation
                .run(isa, Some(&grad.view()), out.rows_mut())
                .unwrap();
            out.assert_close(&gradients, 1e-6);
        }
    }
}
