//! Reads and checks the program of `_decode`, which `backend/rewrites/generation/program.py` writes.
//!
//! A step is its number in `code`, followed by its operands. It takes what else it needs from the front of the other lists.

use super::attention::Attention;
use super::experts::{Activation, Experts, Projection, Stacked, StackedAdapter};
use super::linear::{Adapter, Frozen, Linear};
use super::recurrence::{Convolution, DeltaRule};
use super::routing::Routing;
use super::rowwise::{Gate, Norm, Rotation, Slice};
use super::{OP, Program, Step, Value};
use crate::cpu::few_rows::reads;
use crate::error::Result;
use crate::ops::lora::quantized_linear::check_weight;
use crate::philox::Dropout;
use crate::refuse;
use crate::tensor::{DType, Device, Mat, TensorRef, shape};

/// Every tensor has contiguous rows, and all but quantized weights are float32, bfloat16 or float16.
pub struct Args<'a> {
    /// [rows, 1, width]
    pub x: TensorRef<'a>,
    pub code: &'a [i64],
    pub numbers: &'a [f64],
    /// The model's tensors.
    pub weights: &'a [TensorRef<'a>],
    /// The tensors that change from token to token. They are aligned.
    pub inputs: &'a [TensorRef<'a>],
    /// A seed and an offset for each linear layer whose adapters have dropout.
    pub rng: &'a [i64],
}

pub fn check(args: Args<'_>) -> Result<Program<'_>> {
    let [rows, _, width] = sizes_of("x", &args.x)?;
    if rows == 0 || width == 0 {
        refuse!(OP, "x is {}; it must not be empty", shape(args.x.sizes()));
    }
    let program = Program::new(OP, sized("x", &args.x, [rows, 1, width])?);
    let mut parser = Parser {
        args,
        program,
        rows,
    };
    while !parser.args.code.is_empty() {
        let step = parser.step()?;
        parser.program.push(step);
    }

    let Parser { args, program, .. } = parser;
    let unused = [
        args.numbers.len(),
        args.weights.len(),
        args.inputs.len(),
        args.rng.len(),
    ];
    if unused != [0; 4] {
        refuse!(
            OP,
            "code leaves {unused:?} entries of numbers, weights, inputs and rng; it must use all"
        );
    }
    let last = program.widths[program.widths.len() - 1];
    if last != width {
        refuse!(
            OP,
            "code ends with a value of width {last}; it must have that of x, {width}"
        );
    }
    Ok(program)
}

struct Parser<'a> {
    /// What is left of each list.
    args: Args<'a>,
    program: Program<'a>,
    rows: usize,
}

impl<'a> Parser<'a> {
    fn step(&mut self) -> Result<Step<'a>> {
        let number = self.operand("the number of a step", |number| number <= 16)?;
        let (x, width) = self.value()?;
        Ok(match number {
            0 => Step::Load(sized(INPUT, &self.input()?, [self.rows, 1, width])?),
            1 => Step::Scale(x, self.factors(width)?),
            2 => Step::Add(x, self.value_of_width(width)?),
            3 => Step::Multiply(x, self.value_of_width(width)?, self.gate()?),
            4 => Step::Slice(x, self.slice(width)?),
            5 => Step::Norm(x, self.norm(width)?),
            6 => {
                let layers = (0..self.count()?).map(|_| self.linear(width));
                Step::Project(x, layers.collect::<Result<_>>()?)
            }
            7 => Step::Rotate(x, self.rotation(width)?),
            8 => self.attention(x, width, false)?,
            9 => Step::Convolve(x, self.convolution(width)?),
            10 => self.delta_rule(x, width)?,
            11 => Step::Times(x, self.number()? as f32),
            12 => Step::Round(
                x,
                if self.flag()? {
                    DType::F16
                } else {
                    DType::BF16
                },
            ),
            13 => Step::Weigh(x, self.value_of_width(1)?),
            14 => Step::Route(x, self.routing(width)?),
            15 => self.experts(x, width)?,
            _ => self.attention(x, width, true)?,
        })
    }

    fn factors(&mut self, width: usize) -> Result<Mat> {
        let has_one = self.args.weights.first().map(TensorRef::numel) == Some(1);
        self.weight([if has_one { 1 } else { width }])
    }

    fn routing(&mut self, experts: usize) -> Result<Routing> {
        let is_valid = |count| (1..=experts).contains(&count);
        Ok(Routing {
            count: self.operand("a number of experts, from 1 to all", is_valid)?,
            normalizes: self.flag()?,
        })
    }

    fn experts(&mut self, x: Value, width: usize) -> Result<Step<'a>> {
        let (weights, count) = self.value()?;
        let inner = self.operand("an expert's positive width", |inner| {
            (1..1 << 30).contains(&inner)
        })?;
        let experts = Experts {
            activation: self.activation()?,
            gate_up: self.projection([count, 2 * inner, width])?,
            down: self.projection([count, width, inner])?,
        };
        Ok(Step::Experts(x, weights, Box::new(experts)))
    }

    fn activation(&mut self) -> Result<Activation> {
        if !self.flag()? {
            return self.gate().map(Activation::Halves);
        }
        let (alpha, limit) = (self.number()? as f32, self.number()? as f32);
        if !(alpha.is_normal() && limit >= 0.0) {
            refuse!(
                OP,
                "numbers has the alpha {alpha} and the limit {limit}; alpha must be finite and not 0, and the limit at least 0"
            );
        }
        Ok(Activation::Clamped { alpha, limit })
    }

    fn projection(&mut self, [experts, outputs, inputs]: [usize; 3]) -> Result<Projection<'a>> {
        let layouts = if outputs.is_multiple_of(2) { 4 } else { 2 };
        let rows = experts.saturating_mul(outputs);
        let weight = match self.operand("the number of a layout", |number| number < layouts)? {
            0 => Stacked::Rows(self.frozen_of([rows, inputs])?),
            1 => Stacked::Columns(self.weight([experts.saturating_mul(inputs), outputs])?),
            2 => Stacked::Halves(self.two_frozen([rows / 2, inputs])?),
            _ => Stacked::Interleaved(self.two_frozen([rows / 2, inputs])?),
        };
        let bias = self.flag()?.then(|| self.weight([experts, outputs]));
        let bias = bias.transpose()?;

        let mut adapters = Vec::new();
        for _ in 0..self.count()? {
            let a = self.weight_with_columns(inputs)?;
            if !a.rows.is_multiple_of(experts) {
                refuse!(
                    OP,
                    "{WEIGHT} has {} rows; it must have as many for each of {experts} experts",
                    a.rows
                );
            }
            adapters.push(StackedAdapter {
                a,
                b: self.weight([outputs, a.rows])?,
                scaling: self.number()? as f32,
            });
        }
        Ok(Projection {
            experts,
            outputs,
            weight,
            bias,
            adapters,
        })
    }

    fn two_frozen(&mut self, sizes: [usize; 2]) -> Result<[Frozen<'a>; 2]> {
        Ok([self.frozen_of(sizes)?, self.frozen_of(sizes)?])
    }

    fn frozen_of(&mut self, [rows, columns]: [usize; 2]) -> Result<Frozen<'a>> {
        let weight = self.frozen(columns)?;
        if weight.rows() != rows {
            refuse!(
                OP,
                "{WEIGHT} has {} rows; it must have {rows}",
                weight.rows()
            );
        }
        Ok(weight)
    }

    fn slice(&mut self, total: usize) -> Result<Slice> {
        let width = self.divisor_of(total)?;
        let parts = self.divisor_of(total / width)?;
        let index = self.operand("the index of a part", |index| index < parts)?;
        Ok(Slice {
            width,
            parts,
            index,
        })
    }

    fn norm(&mut self, total: usize) -> Result<Norm> {
        let width = self.divisor_of(total)?;
        Ok(Norm {
            width,
            weight: self.optional_weight(width)?,
            add_one: self.flag()?,
            eps: self.number()? as f32,
        })
    }

    fn linear(&mut self, inputs: usize) -> Result<Linear<'a>> {
        let weight = self.frozen(inputs)?;
        let bias = self.optional_weight(weight.rows())?;
        let dropout_p = self.number()?;
        if !(0.0..1.0).contains(&dropout_p) {
            refuse!(
                OP,
                "numbers has the dropout rate {dropout_p}; it must be in [0, 1)"
            );
        }
        let mut rng = [0; 2];
        if dropout_p > 0.0 {
            rng = [
                take("rng", &mut self.args.rng)?,
                take("rng", &mut self.args.rng)?,
            ];
        }

        let mut adapters = Vec::new();
        for index in 0..self.count()? {
            let a = self.weight_with_columns(inputs)?;
            adapters.push(Adapter {
                a,
                b: self.weight([weight.rows(), a.rows])?,
                scaling: self.number()? as f32,
                dropout: Dropout::new(dropout_p, rng, index),
            });
        }
        Ok(Linear {
            weight,
            bias,
            adapters,
        })
    }

    /// A quantized weight begins with its codes. Its operands are the number of its tensors, its rows and its block size.
    fn frozen(&mut self, columns: usize) -> Result<Frozen<'a>> {
        if self.args.weights.first().map(TensorRef::dtype) != Some(DType::U8) {
            return self.weight_with_columns(columns).map(Frozen::Dense);
        }

        let parts = (0..self.count()?).map(|_| take("weights", &mut self.args.weights));
        let parts = parts.collect::<Result<Vec<_>>>()?;
        let sizes = [self.count()?, columns, self.count()?];
        let weight = check_weight(OP, &parts, sizes.map(|size| size as i64))?;
        Ok(Frozen::Quantized(Box::new(weight)))
    }

    fn rotation(&mut self, total: usize) -> Result<Rotation> {
        let head_dim = self.divisor_of(total)?;
        let (cos, sin) = (self.input()?, self.input()?);
        let [rows, _, width] = sizes_of("cos", &cos)?;
        let sizes = [
            if rows == 1 { 1 } else { self.rows },
            1,
            width.min(head_dim) / 2 * 2,
        ];
        Ok(Rotation {
            cos: sized("cos", &cos, sizes)?,
            sin: sized("sin", &sin, sizes)?,
            head_dim,
        })
    }

    /// An empty mask stands for none.
    fn attention(&mut self, queries: Value, width: usize, has_sinks: bool) -> Result<Step<'a>> {
        let (keys, values, mask) = (self.input()?, self.input()?, self.input()?);
        let [_, kv_heads, length, head_dim] = sizes_of("keys", &keys)?;
        if keys.numel() == 0 || !width.is_multiple_of(kv_heads * head_dim) {
            let found = shape(keys.sizes());
            refuse!(
                OP,
                "keys is {found}; it must not be empty, and its heads must divide the queries' width, {width}"
            );
        }

        let mut new = None;
        if self.flag()? {
            let width = kv_heads * head_dim;
            new = Some([self.value_of_width(width)?, self.value_of_width(width)?]);
        }
        let of_cache = [self.rows, kv_heads, length, head_dim];
        let of_mask = [self.rows, length + usize::from(new.is_some())];
        let attention = Attention {
            cache: [
                sized("keys", &keys, of_cache)?,
                sized("values", &values, of_cache)?,
            ],
            kv_heads,
            length,
            bias: (mask.numel() > 0)
                .then(|| sized("mask", &mask, of_mask))
                .transpose()?,
            scale: self.number()? as f32,
            sinks: has_sinks
                .then(|| self.weight([width / head_dim]))
                .transpose()?,
        };
        Ok(Step::Attend(queries, new, attention))
    }

    fn convolution(&mut self, channels: usize) -> Result<Convolution> {
        let taps = self.operand("a positive number of taps", |taps| taps > 0)?;
        let weight = self.weight([channels.saturating_mul(taps)])?;
        Ok(Convolution {
            weight,
            state: sized(
                "the convolution's state",
                &self.input()?,
                [self.rows, weight.cols],
            )?,
            bias: self.optional_weight(channels)?,
            gate: self.gate()?,
        })
    }

    fn delta_rule(&mut self, qkv: Value, width: usize) -> Result<Step<'a>> {
        const STATE: &str = "the delta rule's state";
        let (a, heads) = self.value()?;
        let b = self.value_of_width(heads)?;
        let key_heads = self.divisor_of(heads)?;

        let given = self.input()?;
        let [_, _, key_width, value_width] = sizes_of(STATE, &given)?;
        let state = sized(STATE, &given, [self.rows, heads, key_width, value_width])?;
        let fits = given.numel() > 0 && width == 2 * key_heads * key_width + heads * value_width;
        if !fits || state.dtype != DType::F32 {
            let (dtype, found) = (state.dtype, shape(given.sizes()));
            refuse!(
                OP,
                "{STATE} is {dtype} {found}; it must be float32, and fit the {width} features of q, k and v"
            );
        }

        let rule = DeltaRule {
            state,
            heads,
            key_heads,
            key_width,
            a_log: self.weight([heads])?,
            dt_bias: self.weight([heads])?,
        };
        Ok(Step::DeltaRule([qkv, a, b], rule))
    }

    fn operand(&mut self, meaning: &str, is_valid: impl Fn(usize) -> bool) -> Result<usize> {
        operand(&mut self.args.code, meaning, is_valid)
    }

    fn count(&mut self) -> Result<usize> {
        self.operand("a count", |_| true)
    }

    fn flag(&mut self) -> Result<bool> {
        Ok(self.operand("0 or 1", |flag| flag < 2)? == 1)
    }

    fn gate(&mut self) -> Result<Gate> {
        Ok(Gate::ALL[self.operand("the number of a gate", |number| number < Gate::ALL.len())?])
    }

    fn divisor_of(&mut self, total: usize) -> Result<usize> {
        self.operand("a divisor of the value's width", |divisor| {
            total.is_multiple_of(divisor)
        })
    }

    /// Returns a value and its width, which is positive.
    fn value(&mut self) -> Result<(Value, usize)> {
        let widths = &self.program.widths;
        let value = operand(&mut self.args.code, "an earlier value", |value| {
            value < widths.len()
        })?;
        Ok((value, widths[value]))
    }

    fn value_of_width(&mut self, width: usize) -> Result<Value> {
        let fits = |value| self.program.widths.get(value) == Some(&width);
        operand(
            &mut self.args.code,
            "an earlier value of a matching width",
            fits,
        )
    }

    fn number(&mut self) -> Result<f64> {
        take("numbers", &mut self.args.numbers)
    }

    fn input(&mut self) -> Result<TensorRef<'a>> {
        take("inputs", &mut self.args.inputs)
    }

    fn weight<const N: usize>(&mut self, sizes: [usize; N]) -> Result<Mat> {
        sized(WEIGHT, &take("weights", &mut self.args.weights)?, sizes)
    }

    fn optional_weight(&mut self, width: usize) -> Result<Option<Mat>> {
        self.flag()?.then(|| self.weight([width])).transpose()
    }

    fn weight_with_columns(&mut self, columns: usize) -> Result<Mat> {
        let weight = take("weights", &mut self.args.weights)?;
        let [rows, _] = sizes_of(WEIGHT, &weight)?;
        sized(WEIGHT, &weight, [rows.max(1), columns])
    }
}

const INPUT: &str = "an entry of inputs";
const WEIGHT: &str = "an entry of weights";

fn take<T: Copy>(name: &str, list: &mut &[T]) -> Result<T> {
    let Some((first, rest)) = list.split_first() else {
        refuse!(
            OP,
            "{name} is too short; it must have all that the steps take"
        );
    };
    *list = rest;
    Ok(*first)
}

fn operand(code: &mut &[i64], meaning: &str, is_valid: impl Fn(usize) -> bool) -> Result<usize> {
    let given = take("code", code)?;
    match usize::try_from(given) {
        Ok(operand) if is_valid(operand) => Ok(operand),
        _ => refuse!(
            OP,
            "code[-{}] is {given}; it must be {meaning}",
            code.len() + 1
        ),
    }
}

fn sizes_of<const N: usize>(name: &str, tensor: &TensorRef<'_>) -> Result<[usize; N]> {
    let Ok(sizes) = <[i64; N]>::try_from(tensor.sizes()) else {
        refuse!(
            OP,
            "{name} is {}; it must have {N} dimensions",
            shape(tensor.sizes())
        );
    };
    Ok(sizes.map(|size| size as usize))
}

fn sized<const N: usize>(name: &str, tensor: &TensorRef<'_>, sizes: [usize; N]) -> Result<Mat> {
    matrix(OP, name, tensor, &sizes.map(|size| size as i64))
}

/// Flattens a tensor of these sizes to its rows.
pub(super) fn matrix(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'_>,
    sizes: &[i64],
) -> Result<Mat> {
    if tensor.sizes() != sizes {
        refuse!(
            op,
            "{name} is {}; it must be {}",
            shape(tensor.sizes()),
            shape(sizes)
        );
    }
    match tensor.rows() {
        Some(mat) if tensor.device() == Device::Cpu && reads(&mat) => Ok(mat),
        _ => refuse!(
            op,
            "{name} is {} on {}; it must be float32, bfloat16 or float16 on the CPU, with contiguous rows",
            tensor.dtype(),
            tensor.device()
        ),
    }
}
