//! `_head_loss`: the cross-entropy of an output layer and its input gradient, without computing most logits exactly.
//!
//! The int8 GEMM *screens* all logits. Their probabilities only choose which classes to sample (`cpu::sampled`). The logits of those
//! classes and of the target are then computed in float32, and a sampled class is weighted by the ratio of its exact probability
//! to its screened one. This is importance sampling, so the screen's error adds variance and no bias.
//!
//! A row whose variance is too large, or which is not finite, gets NaN as its loss, for the caller to compute.

use super::head_backward::check_tokens;
use super::softmax_gradient::{check_targets, read_targets};
use crate::cpu::integer::{self, Format, Kernel};
use crate::cpu::num::Stored;
use crate::cpu::panels::{Reader, RowSource};
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::sampled::{Entry, GROUP, Group, Sample, UNITS, block_ends, sample, tasks};
use crate::cpu::segments::chunks;
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::cpu::weight::Matmul;
use crate::cpu::{room, zeros};
use crate::error::Result;
use crate::host::parallel_tasks;
use crate::ops::activations::rows_like;
use crate::tensor::TensorRef;
use half::f16;
use std::ops::Range;

pub const OP: &str = "_head_loss";

/// Results per row: the loss, the entropy, and 1 if the target has the largest logit.
pub const STATISTICS: usize = 3;

/// The relative error of the least precise int8 GEMM.
const SCREEN_ERROR: f32 = 0.015;
/// How much larger than with an exact screen a row's unit and variance may be.
const TOLERANCE: f32 = 2.0;
/// The classes that a thread describes at a time.
const CLASSES_PER_TASK: usize = 1024;
const MASKED: f32 = f32::NEG_INFINITY;

pub struct HeadLoss<'a> {
    hidden: Rows<'a, 1>,
    weight: RowSource<'a>,
    bias: Option<Rows<'a, 1>>,
    targets: Vec<usize>,
}

/// The memory that [`HeadLoss::run`] writes.
pub struct Buffers<'a> {
    /// float16 `[rows, classes]`, for the screened logits.
    pub screened: RowsMut<'a, 1>,
    /// float32 `[2, classes]`, for what the screen needs of each class.
    pub of_classes: RowsMut<'a, 1>,
    /// float32 `[rows, features]`.
    pub gradient: RowsMut<'a, 1>,
    /// float32 `[rows, STATISTICS]`.
    pub statistics: RowsMut<'a, 1>,
}

/// Rough logits. Hidden states share a few large features, so the int8 GEMM gets them without their mean.
struct Screen<'a> {
    logits: Rows<'a, 1>,
    /// The exact logits of the mean.
    offsets: &'a [f32],
    /// The squared norm of each class's weights.
    squares: &'a [f32],
    /// For each row, twice the variance of a logit's error per squared norm.
    margins: Vec<f32>,
}

/// Sums over a row's wrong classes, whose probabilities are measured in units.
struct Estimate {
    hidden: Vec<f32>,
    /// An entry's value is the logit at which its class weighs one unit.
    sample: Sample,
    /// That logit for the classes that were certain to be sampled.
    threshold: f32,
    mass: f64,
    variance: f64,
    weighted_logits: f64,
    max: f32,
}

impl<'a> HeadLoss<'a> {
    pub fn check(
        hidden: &TensorRef<'a>,
        weight: RowSource<'a>,
        bias: Option<&TensorRef<'a>>,
        targets: &TensorRef<'_>,
    ) -> Result<Self> {
        let rows = check_tokens(OP, "hidden", hidden, &weight, weight.width())?;
        let classes = weight.rows() as i64;
        let bias = bias.map(|bias| rows_like(OP, "bias", bias, rows.dtype(), &[classes]));
        Ok(HeadLoss {
            hidden: rows,
            weight,
            bias: bias.transpose()?,
            targets: read_targets(OP, check_targets(OP, hidden, targets)?, classes)?,
        })
    }

    /// Rows, classes and features.
    pub fn sizes(&self) -> [usize; 3] {
        [self.targets.len(), self.weight.rows(), self.weight.width()]
    }

    /// The gradient is that of the summed loss times `scale`.
    pub fn run(&self, isa: Isa, scale: f64, buffers: Buffers<'_>) -> Result<()> {
        with_element!(self.hidden.dtype(), E => self.run_on::<E>(isa, scale, buffers))
    }

    fn run_on<E: Stored + Default>(
        &self,
        isa: Isa,
        scale: f64,
        mut buffers: Buffers<'_>,
    ) -> Result<()> {
        let [rows, classes, _] = self.sizes();
        let mean = self.mean::<E>()?;
        let margins = self.center::<E>(&mean, &mut buffers.gradient)?;
        if !self.multiply(buffers.gradient.as_rows(), &mut buffers.screened)? {
            for row in 0..rows {
                buffers.statistics.row::<f32>([row]).fill(f32::NAN);
            }
            return Ok(());
        }
        self.describe_classes::<E>(isa, &mean, &buffers.of_classes)?;

        let of_classes = buffers.of_classes.as_rows();
        let screen = Screen {
            logits: buffers.screened.as_rows(),
            offsets: of_classes.get([0]),
            squares: of_classes.get([1]),
            margins,
        };
        let (tasks, outputs) = (
            tasks(rows, &self.weight),
            [&buffers.gradient, &buffers.statistics],
        );
        let workspace = || {
            let reader = Reader::<E>::new(OP, self.weight, self.weight.panel_rows())?;
            Ok((reader, zeros::<f32>(OP, classes)?))
        };
        parallel_tasks(OP, tasks.len(), workspace, |(reader, values), task| {
            with_simd!(isa, simd => {
                let estimates = self.estimate(simd, reader, &screen, tasks[task].clone(), values);
                for (row, estimate) in tasks[task].clone().zip(&estimates) {
                    // SAFETY: each row belongs to one task.
                    let [gradient, statistics] = outputs.map(|out| unsafe { out.get([row]) });
                    let of_target = reader.row(simd, self.targets[row]);
                    statistics.copy_from_slice(&self.finish(simd, (row, of_target), estimate, scale, gradient));
                }
            });
            Ok(())
        })
    }

    #[inline(always)]
    fn bias<E: Stored>(&self, class: usize) -> f32 {
        self.bias
            .map_or(0.0, |bias| bias.get::<E>([0])[class].widen())
    }

    // ---- the screen ----

    fn mean<E: Stored>(&self) -> Result<Vec<f32>> {
        let [rows, _, features] = self.sizes();
        let (mut mean, share) = (zeros::<f32>(OP, features)?, (rows as f32).recip());
        for row in 0..rows {
            for (mean, value) in mean.iter_mut().zip(self.hidden.get::<E>([row])) {
                *mean += share * value.widen::<f32>();
            }
        }
        Ok(mean)
    }

    /// Writes the hidden states without their mean, and returns [`Screen::margins`].
    fn center<E: Stored>(&self, mean: &[f32], out: &mut RowsMut<'_, 1>) -> Result<Vec<f32>> {
        let mut margins = room(OP, self.targets.len())?;
        for row in 0..self.targets.len() {
            let (values, out) = (self.hidden.get::<E>([row]), out.row::<f32>([row]));
            for ((out, value), mean) in out.iter_mut().zip(values).zip(mean) {
                *out = value.widen::<f32>() - mean;
            }
            let square: f32 = out.iter().map(|value| value * value).sum();
            margins.push(2.0 * SCREEN_ERROR.powi(2) * square / mean.len() as f32);
        }
        Ok(margins)
    }

    /// Returns whether an int8 GEMM has computed all of `out`.
    fn multiply(&self, centered: Rows<'_, 1>, out: &mut RowsMut<'_, 1>) -> Result<bool> {
        let Some(kernel) = Kernel::best(Format::Int8) else {
            return Ok(false);
        };
        let matmul = Matmul::new(OP, centered.mat(), self.weight.weight().t(), out.mat());
        Ok(integer::gemm(kernel, &matmul)?.is_empty())
    }

    /// Writes [`Screen::offsets`] and [`Screen::squares`].
    fn describe_classes<E: Stored + Default>(
        &self,
        isa: Isa,
        mean: &[f32],
        out: &RowsMut<'_, 1>,
    ) -> Result<()> {
        let tasks: Vec<_> = chunks(0..self.weight.rows(), CLASSES_PER_TASK).collect();
        let reader = || Reader::<E>::new(OP, self.weight, 1);
        parallel_tasks(OP, tasks.len(), reader, |reader, task| {
            with_simd!(isa, simd => for class in tasks[task].clone() {
                let [dot, square] = dot_and_square(simd, reader.row(simd, class), mean);
                // SAFETY: each class belongs to one range.
                unsafe {
                    *out.element([0], class) = dot + self.bias::<E>(class);
                    *out.element([1], class) = square;
                }
            });
            Ok(())
        })
    }

    // ---- the sampled classes ----

    #[inline(always)]
    fn estimate<S: Simd, E: Stored + Default>(
        &self,
        simd: S,
        reader: &mut Reader<'_, E>,
        screen: &Screen<'_>,
        rows: Range<usize>,
        workspace: &mut [f32],
    ) -> Vec<Estimate> {
        let mut estimates = Vec::new();
        for row in rows {
            let (entries, threshold) = screen.sample(simd, row, self.targets[row], workspace);
            estimates.push(Estimate {
                hidden: self
                    .hidden
                    .get::<E>([row])
                    .iter()
                    .map(|value| value.widen())
                    .collect(),
                sample: Sample::new(&entries, f32::INFINITY, &self.weight),
                threshold,
                mass: 0.0,
                variance: 0.0,
                weighted_logits: 0.0,
                max: MASKED,
            });
        }

        for range in self.weight.panels() {
            let wanted = estimates
                .iter()
                .flat_map(|each| each.sample.columns_before(range.end));
            let panel = reader.panel(simd, range.clone(), wanted);
            for end in block_ends(&panel) {
                for estimate in &mut estimates {
                    while let Some(group) = estimate.sample.next_group::<E>(&panel, end) {
                        self.add_group(simd, &group, estimate);
                    }
                }
            }
        }
        estimates
    }

    #[inline(always)]
    fn add_group<S: Simd, E: Stored>(
        &self,
        simd: S,
        group: &Group<'_, E>,
        estimate: &mut Estimate,
    ) {
        let dots = group.dots(simd, &estimate.hidden);
        let mut masses = [0.0; GROUP];
        for (i, entry) in group.entries.iter().enumerate() {
            masses[i] = estimate.add(dots[i] + self.bias::<E>(entry.column as usize), entry.value);
        }
        group.add_to(simd, masses, &mut estimate.sample.sum);
    }

    /// Adds the target, writes the row's gradient, and returns its statistics.
    #[inline(always)]
    fn finish<S: Simd, E: Stored>(
        &self,
        simd: S,
        (row, of_target): (usize, &[E]),
        wrong: &Estimate,
        scale: f64,
        gradient: &mut [f32],
    ) -> [f32; STATISTICS] {
        let logit =
            dot_and_square(simd, of_target, &wrong.hidden)[0] + self.bias::<E>(self.targets[row]);
        let log_odds = wrong.mass.ln() + f64::from(wrong.threshold) - f64::from(logit);
        let loss = log_odds.exp().ln_1p();
        let probability = -(-loss).exp_m1();

        let (per_mass, factor) = (wrong.mass.recip() as f32, (scale * probability) as f32);
        for_vectors!(simd, at in gradient.len() => {
            let mean = simd.load(&wrong.sample.sum[at]) * per_mass;
            ((mean - simd.load(&of_target[at])) * factor).store(&mut gradient[at]);
        });

        if !(wrong.is_precise() && log_odds.is_finite() && loss.is_finite()) {
            return [f32::NAN; STATISTICS];
        }
        let entropy = loss + probability * (f64::from(logit) - wrong.weighted_logits / wrong.mass);
        [loss as f32, entropy as f32, f32::from(logit > wrong.max)]
    }
}

impl Screen<'_> {
    /// Returns the entries and the threshold of an [`Estimate`]. There are no entries if a logit is NaN or too large.
    ///
    /// The margin raises the logits that the screen knows least about, so that it cannot hide a likely class.
    #[inline(always)]
    fn sample<S: Simd>(
        &self,
        simd: S,
        row: usize,
        target: usize,
        values: &mut [f32],
    ) -> (Vec<Entry>, f32) {
        let (logits, margin) = (self.logits.get::<f16>([row]), self.margins[row]);
        for_vectors!(simd, at in values.len() => {
            // No margin would raise a logit that has overflowed to -inf.
            let logit = simd.splat(f16::MIN.to_f32_const()).max(simd.load(&logits[at])) + simd.load(&self.offsets[at]);
            (logit + simd.load(&self.squares[at]) * margin).store(&mut values[at]);
        });
        values[target] = MASKED;

        let (mut older, mut newer) = (simd.splat(MASKED), simd.splat(MASKED));
        for_vectors!(simd, at in values.len() => {
            (older, newer) = (newer, older.max(simd.load_or(&values[at], MASKED)));
        });
        let max = older.max(newer).max_of_lanes();

        let mut sum = simd.splat(0.0);
        for_vectors!(simd, at in values.len() => {
            let power = (simd.load_or(&values[at], MASKED) - max).flushed_exp();
            power.store(&mut values[at]);
            sum = sum + power;
        });
        let unit = sum.sum_of_lanes() / UNITS;
        if !unit.is_normal() {
            return (Vec::new(), f32::NAN);
        }

        let threshold = max + unit.ln();
        let (mut entries, _) = sample(simd, values, unit, row, usize::MAX).unwrap_or_default();
        for entry in &mut entries {
            let power = values[entry.column as usize];
            entry.value = if power < unit {
                max + power.ln()
            } else {
                threshold
            };
        }
        (entries, threshold)
    }
}

impl Estimate {
    /// Adds a class with its exact logit and its entry's value, and returns its mass.
    #[inline(always)]
    fn add(&mut self, logit: f32, of_one_unit: f32) -> f32 {
        let mass = (logit - of_one_unit).exp();
        self.mass += f64::from(mass);
        self.variance += f64::from(mass * mass) * f64::from(of_one_unit < self.threshold);
        self.weighted_logits += f64::from(mass) * f64::from(logit);
        self.max = self.max.max(logit);
        mass
    }

    /// A screen that overrates a class leaves too few units for the others. One that underrates a class gives it a large mass.
    fn is_precise(&self) -> bool {
        let units = f64::from(UNITS / TOLERANCE);
        self.mass >= units && self.variance * units <= self.mass.powi(2)
    }
}

/// The dot product of `weights` with `x`, and with itself.
#[inline(always)]
fn dot_and_square<S: Simd, E: Stored>(simd: S, weights: &[E], x: &[f32]) -> [f32; 2] {
    let (mut dot, mut square) = (simd.splat(0.0), simd.splat(0.0));
    for_vectors!(simd, at in x.len() => {
        let weight = simd.load(&weights[at]);
        dot = weight.mul_add(simd.load(&x[at]), dot);
        square = weight.mul_add(weight, square);
    });
    [dot.sum_of_lanes(), square.sum_of_lanes()]
}
