//! `_head_backward`: `grad weight` for the gradient of an output layer's logits, most of which is nearly zero.
//!
//! Each row is sampled (`cpu::sampled`) with a unit that bounds its relative error, for any loss. A row that is not finite, or
//! that would have too many entries, is returned as NaN for the caller to compute.

use crate::cpu::num::Stored;
use crate::cpu::panels::{Reader, RowSource};
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::sampled::{Sample, UNITS, block_ends, sample, tasks};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::host::parallel_tasks;
use crate::ops::activations::{rows, rows_like};
use crate::refuse;
use crate::tensor::{TensorRef, shape};
use std::ops::Range;

pub const OP: &str = "_head_backward";

/// A dense GEMM multiplies about this many entries in the time of one sampled entry.
const DENSE_ADVANTAGE: usize = 4;

pub struct HeadBackward<'a> {
    grad: Rows<'a, 1>,
    weight: RowSource<'a>,
}

/// Checks the dense weight of an output layer.
pub fn check_weight<'a>(op: &'static str, weight: &TensorRef<'a>) -> Result<RowSource<'a>> {
    const LAYOUT: &str = "[classes, features], with 1 to 2^31 of each";
    if !matches!(weight.sizes(), [1..=0x8000_0000, 1..=0x8000_0000]) {
        refuse!(
            op,
            "weight is {}; it must be {LAYOUT}",
            shape(weight.sizes())
        );
    }
    rows(op, "weight", weight, LAYOUT).map(RowSource::Dense)
}

/// Checks a matrix with the dtype of a dense weight, this width and any number of rows.
pub(super) fn check_tokens<'a>(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'a>,
    weight: &RowSource<'_>,
    width: usize,
) -> Result<Rows<'a, 1>> {
    let count = tensor.sizes().first().copied().unwrap_or(1);
    let dtype = match weight {
        RowSource::Dense(rows) => rows.dtype(),
        RowSource::Quantized(_) => rows::<1>(op, name, tensor, "[tokens, width]")?.dtype(),
    };
    rows_like(op, name, tensor, dtype, &[count, width as i64])
}

impl<'a> HeadBackward<'a> {
    pub fn check(grad: &TensorRef<'a>, weight: RowSource<'a>) -> Result<Self> {
        let grad = check_tokens(OP, "grad", grad, &weight, weight.rows())?;
        Ok(HeadBackward { grad, weight })
    }

    pub fn output_sizes(&self) -> [i64; 2] {
        [self.grad.sizes()[0] as i64, self.weight.width() as i64]
    }

    /// `out` has the dtype of the arguments.
    pub fn run(&self, isa: Isa, out: RowsMut<'_, 1>) -> Result<()> {
        let tasks = tasks(self.grad.sizes()[0], &self.weight);
        with_element!(self.grad.dtype(), E => {
            let reader = || Reader::<E>::new(OP, self.weight, self.weight.panel_rows());
            parallel_tasks(OP, tasks.len(), reader, |reader, task| {
                with_simd!(isa, simd => self.task(simd, reader, tasks[task].clone(), &out));
                Ok(())
            })
        })
    }

    #[inline(always)]
    fn task<S: Simd, E: Stored + Default>(
        &self,
        simd: S,
        reader: &mut Reader<'_, E>,
        rows: Range<usize>,
        out: &RowsMut<'_, 1>,
    ) {
        let mut samples = Vec::new();
        for row in rows.clone() {
            samples.push(self.sample::<S, E>(simd, row));
        }

        for range in self.weight.panels() {
            let wanted = samples
                .iter()
                .flat_map(|(sample, _)| sample.columns_before(range.end));
            let panel = reader.panel(simd, range.clone(), wanted);
            for end in block_ends(&panel) {
                for (sample, _) in &mut samples {
                    while let Some(group) = sample.next_group::<E>(&panel, end) {
                        group.add_to(
                            simd,
                            group.entries.map(|entry| entry.value),
                            &mut sample.sum,
                        );
                    }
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
        let values = self.grad.get::<E>([row]);
        let (mut max, mut sum) = (simd.splat(0.0), simd.splat(0.0));
        for_vectors!(simd, at in values.len() => {
            let magnitude = simd.load(&values[at]).abs();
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
            return (Sample::new(&entries, 0.0, &self.weight), unit);
        }
        let unit = if sum == 0.0 { 0.0 } else { f32::NAN };
        (Sample::new(&[], 0.0, &self.weight), unit)
    }
}
