//! Bfloat16 operands as matrices of 32-bit words, each of which holds two values that are neighbors along k.

use super::{Parts, Plain, Product};
use crate::tensor::{DType, Mat};
use half::bf16;

/// The operands of a product whose k is half as long.
pub(super) struct Pairs {
    pub left: Plain,
    pub right: Parts,
    /// The factor of R. Scaling R would round it again, so it applies to the sums.
    pub scale: f32,
    /// The parts of R that had to be copied.
    _copies: Vec<Vec<u32>>,
}

impl Pairs {
    /// Needs bfloat16 operands without dropout, contiguous rows of L, one factor, and an even k in every part.
    pub fn of(product: &Product<'_>) -> Option<Self> {
        let Product { left, right, .. } = *product;
        if left.dropout.is_some() || right.dropout.is_some() {
            return None;
        }
        let left = Plain::new(along_rows(left.mat)?);
        let scale = right.parts.first()?.scale;

        let mut copies = Vec::new();
        let mut parts = Vec::new();
        for part in &right.parts {
            if part.scale != scale {
                return None;
            }
            let in_place = along_rows(part.mat.t()).map(Mat::t);
            parts.push((
                in_place.or_else(|| interleaved(part.mat, &mut copies))?,
                1.0,
            ));
        }
        Some(Pairs {
            left,
            right: Parts::stacked(right.axis, parts),
            scale: scale as f32,
            _copies: copies,
        })
    }
}

/// Views the neighbors in contiguous rows as words.
fn along_rows(mat: Mat) -> Option<Mat> {
    let is_even = mat.cols.is_multiple_of(2) && mat.rs % 2 == 0;
    if mat.dtype != DType::BF16 || mat.cs != 1 || !is_even {
        return None;
    }
    // SAFETY: the words cover the same bytes, and an operand of the GEMM may be unaligned.
    Some(unsafe {
        Mat::from_raw(
            mat.data().cast::<f32>(),
            mat.rows,
            mat.cols / 2,
            mat.rs / 2,
            1,
        )
    })
}

/// Joins each two contiguous rows into one row of words, in a new entry of `copies`.
fn interleaved(mat: Mat, copies: &mut Vec<Vec<u32>>) -> Option<Mat> {
    if mat.dtype != DType::BF16 || mat.cs != 1 || !mat.rows.is_multiple_of(2) || mat.cols == 0 {
        return None;
    }

    let mut words = Vec::new();
    words.try_reserve_exact(mat.rows / 2 * mat.cols).ok()?;
    for row in (0..mat.rows).step_by(2) {
        // SAFETY: both rows are inside the matrix, and contiguous.
        let [first, second] =
            [row, row + 1].map(|row| unsafe { mat.run::<bf16>(row, 0, mat.cols) });
        let pairs = first.iter().zip(second);
        words.extend(pairs.map(|(low, high)| {
            u32::from(low.get().to_bits()) | u32::from(high.get().to_bits()) << 16
        }));
    }

    // SAFETY: `words` has this shape, and moving it into `copies` does not move its elements.
    let view = unsafe {
        Mat::from_raw(
            words.as_ptr().cast::<f32>(),
            mat.rows / 2,
            mat.cols,
            mat.cols as isize,
            1,
        )
    };
    copies.push(words);
    Some(view)
}
