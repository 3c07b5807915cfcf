//! `sideband_accumulate_`: adds w g to S for every parameter of an adapter and updates the trigger's scalars.
//!
//! `stats` `[8]` float64 holds m (snapshots), n (sum of weights), n2 (sum of squared weights), Q (sum of w ||g||^2),
//! the count of non-finite snapshots, and three reserved fields. A non-finite snapshot only increments that count.

use crate::cpu::convert::widen_array;
use crate::cpu::num::Stored;
use crate::cpu::simd::{Isa, Simd as _, with_simd};
use crate::cpu::{partial_sums, prefetch};
use crate::error::{Error, Result};
use crate::host::Pieces;
use crate::ops::arguments::{same_device, same_shape, unsupported};
use crate::refuse;
use crate::tensor::{DType, Device, TensorMut, TensorRef, require_float, shape};
use crate::with_float;
use std::sync::atomic::Ordering;

pub const OP: &str = "sideband_accumulate_";

/// Values that are processed at once. So many independent sums hide the latency of an addition.
const LANES: usize = 32;
/// Bytes by which the sum of squares prefetches. The hardware prefetcher alone stalls at each new page.
const AHEAD: usize = 8192;

/// Indices of the fields of `stats`.
pub mod field {
    pub const SNAPSHOTS: usize = 0;
    pub const WEIGHT: usize = 1;
    pub const WEIGHT_SQUARED: usize = 2;
    pub const NORM_SQUARED: usize = 3;
    pub const NON_FINITE: usize = 4;
    pub const COUNT: usize = 8;
}

/// Checks the lists S and g and the scalars that go with them.
pub fn check(
    op: &'static str,
    sum: &[TensorRef<'_>],
    stats: &TensorRef<'_>,
    grad: Option<&[TensorRef<'_>]>,
) -> Result<()> {
    check_stats(op, stats)?;
    if let Some(grad) = grad
        && grad.len() != sum.len()
    {
        refuse!(
            op,
            "sum has {} tensors but grad has {}",
            sum.len(),
            grad.len()
        );
    }
    if sum.is_empty() {
        refuse!(op, "sum is an empty list");
    }
    for (k, s) in sum.iter().enumerate() {
        if s.dtype() != DType::F32 || !s.is_contiguous() {
            refuse!(
                op,
                "sum[{k}] is {} with strides {:?}; it must be a contiguous float32 tensor",
                s.dtype(),
                s.strides()
            );
        }
        let (sum_k, grad_k) = (format_args!("sum[{k}]"), format_args!("grad[{k}]"));
        same_device(op, sum_k, s, stats.device(), "stats")?;
        let Some(g) = grad.map(|grad| &grad[k]) else {
            continue;
        };
        require_float(op, grad_k, g)?;
        same_device(op, grad_k, g, stats.device(), "stats")?;
        same_shape(op, sum_k, s, g, grad_k)?;
    }
    Ok(())
}

pub(crate) fn check_stats(op: &'static str, stats: &TensorRef<'_>) -> Result<()> {
    if stats.dtype() != DType::F64
        || stats.sizes() != [field::COUNT as i64]
        || !stats.is_contiguous()
    {
        refuse!(
            op,
            "stats is {} of {}; it must be a contiguous float64 tensor [{}]",
            stats.dtype(),
            shape(stats.sizes()),
            field::COUNT
        );
    }
    Ok(())
}

pub fn check_weight(weight: f64) -> Result<()> {
    if weight.is_finite() && weight > 0.0 {
        return Ok(());
    }
    refuse!(
        OP,
        "weight is {weight}; it must be finite and greater than 0"
    );
}

/// Adds the snapshot `grad`, whose tensors are contiguous, to `sum` and `stats`.
pub fn run(
    sum: &mut [TensorMut<'_>],
    stats: &mut TensorMut<'_>,
    grad: &[TensorRef<'_>],
    weight: f64,
) -> Result<()> {
    check_weight(weight)?;
    if stats.view().device() != Device::Cpu {
        return Err(unsupported(OP, stats.view().device()));
    }
    // Two passes over g: whether the snapshot is finite must be known before S changes.
    let norm_squared = sum_of_squares(OP, grad)?;
    let stats = stats
        .as_mut_slice::<f64>()
        .ok_or_else(|| internal("stats"))?;
    if !norm_squared.is_finite() {
        stats[field::NON_FINITE] += 1.0;
        return Ok(());
    }
    let mut targets = Vec::with_capacity(sum.len());
    for tensor in sum.iter_mut() {
        let slice = tensor
            .as_mut_slice::<f32>()
            .ok_or_else(|| internal("sum"))?;
        targets.push((slice.as_mut_ptr() as usize, slice.len()));
    }
    let work = Pieces::new(targets.iter().map(|(_, length)| *length));
    let weight_f32 = weight as f32;
    work.each(OP, &|_, tensor, span| {
        let (base, _) = targets[tensor];
        // SAFETY: pieces are disjoint ranges inside the tensor, each written by one task.
        let target = unsafe {
            std::slice::from_raw_parts_mut((base as *mut f32).add(span.start), span.len())
        };
        with_float!(grad[tensor].dtype(), E => {
            if let Some(g) = grad[tensor].as_slice::<E>() {
                add_scaled(target, &g[span.clone()], weight_f32);
            }
        });
    })?;
    stats[field::SNAPSHOTS] += 1.0;
    stats[field::WEIGHT] += weight;
    stats[field::WEIGHT_SQUARED] += weight * weight;
    stats[field::NORM_SQUARED] += weight * norm_squared;
    Ok(())
}

fn internal(name: &str) -> Error {
    Error::Internal {
        op: OP,
        what: format!("{name} changed after it was checked"),
    }
}

fn add_scaled<E: Stored>(target: &mut [f32], source: &[E], weight: f32) {
    let (sums, last_sums) = target.as_chunks_mut::<LANES>();
    let (groups, last_values) = source.as_chunks::<LANES>();
    with_simd!(Isa::fastest(), simd => {
        for (sums, group) in sums.iter_mut().zip(groups) {
            let values: [f32; LANES] = widen_array(simd, group);
            for start in simd.offsets(LANES) {
                let sum = simd.load(&sums[start..]) + simd.load(&values[start..]) * weight;
                sum.store(&mut sums[start..]);
            }
        }
    });
    for (sum, value) in last_sums.iter_mut().zip(last_values) {
        *sum += weight * value.widen::<f32>();
    }
}

/// Returns the sum of squares of contiguous tensors, each value first rounded to float32 as in S. Accumulates in
/// float64, in an order independent of the thread count. The result is finite if and only if every value is.
pub(crate) fn sum_of_squares(op: &'static str, tensors: &[TensorRef<'_>]) -> Result<f64> {
    let work = Pieces::new(tensors.iter().map(TensorRef::numel));
    let partial = partial_sums(op, work.count())?;
    work.each(op, &|piece, tensor, span| {
        let tensor = &tensors[tensor];
        let sum = with_float!(tensor.dtype(), E => {
            tensor.as_slice::<E>().map_or(f64::NAN, |values| squares(&values[span.clone()]))
        });
        partial[piece].store(sum.to_bits(), Ordering::Relaxed);
    })?;
    Ok(partial
        .iter()
        .map(|bits| f64::from_bits(bits.load(Ordering::Relaxed)))
        .sum())
}

fn squares<E: Stored>(values: &[E]) -> f64 {
    let (groups, rest) = values.as_chunks::<LANES>();
    let mut totals = [0.0f64; LANES];
    with_simd!(Isa::fastest(), simd => {
        let mut sums = [0.0f64; LANES];
        for group in groups {
            for line in (0..size_of_val(group)).step_by(64) {
                prefetch(group.as_ptr().cast::<u8>().wrapping_add(AHEAD + line));
            }
            let values: [f32; LANES] = widen_array(simd, group);
            for lane in 0..LANES {
                sums[lane] += square(values[lane]);
            }
        }
        totals = sums;
    });

    let rest = rest.iter().map(|value| square(value.widen()));
    totals.into_iter().chain(rest).sum()
}

#[inline(always)]
fn square(value: f32) -> f64 {
    f64::from(value) * f64::from(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{Owned, noise};

    #[test]
    fn non_finite_snapshot_only_increments_its_count() {
        let (mut s1, mut s2) = (
            Owned::<f32>::new(&[70_000], |_| 1.0),
            Owned::<f32>::new(&[3], |_| 2.0),
        );
        let mut stats = Owned::<f64>::new(&[8], |_| 0.0);
        let mut g1 = Owned::<half::bf16>::new(&[70_000], noise(1));
        let g2 = Owned::<f64>::new(&[3], noise(2));
        g1.data[69_999] = half::bf16::INFINITY;
        let mut sums = [s1.view_mut(), s2.view_mut()];
        run(
            &mut sums,
            &mut stats.view_mut(),
            &[g1.view(), g2.view()],
            2.0,
        )
        .unwrap();
        assert_eq!(stats.data, [0.0, 0.0, 0.0, 0.0, 1.0, 0.0, 0.0, 0.0]);
        assert!(s1.data.iter().all(|v| *v == 1.0));
        g1.data[69_999] = half::bf16::ONE;
        let mut sums = [s1.view_mut(), s2.view_mut()];
        run(
            &mut sums,
            &mut stats.view_mut(),
            &[g1.view(), g2.view()],
            2.0,
        )
        .unwrap();
        let q: f64 = 2.0
            * (g1.data.iter().map(|v| v.to_f64().powi(2)).sum::<f64>()
                + g2.data
                    .iter()
                    .map(|v| f64::from(*v as f32).powi(2))
                    .sum::<f64>());
        assert_eq!(stats.data[..3], [1.0, 2.0, 4.0]);
        assert!((stats.data[3] - q).abs() < 1e-12 * q);
        assert_eq!(s2.data[1], 2.0 + 2.0 * g2.data[1] as f32);
        assert_eq!(s1.data[5], 1.0 + 2.0 * g1.data[5].to_f32());
    }

    #[test]
    fn large_finite_values_are_finite() {
        let values = Owned::<f32>::new(&[1000], |_| 3e38);
        assert!(sum_of_squares(OP, &[values.view()]).unwrap().is_finite());
    }

    #[test]
    fn rejects_invalid_weights_and_shapes() {
        assert!(
            check_weight(0.0)
                .unwrap_err()
                .to_string()
                .contains("weight is 0")
        );
        assert!(check_weight(f64::NAN).is_err());
        let (s, g) = (
            Owned::<f32>::new(&[4], noise(1)),
            Owned::<f32>::new(&[5], noise(1)),
        );
        let stats = Owned::<f64>::new(&[8], |_| 0.0);
        let text = check(OP, &[s.view()], &stats.view(), Some(&[g.view()]))
            .unwrap_err()
            .to_string();
        assert!(text.contains("sum[0] is [4] but grad[0] is [5]"), "{text}");
        assert!(check(OP, &[], &stats.view(), Some(&[])).is_err());
        assert!(
            check(OP, &[s.view()], &s.view(), None)
                .unwrap_err()
                .to_string()
                .contains("stats is float32")
        );
    }
}
