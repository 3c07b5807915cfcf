//! The backward pass: five matmuls per tile and block, one of which recomputes the scores.
//!
//! A tile owns its rows of dq, but many tiles add to the same rows of dk and dv. A task therefore sums a run of tiles into its
//! own buffer, and the buffers are added in order. The runs depend on the shapes only, so the thread count changes no bit.

use super::forest::{MAX_TILE_ROWS, Tile};
use super::matmuls::{KeysAndValues, Matmuls, Role, Weights};
use super::operands::{Panel, mask};
use super::overlay::Overlay;
use super::{Attention, KvHead};
use crate::cpu::matrix::{Matrix, store_row};
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, with_simd};
use crate::error::Result;
use crate::tensor::DType;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// The number of tasks to aim for, over all key/value heads.
const TASKS: usize = 64;
/// Tiles per task, on average, below which clearing and adding its buffer would cost more than a few percent.
const MIN_TILES: usize = 4;

/// The gradient of the output, and the results of the forward pass.
pub struct Saved<'a> {
    pub grad: Rows<'a, 2>,
    pub out: Rows<'a, 2>,
    /// [tokens, heads]
    pub logsumexp: Rows<'a, 1>,
}

/// The gradients of one head's keys and values, with a row for each token.
type Sums = KeysAndValues<Matrix>;

impl Sums {
    fn zeros(op: &'static str, tokens: usize, head_dim: usize) -> Result<Self> {
        Ok(Sums {
            keys: Matrix::new(op, tokens, head_dim)?,
            values: Matrix::new(op, tokens, head_dim)?,
        })
    }
}

/// Computes the results of these heads.
pub(super) fn run<M: Matmuls>(
    isa: Isa,
    matmuls: M,
    attention: &Attention<'_>,
    heads: &[KvHead],
    saved: &Saved<'_>,
    [dq, dk, dv]: &[RowsMut<'_, 2>; 3],
) -> Result<()> {
    if heads.is_empty() {
        return Ok(());
    }
    let tiles = attention.tiles(M::TILING)?;
    if tiles.is_empty() {
        return Ok(());
    }
    let runs = split_evenly(&tiles, TASKS.div_ceil(attention.kv_heads()));
    let totals: Vec<Mutex<Total>> = (0..attention.kv_heads())
        .map(|_| Mutex::default())
        .collect();
    let pass = Pass {
        matmuls,
        attention,
        saved,
        dq,
    };
    let roles = KeysAndValues {
        keys: Role::Sums,
        values: Role::Dots,
    };
    attention.for_each_task(
        (matmuls, roles),
        heads,
        runs.len(),
        || Workspace::new(matmuls, attention),
        |workspace, source, head, task| {
            let kv_head = source.index;
            // The first task's buffer becomes the total, so it covers all tokens.
            let tokens = match task {
                0 => 0..attention.keys(),
                _ => span_of_keys(runs[task]),
            };
            let mut part = Part {
                sums: Sums::zeros(attention.op, tokens.len(), attention.head_dim())?,
                tokens,
            };
            for tile in runs[task] {
                for tile in matmuls.isolate_non_finite(isa, head, tile) {
                    with_simd!(isa, simd => pass.tile(simd, workspace, source, head, &tile, &mut part));
                }
            }
            let mut total = totals[kv_head].lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(total) = total.add(isa, task, part, runs.len()) {
                with_simd!(isa, simd => for token in 0..attention.keys() {
                    // SAFETY: only one task receives the total of this head.
                    unsafe {
                        store_row(simd, total.keys.row(token), 1.0, dk, [token, kv_head]);
                        store_row(simd, total.values.row(token), 1.0, dv, [token, kv_head]);
                    }
                });
            }
            Ok(())
        },
    )
}

/// Splits the tiles into at most `most` runs with about equal numbers of keys to process.
fn split_evenly<'a, 'b>(tiles: &'a [Tile<'b>], most: usize) -> Vec<&'a [Tile<'b>]> {
    let work = |tile: &Tile<'_>| tile.blocks().map(|block| block.tokens.len()).sum::<usize>();
    let count = (tiles.len() / MIN_TILES).clamp(1, most);
    let share = tiles.iter().map(work).sum::<usize>().div_ceil(count);
    let mut done = 0;
    let runs = tiles.split_inclusive(|tile| {
        let before = done / share;
        done += work(tile);
        done / share > before
    });
    runs.collect()
}

/// The smallest range that contains every token that the tiles attend to.
fn span_of_keys(tiles: &[Tile<'_>]) -> Range<usize> {
    let blocks = tiles
        .iter()
        .flat_map(Tile::blocks)
        .map(|block| block.tokens);
    let span = blocks.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end));
    span.unwrap_or_default()
}

/// One task's contribution to dk and dv.
struct Part {
    tokens: Range<usize>,
    sums: Sums,
}

/// The sum of one head's parts in the order of their tasks, whichever finishes first.
#[derive(Default)]
struct Total {
    sums: Option<Sums>,
    added: usize,
    waiting: BTreeMap<usize, Part>,
}

impl Total {
    /// Adds the part of one of `tasks` tasks. Returns the total once all parts have been added.
    fn add(&mut self, isa: Isa, task: usize, part: Part, tasks: usize) -> Option<Sums> {
        self.waiting.insert(task, part);
        while let Some(Part { tokens, sums }) = self.waiting.remove(&self.added) {
            self.added += 1;
            let Some(total) = &mut self.sums else {
                self.sums = Some(sums);
                continue;
            };
            with_simd!(isa, simd => for (row, token) in tokens.enumerate() {
                add_row(simd, total.keys.row_mut(token), sums.keys.row(row));
                add_row(simd, total.values.row_mut(token), sums.values.row(row));
            });
        }
        self.sums.take_if(|_| self.added == tasks)
    }
}

#[inline(always)]
fn add_row<S: Simd>(simd: S, to: &mut [f32], from: &[f32]) {
    for (to, from) in to
        .chunks_exact_mut(S::WIDTH)
        .zip(from.chunks_exact(S::WIDTH))
    {
        (simd.load(to) + simd.load(from)).store(to);
    }
}

/// Adds each query's sums of `p` and of `p dp` over a block, given the scores and `dp` as [keys, queries].
#[inline(always)]
fn add_sums<S: Simd, M: Matmuls>(
    simd: S,
    [scores, dp]: [&Matrix; 2],
    [keys, queries]: [usize; 2],
    logsumexps: &[f32],
    [totals, dots]: [&mut [f32]; 2],
) {
    for at in simd.offsets(queries) {
        let logsumexp = simd.load(&logsumexps[at..]);
        let (mut total, mut dot) = (simd.load(&totals[at..]), simd.load(&dots[at..]));
        for (score, dp) in scores.column::<S>(keys, at).zip(dp.column::<S>(keys, at)) {
            let probability = M::exp(simd.load(score) - logsumexp);
            total = total + probability;
            dot = probability.mul_add(simd.load(dp), dot);
        }
        total.store(&mut totals[at..]);
        dot.store(&mut dots[at..]);
    }
}

struct Pass<'a, M> {
    matmuls: M,
    attention: &'a Attention<'a>,
    saved: &'a Saved<'a>,
    dq: &'a RowsMut<'a, 2>,
}

struct Workspace<M: Matmuls> {
    q: M::Panel,
    grad: M::Panel,
    dq: Panel,
    /// The scores [keys, queries], then the probabilities.
    p: Matrix,
    /// The gradient of the probabilities, then that of the scores.
    ds: Matrix,
    scratch: M::Scratch,
    overlay: Overlay,
}

impl<M: Matmuls> Workspace<M> {
    fn new(matmuls: M, attention: &Attention<'_>) -> Result<Self> {
        Ok(Workspace {
            q: matmuls.new_panel(attention)?,
            grad: matmuls.new_panel(attention)?,
            dq: Panel::new(attention, M::TILING)?,
            p: Matrix::new(attention.op, M::TILING.keys, M::TILING.rows)?,
            ds: Matrix::new(attention.op, M::TILING.keys, M::TILING.rows)?,
            scratch: matmuls.new_scratch(attention)?,
            overlay: Overlay::new(attention, M::TILING)?,
        })
    }
}

impl<M: Matmuls> Pass<'_, M> {
    #[inline(always)]
    fn tile<S: Simd>(
        &self,
        simd: S,
        Workspace {
            q,
            grad,
            dq,
            p,
            ds,
            scratch,
            overlay,
        }: &mut Workspace<M>,
        source: &KvHead,
        head: &KeysAndValues<M::Head>,
        tile: &Tile<'_>,
        part: &mut Part,
    ) {
        let (matmuls, attention, saved) = (self.matmuls, self.attention, self.saved);
        let (kv_head, queries, head_dim) = (source.index, tile.len(), attention.head_dim());
        matmuls.load_panel(simd, q, &attention.q, (kv_head, tile), attention.scale);
        matmuls.load_panel(simd, grad, &saved.grad, (kv_head, tile), 1.0);
        // The softmax's gradient needs the sum of p dp over all keys, which equals grad . out.
        let (mut logsumexps, mut dots) = ([0.0f32; MAX_TILE_ROWS], [0.0f32; MAX_TILE_ROWS]);
        for (row, [token, head]) in tile.queries(kv_head).enumerate() {
            let shift = source.shift(simd, attention, [token, head]);
            logsumexps[row] = saved.logsumexp.get::<f32>([token])[head] - shift;
            dots[row] = with_element!(saved.out.dtype(), E => {
                let (grad, out) = (saved.grad.get::<E>([token, head]), saved.out.get::<E>([token, head]));
                simd.sum(head_dim, #[inline(always)] |at| simd.load(&grad[at]) * simd.load(&out[at]))
            });
        }

        // The output was rounded to its dtype. Large keys and queries would amplify that error, so the sums are computed again.
        if source.is_sensitive && saved.out.dtype() != DType::F32 {
            let mut totals = [0.0f32; MAX_TILE_ROWS];
            dots.fill(0.0);
            for block in tile.blocks() {
                let keys = block.tokens.len();
                matmuls.dots(simd, &head.keys, &block, q, p);
                overlay.add_bias(simd, attention, (kv_head, tile, &block), p);
                mask(simd, p, tile, &block);
                matmuls.dots(simd, &head.values, &block, grad, ds);
                if let Some(factors) = overlay.factors(simd, attention, (kv_head, tile, &block)) {
                    ds.scale(simd, factors, keys, queries);
                }
                add_sums::<S, M>(
                    simd,
                    [p, ds],
                    [keys, queries],
                    &logsumexps,
                    [&mut totals, &mut dots],
                );
            }
            // This removes the rounding of a large logsumexp. With sinks, the probabilities need not sum to 1.
            for (dot, total) in dots.iter_mut().zip(totals) {
                if total > 0.0 && !attention.has_sinks {
                    *dot /= total;
                }
            }
        }

        for (index, (block, [current, next])) in
            tile.blocks().zip(tile.footprints(kv_head)).enumerate()
        {
            // Each prefetch overlaps with the matmul that follows it.
            attention.q.prefetch(&next);
            let keys = block.tokens.len();
            matmuls.dots(simd, &head.keys, &block, q, p);
            overlay.add_bias(simd, attention, (kv_head, tile, &block), p);
            mask(simd, p, tile, &block);
            saved.grad.prefetch(&next);
            matmuls.dots(simd, &head.values, &block, grad, ds);
            let factors = overlay.factors(simd, attention, (kv_head, tile, &block));
            if let Some(factors) = factors {
                ds.scale(simd, factors, keys, queries);
            }
            for at in simd.offsets(queries) {
                let (logsumexp, dot) = (simd.load(&logsumexps[at..]), simd.load(&dots[at..]));
                for (p, ds) in p
                    .column_mut::<S>(keys, at)
                    .zip(ds.column_mut::<S>(keys, at))
                {
                    let probability = M::exp(simd.load(p) - logsumexp);
                    probability.store(p);
                    (probability * (simd.load(ds) - dot)).store(ds);
                }
            }
            if let Some(factors) = factors {
                p.scale(simd, factors, keys, queries);
            }

            let (dk, dv) = (&mut part.sums.keys, &mut part.sums.values);
            let first = block.tokens.start - part.tokens.start;
            saved.out.prefetch(&next);
            matmuls.sum_over_queries(
                simd,
                scratch,
                grad,
                Weights::new(p, tile, &block),
                dv,
                first,
            );
            self.dq.prefetch(&current);
            matmuls.sum_over_queries(simd, scratch, q, Weights::new(ds, tile, &block), dk, first);
            let (k, ds) = ((&head.keys, &block), Weights::new(ds, tile, &block));
            matmuls.sum_over_keys(simd, scratch, k, ds, &mut dq.columns, index > 0);
        }
        let factors = [attention.scale; MAX_TILE_ROWS];
        // SAFETY: each query belongs to one tile, and each tile to one task.
        unsafe { dq.store(simd, self.dq, tile, kv_head, &factors) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_added_in_task_order_whichever_finishes_first() {
        // Float32 absorbs the 1 unless it is added last.
        let values = [1e8, -1e8, 1.0];
        for order in [[0, 1, 2], [2, 1, 0], [0, 2, 1], [1, 2, 0]] {
            let mut total = Total::default();
            let results = order.map(|task| {
                let mut sums = Sums::zeros("test", 1, 1).unwrap();
                sums.keys.row_mut(0)[0] = values[task];
                let total = total.add(Isa::fastest(), task, Part { tokens: 0..1, sums }, 3);
                total.map(|total| total.keys.row(0)[0])
            });
            assert_eq!(results, [None, None, Some(1.0)]);
        }
    }
}
