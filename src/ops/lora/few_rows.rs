//! `lora_linear`, `lora_delta` and their gradients for a few tokens, as in text generation.
//!
//! Reading W, A and B dominates here. Each is read once, in its own dtype. The base and adapter matmuls accumulate into one
//! float32 sum, which is rounded once.

use super::row_weights::{Group, RowWeights};
use crate::cpu::few_rows::{Lines, dots, outer, reads, sums};
use crate::cpu::gemm::{GRAIN, Shared, mask_line};
use crate::cpu::torch_thin_product_is_faster;
use crate::error::Result;
use crate::host::parallel_for;
use crate::ops::arguments::{Adapters, Gradients};
use crate::philox::Dropout;
use crate::tensor::{DType, Mat, MatMut};
use std::ops::Range;

/// Fewest columns of y or dX per task.
const BLOCK: usize = 64;
/// Accumulators that a task updates at once from whole rows of a matrix; they stay in the L1 cache.
const STRIP: usize = 2048;

/// Most tokens for this path.
const MAX_TOKENS: usize = 16;
/// The same in float32, unless torch has MKL's AVX-512 kernels: its other ones spend as long packing the weight.
const MAX_FLOAT32_TOKENS: usize = 28;
/// The same against those kernels for a weight that is stored as W^T, as in GPT-2, which they need not pack.
const MAX_TRANSPOSED_TOKENS: usize = 7;
/// Most tokens, and most tokens times total r, for float32 gradients. Beyond that torch's matmuls are faster.
const MAX_FLOAT32_BACKWARD: (usize, usize) = (12, 512);

/// Whether this path handles a call on `x` or its gradient, with these other matrices.
pub(crate) fn serves(x: &Mat, adapters: &Adapters, others: &[Option<Mat>]) -> bool {
    let mut factors = adapters.a.iter().chain(&adapters.b);
    let mut others = others.iter().flatten();
    let limit = match x.dtype {
        DType::F64 => 0,
        DType::F32 if !torch_thin_product_is_faster() => MAX_FLOAT32_TOKENS,
        DType::F32 if !others.clone().all(reads) => MAX_TRANSPOSED_TOKENS,
        _ => MAX_TOKENS,
    };
    (1..=limit).contains(&x.rows)
        && factors.all(reads)
        && others.all(|mat| reads(mat) || reads(&mat.t()))
}

/// The same for the backward pass.
pub(crate) fn serves_backward(grad: &Mat, adapters: &Adapters, others: &[Option<Mat>]) -> bool {
    let (tokens, lines) = MAX_FLOAT32_BACKWARD;
    let is_large = grad.rows > tokens || grad.rows * adapters.total_r() > lines;
    !(grad.dtype == DType::F32 && is_large) && serves(grad, adapters, others)
}

/// A float32 weight is split into tasks that are this much smaller than [`grain`]. torch splits it too, and would otherwise be
/// faster on an idle machine.
const FLOAT32_COST: usize = 8;

/// Fewest work items per task, given the multiply-adds of one item.
///
/// The operators between layers run on one thread, so a second thread must be woken for every call. On a busy machine that
/// takes longer than a 1024 x 1024 layer does for one token. On two Skylake cores, 1/8 of this grain made small models about
/// 10% faster while both were idle, but up to 4 times slower while another process used one.
fn grain(each: usize) -> usize {
    (8 * GRAIN / each.max(1)).max(1)
}

/// Columns that a task accumulates at once for `m` tokens.
fn strip(m: usize) -> usize {
    (STRIP / m).next_multiple_of(BLOCK)
}

/// The columns of some blocks, `strip` at a time.
fn strips(
    blocks: Range<usize>,
    strip: usize,
    columns: usize,
) -> impl Iterator<Item = Range<usize>> {
    let end = (blocks.end * BLOCK).min(columns);
    (blocks.start * BLOCK..end)
        .step_by(strip)
        .map(move |start| start..(start + strip).min(end))
}

/// Fills each adapter's lines, in parallel if the work is large enough.
fn each_adapter(
    op: &'static str,
    lines: &mut [Lines],
    work: usize,
    fill: impl Fn(usize, &mut Lines) + Sync,
) -> Result<()> {
    let count = lines.len();
    let shared = Shared(lines.as_mut_ptr());
    parallel_for(op, count, grain(work), &|adapters| {
        for k in adapters {
            // SAFETY: k is below the slice's length, and no other task has it.
            fill(k, unsafe { &mut *shared.get().add(k) });
        }
    })
}

/// x in float32, with each adapter's dropout mask, if there is one.
struct Inputs {
    plain: Lines,
    masked: Vec<Lines>,
}

impl Inputs {
    fn new(op: &'static str, x: &Mat, dropout: &[Option<Dropout>]) -> Result<Self> {
        let masks = dropout.iter().flatten();
        Ok(Inputs {
            plain: Lines::of(op, x, 1.0, None)?,
            masked: masks
                .map(|mask| Lines::of(op, x, 1.0, Some(mask)))
                .collect::<Result<_>>()?,
        })
    }

    fn of(&self, adapter: usize) -> &Lines {
        self.masked.get(adapter).unwrap_or(&self.plain)
    }
}

/// y and h of `lora_linear::Call::run`: W x plus a bias row or a base output.
///
/// With row weights each adapter is still read once, and multiplied only by its own rows.
#[allow(clippy::too_many_arguments)]
pub(crate) fn forward(
    op: &'static str,
    x: &Mat,
    (weight, onto): (Option<Mat>, Option<Mat>),
    adapters: &Adapters,
    dropout: &[Option<Dropout>],
    row_weights: Option<&RowWeights>,
    y: MatMut,
    h: MatMut,
) -> Result<()> {
    let m = x.rows;
    let inputs = Inputs::new(op, x, dropout)?;
    let spans = adapters.columns();
    let everyone = [Group {
        adapters: 0..spans.len(),
        rows: (0..m).collect(),
        weights: None,
    }];
    let groups = row_weights.map_or(&everyone[..], |weights| &weights.groups);

    // The rows of x for each group that does not use all of them. With dropout a group is one adapter.
    let own: Vec<Option<Lines>> = groups
        .iter()
        .map(|group| {
            let all = inputs.of(group.adapters.start);
            let some = group.rows.len() < m;
            some.then(|| all.select(op, &group.rows)).transpose()
        })
        .collect::<Result<_>>()?;
    let seen: Vec<&Lines> = groups
        .iter()
        .zip(&own)
        .flat_map(|(group, own)| {
            let adapters = group.adapters.clone();
            adapters.map(|k| own.as_ref().unwrap_or_else(|| inputs.of(k)))
        })
        .collect();
    let mut inner = Vec::with_capacity(spans.len());
    for group in groups {
        for span in &spans[group.adapters.clone()] {
            inner.push(Lines::new(op, group.rows.len(), span.len())?);
        }
    }
    let rows: usize = groups.iter().map(|g| g.rows.len() * g.adapters.len()).sum();
    let work = rows * x.cols * spans.first().map_or(0, Range::len) / spans.len().max(1);
    each_adapter(op, &mut inner, work, |k, inner| {
        dots(&[(adapters.a[k], seen[k])], 0..spans[k].len(), inner);
    })?;

    for group in groups {
        for (place, k) in group.adapters.clone().enumerate() {
            let (inner, span) = (&mut inner[k], &spans[k]);
            if group.rows.len() == m {
                inner.write(&h, span.start);
            } else {
                let mut all = Lines::new(op, m, span.len())?;
                all.add_lines(&group.rows, inner);
                all.write(&h, span.start);
            }
            inner.scale(adapters.scaling[k] as f32);
            if let Some(weights) = &group.weights {
                let weights = weights.iter().skip(place).step_by(group.adapters.len());
                for (line, weight) in inner.iter_mut().zip(weights) {
                    line.iter_mut().for_each(|value| *value *= *weight as f32);
                }
            }
        }
    }

    // Matrices for all tokens, and those for some. A weight stored as W^T is read along its own rows.
    let mut common: Vec<(Mat, &Lines)> = Vec::with_capacity(1 + spans.len());
    let (weight, transposed) = match weight {
        Some(weight) if !reads(&weight) => (None, Some(weight.t())),
        weight => (weight, None),
    };
    common.extend(weight.map(|weight| (weight, &inputs.plain)));
    let mut apart = Vec::new();
    for group in groups {
        let factors = group.adapters.clone().map(|k| (adapters.b[k], &inner[k]));
        if group.rows.len() == m {
            common.extend(factors);
        } else if !group.rows.is_empty() {
            apart.push((&group.rows, factors.collect::<Vec<_>>()));
        }
    }
    let depth = |factors: &[(Mat, &Lines)]| factors.iter().map(|(mat, _)| mat.cols).sum::<usize>();
    // Two tokens take as long as one, since the matrices are read once. So DoRA's probe wakes no thread.
    let each = m.div_ceil(2)
        * (depth(&common) + transposed.map_or(0, |transposed| transposed.rows))
        + apart
            .iter()
            .map(|(rows, factors)| rows.len() * depth(factors))
            .sum::<usize>();
    let is_float32 = weight
        .or(transposed)
        .is_some_and(|weight| weight.dtype == DType::F32);
    let each = if is_float32 {
        FLOAT32_COST * each
    } else {
        each
    };
    let out_features = y.mat().cols;
    let strip = transposed.map_or(BLOCK, |_| strip(m));
    parallel_for(
        op,
        out_features.div_ceil(BLOCK),
        grain(BLOCK * each),
        &|blocks| {
            for columns in strips(blocks, strip, out_features) {
                let mut piece = Lines::piece(m, columns.len());
                dots(&common, columns.clone(), &mut piece);
                if let Some(transposed) = &transposed {
                    sums(transposed, &inputs.plain, columns.clone(), &mut piece);
                }
                for (rows, factors) in &apart {
                    let mut part = Lines::piece(rows.len(), columns.len());
                    dots(factors, columns.clone(), &mut part);
                    piece.add_lines(rows, &part);
                }
                if let Some(onto) = &onto {
                    piece.add(onto, columns.start);
                }
                piece.write(&y, columns.start);
            }
        },
    )
}

/// The inputs of the backward pass, as in `lora_backward::Call`.
pub(crate) struct Backward<'a> {
    pub grad: &'a Mat,
    pub x: Option<Mat>,
    pub h: Option<Mat>,
    pub weight: Option<Mat>,
    pub adapters: &'a Adapters,
    pub dropout: &'a [Option<Dropout>],
}

/// Computes the gradients that `out` asks for.
pub(crate) fn backward(op: &'static str, call: &Backward<'_>, out: &Gradients) -> Result<()> {
    let (grad, adapters) = (call.grad, call.adapters);
    let m = grad.rows;
    let dy = Lines::of(op, grad, 1.0, None)?;
    let spans = adapters.columns();

    let mut dh = Vec::new();
    if out.x.is_some() || out.a.is_some() {
        for span in &spans {
            dh.push(Lines::new(op, m, span.len())?);
        }
        let work = m * grad.cols * spans.first().map_or(0, Range::len);
        each_adapter(op, &mut dh, work, |k, dh| {
            sums(&adapters.b[k], &dy, 0..spans[k].len(), dh);
            dh.scale(adapters.scaling[k] as f32);
        })?;
    }
    if let (Some(db), Some(h)) = (&out.b, call.h) {
        for ((db, span), scale) in db.iter().zip(&spans).zip(&adapters.scaling) {
            let h = Lines::of(op, &h.columns(span.start, span.len()), *scale, None)?;
            parallel_for(op, grad.cols, grain(m * span.len()), &|rows| {
                outer(&dy, &h, rows, db);
            })?;
        }
    }
    if let (Some(da), Some(x)) = (&out.a, call.x) {
        let inputs = Inputs::new(op, &x, call.dropout)?;
        for (k, da) in da.iter().enumerate() {
            parallel_for(op, spans[k].len(), grain(m * x.cols), &|rows| {
                outer(&dh[k], inputs.of(k), rows, da);
            })?;
        }
    }
    let Some(dx) = out.x else {
        return Ok(());
    };

    let in_features = dx.mat().cols;
    let depth = call.weight.map_or(0, |weight| weight.rows) + adapters.total_r();
    parallel_for(
        op,
        in_features.div_ceil(BLOCK),
        grain(BLOCK * m * depth),
        &|blocks| {
            for columns in strips(blocks, strip(m), in_features) {
                let start = columns.start;
                let mut piece = Lines::piece(m, columns.len());
                match &call.weight {
                    Some(weight) if reads(weight) => {
                        sums(weight, &dy, columns.clone(), &mut piece);
                    }
                    Some(weight) => dots(&[(weight.t(), &dy)], columns.clone(), &mut piece),
                    None => {}
                }
                for ((a, dh), dropout) in adapters.a.iter().zip(&dh).zip(call.dropout) {
                    let Some(dropout) = dropout else {
                        sums(a, dh, columns.clone(), &mut piece);
                        continue;
                    };
                    let mut part = Lines::piece(m, columns.len());
                    sums(a, dh, columns.clone(), &mut part);
                    for (row, (sum, part)) in piece.iter_mut().zip(part.iter_mut()).enumerate() {
                        mask_line(dropout, row, start, part);
                        sum.iter_mut()
                            .zip(part)
                            .for_each(|(sum, part)| *sum += *part);
                    }
                }
                if out.onto_x {
                    piece.add(dx.mat(), start);
                }
                piece.write(&dx, start);
            }
        },
    )
}
