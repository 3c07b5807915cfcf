//! `_experts` and `_experts_backward`: the feed-forward block of a mixture of experts with frozen weights. CPU only.
//!
//! For each token, `out = sum over its choices of weight * down(gate(gate_up(x)))`, with the projections of the chosen expert.
//! The backward pass needs only x and the results of `gate_up`. The gradient of a choice's weight is the dot product of the
//! activation with its gradient, so the experts' outputs are not saved.
//!
//! - `routing`: the tokens of each expert, and the division of the experts among threads
//! - `projection`: the matmuls with one projection of all experts
//! - `gate`: the activation between the projections
//! - `passes`: both passes

mod gate;
mod passes;
mod projection;
mod routing;

pub use passes::Gradients;

use super::activations::{check_first, rows, rows_like};
use super::lora::balance;
use crate::cpu::rows::Rows;
use crate::cpu::weight::Balance;
use crate::error::Result;
use crate::refuse;
use crate::tensor::{DType, Device, Element, TensorRef, shape};
use gate::Gate;
use projection::{Matrices, Projection};

pub const OP: &str = "_experts";
pub const BACKWARD: &str = "_experts_backward";

/// Arguments of both passes.
pub struct Args<'a> {
    /// `[tokens, hidden]`
    pub x: TensorRef<'a>,
    /// Each token's experts as int64, and their weights as float32. Both are `[tokens, choices]`. As in transformers, the index
    /// after the last expert skips a choice.
    pub indices: TensorRef<'a>,
    pub weights: TensorRef<'a>,
    /// `gate_up` and `down`, or `gate`, `up` and `down`. Each is `[experts, outputs, inputs]`, or has rows of blocks as uint8.
    pub matrices: &'a [TensorRef<'a>],
    /// For each of the matrices, the bytes of a block, which tell its format, or 0 if it is not quantized.
    pub block_sizes: &'a [i64],
    /// Nothing, or those of `gate_up` and `down`, as `[experts, outputs]`.
    pub biases: &'a [TensorRef<'a>],
    /// Nothing, or A and B of `gate_up` and then of `down`, as float32 of `[experts, r, inputs]` and `[experts, outputs, r]`.
    pub factors: &'a [TensorRef<'a>],
    /// The activation, as in `_gated`.
    pub kind: i64,
    /// `alpha`, `limit` and `offset`. See `gate.rs`.
    pub constants: &'a [f64],
    /// Whether the outputs of `gate_up` alternate between the gate and the up projection.
    pub interleaved: bool,
    /// Whether TF32-class precision is acceptable for float32, whatever torch's setting.
    pub allow_int16: bool,
    /// Whether the matmuls may run in int8.
    pub allow_int8: bool,
    /// The column scales of x, which all experts share, and the tokens that are multiplied in float32.
    pub balance: balance::Args<'a>,
}

/// A checked call.
pub struct Experts<'a> {
    op: &'static str,
    x: Rows<'a, 1>,
    indices: &'a [i64],
    weights: &'a [f32],
    choices: usize,
    gate_up: Projection<'a>,
    gate: Gate,
    down: Projection<'a>,
    balance: Option<Balance>,
}

impl<'a> Experts<'a> {
    pub fn check(op: &'static str, args: &Args<'a>) -> Result<Self> {
        check_first(op, "x", &args.x, 1, "[tokens, hidden]")?;
        let x: Rows<'_, 1> = rows(op, "x", &args.x, "[tokens, hidden]")?;
        let [tokens] = x.sizes();
        let [gate_up, down] = check_projections(op, args, &x)?;

        let choices = args.indices.last();
        let sizes = [tokens as i64, choices as i64];
        let indices: &[i64] = per_choice(op, "indices", &args.indices, sizes)?;
        let experts = 0..=down.experts() as i64;
        if let Some(index) = indices.iter().find(|index| !experts.contains(index)) {
            let count = experts.end();
            refuse!(op, "indices has {index}, but there are {count} experts");
        }

        Ok(Experts {
            op,
            x,
            indices,
            weights: per_choice(op, "weights", &args.weights, sizes)?,
            choices,
            gate_up,
            gate: Gate::check(op, args.kind, args.constants, args.interleaved)?,
            down,
            balance: balance::check(op, &args.balance, &x.mat())?,
        })
    }

    /// The sizes of the results of `gate_up`, which have a row for each choice, in the order of the experts.
    pub fn projected_sizes(&self) -> [i64; 2] {
        [self.indices.len(), self.gate_up.outputs()].map(|size| size as i64)
    }

    /// Checks a further argument of the backward pass, which has the dtype of x.
    fn rows_of<'b>(
        &self,
        name: &str,
        tensor: &TensorRef<'b>,
        sizes: [i64; 2],
    ) -> Result<Rows<'b, 1>> {
        rows_like(self.op, name, tensor, self.x.dtype(), &sizes)
    }
}

fn check_projections<'a>(
    op: &'static str,
    args: &Args<'a>,
    x: &Rows<'_, 1>,
) -> Result<[Projection<'a>; 2]> {
    let count = args.matrices.len();
    if !(2..=3).contains(&count) || args.block_sizes.len() != count {
        let sizes = args.block_sizes.len();
        refuse!(
            op,
            "matrices has {count} tensors and block_sizes has {sizes} numbers; both must have 2 or 3"
        );
    }
    let mut parts = Vec::new();
    for (index, (tensor, block_size)) in args.matrices.iter().zip(args.block_sizes).enumerate() {
        parts.push(Matrices::check(op, index, tensor, *block_size)?);
    }

    let [experts, _, width] = parts[count - 1].sizes();
    let of_gate_up = [experts, 2 * width / (count - 1), x.width()];
    for (index, part) in parts.iter().enumerate() {
        let is_down = index == count - 1;
        let expected = if is_down {
            [experts, x.width(), width]
        } else {
            of_gate_up
        };
        if part.sizes() != expected {
            let found = part.sizes();
            refuse!(
                op,
                "matrices[{index}] holds {found:?} weights; it must hold {expected:?}"
            );
        }
    }

    let down = parts.split_off(count - 1);
    let kernel = projection::choose_kernel(args, x, &down[0]);
    let mut projections = [parts, down].map(|parts| Projection::new(op, parts, kernel));
    for (index, projection) in projections.iter_mut().enumerate() {
        if let Some([bias]) = share_of(op, "biases", args.biases, index)? {
            projection.set_bias(&format!("biases[{index}]"), bias, x.dtype())?;
        }
        if let Some(factors) = share_of(op, "factors", args.factors, index)? {
            projection.set_factors(2 * index, factors)?;
        }
    }
    Ok(projections)
}

/// Returns one projection's `N` tensors of a list that has those of both projections, or that is empty.
fn share_of<'a, 'b, const N: usize>(
    op: &'static str,
    name: &str,
    list: &'b [TensorRef<'a>],
    index: usize,
) -> Result<Option<&'b [TensorRef<'a>; N]>> {
    if !list.is_empty() && list.len() != 2 * N {
        let (found, expected) = (list.len(), 2 * N);
        refuse!(
            op,
            "{name} has {found} tensors; it must have {expected} or none"
        );
    }
    Ok(list.as_chunks().0.get(index))
}

fn per_choice<'a, E: Element>(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'a>,
    sizes: [i64; 2],
) -> Result<&'a [E]> {
    match tensor.as_slice() {
        Some(values) if tensor.sizes() == sizes && tensor.device() == Device::Cpu => Ok(values),
        _ => refuse!(
            op,
            "{name} is {} of {} on {}; it must be {} of contiguous {} on the CPU",
            shape(tensor.sizes()),
            tensor.dtype(),
            tensor.device(),
            shape(&sizes),
            E::DTYPE
        ),
    }
}

fn is_supported(dtype: DType) -> bool {
    matches!(dtype, DType::F32 | DType::BF16 | DType::F16)
}
