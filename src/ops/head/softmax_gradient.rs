//! `_softmax_gradient`: `scale (softmax - one_hot)`, with the cross-entropy of each row and the statistics that TRL logs.

use crate::cpu::num::Stored;
use crate::cpu::room;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::ops::activations::{check_first, parallel_rows, rows};
use crate::refuse;
use crate::tensor::{DType, Mat, TensorRef, shape};

pub const OP: &str = "_softmax_gradient";
const LAYOUT: &str = "[rows, classes]";

/// Results per row: the loss, the entropy, `log sum p^2`, the mean logit, and 1 if the target is the first largest logit.
pub const STATISTICS: usize = 5;

/// Elements that are summed in float32 before their sum is added in float64.
const CHUNK: usize = 2048;

pub struct SoftmaxGradient<'a> {
    logits: Rows<'a, 1>,
    targets: Vec<usize>,
}

/// Checks the arguments on any device, except for the targets' values. Returns the targets as one row.
pub(crate) fn check_arguments(logits: &TensorRef<'_>, targets: &TensorRef<'_>) -> Result<Mat> {
    if logits.sizes().len() != 2 {
        let found = shape(logits.sizes());
        refuse!(OP, "logits is {found}; it must be {LAYOUT}");
    }
    check_first(OP, "logits", logits, 1, LAYOUT)?;
    check_targets(OP, logits, targets)
}

/// Checks that there is a target for each row of a matrix. Returns the targets as one row.
pub(super) fn check_targets(
    op: &'static str,
    matrix: &TensorRef<'_>,
    targets: &TensorRef<'_>,
) -> Result<Mat> {
    let count = matrix.sizes()[0];
    let (dtype, sizes, device) = (targets.dtype(), targets.sizes(), targets.device());
    let is_valid = dtype == DType::I64 && sizes == [count] && device == matrix.device();
    let Some(targets) = targets.rows().filter(|_| is_valid) else {
        let (found, wanted) = (shape(sizes), matrix.device());
        refuse!(
            op,
            "targets is {dtype} {found} on {device}; it must be int64 [{count}] on {wanted}"
        );
    };
    Ok(targets)
}

/// Reads what [`check_targets`] has returned for the CPU.
pub(super) fn read_targets(op: &'static str, targets: Mat, classes: i64) -> Result<Vec<usize>> {
    let mut checked = room(op, targets.cols)?;
    for row in 0..targets.cols {
        // SAFETY: the element is inside the tensor, which is int64.
        let target = unsafe { targets.at::<i64>(0, row).read_unaligned() };
        if !(0..classes).contains(&target) {
            refuse!(
                op,
                "targets[{row}] is {target}; it must be at least 0 and less than the number of classes, {classes}"
            );
        }
        checked.push(target as usize);
    }
    Ok(checked)
}

impl<'a> SoftmaxGradient<'a> {
    pub fn check(logits: &TensorRef<'a>, targets: &TensorRef<'_>) -> Result<Self> {
        let targets = check_arguments(logits, targets)?;
        let classes = logits.last() as i64;
        let logits = rows::<1>(OP, "logits", logits, LAYOUT)?;
        Ok(SoftmaxGradient {
            logits,
            targets: read_targets(OP, targets, classes)?,
        })
    }

    /// `out` has the sizes and the dtype of the logits. `statistics` is float32, with [`STATISTICS`] elements per row.
    pub fn run(
        &self,
        isa: Isa,
        scale: f64,
        out: RowsMut<'_, 1>,
        statistics: RowsMut<'_, 1>,
    ) -> Result<()> {
        parallel_rows(OP, self.targets.len(), self.logits.width(), |range| {
            with_element!(self.logits.dtype(), E => with_simd!(isa, simd => for row in range {
                // SAFETY: each row belongs to one range.
                let (out, found) = unsafe { (out.get::<E>([row]), statistics.get::<f32>([row])) };
                out.copy_from_slice(self.logits.get([row]));
                found.copy_from_slice(&gradient(simd, out, self.targets[row], scale));
            }))
        })
    }
}

/// Overwrites one row of logits, and returns its statistics.
#[inline(always)]
fn gradient<S: Simd, E: Stored>(
    simd: S,
    logits: &mut [E],
    target: usize,
    scale: f64,
) -> [f32; STATISTICS] {
    const MASKED: f32 = f32::NEG_INFINITY;
    let (mut older, mut newer) = (simd.splat(MASKED), simd.splat(MASKED));
    let mut total = 0.0;
    for chunk in logits.chunks(CHUNK) {
        let mut sum = simd.splat(0.0);
        for_vectors!(simd, at in chunk.len() => {
            (older, newer) = (newer, older.max(simd.load_or(&chunk[at], MASKED)));
            sum = sum + simd.load(&chunk[at]);
        });
        total += f64::from(sum.sum_of_lanes());
    }
    let max = older.max(newer).max_of_lanes();
    let is_max = |logit: &E| logit.widen::<f32>() == max;
    let is_first_max = is_max(&logits[target]) && !logits[..target].iter().any(is_max);

    // The target is left out of the sums. If its probability is near 1, the loss would otherwise be lost to rounding.
    let shifted_target = logits[target].widen::<f64>() - f64::from(max);
    logits[target] = E::narrow(MASKED);
    // With x = logit - max, these are the sums of e^x, x e^x and e^2x.
    let mut others = [0.0; 3];
    for chunk in logits.chunks(CHUNK) {
        let mut sums = [simd.splat(0.0); 3];
        for_vectors!(simd, at in chunk.len() => {
            // e^x is 0 below this bound, which keeps -inf out of the product.
            let x = simd
                .splat(-100.0)
                .max(simd.load_or(&chunk[at], MASKED) - max);
            let e = x.exp();
            sums = [sums[0] + e, x.mul_add(e, sums[1]), e.mul_add(e, sums[2])];
        });
        for (other, sum) in others.iter_mut().zip(sums) {
            *other += f64::from(sum.sum_of_lanes());
        }
    }
    let (own, sum_minus_one) = (shifted_target.exp(), others[0] + shifted_target.exp_m1());
    let (sum, log_sum) = (1.0 + sum_minus_one, sum_minus_one.ln_1p());
    let loss = log_sum - shifted_target;

    let factor = (scale / sum) as f32;
    for_vectors!(simd, at in logits.len() => {
        ((simd.load_or(&logits[at], MASKED) - max).exp() * factor).store(&mut logits[at]);
    });
    logits[target] = E::narrow(scale * (-loss).exp_m1());
    [
        loss,
        log_sum - (others[1] + own * shifted_target.max(f64::MIN)) / sum,
        (others[2] + own * own).ln() - 2.0 * log_sum,
        total / logits.len() as f64,
        f64::from(is_first_max),
    ]
    .map(|value| value as f32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{Owned, noise};

    #[test]
    fn matches_the_formulas() {
        for (classes, target) in [(1, 0), (37, 36), (2 * CHUNK + 5, 11)] {
            let new = || Owned::<f32>::new(&[1, classes], |i| 9.0 * noise(1)(i) - 100.0);
            let weights: Vec<f64> = new().widened().into_iter().map(f64::exp).collect();
            let sum: f64 = weights.iter().sum();
            let mut exact: Vec<f64> = weights.iter().map(|weight| 0.5 * weight / sum).collect();
            exact[target] -= 0.5;
            let p = || weights.iter().map(|weight| weight / sum);
            let statistics = [
                (sum / weights[target]).ln(),
                -p().map(|p| p * p.ln()).sum::<f64>(),
                p().map(|p| p * p).sum::<f64>().ln(),
                new().widened().iter().sum::<f64>() / classes as f64,
                f64::from(weights.iter().all(|&weight| weight <= weights[target])),
            ];
            let logits = new();
            let softmax = SoftmaxGradient {
                logits: Rows::new(&logits.view()).unwrap(),
                targets: vec![target],
            };
            for isa in Isa::supported() {
                let mut out = Owned::<f32>::new(&[1, classes], noise(3));
                let mut found = Owned::<f32>::new(&[1, STATISTICS], noise(2));
                softmax
                    .run(isa, 0.5, out.rows_mut(), found.rows_mut())
                    .unwrap();
                found.assert_close(&statistics, 1e-5);
                out.assert_close(&exact, 1e-7);
            }
        }
    }
}
