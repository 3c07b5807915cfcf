//! Entry points of the output layer and the loss.

use super::device::device;
use super::guard;
use super::views::{
    Inputs, addressable, all_contiguous, empty_like, has_whole_rows, optional, optional_view,
    output, quantized,
};
use crate::cpu::panels::RowSource;
use crate::cpu::rows::has_contiguous_rows;
use crate::cpu::simd::Isa;
use crate::cuda;
use crate::error::Result;
use crate::ops::head::head_backward::{self, HeadBackward};
use crate::ops::head::head_loss::{self, Buffers, HeadLoss};
use crate::ops::head::softmax_gradient::{self, SoftmaxGradient};
use crate::refuse;
use crate::tensor::DType;
use crate::torch::{self, Tensor, Tensors};
use cxx::{CxxVector, UniquePtr};

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
#[cxx::bridge(namespace = "tsugi::bridge")]
mod ffi {
    /// The weight of an output layer: one dense tensor, or else the parts and the sizes of a quantized one.
    struct Head<'a> {
        dense: &'a CxxVector<Tensor>,
        quantized: &'a CxxVector<Tensor>,
        sizes: &'a [i64],
    }

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        #[namespace = "tsugi"]
        type Tensor = crate::torch::Tensor;
    }

    extern "Rust" {
        fn softmax_gradient(
            logits: &Tensor,
            targets: &Tensor,
            scale: f64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn head_backward(grad: &Tensor, weight: &Head<'_>) -> Result<UniquePtr<Tensor>>;
        fn head_loss(
            hidden: &Tensor,
            weight: &Head<'_>,
            bias: &CxxVector<Tensor>,
            targets: &Tensor,
            scale: f64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
    }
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

impl ffi::Head<'_> {
    /// Calls `body` with the checked weight.
    fn checked<R>(
        &self,
        op: &'static str,
        body: impl FnOnce(RowSource<'_>) -> Result<R>,
    ) -> Result<R> {
        guard(op, || {
            let dense = optional(self.dense, |dense| addressable(op, dense, has_whole_rows))?;
            let parts = all_contiguous(op, self.quantized)?;
            match (
                optional_view(op, &dense)?,
                quantized(op, &parts, self.sizes)?,
            ) {
                (Some(dense), None) => body(head_backward::check_weight(op, &dense)?),
                (None, Some(matrix)) => body(RowSource::Quantized(&matrix)),
                _ => refuse!(op, "exactly one of weight and quantized must be given"),
            }
        })
    }
}

fn head_backward(grad: &Tensor, weight: &ffi::Head<'_>) -> Result<UniquePtr<Tensor>> {
    let op = head_backward::OP;
    weight.checked(op, |weight| {
        let rows = addressable(op, grad, has_whole_rows)?;
        let backward = HeadBackward::check(&rows.view(op)?, weight)?;
        let out = torch::empty(op, &backward.output_sizes(), grad.dtype(), grad)?;
        backward.run(Isa::fastest(), output(op, &out)?)?;
        Ok(out)
    })
}

fn head_loss(
    hidden: &Tensor,
    weight: &ffi::Head<'_>,
    bias: &CxxVector<Tensor>,
    targets: &Tensor,
    scale: f64,
) -> Result<Tensors> {
    let op = head_loss::OP;
    weight.checked(op, |weight| {
        let states = addressable(op, hidden, has_whole_rows)?;
        let bias = optional(bias, |bias| addressable(op, bias, has_whole_rows))?;
        let bias = optional_view(op, &bias)?;
        let loss = HeadLoss::check(&states.view(op)?, weight, bias.as_ref(), &targets.view(op)?)?;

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
