//! The activation between an expert's projections.
//!
//! It is `act(alpha g) / alpha * (u + offset)`, where the gate g is at most `limit`, and u is within `limit` of zero. Most
//! models have `alpha = 1`, no limit and no offset. gpt-oss has all three.

use crate::cpu::num::Stored;
use crate::cpu::simd::{Simd, Vector, for_vectors};
use crate::error::Result;
use crate::ops::layers::gated::Activation;
use crate::refuse;

pub(super) struct Gate {
    activation: Activation,
    alpha: f32,
    limit: f32,
    offset: f32,
    is_interleaved: bool,
}

/// The two factors of the activation, and their derivatives.
struct Factors<S: Simd> {
    gate: Vector<S>,
    up: Vector<S>,
    gate_slope: Vector<S>,
    up_slope: Vector<S>,
}

impl Gate {
    pub fn check(
        op: &'static str,
        kind: i64,
        constants: &[f64],
        is_interleaved: bool,
    ) -> Result<Self> {
        match *constants {
            [alpha, limit, offset]
                if alpha > 0.0 && limit > 0.0 && (alpha + offset).is_finite() =>
            {
                Ok(Gate {
                    activation: Activation::checked(op, kind)?,
                    alpha: alpha as f32,
                    limit: limit as f32,
                    offset: offset as f32,
                    is_interleaved,
                })
            }
            _ => refuse!(
                op,
                "constants is {constants:?}; it must have a positive alpha, a positive limit and an offset"
            ),
        }
    }

    /// Computes one row. `spare` is a buffer for the caller to reuse.
    #[inline(always)]
    pub fn forward<S: Simd, E: Stored>(
        &self,
        simd: S,
        projected: &[E],
        out: &mut [E],
        spare: &mut Vec<E>,
    ) {
        let (gate, up) = self.halves(projected, spare);
        for_vectors!(simd, at in out.len() => {
            let factors = self.factors(simd, simd.load(&gate[at]), simd.load(&up[at]));
            (factors.gate * factors.up).store(&mut out[at]);
        });
    }

    /// Computes the gradient of one row of `projected`, and returns that of the choice's `weight`.
    ///
    /// `grad` is the activation's gradient for a weight of 1. It is overwritten with the activation times the weight.
    #[inline(always)]
    pub fn backward<S: Simd, E: Stored>(
        &self,
        simd: S,
        (projected, weight): (&[E], f32),
        grad: &mut [E],
        out: &mut [E],
        spare: &mut Vec<E>,
    ) -> f32 {
        let (gate, up) = self.halves(projected, spare);
        let (of_gate, of_up) = out.split_at_mut(grad.len());
        let mut of_weight = simd.splat(0.0);
        for_vectors!(simd, at in grad.len() => {
            let factors = self.factors(simd, simd.load(&gate[at]), simd.load(&up[at]));
            let (activation, unweighted) = (factors.gate * factors.up, simd.load(&grad[at]));
            of_weight = activation.mul_add(unweighted, of_weight);
            (activation * weight).store(&mut grad[at]);

            let weighted = unweighted * weight;
            (weighted * factors.up * factors.gate_slope).store(&mut of_gate[at]);
            (weighted * factors.gate * factors.up_slope).store(&mut of_up[at]);
        });

        if self.is_interleaved {
            interleave(out, spare);
        }
        of_weight.sum_of_lanes()
    }

    /// As in `torch.clamp`, a value at the limit has a gradient, and NaN stays NaN.
    #[inline(always)]
    fn factors<S: Simd>(&self, simd: S, gate: Vector<S>, up: Vector<S>) -> Factors<S> {
        let (zero, one) = (simd.splat(0.0), simd.splat(1.0));
        let (upper, lower) = (simd.splat(self.limit), simd.splat(-self.limit));

        let margin = upper - gate;
        let limited = margin.if_negative(upper, gate);
        let (value, slope) = self.activation.at(simd, limited * self.alpha);

        let (to_upper, to_lower) = (upper - up, up - lower);
        Factors {
            gate: value * self.alpha.recip(),
            up: to_upper.if_negative(upper, to_lower.if_negative(lower, up)) + self.offset,
            gate_slope: margin.if_negative(zero, slope),
            up_slope: to_upper.if_negative(zero, to_lower.if_negative(zero, one)),
        }
    }

    /// Returns the values of the gate and of the up projection.
    #[inline(always)]
    fn halves<'a, E: Copy>(&self, row: &'a [E], spare: &'a mut Vec<E>) -> (&'a [E], &'a [E]) {
        if !self.is_interleaved {
            return row.split_at(row.len() / 2);
        }
        let pairs = row.as_chunks::<2>().0;
        spare.clear();
        spare.extend(pairs.iter().map(|[gate, _]| *gate));
        spare.extend(pairs.iter().map(|[_, up]| *up));
        spare.split_at(pairs.len())
    }
}

/// Makes the two halves of a row alternate.
#[inline(always)]
fn interleave<E: Copy>(row: &mut [E], spare: &mut Vec<E>) {
    spare.clear();
    spare.extend_from_slice(row);
    let (first, second) = spare.split_at(row.len() / 2);
    let pairs = row.as_chunks_mut::<2>().0.iter_mut();
    for (pair, (first, second)) in pairs.zip(first.iter().zip(second)) {
        *pair = [*first, *second];
    }
}
