//! Entry points of the CPU's operators for an output layer. `decoder.rs` declares them.

use super::decoder::{Inputs, output};
use super::{addressable, guard, has_whole_rows, optional, optional_view};
use crate::cpu::simd::Isa;
use crate::error::Result;
use crate::ops::head_backward::{self, HeadBackward};
use crate::ops::head_loss::{self, Buffers, HeadLoss};
use crate::tensor::DType;
use crate::torch::{self, Tensor, Tensors};
use cxx::{CxxVector, UniquePtr};

pub(super) fn head_backward(grad: &Tensor, weight: &Tensor) -> Result<UniquePtr<Tensor>> {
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

pub(super) fn head_loss(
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
