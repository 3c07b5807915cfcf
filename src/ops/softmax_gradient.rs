//! `_softmax_gradient_`: the cross-entropy of each row, with the logits overwritten by `scale (softmax - one_hot)`.

use super::activations::{parallel_rows, rows};
use crate::cpu::num::Stored;
use crate::cpu::room;
use crate::cpu::rows::{RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::refuse;
use crate::tensor::{DType, Device, TensorRef, shape};

pub const OP: &str = "_softmax_gradient_";

/// Elements that are summed in float32 before their sum is added in float64.
const CHUNK: usize = 2048;

pub struct SoftmaxGradient {
    targets: Vec<usize>,
    classes: usize,
}

impl SoftmaxGradient {
    pub fn check(logits: &TensorRef<'_>, targets: &TensorRef<'_>) -> Result<Self> {
        let &[count, classes] = logits.sizes() else {
            let found = shape(logits.sizes());
            refuse!(OP, "logits is {found}; it must be [rows, classes]");
        };
        rows::<1>(OP, "logits", logits, "[rows, classes]")?;
        let (dtype, sizes, device) = (targets.dtype(), targets.sizes(), targets.device());
        let is_valid = dtype == DType::I64 && sizes == [count] && device == Device::Cpu;
        let Some(targets) = targets.rows().filter(|_| is_valid) else {
            let found = shape(sizes);
            refuse!(
                OP,
                "targets is {dtype} {found} on {device}; it must be int64 [{count}] on cpu"
            );
        };
        let mut checked = room(OP, targets.cols)?;
        for row in 0..targets.cols {
            // SAFETY: the element is inside the tensor, which is int64.
            let target = unsafe { targets.at::<i64>(0, row).read_unaligned() };
            if !(0..classes).contains(&target) {
                refuse!(
                    OP,
                    "targets[{row}] is {target}; it must be at least 0 and less than the number of classes, {classes}"
                );
            }
            checked.push(target as usize);
        }
        Ok(SoftmaxGradient {
            targets: checked,
            classes: classes as usize,
        })
    }

    /// `losses` is float32, with one element per row.
    pub fn run(
        &self,
        isa: Isa,
        scale: f64,
        logits: RowsMut<'_, 1>,
        losses: RowsMut<'_, 1>,
    ) -> Result<()> {
        parallel_rows(OP, self.targets.len(), self.classes, |range| {
            with_element!(logits.dtype(), E => with_simd!(isa, simd => for row in range {
                // SAFETY: each row belongs to one range.
                let (logits, loss) = unsafe { (logits.get::<E>([row]), losses.element([0], row)) };
                *loss = gradient(simd, logits, self.targets[row], scale);
            }))
        })
    }
}

/// Overwrites one row of logits, and returns its loss.
#[inline(always)]
fn gradient<S: Simd, E: Stored>(simd: S, logits: &mut [E], target: usize, scale: f64) -> f32 {
    const MASKED: f32 = f32::NEG_INFINITY;
    let (mut older, mut newer) = (simd.splat(MASKED), simd.splat(MASKED));
    for_vectors!(simd, at in logits.len() => {
        (older, newer) = (newer, older.max(simd.load_or(&logits[at], MASKED)));
    });
    let max = older.max(newer).max_of_lanes();

    // The target is left out of the sum. If its probability is near 1, the loss would otherwise be lost to rounding.
    let shifted_target = logits[target].widen::<f64>() - f64::from(max);
    logits[target] = E::narrow(MASKED);
    let mut others = 0.0;
    for chunk in logits.chunks(CHUNK) {
        others += f64::from(simd.sum(
            chunk.len(),
            #[inline(always)]
            |at| (simd.load_or(&chunk[at], MASKED) - max).exp(),
        ));
    }
    let sum_minus_one = others + shifted_target.exp_m1();
    let loss = sum_minus_one.ln_1p() - shifted_target;

    let factor = (scale / (1.0 + sum_minus_one)) as f32;
    for_vectors!(simd, at in logits.len() => {
        ((simd.load_or(&logits[at], MASKED) - max).exp() * factor).store(&mut logits[at]);
    });
    logits[target] = E::narrow(scale * (-loss).exp_m1());
    loss as f32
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
            let softmax = SoftmaxGradient {
                targets: vec![target],
                classes,
            };
            for isa in Isa::supported() {
                let (mut logits, mut loss) = (new(), Owned::<f32>::new(&[1], noise(2)));
                softmax
                    .run(isa, 0.5, logits.rows_mut(), loss.rows_mut())
                    .unwrap();
                loss.assert_close(&[(sum / weights[target]).ln()], 1e-6);
                logits.assert_close(&exact, 1e-7);
            }
        }
    }
}
