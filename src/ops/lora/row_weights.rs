//! Per-row adapter weights, which scale each adapter's contribution and select the rows it applies to.
//!
//! Given W [M, K], each row of H_k is scaled by W's column k before B_k, so the adapters add the sum over k of s_k (w_k
//! H_k) B_k^T. The backward pass is dH_k = s_k w_k (dY B_k) and dB_k = s_k dY^T (w_k H_k), and the gradient of w_k is
//! the row-wise dot product of H_k and s_k dY B_k. H is saved unweighted.
//!
//! An adapter skips rows of weight 0. Adjacent adapters with the same rows form a group, which runs as a separate call
//! on only those rows. Cost is thus proportional to the active rows, and an adapter's values cannot leak into other
//! rows. A dense gate, which weights every adapter on every row, is a single group.

use crate::cpu::gemm::{load_line, mask_line};
use crate::cpu::num::{Real, Stored};
use crate::cpu::{room, vectorized};
use crate::error::{Error, Result};
use crate::host::parallel_for;
use crate::ops::arguments::{Adapters, same_device};
use crate::ops::scratch::{Scratch, copy_row, copy_rows};
use crate::philox::Dropout;
use crate::refuse;
use crate::tensor::{Device, Mat, MatMut, TensorRef, require_float, shape};
use crate::with_float;
use std::ops::Range;

/// Minimum elements that a row-copy task handles.
const GRAIN: usize = 1 << 15;

/// The validated row weights of a call.
pub struct RowWeights {
    /// [M, K], of any floating type.
    pub mat: Mat,
    /// Computed on CPU only; on CUDA the values stay on the device.
    pub(crate) groups: Vec<Group>,
}

/// Neighbouring adapters that have the same rows.
pub(crate) struct Group {
    pub adapters: Range<usize>,
    /// In ascending order.
    pub rows: Vec<usize>,
    /// [rows, adapters]; `None` where every weight is 1.
    pub weights: Option<Vec<f64>>,
}

/// Validates the weights of K `adapters` for the rows of `like`, whose last dimension is the features.
///
/// `every_row` keeps rows of weight 0, which the weights' gradient needs. With dropout, each adapter is its own group,
/// since each has a different mask.
pub(crate) fn check(
    op: &'static str,
    weights: Option<&TensorRef<'_>>,
    like: (&str, &TensorRef<'_>),
    adapters: usize,
    every_row: bool,
    dropout: &[Option<Dropout>],
) -> Result<Option<RowWeights>> {
    let Some(weights) = weights else {
        return Ok(None);
    };
    let (name, like) = like;
    require_float(op, "row_weights", weights)?;
    same_device(op, "row_weights", weights, like.device(), name)?;
    let lead = &like.sizes()[..like.sizes().len() - 1];
    if weights.sizes().split_last() != Some((&(adapters as i64), lead)) {
        refuse!(
            op,
            "row_weights is {} but must be {}: the leading sizes of {name}, and a weight for each of {adapters} adapters",
            shape(weights.sizes()),
            shape(&[lead, &[adapters as i64]].concat())
        );
    }
    let mat = weights.rows().ok_or_else(|| Error::Internal {
        op,
        what: "row_weights was not made contiguous".into(),
    })?;
    let groups = if like.device() == Device::Cpu {
        let apart = dropout.iter().any(Option::is_some);
        with_float!(mat.dtype, E => groups_of::<E>(op, mat, every_row, apart)?)
    } else {
        Vec::new()
    };
    Ok(Some(RowWeights { mat, groups }))
}

fn groups_of<E: Stored>(
    op: &'static str,
    mat: Mat,
    every_row: bool,
    apart: bool,
) -> Result<Vec<Group>> {
    // SAFETY: callers stay inside the matrix.
    let weight = |row: usize, k: usize| -> f64 { unsafe { *mat.at::<E>(row, k) }.widen() };
    let mut groups: Vec<Group> = Vec::new();
    for k in 0..mat.cols {
        let mut rows = room(op, mat.rows)?;
        for row in 0..mat.rows {
            let value = weight(row, k);
            if !value.is_finite() {
                refuse!(
                    op,
                    "row_weights of row {row} and adapter {k} is {value}; it must be finite"
                );
            }
            if every_row || value != 0.0 {
                rows.push(row);
            }
        }
        match groups.last_mut() {
            Some(group) if !apart && group.rows == rows => group.adapters.end = k + 1,
            _ => groups.push(Group {
                adapters: k..k + 1,
                rows,
                weights: None,
            }),
        }
    }
    for group in &mut groups {
        let cells = || {
            let rows = group.rows.iter();
            rows.flat_map(|&row| group.adapters.clone().map(move |k| (row, k)))
        };
        if cells().any(|(row, k)| weight(row, k) != 1.0) {
            group.weights = Some(cells().map(|(row, k)| weight(row, k)).collect());
        }
    }
    Ok(groups)
}

/// The forward operands of one group.
pub(crate) struct Forward<'a> {
    pub group: &'a Group,
    pub adapters: Adapters,
    /// The input, with dropout already applied.
    pub x: Mat,
    /// The output, accumulated in place.
    pub y: MatMut,
    /// The output for the unweighted H.
    pub h: MatMut,
}

/// The backward operands of one group.
pub(crate) struct Backward<'a> {
    pub group: &'a Group,
    pub adapters: Adapters,
    pub grad: Mat,
    /// As `Forward::x`.
    pub x: Option<Mat>,
    /// The weighted H.
    pub h: Option<Mat>,
    /// The output for the group's contribution to dX, accumulated if `onto_x`.
    pub dx: Option<MatMut>,
    pub onto_x: bool,
    pub weighing: Option<Weighing>,
}

impl RowWeights {
    /// Removes the rows at or after `end` from every group.
    pub(crate) fn keep_rows_below(&mut self, end: usize) {
        for group in &mut self.groups {
            let count = group.rows.partition_point(|&row| row < end);
            group.rows.truncate(count);
            if let Some(weights) = &mut group.weights {
                weights.truncate(count * group.adapters.len());
            }
        }
    }

    /// Calls `part` for each non-empty group. Accumulates into `y` [M, O] and writes `h` [M, R], which is zero in the
    /// rows that an adapter skips.
    pub(crate) fn forward<T: Real>(
        &self,
        op: &'static str,
        x: Mat,
        adapters: &Adapters,
        dropout: &[Option<Dropout>],
        (y, h): (MatMut, MatMut),
        part: &dyn Fn(&Forward<'_>) -> Result<()>,
    ) -> Result<()> {
        fill_zero(op, h)?;
        let columns = adapters.columns();
        for group in self.groups.iter().filter(|group| !group.rows.is_empty()) {
            let mut memory = [const { None }; 3];
            let [of_x, of_y, of_h] = &mut memory;
            let all_of_h = h.columns(columns[group.adapters.start].start, group.total_r(&columns));
            let call = Forward {
                group,
                adapters: adapters.only(group.adapters.clone()),
                x: group.input::<T>(op, x, dropout, of_x)?,
                y: group.target(op, y, of_y)?,
                h: group.target(op, all_of_h, of_h)?,
            };
            part(&call)?;
            group.write_back(op, call.h, all_of_h)?;
            group.write_back(op, call.y, y)?;
        }
        Ok(())
    }

    /// Calls `part` for each group, including empty ones, whose factor gradients are zero. The result is accumulated
    /// into `dx`; `adds` tells whether `part` can accumulate by itself.
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn backward<T: Real>(
        &self,
        op: &'static str,
        (grad, x, h): (Mat, Option<Mat>, Option<Mat>),
        adapters: &Adapters,
        dropout: &[Option<Dropout>],
        dx: Option<MatMut>,
        gradient: Option<MatMut>,
        adds: bool,
        part: &dyn Fn(Backward<'_>) -> Result<()>,
    ) -> Result<()> {
        if let Some(gradient) = gradient {
            fill_zero(op, gradient)?;
        }
        let columns = adapters.columns();
        for group in &self.groups {
            let mut memory = [const { None }; 5];
            let [of_grad, of_x, of_h, of_weighted, of_dx] = &mut memory;
            let own = adapters.only(group.adapters.clone());
            let start = columns[group.adapters.start].start;
            let h = match h {
                Some(h) => Some(group.source(op, h.columns(start, own.total_r()), of_h)?),
                None => None,
            };
            let weighing = Weighing {
                weights: group.weights.clone(),
                gradient: h.zip(gradient).map(|(h, gradient)| {
                    (
                        h,
                        gradient.columns(group.adapters.start, group.adapters.len()),
                    )
                }),
            };
            let dropout_of_x = dropout[group.adapters.start].as_ref();
            // Use a temporary if the result must be masked first, or if the matmul cannot accumulate.
            let apart = !adds || dropout_of_x.is_some();
            let own_dx = match dx {
                Some(dx) if apart => {
                    let cols = dx.mat().cols;
                    Some(
                        of_dx
                            .insert(Scratch::new(op, T::DTYPE, group.rows.len(), cols)?)
                            .mat(),
                    )
                }
                Some(dx) => Some(group.target(op, dx, of_dx)?),
                None => None,
            };
            part(Backward {
                group,
                grad: group.source(op, grad, of_grad)?,
                x: match x {
                    Some(x) => Some(group.input::<T>(op, x, dropout, of_x)?),
                    None => None,
                },
                h: match h {
                    Some(h) => Some(group.weighted(op, h, &own, of_weighted)?),
                    None => None,
                },
                adapters: own,
                dx: own_dx,
                onto_x: !apart,
                weighing: weighing.is_needed().then_some(weighing),
            })?;
            match (own_dx, dx) {
                (Some(part), Some(dx)) if apart => group.add::<T>(op, part, dropout_of_x, dx)?,
                (Some(part), Some(dx)) => group.write_back(op, part, dx)?,
                _ => {}
            }
        }
        Ok(())
    }
}

impl Group {
    fn total_r(&self, columns: &[Range<usize>]) -> usize {
        columns[self.adapters.clone()].iter().map(Range::len).sum()
    }

    /// Returns the first row if the rows are consecutive.
    fn together(&self) -> Option<usize> {
        match (self.rows.first(), self.rows.last()) {
            (Some(first), Some(last)) => (last - first + 1 == self.rows.len()).then_some(*first),
            _ => Some(0),
        }
    }

    /// Returns the group's rows for reading: a view if they are consecutive, or else a copy.
    fn source(&self, op: &'static str, mat: Mat, memory: &mut Option<Scratch>) -> Result<Mat> {
        if let Some(first) = self.together() {
            return Ok(mat.t().columns(first, self.rows.len()).t());
        }
        Ok(*self.copy(op, mat, memory)?.mat())
    }

    /// Returns the group's rows for writing. Call [`Group::write_back`] afterwards.
    fn target(
        &self,
        op: &'static str,
        mat: MatMut,
        memory: &mut Option<Scratch>,
    ) -> Result<MatMut> {
        if let Some(first) = self.together() {
            return Ok(mat.t().columns(first, self.rows.len()).t());
        }
        self.copy(op, *mat.mat(), memory)
    }

    fn copy(&self, op: &'static str, mat: Mat, memory: &mut Option<Scratch>) -> Result<MatMut> {
        let copy = memory
            .insert(Scratch::new(op, mat.dtype, self.rows.len(), mat.cols)?)
            .mat();
        copy_rows(op, copy, |i| mat.at_row(self.rows[i]))?;
        Ok(copy)
    }

    /// Scatters the rows back if [`Group::target`] made a copy.
    fn write_back(&self, op: &'static str, part: MatMut, mat: MatMut) -> Result<()> {
        if self.together().is_some() {
            return Ok(());
        }
        self.each_row(op, mat.mat().cols, |i, row| {
            with_float!(mat.mat().dtype, E => copy_row::<E>(mat, row, part.mat().at_row(i)));
        })
    }

    /// Calls `body` in parallel with each of the group's rows and its index in the group.
    fn each_row(
        &self,
        op: &'static str,
        cols: usize,
        body: impl Fn(usize, usize) + Sync,
    ) -> Result<()> {
        parallel_for(op, self.rows.len(), GRAIN / (cols + 1) + 1, &|range| {
            for i in range {
                body(i, self.rows[i]);
            }
        })
    }

    /// Returns the group's rows of X, with the dropout mask of its single adapter applied, if any.
    fn input<T: Real>(
        &self,
        op: &'static str,
        x: Mat,
        dropout: &[Option<Dropout>],
        memory: &mut Option<Scratch>,
    ) -> Result<Mat> {
        let Some(dropout) = &dropout[self.adapters.start] else {
            return self.source(op, x, memory);
        };
        let copy = memory
            .insert(Scratch::new(op, T::DTYPE, self.rows.len(), x.cols)?)
            .mat();
        self.each_row(op, x.cols, |i, row| {
            let line = line_of::<T>(copy, i);
            vectorized(
                #[inline(always)]
                || {
                    load_line(&x, row, 0, 1.0, line);
                    mask_line(dropout, row, 0, line);
                },
            );
        })?;
        Ok(*copy.mat())
    }

    /// `to[row] += mask(part[i])`, `part` being of the compute type.
    fn add<T: Real>(
        &self,
        op: &'static str,
        part: MatMut,
        dropout: Option<&Dropout>,
        to: MatMut,
    ) -> Result<()> {
        self.each_row(op, to.mat().cols, |i, row| {
            let line = line_of::<T>(part, i);
            if let Some(dropout) = dropout {
                mask_line(dropout, row, 0, line);
            }
            with_float!(to.mat().dtype, E => for (column, value) in line.iter().enumerate() {
                let cell = to.at::<E>(row, column);
                // SAFETY: in bounds, in a row that only this task accesses.
                unsafe { *cell = E::narrow((*cell).widen::<T>() + *value) };
            });
        })
    }

    /// `h`, the group's rows, times the weights: a copy, or `h` itself where they are 1.
    pub(crate) fn weighted(
        &self,
        op: &'static str,
        h: Mat,
        adapters: &Adapters,
        memory: &mut Option<Scratch>,
    ) -> Result<Mat> {
        let Some(weights) = &self.weights else {
            return Ok(h);
        };
        let out = memory
            .insert(Scratch::new(op, h.dtype, h.rows, h.cols)?)
            .mat();
        let columns = adapters.columns();
        with_float!(h.dtype, E => for (row, weights) in weights.chunks_exact(columns.len()).enumerate() {
            for (columns, weight) in columns.iter().zip(weights) {
                for column in columns.clone() {
                    // SAFETY: inside both matrices; `out` is this call's own.
                    unsafe {
                        let value: f64 = (*h.at::<E>(row, column)).widen();
                        *out.at::<E>(row, column) = E::narrow(value * *weight);
                    }
                }
            }
        });
        Ok(*out.mat())
    }
}

/// Row `i` of a matrix of the compute type whose rows are contiguous.
fn line_of<'a, T: Real>(mat: MatMut, i: usize) -> &'a mut [T] {
    let cols = mat.mat().cols;
    if cols == 0 {
        return &mut [];
    }
    // SAFETY: a row of a `Scratch` that outlives the task, which has exclusive access to it.
    unsafe { std::slice::from_raw_parts_mut(mat.at::<T>(i, 0), cols) }
}

pub(crate) fn fill_zero(op: &'static str, mat: MatMut) -> Result<()> {
    let (rows, cols) = (mat.mat().rows, mat.mat().cols);
    parallel_for(op, rows, GRAIN / (cols + 1) + 1, &|range| {
        with_float!(mat.mat().dtype, E => for row in range.clone() {
            for column in 0..cols {
                // SAFETY: in bounds, in a row that only this task accesses.
                unsafe { *mat.at::<E>(row, column) = E::narrow(0.0f32) };
            }
        });
    })
}

/// Applies a group's weights to its rows of H or dH.
pub(crate) struct Weighing {
    /// [rows, adapters]; `None` where all are 1.
    pub weights: Option<Vec<f64>>,
    /// For dH: the unweighted H, and the output for the weights' gradient [rows, adapters].
    pub gradient: Option<(Mat, MatMut)>,
}

impl Weighing {
    fn is_needed(&self) -> bool {
        self.weights.is_some() || self.gradient.is_some()
    }

    /// Scales `ranks` [rows, R], the group's rows from `first`, by their weights. If requested, computes the weights'
    /// gradient first.
    pub(crate) fn apply<T: Real>(&self, ranks: MatMut, first: usize, columns: &[Range<usize>]) {
        let count = columns.len();
        for i in 0..ranks.mat().rows {
            let (line, row) = (line_of::<T>(ranks, i), first + i);
            for (k, columns) in columns.iter().enumerate() {
                let own = &mut line[columns.clone()];
                if let Some((h, gradient)) = &self.gradient {
                    let mut sum = T::default();
                    for (value, column) in own.iter().zip(columns.clone()) {
                        // SAFETY: inside H, whose columns are those of dH.
                        with_float!(h.dtype, E => sum = sum + *value * unsafe { *h.at::<E>(row, column) }.widen());
                    }
                    // SAFETY: in bounds, in a row that only this task accesses.
                    with_float!(gradient.mat().dtype, E => unsafe { *gradient.at::<E>(row, k) = E::narrow(sum) });
                }
                if let Some(weights) = &self.weights {
                    let weight = T::from_f64(weights[row * count + k]);
                    own.iter_mut().for_each(|value| *value = *value * weight);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::Owned;

    fn groups(
        weights: &[f64],
        adapters: usize,
        every_row: bool,
    ) -> Vec<(Range<usize>, Vec<usize>)> {
        let weights = Owned::<f32>::new(&[weights.len() / adapters, adapters], |i| weights[i]);
        let mat = weights.view().rows().unwrap();
        let groups = groups_of::<f32>("test", mat, every_row, false).unwrap();
        groups.into_iter().map(|g| (g.adapters, g.rows)).collect()
    }

    #[test]
    fn neighbours_with_the_same_rows_are_one_group() {
        let by_name = [1.0, 0.0, 0.0, 0.0, 0.0, 1.0, 1.0, 0.0, 0.0];
        let wanted = vec![(0..1, vec![0, 2]), (1..2, vec![]), (2..3, vec![1])];
        assert_eq!(groups(&by_name, 3, false), wanted);
        assert_eq!(groups(&by_name, 3, true), vec![(0..3, vec![0, 1, 2])]);
        let gate = [0.5, 2.0, 0.0, 0.0, 1.0, -1.0];
        assert_eq!(groups(&gate, 2, false), vec![(0..2, vec![0, 2])]);
    }
}
