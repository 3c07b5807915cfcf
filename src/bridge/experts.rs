//! Entry points of the CPU's operators for a layer's experts.

use super::guard;
use super::views::{
    addressable, aligned, all_aligned, contiguous, empty_like, frozen, has_whole_rows, optional,
    optional_view, out_stack, output, row_views,
};
use crate::cpu::simd::Isa;
use crate::error::Result;
use crate::ops::experts::{self, Experts, Gradients};
use crate::ops::lora::balance;
use crate::torch::{self, Tensor, Tensors};
use cxx::UniquePtr;

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
#[cxx::bridge(namespace = "tsugi::bridge")]
mod ffi {
    /// See `experts::Args`.
    struct Experts<'a> {
        x: &'a Tensor,
        indices: &'a Tensor,
        weights: &'a Tensor,
        matrices: &'a CxxVector<Tensor>,
        block_sizes: &'a [i64],
        biases: &'a CxxVector<Tensor>,
        factors: &'a CxxVector<Tensor>,
        kind: i64,
        constants: &'a [f64],
        interleaved: bool,
        allow_int16: bool,
        allow_int8: bool,
        /// An optional tensor is a list of at most one element.
        column_scales: &'a CxxVector<Tensor>,
        exact_rows: &'a CxxVector<Tensor>,
    }

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        #[namespace = "tsugi"]
        type Tensor = crate::torch::Tensor;
    }

    extern "Rust" {
        fn experts(args: &Experts<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn experts_backward(
            args: &Experts<'_>,
            grad: &Tensor,
            projected: &Tensor,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
    }
}

impl ffi::Experts<'_> {
    /// Calls `body` with the checked arguments.
    fn checked<R>(
        &self,
        op: &'static str,
        body: impl FnOnce(&Experts<'_>) -> Result<R>,
    ) -> Result<R> {
        guard(op, || {
            let x = addressable(op, self.x, has_whole_rows)?;
            let (indices, weights) = (contiguous(op, self.indices)?, contiguous(op, self.weights)?);
            let matrices = self.matrices.iter().map(|each| frozen(op, each, |_| true));
            let matrices = matrices.collect::<Result<Vec<_>>>()?;
            let biases = self
                .biases
                .iter()
                .map(|each| addressable(op, each, has_whole_rows));
            let biases = biases.collect::<Result<Vec<_>>>()?;
            let factors = all_aligned(op, self.factors)?;
            let column_scales = optional(self.column_scales, |each| aligned(op, each))?;
            let exact_rows = optional(self.exact_rows, |each| aligned(op, each))?;

            let args = experts::Args {
                x: x.view(op)?,
                indices: indices.view(op)?,
                weights: weights.view(op)?,
                matrices: &row_views(op, &matrices)?,
                block_sizes: self.block_sizes,
                biases: &row_views(op, &biases)?,
                factors: &row_views(op, &factors)?,
                kind: self.kind,
                constants: self.constants,
                interleaved: self.interleaved,
                allow_int16: self.allow_int16,
                allow_int8: self.allow_int8,
                balance: balance::Args {
                    column_scales: optional_view(op, &column_scales)?,
                    exact_rows: optional_view(op, &exact_rows)?,
                },
            };
            body(&Experts::check(op, &args)?)
        })
    }
}

fn experts(args: &ffi::Experts<'_>) -> Result<Tensors> {
    let op = experts::OP;
    args.checked(op, |experts| {
        let out = empty_like(op, args.x)?;
        let projected = torch::empty(op, &experts.projected_sizes(), args.x.dtype(), args.x)?;
        experts.forward(Isa::fastest(), output(op, &out)?, output(op, &projected)?)?;
        Ok(torch::list([out, projected]))
    })
}

/// Returns the gradients of x, the weights and the factors.
fn experts_backward(args: &ffi::Experts<'_>, grad: &Tensor, projected: &Tensor) -> Result<Tensors> {
    let op = experts::BACKWARD;
    args.checked(op, |experts| {
        let grad = addressable(op, grad, has_whole_rows)?;
        let projected = addressable(op, projected, has_whole_rows)?;

        let of_x = empty_like(op, args.x)?;
        let of_weights = zeros_like(op, args.weights)?;
        let of_factors = args.factors.iter().map(|each| zeros_like(op, each));
        let of_factors = of_factors.collect::<Result<Vec<_>>>()?;
        let stacks = of_factors.iter().map(|each| out_stack(op, each));
        let stacks = stacks.collect::<Result<Vec<_>>>()?;

        let gradients = Gradients {
            x: output(op, &of_x)?,
            weights: output(op, &of_weights)?,
            factors: stacks.as_chunks().0,
        };
        experts.backward(
            Isa::fastest(),
            &grad.view(op)?,
            &projected.view(op)?,
            gradients,
        )?;
        Ok(torch::list(
            [of_x, of_weights].into_iter().chain(of_factors),
        ))
    })
}

fn zeros_like(op: &'static str, like: &Tensor) -> Result<UniquePtr<Tensor>> {
    let tensor = empty_like(op, like)?;
    torch::zero_(op, &tensor)?;
    Ok(tensor)
}
