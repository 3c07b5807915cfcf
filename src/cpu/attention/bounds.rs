//! Bounds the error of 16 bits from the queries, keys and values of a head, and so decides how that head is computed.
//!
//! A token is rounded relative to its norm, however little of that norm the softmax sees. That has two effects:
//!
//! - The error of a score is proportional to `scale |q| |k|`. It is also the relative error of the probability.
//! - The gradients of a query's scores sum to zero. So an offset that all keys or all values share cancels in the backward pass,
//!   but its rounding errors do not.
//!
//! Subtracting the mean key changes no probability, and often removes both. Both passes decide alike, from the same operands.

use super::operands::{load_centered, prefetch_later_token};
use super::{Attention, KvHead};
use crate::cpu::matrix::{Matrix, dot};
use crate::cpu::rows::{Rows, with_element};
use crate::cpu::simd::{Isa, Simd, with_simd};
use crate::error::Result;
use crate::host::parallel_tasks;
use std::ops::Range;
use std::sync::OnceLock;

/// The largest `scale |q| |k|`. In int16, the error of such a score has a standard deviation of 0.003.
const MAX_PRODUCT: f64 = 256.0;
/// The largest norm of the mean token, relative to the mean norm. The offset is then 8 times the rest of a token.
const MAX_OFFSET: f64 = 0.992;
/// Sums of squares in which none has overflowed, and none that matters has underflowed.
pub(super) const ORDINARY_SQUARES: Range<f32> = 1e-25..1e35;

/// Returns the heads that are within the bounds, and the others. With `may_center`, the first may have centered keys.
pub(super) fn divide_heads(
    isa: Isa,
    attention: &Attention<'_>,
    may_center: bool,
) -> Result<[Vec<KvHead>; 2]> {
    let accepted = Vec::from_fn(attention.kv_heads(), |_| OnceLock::new());
    let judge = |_: &mut (), index: usize| {
        if let Some(head) = accept(isa, attention, index, may_center)? {
            accepted[index].get_or_init(|| head);
        }
        Ok(())
    };
    parallel_tasks(attention.op, accepted.len(), || Ok(()), judge)?;

    let [mut within, mut beyond] = [Vec::new(), Vec::new()];
    for (index, head) in accepted.into_iter().enumerate() {
        match head.into_inner() {
            Some(head) => within.push(head),
            None => beyond.push(KvHead {
                is_sensitive: true,
                ..KvHead::new(index)
            }),
        }
    }
    Ok([within, beyond])
}

fn accept(
    isa: Isa,
    attention: &Attention<'_>,
    index: usize,
    may_center: bool,
) -> Result<Option<KvHead>> {
    let survey = |from, heads, center| Survey::new(isa, attention.op, from, heads, center);
    let group = attention.q.sizes()[1] / attention.kv_heads();
    let keys = survey(&attention.k, index..index + 1, None)?;
    let values = survey(&attention.v, index..index + 1, None)?;
    if !keys.is_finite() || !values.is_finite() || values.has_offset() {
        return Ok(None);
    }

    let of_queries = largest_norm(isa, attention, index * group..(index + 1) * group)?;
    let factor = f64::from(attention.scale.abs()) * of_queries;
    if factor * keys.largest_norm <= MAX_PRODUCT && !keys.has_offset() {
        return Ok(Some(KvHead::new(index)));
    }
    // A sink's score would not move with the others.
    if !may_center || attention.has_sinks {
        return Ok(None);
    }

    let centered = survey(&attention.k, index..index + 1, Some(keys.mean.row(0)))?;
    let is_bounded = centered.is_finite() && factor * centered.largest_norm <= MAX_PRODUCT;
    Ok(is_bounded.then_some(KvHead {
        center: Some(keys.mean),
        ..KvHead::new(index)
    }))
}

/// The largest norm of these heads' queries, in a fraction of the time of a [`Survey`].
fn largest_norm(isa: Isa, attention: &Attention<'_>, heads: Range<usize>) -> Result<f64> {
    let (q, mut largest) = (&attention.q, 0.0f32);
    with_element!(q.dtype(), E => with_simd!(isa, simd => for token in 0..q.sizes()[0] {
        for head in heads.clone() {
            prefetch_later_token(q, [token, head]);
            let row = q.get::<E>([token, head]);
            let squares = simd.sum(row.len(), #[inline(always)] |at| simd.load(&row[at]) * simd.load(&row[at]));
            largest = largest.max(squares);
        }
    }));
    match ORDINARY_SQUARES.contains(&largest) {
        true => Ok(f64::from(largest.sqrt())),
        false => Ok(Survey::new(isa, attention.op, q, heads, None)?.largest_norm),
    }
}

/// The mean and the norms of the tokens of some heads.
struct Survey {
    /// [1, head_dim]
    mean: Matrix,
    norm_of_mean: f64,
    mean_norm: f64,
    largest_norm: f64,
}

impl Survey {
    /// `center` is subtracted from each token first.
    fn new(
        isa: Isa,
        op: &'static str,
        from: &Rows<'_, 2>,
        heads: Range<usize>,
        center: Option<&[f32]>,
    ) -> Result<Self> {
        let ([tokens, _], width) = (from.sizes(), from.width());
        let share = ((tokens * heads.len()) as f32).recip();
        let mut row = Matrix::new(op, 1, width)?;
        let mut mean = Matrix::new(op, 1, width)?;
        let (mut total, mut largest, mut of_mean) = (0.0, 0.0f64, 0.0);

        with_simd!(isa, simd => {
            let (row, mean) = (row.row_mut(0), mean.row_mut(0));
            for token in 0..tokens {
                for head in heads.clone() {
                    prefetch_later_token(from, [token, head]);
                    load_centered(simd, from, [token, head], center, row);
                    let norm = norm_of(simd, row, width);
                    total += norm;
                    largest = largest.max(norm);
                    for at in simd.offsets(width) {
                        let sum = simd.load(&row[at..]).mul_add(simd.splat(share), simd.load(&mean[at..]));
                        sum.store(&mut mean[at..]);
                    }
                }
            }
            of_mean = norm_of(simd, mean, width);
        });

        Ok(Survey {
            mean,
            norm_of_mean: of_mean,
            mean_norm: total * f64::from(share),
            largest_norm: largest,
        })
    }

    fn is_finite(&self) -> bool {
        self.mean_norm.is_finite()
    }

    fn has_offset(&self) -> bool {
        self.norm_of_mean > MAX_OFFSET * self.mean_norm
    }
}

/// The Euclidean norm of a padded row. It is finite only if all values are.
#[inline(always)]
fn norm_of<S: Simd>(simd: S, values: &[f32], width: usize) -> f64 {
    let squares = dot(simd, values, values, width.next_multiple_of(S::WIDTH));
    match ORDINARY_SQUARES.contains(&squares) {
        true => f64::from(squares.sqrt()),
        false => norm_in_float64(&values[..width]),
    }
}

#[cold]
pub(super) fn norm_in_float64(values: &[f32]) -> f64 {
    let squares: f64 = values.iter().map(|value| f64::from(*value).powi(2)).sum();
    squares.sqrt()
}
