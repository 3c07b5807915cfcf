//! `lora_experts`: K LoRA adapters on the experts of an MoE layer, for rows sorted by expert.
//!
//! Expert e owns the rows `ends[e-1] .. ends[e]`. With its factors A_ke [r_k, I] and B_ke [O, r_k], Y = base + sum over k of
//! s_k drop_k(X) A_ke^T B_ke^T. Rows from `ends[E-1]` on are unrouted and keep base. The backward pass, per expert, is dH_k
//! = s_k dY B_ke, dB_ke = s_k dY^T H_k, dA_ke = dH_k^T drop_k(X) and dX = sum over k of mask_k(dH_k A_ke). Optional row
//! weights scale each adapter per row (`row_weights.rs`).
//!
//! Experts without rows are never read. A task covers a block of one expert's rows or, for dA and dB, a block of columns of
//! several experts. The partitioning, and therefore the result, is independent of the thread count.

mod backward;
mod forward;

use super::row_weights::{self, Group, RowWeights, Weighing};
use crate::cpu::gemm::{GRAIN, Shared};
use crate::cpu::grouped::{Pitched, gather, lines_of, padded, stage};
use crate::cpu::num::{Real, Stored};
use crate::cpu::zeros;
use crate::error::{Error, Result};
use crate::host::parallel_for;
use crate::ops::arguments::{
    Adapters, check_adapters, check_dropout, check_in_features, check_out_features, matrix,
    same_device, same_dtype,
};
use crate::philox::Dropout;
use crate::refuse;
use crate::tensor::{DType, Device, Mat, MatMut, Stack, StackMut, TensorRef, require_float, shape};
use crate::with_float;
use std::ops::Range;

pub const OP: &str = "lora_experts";

/// Experts gathered at a time: in PEFT's layout of B, this many float32 values share a cache line.
const GROUP: usize = 16;
/// Rows per task, chosen so that a few hundred output columns stay in L2.
const ROWS: usize = 48;
/// Output columns that a row task computes at a time.
const COLUMNS: usize = 256;
/// Columns per task for dA and dB, and for the output of a group with few rows.
const FACTOR_COLUMNS: usize = 64;

/// The experts' row offsets.
pub struct Ends {
    /// The tensor's data pointer, for the CUDA kernels.
    pub address: usize,
    pub dtype: DType,
    pub step: i64,
    /// The validated values, on CPU only: expert e owns the rows `known[e] .. known[e + 1]`.
    known: Option<Vec<usize>>,
}

/// A validated forward or backward call.
pub struct Call {
    /// Forward: the base layer's output, to which the result is added.
    pub base: Option<Mat>,
    /// Backward: dL/dY.
    pub grad: Option<Mat>,
    /// Needed in the forward pass, and for dA.
    pub x: Option<Mat>,
    /// Needed for dB.
    pub h: Option<Mat>,
    pub ends: Ends,
    /// `A[k]` as [E, r_k, I].
    pub a: Vec<Stack>,
    /// `B[k]` as [E, r_k, O].
    pub b: Vec<Stack>,
    /// The adapters' shapes and scales, shared by all experts.
    pub adapters: Adapters,
    pub dropout: Vec<Option<Dropout>>,
    pub row_weights: Option<RowWeights>,
    /// Set for a sub-call on one group of a call with row weights.
    weighing: Option<Weighing>,
    pub rows: usize,
    pub in_features: usize,
    pub out_features: usize,
    pub h_dtype: DType,
}

/// Arguments that forward and backward share.
pub struct Args<'a> {
    pub ends: TensorRef<'a>,
    pub a: &'a [TensorRef<'a>],
    pub b: &'a [TensorRef<'a>],
    pub scaling: &'a [f64],
    pub dropout_p: f64,
    pub rng: Option<TensorRef<'a>>,
    pub row_weights: Option<TensorRef<'a>>,
    /// Keeps rows of weight 0, which the gradient of the row weights needs, now or in a later backward pass.
    pub every_row: bool,
}

/// Validates the forward pass: base [M, O] and x [M, I].
pub fn check_forward(base: &TensorRef<'_>, x: &TensorRef<'_>, args: &Args<'_>) -> Result<Call> {
    require_float(OP, "x", x)?;
    let x_mat = matrix(OP, "x", x, "[rows, in_features]")?;
    same_device(OP, "base", base, x.device(), "x")?;
    same_dtype(OP, "base", base, x.dtype(), "x")?;
    let base_mat = matrix(OP, "base", base, "[rows, out_features]")?;
    if base_mat.rows != x_mat.rows {
        refuse!(
            OP,
            "base is {} but x is {}: they must have the same rows",
            shape(base.sizes()),
            shape(x.sizes())
        );
    }
    let call = check("x", x, args)?;
    check_in_features(OP, "x", x.sizes(), x_mat.cols, &call.adapters)?;
    check_out_features(OP, "base", base.sizes(), base_mat.cols, &call.adapters)?;
    Ok(Call {
        base: Some(base_mat),
        x: Some(x_mat),
        ..call
    })
}

/// Validates the backward pass: grad [M, O], x [M, I] if dA is needed, and h [M, R] if dB is needed.
pub fn check_backward(
    grad: &TensorRef<'_>,
    x: Option<&TensorRef<'_>>,
    h: Option<&TensorRef<'_>>,
    args: &Args<'_>,
) -> Result<Call> {
    require_float(OP, "grad", grad)?;
    let grad_mat = matrix(OP, "grad", grad, "[rows, out_features]")?;
    let call = check("grad", grad, args)?;
    check_out_features(OP, "grad", grad.sizes(), grad_mat.cols, &call.adapters)?;
    let r = call.adapters.total_r();
    let of_grad = |name: &str, tensor: &TensorRef<'_>, columns: usize| -> Result<Mat> {
        require_float(OP, name, tensor)?;
        same_device(OP, name, tensor, grad.device(), "grad")?;
        let mat = matrix(OP, name, tensor, "[rows, features]")?;
        if (mat.rows, mat.cols) == (grad_mat.rows, columns) {
            return Ok(mat);
        }
        Err(Error::argument(
            OP,
            format!(
                "{name} is {} but must be [{}, {columns}]",
                shape(tensor.sizes()),
                grad_mat.rows
            ),
        ))
    };
    if let Some(x) = x {
        same_dtype(OP, "grad", grad, x.dtype(), "x")?;
    }
    let x = x.map(|x| of_grad("x", x, call.in_features)).transpose()?;
    let h = h.map(|h| of_grad("h", h, r)).transpose()?;
    Ok(Call {
        grad: Some(grad_mat),
        x,
        h,
        ..call
    })
}

/// Validates the shared arguments. `like` determines the call's row count, dtype and device.
fn check(name: &str, like: &TensorRef<'_>, args: &Args<'_>) -> Result<Call> {
    let rows = like.sizes().first().map_or(0, |&rows| rows.max(0) as usize);
    let experts = check_ends_shape(&args.ends, like.device(), name)?;
    let a = of_one_expert("A", args.a, experts, "[experts, r, in_features]")?;
    let b = of_one_expert("B", args.b, experts, "[experts, out_features, r]")?;
    let adapters = check_adapters(OP, (name, like), Some(&a), Some(&b), Some(args.scaling))?;
    let (in_features, out_features) = (
        adapters.a.first().map_or(0, |a| a.cols),
        adapters.b.first().map_or(0, |b| b.rows),
    );
    check_in_features(OP, "A[0]", a[0].sizes(), in_features, &adapters)?;
    check_out_features(OP, "B[0]", b[0].sizes(), out_features, &adapters)?;
    let dropout = check_dropout(
        OP,
        args.dropout_p,
        args.rng.as_ref(),
        like.device(),
        args.a.len(),
    )?;
    let ends = read_ends(&args.ends, rows)?;
    let mut row_weights = row_weights::check(
        OP,
        args.row_weights.as_ref(),
        (name, like),
        args.a.len(),
        args.every_row,
        &dropout,
    )?;
    if let (Some(weights), Some(bounds)) = (&mut row_weights, &ends.known) {
        // Later rows are unrouted, so no adapter applies to them.
        weights.keep_rows_below(bounds[bounds.len() - 1]);
    }
    let stacks = |tensors: &[TensorRef<'_>]| -> Result<Vec<Stack>> {
        let stacks = tensors.iter().map(|t| t.stack());
        stacks.collect::<Option<_>>().ok_or(Error::Internal {
            op: OP,
            what: "a factor changed after it was checked".into(),
        })
    };
    Ok(Call {
        base: None,
        grad: None,
        x: None,
        h: None,
        ends,
        row_weights,
        weighing: None,
        a: stacks(args.a)?,
        b: stacks(args.b)?.into_iter().map(Stack::t).collect(),
        h_dtype: like.dtype().promote(adapters.dtype),
        adapters,
        dropout,
        rows,
        in_features,
        out_features,
    })
}

/// Returns the first expert's matrix of each factor. All experts have the same shape and layout.
fn of_one_expert<'a>(
    name: &str,
    tensors: &[TensorRef<'a>],
    experts: usize,
    meaning: &str,
) -> Result<Vec<TensorRef<'a>>> {
    let first = tensors.iter().enumerate().map(|(k, tensor)| {
        let sizes = tensor.sizes();
        if sizes.len() != 3 || sizes[0] != experts as i64 {
            refuse!(
                OP,
                "{name}[{k}] is {}; it must be {meaning} with ends' {experts} experts",
                shape(sizes)
            );
        }
        // SAFETY: the first matrix of a view that upholds the contract; with no expert it is not read.
        Ok(unsafe {
            TensorRef::new(
                tensor.data(),
                &sizes[1..],
                &tensor.strides()[1..],
                tensor.dtype(),
                tensor.device(),
            )
        })
    });
    first.collect()
}

fn check_ends_shape(ends: &TensorRef<'_>, device: Device, name: &str) -> Result<usize> {
    same_device(OP, "ends", ends, device, name)?;
    match (ends.dtype(), ends.sizes()) {
        (DType::I32 | DType::I64, &[experts]) => Ok(experts.max(0) as usize),
        (dtype, sizes) => Err(Error::argument(
            OP,
            format!(
                "ends is {dtype} of {}; it must be int32 or int64 [experts], the row after each expert's last",
                shape(sizes)
            ),
        )),
    }
}

/// Reads and validates the offsets on CPU. On CUDA the values stay on the device.
fn read_ends(ends: &TensorRef<'_>, rows: usize) -> Result<Ends> {
    let (experts, step) = (ends.sizes()[0], ends.strides()[0]);
    let there = |known| Ends {
        address: ends.data() as usize,
        dtype: ends.dtype(),
        step,
        known,
    };
    if ends.device() != Device::Cpu {
        return Ok(there(None));
    }
    let mut bounds = vec![0];
    for e in 0..experts {
        let at = (e * step) as isize;
        // SAFETY: element e of a view of this dtype, which upholds the contract of `TensorRef`.
        let end = unsafe {
            match ends.dtype() {
                DType::I32 => i64::from(*ends.data().cast::<i32>().wrapping_offset(at)),
                _ => *ends.data().cast::<i64>().wrapping_offset(at),
            }
        };
        let last = bounds[bounds.len() - 1];
        let fits = usize::try_from(end).is_ok_and(|end| (last..=rows).contains(&end));
        if !fits {
            refuse!(
                OP,
                "ends[{e}] is {end}; it must be at least {last}, where the expert before ends, and at most the {rows} rows of x"
            );
        }
        bounds.push(end as usize);
    }
    Ok(there(Some(bounds)))
}

/// Gradient outputs. Those that are `None` are not computed.
#[derive(Default)]
pub struct Gradients {
    /// [M, I], of x's dtype.
    pub x: Option<MatMut>,
    /// Each like `A[k]`, [E, r_k, I].
    pub a: Option<Vec<StackMut>>,
    /// Each like `B[k]`, [E, O, r_k].
    pub b: Option<Vec<StackMut>>,
    /// [M, K], of the row weights' dtype.
    pub weights: Option<MatMut>,
}

/// A block of rows of one expert; `member` is the expert's index in its group.
struct Task {
    member: usize,
    rows: Range<usize>,
}

/// The packed factors of a group of experts: member i's A_k at `a[i][k]`, and its stacked s_k B_k at `b[i]`.
struct Gathered<T> {
    a: Vec<Vec<Pitched<T>>>,
    b: Vec<Pitched<T>>,
    /// Backing storage for the factors that had to be copied.
    _memory: Vec<T>,
}

impl Call {
    /// Computes the output `y` [M, O] and the low-rank activations `h` [M, R]. Without row weights, `y` may alias base.
    pub fn run(&self, y: MatMut, h: MatMut) -> Result<()> {
        if self.computes_in_f64() {
            self.forward::<f64>(y, h)
        } else {
            self.forward::<f32>(y, h)
        }
    }

    /// Computes the gradients that `out` asks for.
    pub fn run_backward(&self, out: &Gradients) -> Result<()> {
        if self.computes_in_f64() {
            self.backward::<f64>(out)
        } else {
            self.backward::<f32>(out)
        }
    }

    /// Checks that the inputs of every requested gradient are present.
    pub fn check_wanted(&self, a: bool, b: bool, weights: bool) -> Result<()> {
        let missing = match (a && self.x.is_none(), self.h.is_none()) {
            (true, _) => "x is None, but dA is wanted and needs it",
            (_, true) if b => "h is None, but dB is wanted and needs it",
            (_, true) if weights => {
                "h is None, but the gradient of row_weights is wanted and needs it"
            }
            _ => return Ok(()),
        };
        Err(Error::argument(OP, missing))
    }

    fn computes_in_f64(&self) -> bool {
        let h = self.h.map_or(self.h_dtype, |h| h.dtype);
        [self.h_dtype, h].contains(&DType::F64)
    }

    fn bounds(&self) -> Result<&[usize]> {
        self.ends.known.as_deref().ok_or_else(|| Error::Internal {
            op: OP,
            what: "ends is on a device".into(),
        })
    }

    /// Unwraps an argument that this pass requires.
    pub fn given(&self, mat: Option<Mat>, name: &str) -> Result<Mat> {
        mat.ok_or_else(|| Error::Internal {
            op: OP,
            what: format!("{name} is missing"),
        })
    }

    /// Groups the non-empty experts and splits each group's rows into tasks.
    fn groups(&self) -> Result<Vec<(Vec<usize>, Vec<Task>)>> {
        let bounds = self.bounds()?;
        let busy: Vec<usize> = (0..bounds.len() - 1)
            .filter(|&e| bounds[e] < bounds[e + 1])
            .collect();
        let groups = busy.chunks(GROUP).map(|experts| {
            let tasks = experts.iter().enumerate().flat_map(|(member, &e)| {
                let end = bounds[e + 1];
                (bounds[e]..end).step_by(ROWS).map(move |first| Task {
                    member,
                    rows: first..(first + ROWS).min(end),
                })
            });
            (experts.to_vec(), tasks.collect())
        });
        Ok(groups.collect())
    }

    /// Returns the rows after the last expert's.
    fn unrouted(&self) -> Result<Range<usize>> {
        let end = self.bounds()?.last().copied().unwrap_or(0);
        Ok(end..self.rows)
    }

    fn gathered<T: Real>(
        &self,
        experts: &[usize],
        with_a: bool,
        with_b: bool,
    ) -> Result<Gathered<T>> {
        let columns = self.adapters.columns();
        let r = self.adapters.total_r();
        // Pad by one cache line: a power-of-two row stride would cause cache conflict misses.
        let pitch = |n: usize| padded::<T>(n) + 64 / size_of::<T>();
        let (lda, ldb) = (pitch(self.in_features), pitch(self.out_features));
        // A factor that already has the packed layout is read in place.
        let direct = |stack: &Stack, e: usize| lines_of::<T>(&stack.at(e));
        let copied: Vec<usize> = (0..self.a.len())
            .filter(|&k| with_a && direct(&self.a[k], experts[0]).is_none())
            .collect();
        let copied_ranks: usize = copied.iter().map(|&k| columns[k].len()).sum();
        let of_b = if with_b { r * ldb } else { 0 };
        let each = (copied_ranks * lda).saturating_add(of_b);
        let mut memory = zeros::<T>(OP, each.saturating_mul(experts.len()))?;
        let shared = Shared(memory.as_mut_ptr());
        let mut a_start = vec![0; self.a.len()];
        let mut at = of_b;
        for &k in &copied {
            a_start[k] = at;
            at += columns[k].len() * lda;
        }
        let block =
            |task: usize, n: usize| task * FACTOR_COLUMNS..((task + 1) * FACTOR_COLUMNS).min(n);
        let grain = (GRAIN / 4 / (FACTOR_COLUMNS * r.max(1) * experts.len())).max(1);
        if with_b {
            let tasks = self.out_features.div_ceil(FACTOR_COLUMNS);
            parallel_for(OP, tasks, grain, &|tasks| {
                for columns_of_b in tasks.map(|task| block(task, self.out_features)) {
                    for ((stack, ranks), s) in
                        self.b.iter().zip(&columns).zip(&self.adapters.scaling)
                    {
                        // SAFETY: member i has `each` elements from i * each, starting with r rows of B; only this task
                        // writes these columns.
                        unsafe {
                            gather(stack, experts, columns_of_b.clone(), *s, ldb, |i| {
                                shared.get().add(i * each + ranks.start * ldb)
                            });
                        }
                    }
                }
            })?;
        }
        if !copied.is_empty() {
            let tasks = self.in_features.div_ceil(FACTOR_COLUMNS);
            parallel_for(OP, tasks, grain, &|tasks| {
                for columns_of_a in tasks.map(|task| block(task, self.in_features)) {
                    for &k in &copied {
                        // SAFETY: as above; adapter k's rows of A begin at `a_start[k]`.
                        unsafe {
                            gather(&self.a[k], experts, columns_of_a.clone(), 1.0, lda, |i| {
                                shared.get().add(i * each + a_start[k])
                            });
                        }
                    }
                }
            })?;
        }
        let line = |i: usize, start: usize, ld: usize| Pitched {
            data: memory.as_ptr().wrapping_add(i * each + start),
            ld: ld as isize,
        };
        let a = experts.iter().enumerate().map(|(i, &e)| {
            let of_k = |k: usize| direct(&self.a[k], e).unwrap_or_else(|| line(i, a_start[k], lda));
            Vec::from_fn(self.a.len(), of_k)
        });
        let b = (0..experts.len()).map(|i| line(i, 0, ldb));
        Ok(Gathered {
            a: if with_a { a.collect() } else { Vec::new() },
            b: if with_b { b.collect() } else { Vec::new() },
            _memory: memory,
        })
    }

    /// Returns the minimum tasks per thread. Each row costs R (I + O) multiply-adds.
    fn grain(&self, tasks: &[Task]) -> usize {
        let of_row = self.adapters.total_r().max(1) * (self.in_features + self.out_features);
        let rows: usize = tasks.iter().map(|task| task.rows.len()).sum();
        (GRAIN * tasks.len() / (rows * of_row).max(1)).max(1)
    }

    /// Returns the sub-call for a group's rows and adapters, without operands.
    fn part(&self, group: &Group) -> Call {
        let own = group.adapters.clone();
        let before = |end: &usize| group.rows.partition_point(|row| row < end);
        Call {
            base: None,
            grad: None,
            x: None,
            h: None,
            ends: Ends {
                known: self
                    .ends
                    .known
                    .as_ref()
                    .map(|known| known.iter().map(before).collect()),
                ..self.ends
            },
            a: self.a[own.clone()].to_vec(),
            b: self.b[own.clone()].to_vec(),
            adapters: self.adapters.only(own.clone()),
            dropout: vec![None; own.len()],
            row_weights: None,
            weighing: None,
            rows: group.rows.len(),
            ..*self
        }
    }

    /// Applies the row weights to a task's rows of H or dH.
    fn weigh<T: Real>(&self, ranks: *mut T, rows: &Range<usize>) {
        if let Some(weighing) = &self.weighing {
            let r = self.adapters.total_r();
            // SAFETY: the caller passes rows of R elements, to which its task has exclusive access.
            let ranks = unsafe { MatMut::from_raw(ranks, rows.len(), r, r as isize, 1) };
            weighing.apply::<T>(ranks, rows.start, &self.adapters.columns());
        }
    }
}

/// Per-thread scratch memory, reused across tasks.
#[derive(Default)]
struct Scratch<T> {
    staged: Vec<T>,
    ranks: Vec<T>,
    results: Vec<T>,
}

/// Returns the rows in packed layout, in place if possible and staged otherwise.
fn rows_of<T: Real>(
    mat: &Mat,
    rows: Range<usize>,
    dropout: Option<&Dropout>,
    staged: &mut Vec<T>,
) -> Pitched<T> {
    match lines_of::<T>(mat) {
        Some(lines) if dropout.is_none() => lines.from(rows.start, 0),
        _ => stage(mat, rows, 0..mat.cols, dropout, staged),
    }
}

fn zero_row(mat: &MatMut, row: usize) {
    with_float!(mat.mat().dtype, E => {
        for column in 0..mat.mat().cols {
            // SAFETY: inside the matrix, in a row that no other task writes.
            unsafe { *mat.at::<E>(row, column) = E::narrow(0.0f32) };
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{Owned, noise};

    fn view_of(ends: &[i64]) -> TensorRef<'_> {
        let sizes = Box::leak(Box::new([ends.len() as i64]));
        // SAFETY: the slice has these sizes and outlives the view.
        unsafe { TensorRef::new(ends.as_ptr().cast(), sizes, &[1], DType::I64, Device::Cpu) }
    }

    fn wide<E: Stored>(t: &Owned<E>) -> Vec<f64> {
        t.data.iter().map(|v| v.widen()).collect()
    }

    fn matches<E: Stored>(tolerance: f64) {
        for (ends, m, i, o, r) in [
            (vec![1], 1, 1, 1, 1),
            (vec![3, 3, 60], 64, 40, 33, 5),
            (vec![0, 130], 130, 64, 300, 16),
            (vec![2, 2, 400], 403, 200, 150, 8),
        ] {
            let experts = ends.len();
            let (x, base) = (
                Owned::<E>::new(&[m, i], noise(1)),
                Owned::<E>::new(&[m, o], noise(2)),
            );
            let a = Owned::<E>::new(&[experts, r, i], noise(3));
            let b = Owned::<E>::new(&[experts, o, r], noise(4));
            let (mut y, mut h) = (
                Owned::<E>::new(&[m, o], |_| f64::NAN),
                Owned::<E>::new(&[m, r], |_| f64::NAN),
            );
            let args = Args {
                ends: view_of(&ends),
                a: &[a.view()],
                b: &[b.view()],
                scaling: &[2.0],
                dropout_p: 0.0,
                rng: None,
                row_weights: None,
                every_row: false,
            };
            let call = check_forward(&base.view(), &x.view(), &args).unwrap();
            call.run(y.view_mut().rows().unwrap(), h.view_mut().rows().unwrap())
                .unwrap();
            let (xs, aa, bb, mut want) = (wide(&x), wide(&a), wide(&b), wide(&base));
            for t in 0..*ends.last().unwrap() as usize {
                let e = ends.iter().position(|&end| (t as i64) < end).unwrap();
                for p in 0..o {
                    for k in 0..r {
                        let inner: f64 = (0..i)
                            .map(|q| xs[t * i + q] * aa[(e * r + k) * i + q])
                            .sum();
                        want[t * o + p] += 2.0 * inner * bb[(e * o + p) * r + k];
                    }
                }
            }
            let norm = want.iter().map(|v| v * v).sum::<f64>().sqrt();
            let error: f64 = wide(&y)
                .iter()
                .zip(&want)
                .map(|(got, want)| (got - want).powi(2))
                .sum();
            assert!(
                error.sqrt() <= tolerance * norm,
                "{ends:?}: {}",
                error.sqrt() / norm
            );
        }
    }

    #[test]
    fn matches_the_reference_in_every_dtype() {
        matches::<f32>(1e-6);
        matches::<f64>(1e-14);
        matches::<half::bf16>(8e-3);
        matches::<half::f16>(2e-3);
    }

    #[test]
    fn rejects_decreasing_or_out_of_range_ends() {
        let x = Owned::<f32>::new(&[5, 2], noise(1));
        let base = Owned::<f32>::new(&[5, 3], noise(2));
        let a = Owned::<f32>::new(&[2, 1, 2], noise(3));
        let b = Owned::<f32>::new(&[2, 3, 1], noise(4));
        let said = |ends: &[i64]| {
            let args = Args {
                ends: view_of(ends),
                a: &[a.view()],
                b: &[b.view()],
                scaling: &[1.0],
                dropout_p: 0.0,
                rng: None,
                row_weights: None,
                every_row: false,
            };
            let refused = check_forward(&base.view(), &x.view(), &args).err();
            refused.map_or(String::new(), |error| error.to_string())
        };
        assert_eq!(said(&[0, 5]), "");
        assert!(said(&[3, 2]).contains("ends[1] is 2; it must be at least 3"));
        assert!(said(&[-1, 2]).contains("ends[0] is -1"));
        assert!(said(&[1, 6]).contains("at most the 5 rows"));
        assert!(said(&[1, 2, 5]).contains("A[0] is [2, 1, 2]"));
    }
}
