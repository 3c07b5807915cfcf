//! The arguments `column_scales` and `exact_rows` of a frozen matmul, which make its int8 GEMM more accurate.

use crate::cpu::weight::Balance;
use crate::error::Result;
use crate::ops::arguments::same_device;
use crate::refuse;
use crate::tensor::{Device, Element, Mat, TensorRef};

/// Both or neither are given. [`Balance`] describes them.
#[derive(Default)]
pub struct Args<'a> {
    pub column_scales: Option<TensorRef<'a>>,
    pub exact_rows: Option<TensorRef<'a>>,
}

pub(crate) fn check(op: &'static str, args: &Args<'_>, x: &Mat) -> Result<Option<Balance>> {
    let (scales, rows) = match (&args.column_scales, &args.exact_rows) {
        (None, None) => return Ok(None),
        (Some(scales), Some(rows)) => (scales, rows),
        _ => refuse!(op, "only one of column_scales and exact_rows is None"),
    };
    let scales: &[f32] = values(op, "column_scales", scales)?;
    let rows: &[i64] = values(op, "exact_rows", rows)?;

    if scales.len() != x.cols {
        refuse!(
            op,
            "column_scales has {} scales, but x has {} columns",
            scales.len(),
            x.cols
        );
    }
    if let Some(scale) = scales.iter().find(|scale| !(1e-6..=1e6).contains(*scale)) {
        refuse!(
            op,
            "column_scales has the scale {scale}; each must be from 1e-6 to 1e6"
        );
    }
    let are_rows = rows.iter().all(|row| (0..x.rows as i64).contains(row));
    if !(are_rows && rows.is_sorted_by(|first, second| first < second)) {
        refuse!(
            op,
            "exact_rows is {rows:?}; it must have ascending indexes of the {} rows of x",
            x.rows
        );
    }

    Ok(Some(Balance {
        column_scales: scales.to_vec(),
        exact_rows: rows.iter().map(|row| *row as usize).collect(),
    }))
}

fn values<'a, E: Element>(op: &'static str, name: &str, tensor: &TensorRef<'a>) -> Result<&'a [E]> {
    same_device(op, name, tensor, Device::Cpu, "the int8 GEMM")?;
    match tensor.as_slice() {
        Some(values) => Ok(values),
        None => refuse!(
            op,
            "{name} is {}; it must have contiguous, aligned values of {}",
            tensor.dtype(),
            E::DTYPE
        ),
    }
}
