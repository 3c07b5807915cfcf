//! `_decode`: one step of generation through a layer, for one token in each row.
//!
//! A step reads each weight once, which also empties the caches. Separate operator calls would spend more time on reloading
//! their own code than on the weights. So the caller composes a layer from the steps here, and passes them as one program.
//! Everything stays in float32, except what the model's cache stores and what a step rounds. No argument is changed.

mod attention;
mod experts;
mod linear;
mod parse;
mod recurrence;
mod routing;
mod rowwise;

pub use parse::{Args, check};
pub use routing::TopK;

use crate::cpu::few_rows::Lines;
use crate::error::Result;
use crate::tensor::{DType, Mat, MatMut};
use attention::Attention;
use experts::Experts;
use linear::Linear;
use recurrence::{Convolution, DeltaRule};
use routing::Routing;
use rowwise::{Gate, Norm, Rotation, Slice};

pub const OP: &str = "_decode";

/// The index of a [rows, width] result. The layer's input is 0, and each step adds the next.
type Value = usize;

enum Step<'a> {
    Load(Mat),
    /// By one factor, or by one for each feature.
    Scale(Value, Mat),
    Times(Value, f32),
    /// To the nearest values of a 16-bit dtype.
    Round(Value, DType),
    Add(Value, Value),
    /// The gate applies to the first factor.
    Multiply(Value, Value, Gate),
    /// Multiplies each row by the sigmoid of its one number in the second value.
    Weigh(Value, Value),
    Slice(Value, Slice),
    Norm(Value, Norm),
    /// Adds one value for each layer.
    Project(Value, Vec<Linear<'a>>),
    Rotate(Value, Rotation),
    /// The queries, and the new key and value unless the cache has them.
    Attend(Value, Option<[Value; 2]>, Attention),
    Convolve(Value, Convolution),
    /// q, k and v side by side, and the inputs of the decay and of beta.
    DeltaRule([Value; 3], DeltaRule),
    Route(Value, Routing),
    /// The input, and the weight of each expert.
    Experts(Value, Value, Box<Experts<'a>>),
}

/// A validated call.
pub struct Program<'a> {
    op: &'static str,
    x: Mat,
    steps: Vec<Step<'a>>,
    /// Of each value.
    widths: Vec<usize>,
}

impl<'a> Program<'a> {
    fn new(op: &'static str, x: Mat) -> Self {
        Program {
            op,
            x,
            steps: Vec::new(),
            widths: vec![x.cols],
        }
    }

    /// Appends a step, and returns its first value.
    fn push(&mut self, step: Step<'a>) -> Value {
        let widths = &mut self.widths;
        let first = widths.len();
        match &step {
            Step::Load(input) => widths.push(input.cols),
            Step::Slice(x, slice) => widths.push(widths[*x] / slice.parts),
            Step::Project(_, layers) => {
                widths.extend(layers.iter().map(|layer| layer.weight.rows()))
            }
            Step::DeltaRule(_, rule) => widths.push(rule.heads * rule.state.cols),
            Step::Scale(x, _)
            | Step::Times(x, _)
            | Step::Round(x, _)
            | Step::Weigh(x, _)
            | Step::Route(x, _)
            | Step::Experts(x, ..)
            | Step::Add(x, _)
            | Step::Multiply(x, ..)
            | Step::Norm(x, _)
            | Step::Rotate(x, _)
            | Step::Attend(x, ..)
            | Step::Convolve(x, _) => widths.push(widths[*x]),
        }
        self.steps.push(step);
        first
    }

    /// The sizes and dtypes of what the steps return for the model's cache, in their order.
    pub fn states(&self) -> Vec<(Vec<i64>, DType)> {
        let mut states = Vec::new();
        let mut add = |sizes: &[usize], old: &Mat| {
            let sizes = [&self.x.rows].into_iter().chain(sizes).chain([&old.cols]);
            states.push((sizes.map(|&size| size as i64).collect(), old.dtype));
        };
        for step in &self.steps {
            match step {
                Step::Attend(_, Some(_), attention) => {
                    for old in &attention.cache {
                        add(&[attention.kv_heads, attention.length + 1], old);
                    }
                }
                Step::Convolve(_, convolution) => add(&[], &convolution.state),
                Step::DeltaRule(_, rule) => add(&[rule.heads, rule.key_width], &rule.state),
                _ => {}
            }
        }
        states
    }

    /// Writes the last value to `out`, and fills the contiguous tensors that [`Program::states`] describes.
    pub fn run(&self, out: MatMut, states: &[MatMut], top_k: TopK<'_>) -> Result<()> {
        let op = self.op;
        let copy = |mat: &Mat| Lines::of(op, mat, 1.0, None);
        let mut values = vec![copy(&self.x)?];
        let mut used = 0;
        let mut next_state = || {
            used += 1;
            states[used - 1]
        };

        for step in &self.steps {
            let own = |x: &Value| copy(&values[*x].mat());
            let result = match step {
                Step::Load(input) => copy(input)?,
                Step::Scale(x, factor) => rowwise::scale(own(x)?, factor),
                Step::Times(x, factor) => rowwise::times(own(x)?, *factor),
                Step::Round(x, dtype) => rowwise::round(own(x)?, *dtype),
                Step::Weigh(x, logits) => rowwise::weigh(own(x)?, &values[*logits]),
                Step::Route(logits, routing) => routing.apply(own(logits)?, top_k)?,
                Step::Experts(x, weights, experts) => {
                    experts.run(op, &values[*x], &values[*weights])?
                }
                Step::Add(x, other) => rowwise::add(own(x)?, &values[*other]),
                Step::Multiply(x, other, gate) => {
                    rowwise::multiply(gate.apply(own(x)?), &values[*other])
                }
                Step::Slice(x, slice) => slice.of(op, &values[*x])?,
                Step::Norm(x, norm) => norm.apply(own(x)?),
                Step::Rotate(x, rotation) => rotation.apply(own(x)?),
                Step::Attend(q, new, attention) => {
                    let new = new.map(|new| new.map(|each| (&values[each], next_state())));
                    attention.run(op, &values[*q], new)?
                }
                Step::Convolve(x, convolution) => convolution.run(op, own(x)?, next_state())?,
                Step::DeltaRule(inputs, rule) => {
                    rule.run(op, inputs.map(|each| &values[each]), next_state())?
                }
                Step::Project(x, layers) => {
                    values.extend(linear::project(op, &values[*x], layers)?);
                    continue;
                }
            };
            values.push(result);
        }

        values[values.len() - 1].write(&out, 0);
        Ok(())
    }
}
