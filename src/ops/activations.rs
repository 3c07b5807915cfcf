//! Argument checks and threading that the operators of a decoder layer share.

use crate::cpu::rows::Rows;
use crate::error::{Error, Result};
use crate::host::parallel_for;
use crate::refuse;
use crate::tensor::{DType, TensorRef, shape};
use std::ops::Range;

/// Elements below which a second thread costs more than it saves.
const GRAIN: usize = 1 << 14;

/// Checks an operator's first activation, on any device. It has `leading + 1` dimensions, or any positive number if
/// `leading` is 1.
pub(crate) fn check_first(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'_>,
    leading: usize,
    layout: &str,
) -> Result<()> {
    let (dtype, sizes) = (tensor.dtype(), tensor.sizes());
    if !matches!(dtype, DType::F32 | DType::BF16 | DType::F16) {
        refuse!(
            op,
            "{name} is {dtype}; it must be float32, bfloat16 or float16"
        );
    }
    if sizes.is_empty() || leading > 1 && sizes.len() != leading + 1 {
        refuse!(op, "{name} is {}; it must be {layout}", shape(sizes));
    }
    Ok(())
}

/// Checks a tensor that has the dtype and the device of `first`, and these sizes.
pub(crate) fn check_like(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'_>,
    first: &TensorRef<'_>,
    sizes: &[i64],
) -> Result<()> {
    check_shape(op, name, tensor, first.dtype(), sizes)?;
    if tensor.device() != first.device() {
        let (found, wanted) = (tensor.device(), first.device());
        refuse!(op, "{name} is on {found}; it must be on {wanted}");
    }
    Ok(())
}

fn check_shape(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'_>,
    dtype: DType,
    sizes: &[i64],
) -> Result<()> {
    if tensor.dtype() != dtype {
        refuse!(op, "{name} is {}; it must be {dtype}", tensor.dtype());
    }
    if tensor.sizes() != sizes {
        let found = shape(tensor.sizes());
        refuse!(op, "{name} is {found}; it must be {}", shape(sizes));
    }
    Ok(())
}

/// Returns the rows of an operator's first activation on the CPU. See [`check_first`].
pub(super) fn rows<'a, const N: usize>(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'a>,
    layout: &str,
) -> Result<Rows<'a, N>> {
    check_first(op, name, tensor, N, layout)?;
    rows_like(op, name, tensor, tensor.dtype(), tensor.sizes())
}

/// Returns the rows of an activation on the CPU whose dtype and sizes follow from the other arguments.
pub(super) fn rows_like<'a, const N: usize>(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'a>,
    dtype: DType,
    sizes: &[i64],
) -> Result<Rows<'a, N>> {
    check_shape(op, name, tensor, dtype, sizes)?;
    Rows::new(tensor).ok_or_else(|| {
        let (strides, device) = (tensor.strides(), tensor.device());
        let what = format!(
            "{name} has strides {strides:?} on {device}; it must have contiguous rows on the CPU"
        );
        Error::argument(op, what)
    })
}

/// Runs `body` over ranges of `count` rows of `width` elements, on the host's threads.
pub(super) fn parallel_rows(
    op: &'static str,
    count: usize,
    width: usize,
    body: impl Fn(Range<usize>) + Sync,
) -> Result<()> {
    parallel_for(op, count, GRAIN.div_ceil(width.max(1)), &body)
}
