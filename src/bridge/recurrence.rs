//! Entry points of the CPU's operators for recurrent layers: the causal convolution, the gated delta rule and the Mamba-2 scan.

use super::guard;
use super::views::{
    Inputs, addressable, all, empty_like, has_whole_rows, optional, optional_view, output,
};
use crate::cpu::rows::has_contiguous_rows;
use crate::cpu::scan::{Gradients, Rule, Scan, backward, forward};
use crate::cpu::simd::Isa;
use crate::error::Result;
use crate::ops::layers::causal_conv::{self, CausalConv};
use crate::ops::layers::scan;
use crate::tensor::DType;
use crate::torch::{self, Tensor, Tensors};
use cxx::UniquePtr;

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
#[cxx::bridge(namespace = "tsugi::bridge")]
mod ffi {
    /// See `causal_conv::Args`.
    struct CausalConv<'a> {
        x: &'a Tensor,
        weight: &'a Tensor,
        /// An optional tensor is a list of at most one element.
        bias: &'a CxxVector<Tensor>,
        ends: &'a [i64],
        parents: &'a [i64],
        silu: bool,
    }

    /// See `cpu::scan::Scan`.
    struct Scan<'a> {
        is_delta_rule: bool,
        q: &'a Tensor,
        k: &'a Tensor,
        v: &'a Tensor,
        g: &'a Tensor,
        beta: &'a Tensor,
        initial: &'a CxxVector<Tensor>,
        ends: &'a [i64],
        parents: &'a [i64],
    }

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        #[namespace = "tsugi"]
        type Tensor = crate::torch::Tensor;
    }

    extern "Rust" {
        fn causal_conv(args: &CausalConv<'_>) -> Result<UniquePtr<Tensor>>;
        fn causal_conv_backward(args: &CausalConv<'_>, grad: &Tensor) -> Result<UniquePtr<Tensor>>;
        fn scan(args: &Scan<'_>, with_states: bool) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn scan_backward(args: &Scan<'_>, grad: &Tensor) -> Result<UniquePtr<CxxVector<Tensor>>>;
    }
}

impl ffi::CausalConv<'_> {
    /// Calls `body` with the checked arguments.
    fn checked<R>(
        &self,
        op: &'static str,
        body: impl FnOnce(&CausalConv<'_>) -> Result<R>,
    ) -> Result<R> {
        guard(op, || {
            let inputs = Inputs::new(op, [self.x, self.weight], has_whole_rows)?;
            let bias = optional(self.bias, |bias| addressable(op, bias, has_whole_rows))?;
            let [x, weight] = inputs.views(op)?;
            let args = causal_conv::Args {
                x,
                weight,
                bias: optional_view(op, &bias)?,
                ends: self.ends,
                parents: self.parents,
                silu: self.silu,
            };
            body(&CausalConv::check(op, &args)?)
        })
    }
}

fn causal_conv(args: &ffi::CausalConv<'_>) -> Result<UniquePtr<Tensor>> {
    let op = causal_conv::OP;
    args.checked(op, |convolution| {
        let y = empty_like(op, args.x)?;
        convolution.forward(Isa::fastest(), output(op, &y)?)?;
        Ok(y)
    })
}

fn causal_conv_backward(args: &ffi::CausalConv<'_>, grad: &Tensor) -> Result<UniquePtr<Tensor>> {
    let op = causal_conv::BACKWARD;
    args.checked(op, |convolution| {
        let grad = addressable(op, grad, has_whole_rows)?;
        let dx = empty_like(op, args.x)?;
        convolution.backward(Isa::fastest(), &grad.view(op)?, output(op, &dx)?)?;
        Ok(dx)
    })
}

impl ffi::Scan<'_> {
    fn rule(&self) -> Rule {
        if self.is_delta_rule {
            Rule::Delta
        } else {
            Rule::Mamba2
        }
    }

    fn tensors(&self) -> [&Tensor; 5] {
        [self.q, self.k, self.v, self.g, self.beta]
    }

    /// Calls `body` with the checked arguments.
    fn checked<R>(&self, op: &'static str, body: impl FnOnce(&Scan<'_>) -> Result<R>) -> Result<R> {
        guard(op, || {
            let inputs = Inputs::new(op, self.tensors(), has_contiguous_rows)?;
            let initial = optional(self.initial, |initial| {
                addressable(op, initial, has_contiguous_rows)
            })?;
            let options = scan::Options {
                ends: self.ends,
                parents: self.parents,
                initial: optional_view(op, &initial)?,
            };
            body(&scan::check(op, self.rule(), &inputs.views(op)?, &options)?)
        })
    }
}

/// Without `with_states`, the second result is empty.
fn scan(args: &ffi::Scan<'_>, with_states: bool) -> Result<Tensors> {
    let [op, _] = scan::names(args.rule());
    args.checked(op, |scan| {
        let out = empty_like(op, args.v)?;
        let sizes = if with_states {
            scan.state_sizes()
        } else {
            [0; 4]
        };
        let states = torch::empty(op, &sizes, DType::F32, args.v)?;
        let to_states = with_states.then(|| output(op, &states)).transpose()?;
        forward(Isa::fastest(), scan, output(op, &out)?, to_states)?;
        Ok(torch::list([out, states]))
    })
}

fn scan_backward(args: &ffi::Scan<'_>, grad: &Tensor) -> Result<Tensors> {
    let [_, op] = scan::names(args.rule());
    args.checked(op, |scan| {
        let grad = addressable(op, grad, has_contiguous_rows)?;
        let grad = scan::check_grad(scan, &grad.view(op)?)?;
        let results = all(op, args.tensors().map(|each| empty_like(op, each)))?;
        let [q, k, v, g, beta] = &results;
        let gradients = Gradients {
            q: output(op, q)?,
            k: output(op, k)?,
            v: output(op, v)?,
            g: output(op, g)?,
            beta: output(op, beta)?,
        };
        backward(Isa::fastest(), scan, grad, gradients)?;
        Ok(torch::list(results))
    })
}
