//! Entry points of the operators of a decoder layer: RoPE, the gated activation and the loss, and on the CPU also attention,
//! RMSNorm, activations, dropout, the output layer and a step of generation.

use super::{
    Rows, addressable, device, frozen, guard, has_whole_rows, optional, optional_view, out_rows,
    row_views,
};
use crate::cpu::attention::{Attention, backward, forward};
use crate::cpu::rows::{RowsMut, has_contiguous_rows};
use crate::cpu::simd::Isa;
use crate::cuda;
use crate::error::{Error, Result};
use crate::ops::activation::{self, Activation};
use crate::ops::activations::check_first;
use crate::ops::attention::{self, Options};
use crate::ops::decode;
use crate::ops::dropout::{self, Dropout};
use crate::ops::gated::{self, Gated};
use crate::ops::head_backward::{self, HeadBackward};
use crate::ops::head_loss::{self, Buffers, HeadLoss};
use crate::ops::rms_norm::{self, RmsNorm};
use crate::ops::rope::{self, Rope};
use crate::ops::softmax_gradient::{self, SoftmaxGradient};
use crate::tensor::{DType, Device, TensorRef};
use crate::torch::{self, Tensor, Tensors};
use cxx::{CxxVector, UniquePtr};

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
#[cxx::bridge(namespace = "tsugi::bridge")]
mod ffi {
    /// Arguments of both passes of attention.
    struct Attention<'a> {
        q: &'a Tensor,
        k: &'a Tensor,
        v: &'a Tensor,
        ends: &'a [i64],
        parents: &'a [i64],
        scale: f64,
        window: i64,
        key_ends: &'a [i64],
        /// An optional tensor is a list of at most one element.
        bias: &'a CxxVector<Tensor>,
        dropout_p: f64,
        rng: &'a CxxVector<Tensor>,
    }

    /// See `decode::Args`.
    struct Decode<'a> {
        x: &'a Tensor,
        code: &'a [i64],
        numbers: &'a [f64],
        weights: &'a CxxVector<Tensor>,
        inputs: &'a CxxVector<Tensor>,
        rng: &'a [i64],
    }

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        #[namespace = "tsugi"]
        type Tensor = crate::torch::Tensor;
    }

    extern "Rust" {
        fn attention(args: &Attention<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn attention_backward(
            args: &Attention<'_>,
            grad: &Tensor,
            out: &Tensor,
            logsumexp: &Tensor,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn rms_norm(
            x: &Tensor,
            weight: &Tensor,
            eps: f64,
            add_one: bool,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn rms_norm_backward(
            grad: &Tensor,
            x: &Tensor,
            weight: &Tensor,
            rstd: &Tensor,
            add_one: bool,
        ) -> Result<UniquePtr<Tensor>>;
        fn rope(x: &Tensor, cos: &Tensor, sin: &Tensor, inverse: bool)
        -> Result<UniquePtr<Tensor>>;
        fn gated(gate: &Tensor, up: &Tensor, kind: i64) -> Result<UniquePtr<Tensor>>;
        fn gated_backward(
            grad: &Tensor,
            gate: &Tensor,
            up: &Tensor,
            kind: i64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn activation(x: &Tensor, kind: i64) -> Result<UniquePtr<Tensor>>;
        fn activation_backward(grad: &Tensor, x: &Tensor, kind: i64) -> Result<UniquePtr<Tensor>>;
        fn decode(args: &Decode<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn dropout(x: &Tensor, p: f64, rng: &Tensor) -> Result<UniquePtr<Tensor>>;
        fn head_backward(grad: &Tensor, weight: &Tensor) -> Result<UniquePtr<Tensor>>;
        fn head_loss(
            hidden: &Tensor,
            weight: &Tensor,
            bias: &CxxVector<Tensor>,
            targets: &Tensor,
            scale: f64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn softmax_gradient(
            logits: &Tensor,
            targets: &Tensor,
            scale: f64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
    }
}

/// Arguments in a layout that the kernels read: each is the tensor itself, or a contiguous copy.
pub(super) struct Inputs<'a, const N: usize>([Rows<'a>; N]);

impl<'a, const N: usize> Inputs<'a, N> {
    pub fn new(
        op: &'static str,
        tensors: [&'a Tensor; N],
        fits: fn(&TensorRef<'_>) -> bool,
    ) -> Result<Self> {
        all(op, tensors.map(|tensor| addressable(op, tensor, fits))).map(Inputs)
    }

    pub fn views(&self, op: &'static str) -> Result<[TensorRef<'_>; N]> {
        all(op, self.0.each_ref().map(|rows| rows.view(op)))
    }
}

/// Returns all values, or the first error. `array::try_map` is not stable.
pub(super) fn all<T, const N: usize>(op: &'static str, results: [Result<T>; N]) -> Result<[T; N]> {
    let values = results.into_iter().collect::<Result<Vec<T>>>()?;
    values.try_into().map_err(|_| Error::Internal {
        op,
        what: "an array changed its length".into(),
    })
}

/// Allocates a contiguous tensor with another's sizes and dtype.
pub(super) fn empty_like(op: &'static str, like: &Tensor) -> Result<UniquePtr<Tensor>> {
    torch::empty(op, like.sizes(), like.dtype(), like)
}

/// The rows of a new tensor.
pub(super) fn output<'a, const N: usize>(
    op: &'static str,
    tensor: &'a Tensor,
) -> Result<RowsMut<'a, N>> {
    RowsMut::new(tensor.view_mut(op)?).ok_or_else(|| Error::Internal {
        op,
        what: "an output has no contiguous rows".into(),
    })
}

impl ffi::Attention<'_> {
    /// Calls `body` with the checked arguments.
    fn checked<R>(
        &self,
        op: &'static str,
        body: impl FnOnce(&Attention<'_>) -> Result<R>,
    ) -> Result<R> {
        guard(op, || {
            let inputs = Inputs::new(op, [self.q, self.k, self.v], has_contiguous_rows)?;
            let bias = optional(self.bias, |bias| addressable(op, bias, has_contiguous_rows))?;
            let options = Options {
                ends: self.ends,
                parents: self.parents,
                scale: self.scale,
                window: self.window,
                key_ends: self.key_ends,
                bias: optional_view(op, &bias)?,
                dropout_p: self.dropout_p,
                rng: self.rng.iter().next().map(|rng| rng.view(op)).transpose()?,
            };
            body(&attention::check(op, &inputs.views(op)?, &options)?)
        })
    }
}

fn attention(args: &ffi::Attention<'_>) -> Result<Tensors> {
    let op = attention::OP;
    args.checked(op, |attention| {
        let out = empty_like(op, args.q)?;
        let sizes = attention::logsumexp_sizes(attention);
        let logsumexp = torch::empty(op, &sizes, DType::F32, args.q)?;
        let (to_out, to_logsumexp) = (output(op, &out)?, output(op, &logsumexp)?);
        forward(Isa::fastest(), attention, to_out, to_logsumexp)?;
        Ok(torch::list([out, logsumexp]))
    })
}

fn attention_backward(
    args: &ffi::Attention<'_>,
    grad: &Tensor,
    out: &Tensor,
    logsumexp: &Tensor,
) -> Result<Tensors> {
    let op = attention::BACKWARD;
    args.checked(op, |attention| {
        let saved = Inputs::new(op, [grad, out, logsumexp], has_contiguous_rows)?;
        let saved = attention::check_saved(attention, &saved.views(op)?)?;
        let gradients = all(op, [args.q, args.k, args.v].map(|x| empty_like(op, x)))?;
        let outputs = all(op, gradients.each_ref().map(|x| output(op, x)))?;
        backward(Isa::fastest(), attention, &saved, outputs)?;
        Ok(torch::list(gradients))
    })
}

fn rms_norm(x: &Tensor, weight: &Tensor, eps: f64, add_one: bool) -> Result<Tensors> {
    let op = rms_norm::OP;
    guard(op, || {
        let inputs = Inputs::new(op, [x, weight], has_whole_rows)?;
        let norm = RmsNorm::check(op, &inputs.views(op)?, add_one)?;
        let y = empty_like(op, x)?;
        let rstd = torch::empty(op, &norm.rstd_sizes(), DType::F32, x)?;
        let (to_y, to_rstd) = (output(op, &y)?, output(op, &rstd)?);
        norm.forward(Isa::fastest(), eps as f32, to_y, to_rstd)?;
        Ok(torch::list([y, rstd]))
    })
}

fn rms_norm_backward(
    grad: &Tensor,
    x: &Tensor,
    weight: &Tensor,
    rstd: &Tensor,
    add_one: bool,
) -> Result<UniquePtr<Tensor>> {
    let op = rms_norm::BACKWARD;
    guard(op, || {
        let inputs = Inputs::new(op, [x, weight, grad, rstd], has_whole_rows)?;
        let [x_view, weight, grad, rstd] = inputs.views(op)?;
        let norm = RmsNorm::check(op, &[x_view, weight], add_one)?;
        let dx = empty_like(op, x)?;
        norm.backward(Isa::fastest(), &[grad, rstd], output(op, &dx)?)?;
        Ok(dx)
    })
}

fn rope(x: &Tensor, cos: &Tensor, sin: &Tensor, inverse: bool) -> Result<UniquePtr<Tensor>> {
    let op = rope::OP;
    guard(op, || {
        let inputs = Inputs::new(op, [x, cos, sin], has_contiguous_rows)?;
        let views = inputs.views(op)?;
        rope::angle_sizes(&views[0], &views[1])?;
        let out = torch::empty_strided(op, x, &rope::result_strides(x.sizes()))?;
        match device(op, x)? {
            None => Rope::check(&views)?.run(Isa::fastest(), inverse, output(op, &out)?)?,
            Some(device) => cuda::rope::run(&device, &views, inverse, &out.view_mut(op)?)?,
        }
        Ok(out)
    })
}

/// Whether the gated activation reads this layout. The CUDA kernels take no strides.
fn fits_gated(view: &TensorRef<'_>) -> bool {
    view.is_contiguous() || view.device() == Device::Cpu && has_whole_rows(view)
}

fn gated(gate: &Tensor, up: &Tensor, kind: i64) -> Result<UniquePtr<Tensor>> {
    let op = gated::OP;
    guard(op, || {
        let inputs = Inputs::new(op, [gate, up], fits_gated)?;
        let views = inputs.views(op)?;
        check_first(op, "gate", &views[0], 1, gated::LAYOUT)?;
        let out = empty_like(op, gate)?;
        match device(op, gate)? {
            None => Gated::check(op, &views, kind)?.forward(Isa::fastest(), output(op, &out)?)?,
            Some(device) => cuda::gated::forward(&device, &views, kind, &out.view_mut(op)?)?,
        }
        Ok(out)
    })
}

fn gated_backward(grad: &Tensor, gate: &Tensor, up: &Tensor, kind: i64) -> Result<Tensors> {
    let op = gated::BACKWARD;
    guard(op, || {
        let inputs = Inputs::new(op, [gate, up, grad], fits_gated)?;
        let views = inputs.views(op)?;
        check_first(op, "gate", &views[0], 1, gated::LAYOUT)?;
        let (d_gate, d_up) = (empty_like(op, gate)?, empty_like(op, gate)?);
        match device(op, gate)? {
            None => {
                let [gate, up, grad] = views;
                let outputs = [output(op, &d_gate)?, output(op, &d_up)?];
                Gated::check(op, &[gate, up], kind)?.backward(Isa::fastest(), &grad, outputs)?;
            }
            Some(device) => {
                let outputs = [d_gate.view_mut(op)?, d_up.view_mut(op)?];
                cuda::gated::backward(&device, &views, kind, &outputs)?;
            }
        }
        Ok(torch::list([d_gate, d_up]))
    })
}

fn activation(x: &Tensor, kind: i64) -> Result<UniquePtr<Tensor>> {
    let op = activation::OP;
    guard(op, || {
        let inputs = Inputs::new(op, [x], has_whole_rows)?;
        let [view] = inputs.views(op)?;
        let activation = Activation::check(op, &view, kind)?;
        let out = empty_like(op, x)?;
        activation.run(Isa::fastest(), None, output(op, &out)?)?;
        Ok(out)
    })
}

fn activation_backward(grad: &Tensor, x: &Tensor, kind: i64) -> Result<UniquePtr<Tensor>> {
    let op = activation::BACKWARD;
    guard(op, || {
        let inputs = Inputs::new(op, [x, grad], has_whole_rows)?;
        let [view, grad] = inputs.views(op)?;
        let activation = Activation::check(op, &view, kind)?;
        let dx = empty_like(op, x)?;
        activation.run(Isa::fastest(), Some(&grad), output(op, &dx)?)?;
        Ok(dx)
    })
}

fn dropout(x: &Tensor, p: f64, rng: &Tensor) -> Result<UniquePtr<Tensor>> {
    let op = dropout::OP;
    guard(op, || {
        let inputs = Inputs::new(op, [x], has_whole_rows)?;
        let [view] = inputs.views(op)?;
        let dropout = Dropout::check(&view, p, &rng.view(op)?)?;
        let out = empty_like(op, x)?;
        dropout.run(Isa::fastest(), output(op, &out)?)?;
        Ok(out)
    })
}

fn decode(args: &ffi::Decode<'_>) -> Result<Tensors> {
    let op = decode::OP;
    guard(op, || {
        let x = addressable(op, args.x, has_whole_rows)?;
        let weights = args
            .weights
            .iter()
            .map(|each| frozen(op, each, has_whole_rows));
        let weights = weights.collect::<Result<Vec<_>>>()?;
        let inputs = args
            .inputs
            .iter()
            .map(|each| addressable(op, each, has_whole_rows));
        let inputs = inputs.collect::<Result<Vec<_>>>()?;

        let program = decode::check(decode::Args {
            x: x.view(op)?,
            code: args.code,
            numbers: args.numbers,
            weights: &row_views(op, &weights)?,
            inputs: &row_views(op, &inputs)?,
            rng: args.rng,
        })?;
        run_program(op, &program, args.x)
    })
}

/// Returns the layer's output, and then its new states.
fn run_program(op: &'static str, program: &decode::Program, x: &Tensor) -> Result<Tensors> {
    let (out, mut states) = (empty_like(op, x)?, Vec::new());
    for (sizes, dtype) in program.states() {
        states.push(torch::empty(op, &sizes, dtype, x)?);
    }

    let rows = states.iter().map(|each| out_rows(op, each));
    program.run(out_rows(op, &out)?, &rows.collect::<Result<Vec<_>>>()?)?;
    Ok(torch::list([out].into_iter().chain(states)))
}

fn softmax_gradient(logits: &Tensor, targets: &Tensor, scale: f64) -> Result<Tensors> {
    let op = softmax_gradient::OP;
    guard(op, || {
        let inputs = Inputs::new(op, [logits], has_contiguous_rows)?;
        let ([view], targets) = (inputs.views(op)?, targets.view(op)?);
        softmax_gradient::check_arguments(&view, &targets)?;
        let sizes = [targets.numel(), softmax_gradient::STATISTICS];
        let statistics = torch::empty(op, &sizes.map(|n| n as i64), DType::F32, logits)?;
        let gradient = empty_like(op, logits)?;
        match device(op, logits)? {
            None => {
                let softmax = SoftmaxGradient::check(&view, &targets)?;
                let (to_gradient, to_statistics) =
                    (output(op, &gradient)?, output(op, &statistics)?);
                softmax.run(Isa::fastest(), scale, to_gradient, to_statistics)?;
            }
            Some(device) => {
                let outputs = [gradient.view_mut(op)?, statistics.view_mut(op)?];
                cuda::softmax_gradient::run(&device, &view, &targets, scale, &outputs)?;
            }
        }
        Ok(torch::list([gradient, statistics]))
    })
}

fn head_backward(grad: &Tensor, weight: &Tensor) -> Result<UniquePtr<Tensor>> {
    let op = head_backward::OP;
    guard(op, || {
        let inputs = Inputs::new(op, [grad, weight], has_whole_rows)?;
        let [grad_view, weight_view] = inputs.views(op)?;
        let backward = HeadBackward::check(&grad_view, &weight_view)?;
        let out = torch::empty(op, &backward.output_sizes(), grad.dtype(), grad)?;
        backward.run(Isa::fastest(), output(op, &out)?)?;
        Ok(out)
    })
}

fn head_loss(
    hidden: &Tensor,
    weight: &Tensor,
    bias: &CxxVector<Tensor>,
    targets: &Tensor,
    scale: f64,
) -> Result<Tensors> {
    let op = head_loss::OP;
    guard(op, || {
        let inputs = Inputs::new(op, [hidden, weight], has_whole_rows)?;
        let bias = optional(bias, |bias| addressable(op, bias, has_whole_rows))?;
        let bias = optional_view(op, &bias)?;
        let loss = HeadLoss::check(&inputs.views(op)?, bias.as_ref(), &targets.view(op)?)?;

        let [rows, classes, features] = loss.sizes();
        let new =
            |sizes: [usize; 2], dtype| torch::empty(op, &sizes.map(|n| n as i64), dtype, hidden);
        let screened = new([rows, classes], DType::F16)?;
        let of_classes = new([2, classes], DType::F32)?;
        let gradient = new([rows, features], DType::F32)?;
        let statistics = new([rows, head_loss::STATISTICS], DType::F32)?;

        let buffers = Buffers {
            screened: output(op, &screened)?,
            of_classes: output(op, &of_classes)?,
            gradient: output(op, &gradient)?,
            statistics: output(op, &statistics)?,
        };
        loss.run(Isa::fastest(), scale, buffers)?;
        Ok(torch::list([gradient, statistics]))
    })
}
