//! The backward pass on the CPU.

use super::{
    COLUMNS, Call, FACTOR_COLUMNS, GROUP, Gathered, Gradients, OP, Scratch, Task, rows_of, zero_row,
};
use crate::cpu::gemm::{GRAIN, KC, MR, Shared};
use crate::cpu::grouped::{Dots, Pitched, Spread, lines_of, outer, padded, scatter, stage, store};
use crate::cpu::num::Real;
use crate::cpu::zeros;
use crate::error::Result;
use crate::host::parallel_for;
use crate::ops::lora::row_weights::{RowWeights, Weighing, fill_zero};
use crate::philox::Dropout;
use crate::tensor::{Mat, MatMut, StackMut};
use std::ops::Range;

/// Maximum elements of dA or dB that a task buffers before writing them.
const FACTOR_ELEMENTS: usize = 1 << 15;

impl Call {
    pub(super) fn backward<T: Real>(&self, out: &Gradients) -> Result<()> {
        let grad = self.given(self.grad, "grad")?;
        if let Some(weights) = &self.row_weights {
            return self.backward_in_parts::<T>(grad, weights, out);
        }
        let r = self.adapters.total_r();
        let wants_weights = |weighing: &Weighing| weighing.gradient.is_some();
        let needs_dh =
            out.x.is_some() || out.a.is_some() || self.weighing.as_ref().is_some_and(wants_weights);
        let mut dh = zeros::<T>(
            OP,
            if needs_dh {
                self.rows.saturating_mul(r)
            } else {
                0
            },
        )?;
        let shared = Shared(dh.as_mut_ptr());
        if needs_dh {
            for (experts, tasks) in self.groups()? {
                let factors = self.gathered::<T>(&experts, out.x.is_some(), true)?;
                parallel_for(OP, tasks.len(), self.grain(&tasks), &|range| {
                    let mut scratch = Scratch::default();
                    for task in &tasks[range] {
                        // SAFETY: this task has exclusive access to these rows of dH.
                        let ranks = unsafe { shared.get().add(task.rows.start * r) };
                        self.backward_rows(grad, &factors, task, ranks, out.x, &mut scratch);
                    }
                })?;
            }
        }
        if let Some(dx) = &out.x {
            for row in self.unrouted()? {
                zero_row(dx, row);
            }
        }
        let all = 0..r;
        if let (Some(da), Some(x)) = (&out.a, self.x) {
            let dh = Pitched {
                data: dh.as_ptr(),
                ld: r as isize,
            };
            let columns = self.adapters.columns();
            let mut sinks: Vec<Sink> = (0..da.len())
                .map(|k| Sink::new(da[k], columns[k].start, 1.0))
                .collect();
            if self.dropout.iter().all(Option::is_none) {
                self.factor_gradients(dh, all.clone(), x, None, &sinks)?;
            } else {
                // Each adapter has its own dropout mask on X.
                for (k, sink) in sinks.iter_mut().enumerate() {
                    sink.start = 0;
                    let (ranks, dropout) = (columns[k].clone(), self.dropout[k].as_ref());
                    self.factor_gradients(dh, ranks, x, dropout, std::slice::from_ref(sink))?;
                }
            }
        }
        if let (Some(db), Some(h)) = (&out.b, self.h) {
            let (columns, scaling) = (self.adapters.columns(), &self.adapters.scaling);
            let sinks: Vec<Sink> = (0..db.len())
                .map(|k| Sink::new(db[k].t(), columns[k].start, scaling[k]))
                .collect();
            let mut staged = Vec::<T>::new();
            // No padding is needed: no tile reads past the end of a row of H.
            let h = if h.dtype == T::DTYPE && h.cs == 1 {
                Pitched {
                    data: h.data().cast(),
                    ld: h.rs,
                }
            } else {
                stage(&h, 0..self.rows, 0..r, None, &mut staged)
            };
            self.factor_gradients(h, all, grad, None, &sinks)?;
        }
        Ok(())
    }

    fn backward_in_parts<T: Real>(
        &self,
        grad: Mat,
        weights: &RowWeights,
        out: &Gradients,
    ) -> Result<()> {
        if let Some(dx) = out.x {
            fill_zero(OP, dx)?;
        }
        weights.backward::<T>(
            OP,
            (grad, self.x, self.h),
            &self.adapters,
            &self.dropout,
            out.x,
            out.weights,
            false,
            &|part| {
                let range = part.group.adapters.clone();
                let own = |all: &Option<Vec<StackMut>>| {
                    all.as_ref().map(|all| all[range.clone()].to_vec())
                };
                let out = Gradients {
                    x: part.dx,
                    a: own(&out.a),
                    b: own(&out.b),
                    weights: None,
                };
                let call = Call {
                    grad: Some(part.grad),
                    x: part.x,
                    h: part.h,
                    weighing: part.weighing,
                    ..self.part(part.group)
                };
                call.backward::<T>(&out)
            },
        )
    }

    /// Computes dH and then dX for a task's rows.
    fn backward_rows<T: Real>(
        &self,
        grad: Mat,
        factors: &Gathered<T>,
        task: &Task,
        dh: *mut T,
        dx: Option<MatMut>,
        scratch: &mut Scratch<T>,
    ) {
        let (rows, m) = (task.rows.clone(), task.rows.len());
        let r = self.adapters.total_r();
        let Scratch {
            staged, results, ..
        } = scratch;
        // SAFETY: m rows of dY and R of s B with O features, padded; `dh` has m rows of R.
        unsafe {
            Dots {
                x: rows_of(&grad, rows.clone(), None, staged),
                rows: m,
                f: factors.b[task.member],
                columns: r,
                n: padded::<T>(self.out_features),
                c: dh,
                ldc: r,
            }
            .run();
        }
        self.weigh(dh, &rows);
        let Some(dx) = dx else { return };
        let masked = self.dropout.iter().any(Option::is_some);
        let direct = dx.mat().dtype == T::DTYPE && !masked;
        for first in (0..self.in_features).step_by(COLUMNS) {
            let width = COLUMNS.min(self.in_features - first);
            let (c, ldc) = if direct {
                (dx.at::<T>(rows.start, first), dx.mat().rs)
            } else {
                results.resize(m * width, T::default());
                (results.as_mut_ptr(), width as isize)
            };
            for (k, columns) in self.adapters.columns().into_iter().enumerate() {
                let spread = Spread {
                    h: dh.wrapping_add(columns.start),
                    ldh: r,
                    rows: m,
                    f: factors.a[task.member][k].from(0, first),
                    depth: columns.len(),
                    source: (k > 0).then_some(Pitched { data: c, ld: ldc }),
                    c,
                    ldc,
                    width,
                };
                let Some(dropout) = &self.dropout[k] else {
                    // SAFETY: dH is [m, R], A's rows are padded, and only this task uses this part of dX or `results`.
                    unsafe { spread.run() };
                    continue;
                };
                staged.clear();
                staged.resize(m * width, T::default());
                // SAFETY: as above; `staged` is [m, width].
                unsafe {
                    Spread {
                        source: None,
                        c: staged.as_mut_ptr(),
                        ldc: width as isize,
                        ..spread
                    }
                    .run();
                }
                add_masked(dropout, rows.start, first, width, staged, results, k > 0);
            }
            if !direct {
                store(&dx, None, rows.start, first, width, results);
            }
        }
    }

    /// For every expert `sink[ranks] = scale (left[rows, ranks])^T right[rows, :]`, an expert without rows getting zeros.
    fn factor_gradients<T: Real>(
        &self,
        left: Pitched<T>,
        ranks: Range<usize>,
        right: Mat,
        dropout: Option<&Dropout>,
        sinks: &[Sink],
    ) -> Result<()> {
        let bounds = self.bounds()?;
        let (experts, n, r) = (bounds.len() - 1, right.cols, ranks.len());
        let group = (FACTOR_ELEMENTS / (FACTOR_COLUMNS * r.max(1))).clamp(1, GROUP);
        let blocks = n.div_ceil(FACTOR_COLUMNS);
        let average = self.rows * group / experts.max(1);
        let cost = FACTOR_COLUMNS * r.max(1) * (average + 8 * group);
        // Pack columns that are read more than once: a power-of-two row stride causes cache conflict misses.
        let direct = lines_of::<T>(&right).filter(|_| dropout.is_none() && r <= MR);
        parallel_for(
            OP,
            experts.div_ceil(group) * blocks,
            (GRAIN / cost).max(1),
            &|tasks| {
                let (mut staged, mut sums) = (Vec::new(), Vec::new());
                for task in tasks {
                    let first = task / blocks * group;
                    let members = first..(first + group).min(experts);
                    let column = task % blocks * FACTOR_COLUMNS;
                    let columns = column..(column + FACTOR_COLUMNS).min(n);
                    let width = columns.len();
                    sums.clear();
                    sums.resize(members.len() * r * width, T::default());
                    for e in members.clone() {
                        let c = sums[(e - first) * r * width..].as_mut_ptr();
                        for start in (bounds[e]..bounds[e + 1]).step_by(KC) {
                            let rows = start..(start + KC).min(bounds[e + 1]);
                            let lines = direct.map_or_else(
                                || {
                                    stage(
                                        &right,
                                        rows.clone(),
                                        columns.clone(),
                                        dropout,
                                        &mut staged,
                                    )
                                },
                                |lines| lines.from(start, column),
                            );
                            let of_rows = left.from(start, ranks.start);
                            // SAFETY: the rows are in bounds for both operands, `right`'s rows are readable up to whole
                            // tiles, and `sums` has r rows of `width` for each member.
                            unsafe {
                                outer(
                                    of_rows.data,
                                    of_rows.ld,
                                    rows.len(),
                                    lines,
                                    r,
                                    c,
                                    width,
                                    width,
                                );
                            }
                        }
                    }
                    for sink in sinks {
                        let from = |i: usize| sums[(i * r + sink.start) * width..].as_ptr();
                        // SAFETY: member i's sums are r rows of `width`; no other task writes these experts' columns.
                        unsafe {
                            scatter(
                                &sink.stack,
                                members.clone(),
                                columns.clone(),
                                sink.scale,
                                width,
                                from,
                            );
                        }
                    }
                }
            },
        )
    }
}

/// The destination for a matmul's rank rows from `start`: dA_k, or dB_k with its last two dimensions transposed.
struct Sink {
    stack: StackMut,
    start: usize,
    scale: f64,
}

impl Sink {
    fn new(stack: StackMut, start: usize, scale: f64) -> Self {
        Sink {
            stack,
            start,
            scale,
        }
    }
}

/// `sums (+)= mask(part)` for the mask's rows from `row0` and columns from `column0` on.
fn add_masked<T: Real>(
    dropout: &Dropout,
    row0: usize,
    column0: usize,
    width: usize,
    part: &mut [T],
    sums: &mut [T],
    accumulate: bool,
) {
    crate::cpu::grouped::mask(dropout, row0, column0, width, part);
    for (sum, value) in sums.iter_mut().zip(part.iter()) {
        *sum = if accumulate { *sum + *value } else { *value };
    }
}
