//! The gated MLPs of a mixture of experts, for a few rows. An expert's weights are read once for all rows that chose it.

use super::linear::Frozen;
use super::rowwise::{Gate, Slice, multiply};
use crate::cpu::few_rows::{Lines, dots, sums};
use crate::cpu::gemm::{GRAIN, load_line};
use crate::cpu::segments::chunks;
use crate::error::Result;
use crate::host::parallel_queue;
use crate::tensor::Mat;
use std::ops::Range;

/// Outputs per task, if each is a row of the weight.
const BLOCK: usize = 64;
/// The same if each is a column. Memory delivers narrower strips at a fraction of its bandwidth.
const STRIP: usize = 1024;

pub(super) struct Experts<'a> {
    pub gate_up: Projection<'a>,
    pub activation: Activation,
    pub down: Projection<'a>,
}

#[derive(Clone, Copy)]
pub(super) enum Activation {
    /// `gate(first half) * second half`
    Halves(Gate),
    /// That of gpt-oss, whose gates are the even outputs.
    Clamped { alpha: f32, limit: f32 },
}

/// One linear layer of every expert.
pub(super) struct Projection<'a> {
    pub experts: usize,
    pub outputs: usize,
    pub weight: Stacked<'a>,
    /// [experts, outputs]
    pub bias: Option<Mat>,
    pub adapters: Vec<StackedAdapter>,
}

pub(super) enum Stacked<'a> {
    /// [experts * outputs, inputs]
    Rows(Frozen<'a>),
    /// [experts * inputs, outputs]
    Columns(Mat),
    /// Two matrices of [experts * outputs / 2, inputs]. The outputs of the first come first.
    Halves([Frozen<'a>; 2]),
    /// The same with outputs that alternate.
    Interleaved([Frozen<'a>; 2]),
}

/// PEFT's factors. The expert varies slowest in the rows of `a`, and fastest in the columns of `b`.
pub(super) struct StackedAdapter {
    /// [experts * rank, inputs]
    pub a: Mat,
    /// [outputs, rank * experts]
    pub b: Mat,
    pub scaling: f32,
}

/// An expert, and the rows that have chosen it.
struct Group {
    expert: usize,
    rows: Vec<usize>,
}

impl Experts<'_> {
    /// Returns the sum of the experts' outputs times `weights`, [rows, experts]. An expert whose weight is zero is not computed.
    pub fn run(&self, op: &'static str, x: &Lines, weights: &Lines) -> Result<Lines> {
        let groups = groups_of(weights);
        let inputs = groups.iter().map(|group| x.select(op, &group.rows));
        let inputs = inputs.collect::<Result<Vec<_>>>()?;

        let projected = self.gate_up.run(op, &groups, &inputs)?;
        let products = projected.iter().map(|each| self.activation.of(op, each));
        let products = products.collect::<Result<Vec<_>>>()?;
        let outputs = self.down.run(op, &groups, &products)?;

        let mut total = Lines::new(op, x.count(), self.down.outputs)?;
        for (group, mut output) in groups.iter().zip(outputs) {
            for (&row, line) in group.rows.iter().zip(output.iter_mut()) {
                let weight = weights.line(row)[group.expert];
                line.iter_mut().for_each(|value| *value *= weight);
            }
            total.add_lines(&group.rows, &output);
        }
        Ok(total)
    }
}

fn groups_of(weights: &Lines) -> Vec<Group> {
    let of_expert = |expert: usize| {
        let rows = (0..weights.count()).filter(|&row| weights.line(row)[expert] != 0.0);
        let rows: Vec<usize> = rows.collect();
        (!rows.is_empty()).then_some(Group { expert, rows })
    };
    (0..weights.mat().cols).filter_map(of_expert).collect()
}

impl Activation {
    fn of(self, op: &'static str, projected: &Lines) -> Result<Lines> {
        let part = |width, index| {
            let slice = Slice {
                width,
                parts: 2,
                index,
            };
            slice.of(op, projected)
        };
        match self {
            Activation::Halves(gate) => {
                let half = projected.mat().cols / 2;
                Ok(multiply(gate.apply(part(half, 0)?), &part(half, 1)?))
            }
            Activation::Clamped { alpha, limit } => {
                // x sigmoid(alpha x) = silu(alpha x) / alpha
                let (mut gate, mut up) = (part(1, 0)?, part(1, 1)?);
                for value in gate.iter_mut().flatten() {
                    *value = alpha * value.clamp(f32::NEG_INFINITY, limit);
                }
                for value in up.iter_mut().flatten() {
                    *value = (value.clamp(-limit, limit) + 1.0) / alpha;
                }
                Ok(multiply(Gate::Silu.apply(gate), &up))
            }
        }
    }
}

impl Projection<'_> {
    /// Returns the outputs of each group, from one parallel loop.
    fn run(&self, op: &'static str, groups: &[Group], inputs: &[Lines]) -> Result<Vec<Lines>> {
        let results = inputs
            .iter()
            .map(|x| Lines::new(op, x.count(), self.outputs));
        let mut results = results.collect::<Result<Vec<_>>>()?;
        let outputs: Vec<_> = results.iter_mut().map(Lines::mat_mut).collect();
        let shrunk = groups.iter().zip(inputs);
        let shrunk: Vec<_> = shrunk
            .map(|(group, x)| self.shrink(group.expert, x))
            .collect();

        let blocks = self.blocks();
        let depth = inputs.first().map_or(1, |x| x.mat().cols);
        let grain = (GRAIN / 4).div_ceil(blocks[0].len() * depth);
        parallel_queue(op, groups.len() * blocks.len(), grain, 1, &|tasks| {
            for task in tasks {
                let index = task / blocks.len();
                let (expert, features) = (groups[index].expert, &blocks[task % blocks.len()]);

                let mut piece = self.multiply(expert, &inputs[index], features.clone());
                for (adapter, h) in self.adapters.iter().zip(&shrunk[index]) {
                    let b = self.gathered(adapter, expert, features.clone());
                    let mut term = Lines::piece(h.count(), features.len());
                    dots(&[(b.mat(), h)], 0..features.len(), &mut term);
                    piece.add(&term.mat(), 0);
                }
                if let Some(bias) = &self.bias {
                    piece.add(&bias.at_row(expert), features.start);
                }
                piece.write(&outputs[index], features.start);
            }
        })?;
        Ok(results)
    }

    /// The outputs of each task of an expert.
    fn blocks(&self) -> Vec<Range<usize>> {
        let (all, half) = (self.outputs, self.outputs / 2);
        match self.weight {
            Stacked::Columns(_) => chunks(0..all, STRIP).collect(),
            Stacked::Halves(_) => chunks(0..half, BLOCK)
                .chain(chunks(half..all, BLOCK))
                .collect(),
            Stacked::Rows(_) | Stacked::Interleaved(_) => chunks(0..all, BLOCK).collect(),
        }
    }

    /// Multiplies by an expert's frozen weight, for one of [`Projection::blocks`].
    fn multiply(&self, expert: usize, x: &Lines, features: Range<usize>) -> Lines {
        let (count, half) = (features.len(), self.outputs / 2);
        let rows_from = |first: usize, count: usize| first..first + count;
        match &self.weight {
            Stacked::Rows(weight) => {
                weight.dots(x, rows_from(expert * self.outputs + features.start, count))
            }
            Stacked::Halves(parts) => {
                let rows = rows_from(expert * half + features.start % half, count);
                parts[features.start / half].dots(x, rows)
            }
            Stacked::Interleaved(parts) => {
                let rows = rows_from(expert * half + features.start / 2, count / 2);
                let [even, odd] = parts.each_ref().map(|part| part.dots(x, rows.clone()));
                interleaved(&even, &odd)
            }
            Stacked::Columns(weight) => {
                let depth = x.mat().cols;
                let own = weight.row_range(rows_from(expert * depth, depth));
                let mut piece = Lines::piece(x.count(), count);
                sums(&own, x, features, &mut piece);
                piece
            }
        }
    }

    /// Returns `scaling A x` of each adapter.
    fn shrink(&self, expert: usize, x: &Lines) -> Vec<Lines> {
        let of_adapter = |adapter: &StackedAdapter| {
            let rank = adapter.a.rows / self.experts;
            let mut h = Lines::piece(x.count(), rank);
            dots(
                &[(adapter.a, x)],
                expert * rank..(expert + 1) * rank,
                &mut h,
            );
            h.scale(adapter.scaling);
            h
        };
        self.adapters.iter().map(of_adapter).collect()
    }

    /// Copies these rows of an expert's B, whose columns lie between those of the other experts.
    fn gathered(&self, adapter: &StackedAdapter, expert: usize, rows: Range<usize>) -> Lines {
        let mut own = adapter.b.columns(expert, 1);
        own.cols = adapter.b.cols / self.experts;
        own.cs = self.experts as isize;

        let mut copy = Lines::piece(rows.len(), own.cols);
        for (row, line) in rows.zip(copy.iter_mut()) {
            load_line(&own, row, 0, 1.0, line);
        }
        copy
    }
}

fn interleaved(even: &Lines, odd: &Lines) -> Lines {
    let mut both = Lines::piece(even.count(), 2 * even.mat().cols);
    for (row, line) in both.iter_mut().enumerate() {
        let values = even.line(row).iter().zip(odd.line(row));
        for (pair, (&first, &second)) in line.as_chunks_mut().0.iter_mut().zip(values) {
            *pair = [first, second];
        }
    }
    both
}
