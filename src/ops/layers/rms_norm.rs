//! `_rms_norm` and `_rms_norm_backward`: RMSNorm with a frozen weight.
//!
//! ```text
//! rstd = 1 / sqrt(mean(x^2) + eps)
//! y    = x rstd w                                      w is weight, or 1 + weight with add_one
//! dx   = rstd (grad w - x rstd mean(grad w x rstd))
//! ```
//!
//! `x rstd` is rounded to the dtype before the product, as in transformers' `LlamaRMSNorm`. With `add_one` or `round_once`, only
//! `y` is rounded, as in `GemmaRMSNorm` and `Gemma4RMSNorm`.

use crate::cpu::num::Stored;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, Vector, for_vectors, with_simd};
use crate::error::Result;
use crate::ops::activations::{parallel_rows, rows, rows_like};
use crate::tensor::{DType, TensorRef};

pub const OP: &str = "_rms_norm";
pub const BACKWARD: &str = "_rms_norm_backward";

/// The arguments of both passes.
pub struct RmsNorm<'a> {
    op: &'static str,
    sizes: &'a [i64],
    x: Rows<'a, 1>,
    weight: Rows<'a, 1>,
    add_one: bool,
    pub round_once: bool,
}

impl<'a> RmsNorm<'a> {
    pub fn check(
        op: &'static str,
        [x, weight]: &[TensorRef<'a>; 2],
        add_one: bool,
    ) -> Result<Self> {
        Ok(RmsNorm {
            op,
            sizes: x.sizes(),
            x: rows(op, "x", x, "[..., features]")?,
            weight: rows_like(op, "weight", weight, x.dtype(), &[x.last() as i64])?,
            add_one,
            round_once: add_one,
        })
    }

    pub fn rstd_sizes(&self) -> Vec<i64> {
        [&self.sizes[..self.sizes.len() - 1], &[1]].concat()
    }

    pub fn forward(
        &self,
        isa: Isa,
        eps: f32,
        y: RowsMut<'_, 1>,
        rstd: RowsMut<'_, 1>,
    ) -> Result<()> {
        parallel_rows(self.op, self.x.sizes()[0], self.x.width(), |range| {
            with_element!(self.x.dtype(), E => with_simd!(isa, simd => for row in range {
                // SAFETY: each row belongs to one range.
                let (y, rstd) = unsafe { (y.get::<E>([row]), rstd.get([row])) };
                rstd[0] = self.forward_row(simd, self.x.get([row]), eps, y);
            }))
        })
    }

    pub fn backward(
        &self,
        isa: Isa,
        [grad, rstd]: &[TensorRef<'_>; 2],
        dx: RowsMut<'_, 1>,
    ) -> Result<()> {
        let grad = rows_like(self.op, "grad", grad, self.x.dtype(), self.sizes)?;
        let rstd = rows_like(self.op, "rstd", rstd, DType::F32, &self.rstd_sizes())?;
        parallel_rows(self.op, self.x.sizes()[0], self.x.width(), |range| {
            with_element!(self.x.dtype(), E => with_simd!(isa, simd => for row in range {
                // SAFETY: each row belongs to one range.
                let dx = unsafe { dx.get::<E>([row]) };
                self.backward_row(simd, grad.get([row]), self.x.get([row]), rstd.get([row])[0], dx);
            }))
        })
    }

    #[inline(always)]
    fn factor<S: Simd>(&self, weight: Vector<S>) -> Vector<S> {
        if self.add_one { weight + 1.0 } else { weight }
    }

    /// Returns rstd.
    #[inline(always)]
    fn forward_row<S: Simd, E: Stored>(&self, simd: S, x: &[E], eps: f32, y: &mut [E]) -> f32 {
        let weight = self.weight.get::<E>([0]);
        let squares = simd.sum(
            x.len(),
            #[inline(always)]
            |at| simd.load(&x[at]) * simd.load(&x[at]),
        );
        let rstd = (squares / x.len() as f32 + eps).sqrt().recip();
        for_vectors!(simd, at in x.len() => {
            let mut normalized = simd.load(&x[at]) * rstd;
            if !self.round_once {
                normalized = normalized.round::<E>();
            }
            (normalized * self.factor(simd.load(&weight[at]))).store(&mut y[at]);
        });
        rstd
    }

    #[inline(always)]
    fn backward_row<S: Simd, E: Stored>(
        &self,
        simd: S,
        grad: &[E],
        x: &[E],
        rstd: f32,
        dx: &mut [E],
    ) {
        let weight = self.weight.get::<E>([0]);
        let dot = simd.sum(
            x.len(),
            #[inline(always)]
            |at| {
                let weighted = simd.load(&grad[at]) * self.factor(simd.load(&weight[at]));
                weighted * simd.load(&x[at])
            },
        );
        let mean = dot * rstd / x.len() as f32;
        for_vectors!(simd, at in x.len() => {
            let weighted = simd.load(&grad[at]) * self.factor(simd.load(&weight[at]));
            let normalized = simd.load(&x[at]) * rstd;
            ((weighted - normalized * mean) * rstd).store(&mut dx[at]);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{Owned, noise};

    #[test]
    fn matches_the_formulas() {
        for (width, add_one) in [(1, false), (37, false), (37, true), (576, true)] {
            let [x, weight, grad] = [1, 2, 3].map(|seed| Owned::<f32>::new(&[width], noise(seed)));
            let (xs, grads) = (x.widened(), grad.widened());
            let mean =
                |term: &dyn Fn(usize) -> f64| (0..width).map(term).sum::<f64>() / width as f64;
            let w = |i: usize| f64::from(weight.data[i]) + f64::from(u8::from(add_one));
            let r = (mean(&|i| xs[i] * xs[i]) + 0.01).sqrt().recip();
            let dot = mean(&|i| grads[i] * w(i) * xs[i] * r);
            let exact_y: Vec<f64> = (0..width).map(|i| xs[i] * r * w(i)).collect();
            let exact_dx = (0..width).map(|i| r * (grads[i] * w(i) - xs[i] * r * dot));
            let exact_dx: Vec<f64> = exact_dx.collect();

            let norm = RmsNorm::check(OP, &[x.view(), weight.view()], add_one).unwrap();
            for isa in Isa::supported() {
                let [mut y, mut dx, mut rstd] =
                    [width, width, 1].map(|size| Owned::<f32>::new(&[size], noise(4)));
                norm.forward(isa, 0.01, y.rows_mut(), rstd.rows_mut())
                    .unwrap();
                norm.backward(isa, &[grad.view(), rstd.view()], dx.rows_mut())
                    .unwrap();
                rstd.assert_close(&[r], 1e-6);
                y.assert_close(&exact_y, 1e-6);
                dx.assert_close(&exact_dx, 1e-6);
            }
        }
    }
}
