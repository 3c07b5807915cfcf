//! The CUDA launcher of `_softmax_gradient`, with one block for each row.

use super::tile::{SOFTMAX_STATISTICS, SOFTMAX_THREADS};
use super::{Machine, launch, name};
use crate::cpu::rows::has_contiguous_rows;
use crate::error::Result;
use crate::ops::activations::check_like;
use crate::ops::head::softmax_gradient::{OP, STATISTICS, check_arguments};
use crate::refuse;
use crate::tensor::{DType, TensorMut, TensorRef};
use std::ffi::c_void;

const _: () = assert!(SOFTMAX_STATISTICS == STATISTICS);

/// As [`crate::ops::head::softmax_gradient::SoftmaxGradient::run`], but a row whose target is not a class gets NaN.
pub fn run(
    machine: &dyn Machine,
    logits: &TensorRef<'_>,
    targets: &TensorRef<'_>,
    scale: f64,
    outputs: &[TensorMut<'_>; 2],
) -> Result<()> {
    let targets = check_arguments(logits, targets)?;
    let [gradient, statistics] = outputs.each_ref().map(TensorMut::view);
    check_like(OP, "gradient", gradient, logits, logits.sizes())?;
    let rows = targets.cols;
    let has_room = statistics.dtype() == DType::F32 && statistics.numel() == rows * STATISTICS;
    let are_contiguous = gradient.is_contiguous() && statistics.is_contiguous();
    if !(has_room && are_contiguous && has_contiguous_rows(logits)) {
        refuse!(
            OP,
            "the rows of logits and both outputs must be contiguous, with {STATISTICS} float32 statistics per row"
        );
    }

    let params = SoftmaxParams {
        logits: logits.data().cast(),
        stride: logits.strides()[0],
        targets: targets.data().cast(),
        target_stride: targets.cs as i64,
        gradient: gradient.data().cast_mut().cast(),
        statistics: statistics.data().cast_mut().cast(),
        classes: logits.last() as i64,
        scale: scale as f32,
    };
    let kernel = format!("tsugi_softmax_gradient_{}", name(OP, logits.dtype())?);
    let grid = [rows, 1, 1];
    // SAFETY: softmax_gradient takes SoftmaxParams, with the addresses and strides of checked tensors.
    unsafe { launch(machine, OP, &kernel, grid, SOFTMAX_THREADS, 0, &params) }
}

/// Mirrors the struct in `kernels/softmax_gradient.cu`.
#[repr(C)]
struct SoftmaxParams {
    logits: *const c_void,
    stride: i64,
    targets: *const c_void,
    target_stride: i64,
    gradient: *mut c_void,
    statistics: *mut c_void,
    classes: i64,
    scale: f32,
}

const _: () = assert!(size_of::<SoftmaxParams>() == 64);
