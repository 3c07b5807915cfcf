//! `_gated` and `_gated_backward`: the gated activation `act(gate) up` of an MLP.
//!
//! `act(gate)` is rounded to the dtype before the product, as in torch.

use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, Vector, for_vectors, with_simd};
use crate::error::Result;
use crate::ops::activations::{parallel_rows, rows, rows_like};
use crate::refuse;
use crate::tensor::TensorRef;

pub const OP: &str = "_gated";
pub const BACKWARD: &str = "_gated_backward";
pub(crate) const LAYOUT: &str = "[..., features]";

/// A function of the form `x sigmoid(z(x))`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Activation {
    Silu,
    /// The tanh approximation of GELU, since `(1 + tanh(u)) / 2 = sigmoid(2 u)`.
    Gelu,
}

impl Activation {
    pub(crate) fn checked(op: &'static str, kind: i64) -> Result<Self> {
        match kind {
            0 => Ok(Activation::Silu),
            1 => Ok(Activation::Gelu),
            _ => refuse!(
                op,
                "kind is {kind}; it must be 0 for SiLU or 1 for tanh-GELU"
            ),
        }
    }

    /// Returns the function's value and derivative.
    #[inline(always)]
    pub(in crate::ops) fn at<S: Simd>(self, simd: S, x: Vector<S>) -> (Vector<S>, Vector<S>) {
        /// 2 sqrt(2 / pi)
        const LINEAR: f32 = std::f32::consts::SQRT_2 * std::f32::consts::FRAC_2_SQRT_PI;
        const CUBIC: f32 = 0.044_715 * LINEAR;
        let one = simd.splat(1.0);
        let (z, slope) = match self {
            Activation::Silu => (x, one),
            Activation::Gelu => {
                let cubic = x * x * CUBIC;
                (x * (cubic + LINEAR), cubic * 3.0 + LINEAR)
            }
        };
        // With e^-|z|, nothing overflows, and neither sigmoid(z) nor 1 - sigmoid(z) suffers cancellation.
        let exp = z.if_negative(z, simd.splat(0.0) - z).flushed_exp();
        let larger = one / (one + exp);
        let smaller = exp * larger;
        let sigmoid = z.if_negative(smaller, larger);
        (x * sigmoid, (smaller * larger * x).mul_add(slope, sigmoid))
    }
}

/// The arguments of both passes.
pub struct Gated<'a> {
    op: &'static str,
    sizes: &'a [i64],
    gate: Rows<'a, 1>,
    up: Rows<'a, 1>,
    activation: Activation,
}

impl<'a> Gated<'a> {
    pub fn check(op: &'static str, [gate, up]: &[TensorRef<'a>; 2], kind: i64) -> Result<Self> {
        Ok(Gated {
            op,
            sizes: gate.sizes(),
            gate: rows(op, "gate", gate, LAYOUT)?,
            up: rows_like(op, "up", up, gate.dtype(), gate.sizes())?,
            activation: Activation::checked(op, kind)?,
        })
    }

    /// The number of rows to compute, and their width.
    fn shape(&self) -> (usize, usize) {
        match self.gate.width() {
            0 => (0, 0),
            width => (self.gate.sizes()[0], width),
        }
    }

    pub fn forward(&self, isa: Isa, out: RowsMut<'_, 1>) -> Result<()> {
        let ((count, width), activation) = (self.shape(), self.activation);
        parallel_rows(self.op, count, width, |range| {
            with_element!(self.gate.dtype(), E => with_simd!(isa, simd => for row in range {
                let (gate, up) = (self.gate.get::<E>([row]), self.up.get::<E>([row]));
                // SAFETY: each row belongs to one range.
                let out = unsafe { out.get::<E>([row]) };
                for_vectors!(simd, at in width => {
                    let (value, _) = activation.at(simd, simd.load(&gate[at]));
                    (value.round::<E>() * simd.load(&up[at])).store(&mut out[at]);
                });
            }))
        })
    }

    pub fn backward(
        &self,
        isa: Isa,
        grad: &TensorRef<'_>,
        [d_gate, d_up]: [RowsMut<'_, 1>; 2],
    ) -> Result<()> {
        let grad = rows_like(self.op, "grad", grad, self.gate.dtype(), self.sizes)?;
        let ((count, width), activation) = (self.shape(), self.activation);
        parallel_rows(self.op, count, width, |range| {
            with_element!(self.gate.dtype(), E => with_simd!(isa, simd => for row in range {
                let (gate, up) = (self.gate.get::<E>([row]), self.up.get::<E>([row]));
                let grad = grad.get::<E>([row]);
                // SAFETY: each row belongs to one range.
                let (d_gate, d_up) = unsafe { (d_gate.get::<E>([row]), d_up.get::<E>([row])) };
                for_vectors!(simd, at in width => {
                    let (value, derivative) = activation.at(simd, simd.load(&gate[at]));
                    let grad = simd.load(&grad[at]);
                    (grad * simd.load(&up[at]) * derivative).store(&mut d_gate[at]);
                    (grad * value.round::<E>()).store(&mut d_up[at]);
                });
            }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{Owned, noise};

    #[test]
    fn matches_the_definitions_and_their_difference_quotients() {
        let silu = |x: f64| x / (1.0 + (-x).exp());
        let gelu = |x: f64| {
            let inner = std::f64::consts::FRAC_2_PI.sqrt() * (x + 0.044_715 * x.powi(3));
            x * (1.0 + inner.tanh()) / 2.0
        };
        let new = |seed| Owned::<f32>::new(&[3, 67], noise(seed));
        let gate = Owned::<f32>::new(&[3, 67], |i| (i as f64 - 100.0) / 12.0);
        let (up, grad) = (new(1), new(2));
        for (kind, act) in [(0, silu as fn(f64) -> f64), (1, gelu)] {
            let exact = |formula: &dyn Fn(f64, f64, f64) -> f64| -> Vec<f64> {
                let at = |i: usize| [&gate, &up, &grad].map(|x| f64::from(x.data[i]));
                (0..gate.data.len())
                    .map(at)
                    .map(|[x, up, grad]| formula(x, up, grad))
                    .collect()
            };
            let slope = |x| (act(x + 1e-5) - act(x - 1e-5)) / 2e-5;
            let gated = Gated::check(OP, &[gate.view(), up.view()], kind).unwrap();
            for isa in Isa::supported() {
                let [mut out, mut d_gate, mut d_up] = [3, 4, 5].map(new);
                gated.forward(isa, out.rows_mut()).unwrap();
                gated
                    .backward(isa, &grad.view(), [d_gate.rows_mut(), d_up.rows_mut()])
                    .unwrap();
                out.assert_close(&exact(&|x, up, _| act(x) * up), 1e-6);
                d_gate.assert_close(&exact(&|x, up, grad| grad * up * slope(x)), 1e-6);
                d_up.assert_close(&exact(&|x, _, grad| grad * act(x)), 1e-6);
            }
        }
    }
}
