//! `_head_backward`: `grad weight` for the gradient of an output layer's logits, most of which is nearly zero.
//!
//! Each row is sampled (`cpu::sampled`) with a unit that bounds its relative error, for any loss. A row that is not finite, or
//! that would have too many entries, is returned as NaN for the caller to compute.

use crate::cpu::num::Stored;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::sampled::{Sample, UNITS, block_ends, sample, tasks};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::host::parallel_queue;
use crate::ops::activations::{rows, rows_like};
use crate::refuse;
use crate::tensor::{TensorRef, shape};
use std::ops::Range;

pub const OP: &str = "_head_backward";

/// A dense GEMM multiplies about this many entries in the time of one sampled entry.
const DENSE_ADVANTAGE: usize = 4;

pub struct HeadBackward<'a> {
    grad: Rows<'a, 1>,
    weight: Rows<'a, 1>,
}

/// Checks the weight of an output layer.
pub(super) fn check_weight<'a>(op: &'static str, weight: &TensorRef<'a>) -> Result<Rows<'a, 1>> {
    const LAYOUT: &str = "[classes, features], with 1 to 2^31 of each";
    if !matches!(weight.sizes(), [1..=0x8000_0000, 1..=0x8000_0000]) {
        refuse!(
            op,
            "weight is {}; it must be {LAYOUT}",
            shape(weight.sizes())
        );
    }
    rows(op, "weight", weight, LAYOUT)
}

/// Checks a matrix with the weight's dtype, this width and any number of rows.
pub(super) fn check_tokens<'a>(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'a>,
    weight: &Rows<'_, 1>,
    width: usize,
) -> Result<Rows<'a, 1>> {
    let count = tensor.sizes().first().copied().unwrap_or(1);
    rows_like(op, name, tensor, weight.dtype(), &[count, width as i64])
}

impl<'a> HeadBackward<'a> {
    pub fn check(grad: &TensorRef<'a>, weight: &TensorRef<'a>) -> Result<Self> {
        let weight = check_weight(OP, weight)?;
        let grad = check_tokens(OP, "grad", grad, &weight, weight.sizes()[0])?;
        Ok(HeadBackward { grad, weight })
    }

    pub fn output_sizes(&self) -> [i64; 2] {
        [self.grad.sizes()[0] as i64, self.weight.width() as i64]
    }

    /// `out` has the dtype of the arguments.
    pub fn run(&self, isa: Isa, out: RowsMut<'_, 1>) -> Result<()> {
        let tasks = tasks(self.grad.sizes()[0]);
        parallel_queue(OP, tasks.len(), 1, 1, &|range| {
            with_element!(self.grad.dtype(), E => with_simd!(isa, simd => for rows in &tasks[range] {
                self.task::<_, E>(simd, rows.clone(), &out);
            }))
        })
    }

    #[inline(always)]
    fn task<S: Simd, E: Stored>(&self, simd: S, rows: Range<usize>, out: &RowsMut<'_, 1>) {
        let mut samples = Vec::new();
        for row in rows.clone() {
            samples.push(self.sample::<S, E>(simd, row));
        }

        for end in block_ends(&self.weight) {
            for (sample, _) in &mut samples {
                while let Some(group) = sample.next_group::<E>(&self.weight, end) {
                    group.add_to(
                        simd,
                        group.entries.map(|entry| entry.value),
                        &mut sample.sum,
                    );
                }
            }
        }

        for (row, (sample, unit)) in rows.zip(samples) {
            // SAFETY: each row belongs to one task.
            let out = unsafe { out.get::<E>([row]) };
            for_vectors!(simd, at in out.len() => {
                (simd.load(&sample.sum[at]) * unit).store(&mut out[at]);
            });
        }
    }

    /// Returns a row's entries and their unit. A row without entries has the unit 0 if it is zero, and otherwise NaN.
    #[inline(always)]
    fn sample<S: Simd, E: Stored>(&self, simd: S, row: usize) -> (Sample, f32) {
        let (values, width) = (self.grad.get::<E>([row]), self.weight.width());
        let (mut max, mut sum) = (simd.splat(0.0), simd.splat(0.0));
        for_vectors!(simd, at in values.len() => {
            let value = simd.load(&values[at]);
            let magnitude = value.max(simd.splat(0.0) - value);
            (max, sum) = (max.max(magnitude), sum + magnitude);
        });
        let (max, sum) = (max.max_of_lanes(), sum.sum_of_lanes());

        // The variance of the error is at most unit * sum, and the row's squared norm at least max^2.
        // For a cross-entropy, max is the probability of all wrong classes, and sum is twice that.
        let unit = max / UNITS * (2.0 * (max / sum));
        let most = values.len() / DENSE_ADVANTAGE;
        if unit.is_normal()
            && let Some((mut entries, left)) = sample(simd, values, unit, row, most)
            && let Some(last) = entries.last_mut()
        {
            last.value += left;
            return (Sample::new(entries, 0.0, width), unit);
        }
        let unit = if sum == 0.0 { 0.0 } else { f32::NAN };
        (Sample::new(Vec::new(), 0.0, width), unit)
    }
}
