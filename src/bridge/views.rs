//! Views of an operator's arguments and outputs, with a copy wherever a kernel cannot read the layout.

use crate::cpu::quantized::Quantized;
use crate::cpu::rows::RowsMut;
use crate::error::{Error, Result};
use crate::memory::{self, Facts};
use crate::ops::lora::quantized_linear;
use crate::refuse;
use crate::tensor::{Device, Mat, MatMut, StackMut, TensorMut, TensorRef};
use crate::torch::{self, Tensor};
use cxx::{CxxVector, UniquePtr};

/// Fails if a mutated argument overlaps itself or another argument.
pub(super) fn check_written(op: &'static str, written: &[&Tensor], read: &[&Tensor]) -> Result<()> {
    memory::check_written(op, &checked_facts(op, written)?, &checked_facts(op, read)?)
}

pub(super) fn checked_facts<'a>(
    op: &'static str,
    tensors: &[&'a Tensor],
) -> Result<Vec<Facts<'a>>> {
    let checked = tensors.iter().map(|tensor| {
        let facts = tensor.facts();
        facts.check(op).map(|()| facts)
    });
    checked.collect()
}

/// An argument in a supported layout: the tensor itself, or a contiguous, aligned copy.
pub(super) enum Rows<'a> {
    Same(&'a Tensor),
    Copy(UniquePtr<Tensor>),
}

impl Rows<'_> {
    pub(super) fn get(&self) -> &Tensor {
        match self {
            Rows::Same(tensor) => tensor,
            Rows::Copy(tensor) => tensor,
        }
    }
    pub(super) fn view(&self, op: &'static str) -> Result<TensorRef<'_>> {
        self.get().view_anywhere(op)
    }
}

/// Borrows the tensor if it is aligned and `fits` accepts its layout, and copies it otherwise. An unsupported dtype is
/// passed through for the operator to report.
pub(super) fn addressable<'a>(
    op: &'static str,
    tensor: &'a Tensor,
    fits: impl Fn(&TensorRef<'_>) -> bool,
) -> Result<Rows<'a>> {
    let is_aligned = tensor.facts().is_aligned();
    addressable_anywhere(op, tensor, |view| is_aligned && fits(view))
}

/// Like the above, but a frozen CPU weight may be unaligned. It can be part of a large memory-mapped checkpoint, and
/// copying it on every call would cost more than the matmul.
pub(super) fn frozen<'a>(
    op: &'static str,
    weight: &'a Tensor,
    fits: impl Fn(&TensorRef<'_>) -> bool,
) -> Result<Rows<'a>> {
    if weight.device() == Device::Cpu {
        return addressable_anywhere(op, weight, fits);
    }
    addressable(op, weight, fits)
}

pub(super) fn addressable_anywhere<'a>(
    op: &'static str,
    tensor: &'a Tensor,
    fits: impl Fn(&TensorRef<'_>) -> bool,
) -> Result<Rows<'a>> {
    let dtype = tensor.dtype();
    if fits(&tensor.view_anywhere(op)?) || !dtype.is_float() {
        return Ok(Rows::Same(tensor));
    }
    let copy = torch::empty(op, tensor.sizes(), dtype, tensor)?;
    torch::copy_(op, &copy, tensor)?;
    Ok(Rows::Copy(copy))
}

/// Whether a view flattens to a matrix. On a GPU, its rows must also be contiguous.
pub(super) fn has_rows(view: &TensorRef<'_>) -> bool {
    has_whole_rows(view) || view.device() == Device::Cpu && view.rows().is_some()
}

/// Whether a view flattens to a matrix with contiguous rows, as outputs require.
pub(super) fn has_whole_rows(view: &TensorRef<'_>) -> bool {
    let fits = |mat: Mat| mat.cs == 1 || mat.cols <= 1;
    view.sizes().is_empty() || view.rows().is_some_and(fits)
}

/// A tensor that flattens to a matrix.
pub(super) fn with_rows<'a>(op: &'static str, tensor: &'a Tensor) -> Result<Rows<'a>> {
    addressable(op, tensor, has_rows)
}

pub(super) fn contiguous<'a>(op: &'static str, tensor: &'a Tensor) -> Result<Rows<'a>> {
    addressable(op, tensor, |view| view.is_contiguous())
}

pub(super) fn all_contiguous<'a>(
    op: &'static str,
    tensors: &'a CxxVector<Tensor>,
) -> Result<Vec<Rows<'a>>> {
    tensors.iter().map(|t| contiguous(op, t)).collect()
}

/// A tensor of any layout.
pub(super) fn aligned<'a>(op: &'static str, tensor: &'a Tensor) -> Result<Rows<'a>> {
    addressable(op, tensor, |_| true)
}

pub(super) fn all_aligned<'a>(
    op: &'static str,
    tensors: &'a CxxVector<Tensor>,
) -> Result<Vec<Rows<'a>>> {
    tensors.iter().map(|t| aligned(op, t)).collect()
}

/// An optional argument, passed as an empty list if absent.
pub(super) fn optional<'a>(
    tensors: &'a CxxVector<Tensor>,
    make: impl Fn(&'a Tensor) -> Result<Rows<'a>>,
) -> Result<Option<Rows<'a>>> {
    tensors.iter().next().map(make).transpose()
}

pub(super) fn optional_view<'a>(
    op: &'static str,
    rows: &'a Option<Rows<'a>>,
) -> Result<Option<TensorRef<'a>>> {
    rows.as_ref().map(|rows| rows.view(op)).transpose()
}

pub(super) fn all_with_rows<'a>(
    op: &'static str,
    tensors: &'a CxxVector<Tensor>,
) -> Result<Vec<Rows<'a>>> {
    tensors.iter().map(|t| with_rows(op, t)).collect()
}

pub(super) fn row_views<'a>(op: &'static str, rows: &'a [Rows<'a>]) -> Result<Vec<TensorRef<'a>>> {
    rows.iter().map(|rows| rows.view(op)).collect()
}

/// The tensors of a quantized weight, with its out_features, in_features and block_size. Both are empty if there is none.
pub(super) fn quantized<'a>(
    op: &'static str,
    parts: &'a [Rows<'a>],
    sizes: &[i64],
) -> Result<Option<Quantized<'a>>> {
    if parts.is_empty() && sizes.is_empty() {
        return Ok(None);
    }
    let Ok(sizes) = sizes.try_into() else {
        refuse!(
            op,
            "sizes is {sizes:?}; it must have the out_features, in_features and block_size of quantized"
        );
    };
    quantized_linear::check_weight(op, &row_views(op, parts)?, sizes).map(Some)
}

pub(super) fn views<'a>(
    op: &'static str,
    tensors: &'a CxxVector<Tensor>,
) -> Result<Vec<TensorRef<'a>>> {
    tensors.iter().map(|t| t.view(op)).collect()
}

pub(super) fn views_mut<'a>(
    op: &'static str,
    tensors: &'a CxxVector<Tensor>,
) -> Result<Vec<TensorMut<'a>>> {
    tensors.iter().map(|t| t.view_mut(op)).collect()
}

/// A tensor from `new` as a matrix, which always succeeds.
pub(super) fn out_rows(op: &'static str, tensor: &Tensor) -> Result<MatMut> {
    tensor.view_mut(op)?.rows().ok_or_else(|| Error::Internal {
        op,
        what: "a new tensor has no rows".into(),
    })
}

/// The matrices of a new tensor [count, rows, cols].
pub(super) fn out_stack(op: &'static str, tensor: &Tensor) -> Result<StackMut> {
    tensor.view_mut(op)?.stack().ok_or_else(|| Error::Internal {
        op,
        what: "a new tensor has no matrices".into(),
    })
}

/// `sizes` with its last entry replaced.
pub(super) fn with_last(sizes: &[i64], last: usize) -> Vec<i64> {
    let mut sizes = sizes.to_vec();
    if let Some(size) = sizes.last_mut() {
        *size = last as i64;
    }
    sizes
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
