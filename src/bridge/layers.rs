//! Entry points of RoPE and the gated activation, and on the CPU also of attention, RMSNorm, activations and dropout.

use super::device::device;
use super::guard;
use super::views::{
    Inputs, addressable, all, empty_like, has_whole_rows, optional, optional_view, output,
};
use crate::cpu::attention::{Attention, backward, forward};
use crate::cpu::rows::has_contiguous_rows;
use crate::cpu::simd::Isa;
use crate::cuda;
use crate::error::Result;
use crate::ops::activations::check_first;
use crate::ops::layers::activation::{self, Activation};
use crate::ops::layers::attention::{self, Options};
use crate::ops::layers::dropout::{self, Dropout};
use crate::ops::layers::gated::{self, Gated};
use crate::ops::layers::rms_norm::{self, RmsNorm};
use crate::ops::layers::rope::{self, Rope};
use crate::tensor::{DType, Device, TensorRef};
use crate::torch::{self, Tensor, Tensors};
use cxx::UniquePtr;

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
        allow_16_bit: bool,
        has_sinks: bool,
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
            round_once: bool,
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
        fn dropout(x: &Tensor, p: f64, rng: &Tensor) -> Result<UniquePtr<Tensor>>;
    }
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
                has_sinks: self.has_sinks,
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
        let kernel = attention::kernel(attention, args.allow_16_bit);
        forward(Isa::fastest(), kernel, attention, to_out, to_logsumexp)?;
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
        let kernel = attention::kernel(attention, args.allow_16_bit);
        backward(Isa::fastest(), kernel, attention, &saved, outputs)?;
        Ok(torch::list(gradients))
    })
}

fn rms_norm(
    x: &Tensor,
    weight: &Tensor,
    eps: f64,
    add_one: bool,
    round_once: bool,
) -> Result<Tensors> {
    let op = rms_norm::OP;
    guard(op, || {
        let inputs = Inputs::new(op, [x, weight], has_whole_rows)?;
        let mut norm = RmsNorm::check(op, &inputs.views(op)?, add_one)?;
        norm.round_once |= round_once;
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
