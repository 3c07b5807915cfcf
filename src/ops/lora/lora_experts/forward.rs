//! The forward pass on the CPU.

use super::{COLUMNS, Call, FACTOR_COLUMNS, Gathered, OP, Scratch, Task, rows_of, zero_row};
use crate::cpu::gemm::{Axis, GRAIN, Out, Parts, Plain, Shared, gemm};
use crate::cpu::grouped::{Dots, Pitched, Spread, padded, spread_few, store};
use crate::cpu::num::Real;
use crate::cpu::zeros;
use crate::error::Result;
use crate::host::{parallel_for, parallel_tasks};
use crate::ops::lora::row_weights::Weighing;
use crate::ops::scratch::copy_rows;
use crate::tensor::{Mat, MatMut};
use crate::with_float;
use std::ops::Range;

/// For a group with at most this many rows, B is read in place instead of being packed.
const FEW: usize = 16;
/// Rows per expert from which packing its factors for the GEMM pays.
const MANY: usize = 12;
/// The most rows of a task for the GEMM, which packs the factors for each task.
const GEMM_ROWS: usize = 192;

impl Call {
    pub(super) fn forward<T: Real>(&self, y: MatMut, h: MatMut) -> Result<()> {
        let (base, x) = (self.given(self.base, "base")?, self.given(self.x, "x")?);
        if let Some(weights) = &self.row_weights {
            copy_rows(OP, y, |row| base.at_row(row))?;
            return weights.forward::<T>(OP, x, &self.adapters, &self.dropout, (y, h), &|part| {
                let call = Call {
                    base: Some(*part.y.mat()),
                    x: Some(part.x),
                    weighing: part.group.weights.clone().map(|weights| Weighing {
                        weights: Some(weights),
                        gradient: None,
                    }),
                    ..self.part(part.group)
                };
                call.forward::<T>(part.y, part.h)
            });
        }
        for (experts, tasks) in self.groups()? {
            let rows: usize = tasks.iter().map(|task| task.rows.len()).sum();
            if rows <= FEW && self.b.iter().all(|b| b.first.cs != 1) {
                self.forward_few::<T>(base, x, &experts, &tasks, y, h)?;
                continue;
            }
            let is_plain = self.weighing.is_none() && self.dropout.iter().all(Option::is_none);
            if is_plain && rows >= MANY * experts.len() {
                self.forward_many::<T>(base, x, &experts, y, h)?;
                continue;
            }
            let factors = self.gathered::<T>(&experts, true, true)?;
            parallel_for(OP, tasks.len(), self.grain(&tasks), &|range| {
                let mut scratch = Scratch::default();
                for task in &tasks[range] {
                    self.forward_rows(base, x, &factors, task, y, h, &mut scratch);
                }
            })?;
        }
        let rest = self.unrouted()?;
        let grain = (GRAIN / 8 / (self.out_features + 1)).max(1);
        parallel_for(OP, rest.len(), grain, &|range| {
            for row in range.map(|i| rest.start + i) {
                copy_row(&base, &y, row, 0..self.out_features);
                zero_row(&h, row);
            }
        })
    }

    /// Runs the forward pass for a group with few rows, in a single sweep over B for all its experts.
    fn forward_few<T: Real>(
        &self,
        base: Mat,
        x: Mat,
        experts: &[usize],
        tasks: &[Task],
        y: MatMut,
        h: MatMut,
    ) -> Result<()> {
        let factors = self.gathered::<T>(experts, true, false)?;
        let r = self.adapters.total_r();
        // Neighbouring experts have neighbouring rows.
        let first_row = tasks.first().map_or(0, |task| task.rows.start);
        let of_rows = |task: &Task| vec![experts[task.member]; task.rows.len()];
        let expert_of: Vec<usize> = tasks.iter().flat_map(of_rows).collect();
        let mut ranks = zeros::<T>(OP, expert_of.len() * r)?;
        let shared = Shared(ranks.as_mut_ptr());
        parallel_for(OP, tasks.len(), self.grain(tasks), &|range| {
            let mut staged = Vec::new();
            for task in &tasks[range] {
                let (start, len) = ((task.rows.start - first_row) * r, task.rows.len() * r);
                // SAFETY: this task has exclusive access to these rows of H.
                let own = unsafe { std::slice::from_raw_parts_mut(shared.get().add(start), len) };
                self.ranks_of(x, &factors, task, h, own, &mut staged);
            }
        })?;
        let columns = self.adapters.columns();
        let grain = (GRAIN / 4 / (FACTOR_COLUMNS * (ranks.len() + 1))).max(1);
        let blocks = self.out_features.div_ceil(FACTOR_COLUMNS);
        parallel_for(OP, blocks, grain, &|blocks| {
            let mut sums = Vec::new();
            for first in blocks.map(|block| block * FACTOR_COLUMNS) {
                let features = first..(first + FACTOR_COLUMNS).min(self.out_features);
                let width = features.len();
                sums.clear();
                sums.resize(expert_of.len() * width, T::default());
                for ((b, ranks_of_k), s) in self.b.iter().zip(&columns).zip(&self.adapters.scaling)
                {
                    let h = Pitched {
                        data: ranks.as_ptr().wrapping_add(ranks_of_k.start),
                        ld: r as isize,
                    };
                    // SAFETY: each row has r_k elements in `h` and `width` in `sums`.
                    unsafe { spread_few(b, &expert_of, features.clone(), *s, h, &mut sums) };
                }
                store(&y, Some(&base), first_row, first, width, &mut sums);
            }
        })
    }

    /// Runs the forward pass for a group whose experts have many rows, with the GEMM of a dense layer.
    fn forward_many<T: Real>(
        &self,
        base: Mat,
        x: Mat,
        experts: &[usize],
        y: MatMut,
        h: MatMut,
    ) -> Result<()> {
        let bounds = self.bounds()?;
        let mut tasks = Vec::new();
        for (member, &expert) in experts.iter().enumerate() {
            let (first, count) = (bounds[expert], bounds[expert + 1] - bounds[expert]);
            let parts = count.div_ceil(GEMM_ROWS);
            tasks.extend((0..parts).map(|part| Task {
                member,
                rows: first + part * count / parts..first + (part + 1) * count / parts,
            }));
        }

        // In PEFT's layout of B, the experts are the innermost dimension, so all of them are gathered in one pass.
        let is_interleaved = self.b.iter().any(|b| b.first.rs != 1 && b.first.cs != 1);
        let factors = self.gathered::<T>(experts, false, is_interleaved)?;

        parallel_tasks(
            OP,
            tasks.len(),
            || Ok(()),
            |(), index| {
                let Task { member, ref rows } = tasks[index];
                let expert = experts[member];
                let (y_rows, h_rows) = (y.row_range(rows.clone()), h.row_range(rows.clone()));

                let a = Parts::stacked(
                    Axis::Columns,
                    self.a.iter().map(|a| (a.at(expert).t(), 1.0)),
                );
                gemm::<T>(
                    OP,
                    &Plain::new(x.row_range(rows.clone())),
                    &a,
                    &Out::one(h_rows, false),
                )?;

                let b = if is_interleaved {
                    let Pitched { data, ld } = factors.b[member];
                    // SAFETY: `factors` holds the scaled B of this expert as [R, O].
                    Parts::one(
                        unsafe { Mat::from_raw(data, h.mat().cols, self.out_features, ld, 1) },
                        1.0,
                    )
                } else {
                    let scaling = self.adapters.scaling.iter().copied();
                    Parts::stacked(Axis::Rows, self.b.iter().map(|b| b.at(expert)).zip(scaling))
                };
                for row in rows.clone() {
                    copy_row(&base, &y, row, 0..self.out_features);
                }
                gemm::<T>(OP, &Plain::new(*h_rows.mat()), &b, &Out::one(y_rows, true))
            },
        )
    }

    /// Computes a task's rows of H into `h`, and their weighted copy into the zero-initialized `ranks`.
    fn ranks_of<T: Real>(
        &self,
        x: Mat,
        factors: &Gathered<T>,
        task: &Task,
        h: MatMut,
        ranks: &mut [T],
        staged: &mut Vec<T>,
    ) {
        let r = self.adapters.total_r();
        let mut lines = None;
        for (k, columns) in self.adapters.columns().into_iter().enumerate() {
            let dropout = self.dropout[k].as_ref();
            if lines.is_none() || dropout.is_some() {
                lines = Some(rows_of(&x, task.rows.clone(), dropout, staged));
            }
            let Some(x) = lines else { continue };
            // SAFETY: m rows of x and r_k of A with I features, padded; `ranks` has m rows of R.
            unsafe {
                Dots {
                    x,
                    rows: task.rows.len(),
                    f: factors.a[task.member][k],
                    columns: columns.len(),
                    n: padded::<T>(self.in_features),
                    c: ranks.as_mut_ptr().add(columns.start),
                    ldc: r,
                }
                .run();
            }
        }
        store(&h, None, task.rows.start, 0, r, ranks);
        self.weigh(ranks.as_mut_ptr(), &task.rows);
    }

    #[allow(clippy::too_many_arguments)]
    fn forward_rows<T: Real>(
        &self,
        base: Mat,
        x: Mat,
        factors: &Gathered<T>,
        task: &Task,
        y: MatMut,
        h: MatMut,
        scratch: &mut Scratch<T>,
    ) {
        let (rows, m) = (task.rows.clone(), task.rows.len());
        let r = self.adapters.total_r();
        let Scratch {
            staged,
            ranks,
            results,
        } = scratch;
        ranks.clear();
        ranks.resize(m * r, T::default());
        self.ranks_of(x, factors, task, h, ranks, staged);
        let direct = y.mat().dtype == T::DTYPE;
        for first in (0..self.out_features).step_by(COLUMNS) {
            let columns = first..(first + COLUMNS).min(self.out_features);
            let width = columns.len();
            let (c, ldc, source) = if direct {
                let c = y.at::<T>(rows.start, first);
                (
                    c,
                    y.mat().rs,
                    Some(source_of(&base, &y, rows.clone(), columns)),
                )
            } else {
                results.resize(m * width, T::default());
                (results.as_mut_ptr(), width as isize, None)
            };
            let spread = Spread {
                h: ranks.as_ptr(),
                ldh: r,
                rows: m,
                f: factors.b[task.member].from(0, first),
                depth: r,
                source,
                c,
                ldc,
                width,
            };
            // SAFETY: `ranks` is [m, R], B's rows are padded, and only this task accesses these elements of y or `results`.
            unsafe { spread.run() };
            if !direct {
                store(&y, Some(&base), rows.start, first, width, results);
            }
        }
    }
}

/// Returns base in place, or copies it into y if its rows are not contiguous.
fn source_of<T: Real>(
    base: &Mat,
    y: &MatMut,
    rows: Range<usize>,
    columns: Range<usize>,
) -> Pitched<T> {
    let from = if base.cs == 1 {
        *base
    } else {
        for row in rows.clone() {
            copy_row(base, y, row, columns.clone());
        }
        *y.mat()
    };
    Pitched {
        data: from.at::<T>(rows.start, columns.start),
        ld: from.rs,
    }
}

fn copy_row(from: &Mat, to: &MatMut, row: usize, columns: Range<usize>) {
    with_float!(from.dtype, E => {
        if columns.is_empty() {
            return;
        }
        let (source, target) = (from.at::<E>(row, columns.start), to.at::<E>(row, columns.start));
        if from.cs == 1 {
            // SAFETY: the columns are contiguous and in bounds in both matrices; one task per row. They may alias.
            unsafe { std::ptr::copy(source, target, columns.len()) };
            return;
        }
        for j in 0..columns.len() {
            // SAFETY: as above.
            unsafe { *target.wrapping_add(j) = *source.wrapping_offset(j as isize * from.cs) };
        }
    });
}
