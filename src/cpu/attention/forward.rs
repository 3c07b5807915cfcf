//! The forward pass: an online softmax over a tile's blocks of keys.

use super::forest::Tile;
use super::operands::{KeysAndValues, Panel, mask};
use super::overlay::Overlay;
use super::{Attention, BLOCK_KEYS, TILE_ROWS};
use crate::cpu::matrix::Matrix;
use crate::cpu::rows::RowsMut;
use crate::cpu::simd::{Isa, Simd, Vector, with_simd};
use crate::error::Result;

/// A tile prefetches the next one, so a thread takes several at once.
const TILES_PER_TASK: usize = 4;

/// Computes `out` [tokens, heads, head_dim] and the float32 `logsumexp` [tokens, heads] of the scores.
pub fn forward(
    isa: Isa,
    attention: &Attention<'_>,
    out: RowsMut<'_, 2>,
    logsumexp: RowsMut<'_, 1>,
) -> Result<()> {
    let tiles = attention.tiles()?;
    let runs: Vec<_> = tiles.chunks(TILES_PER_TASK).collect();
    let pass = Pass {
        attention,
        out,
        logsumexp,
    };
    attention.for_each_task(
        isa,
        runs.len(),
        || Workspace::new(attention),
        |workspace, kv_head, head, task| {
            for tile in runs[task]
                .iter()
                .flat_map(|tile| head.isolate_non_finite(isa, tile))
            {
                with_simd!(isa, simd => pass.tile(simd, workspace, kv_head, head, &tile));
            }
            Ok(())
        },
    )
}

struct Pass<'a> {
    attention: &'a Attention<'a>,
    out: RowsMut<'a, 2>,
    logsumexp: RowsMut<'a, 1>,
}

struct Workspace {
    q: Panel,
    /// The sum of the values, weighted by `exp(score - max)`.
    out: Panel,
    /// [keys, queries]
    scores: Matrix,
    overlay: Overlay,
}

impl Workspace {
    fn new(attention: &Attention<'_>) -> Result<Self> {
        let (op, head_dim) = (attention.op, attention.head_dim());
        Ok(Workspace {
            q: Panel::new(op, head_dim)?,
            out: Panel::new(op, head_dim)?,
            scores: Matrix::new(op, BLOCK_KEYS, TILE_ROWS)?,
            overlay: Overlay::new(attention)?,
        })
    }
}

/// Each query's maximum score so far, and its sum of `exp(score - maximum)`.
struct OnlineSoftmax {
    maxima: [f32; TILE_ROWS],
    sums: [f32; TILE_ROWS],
}

impl OnlineSoftmax {
    fn new() -> Self {
        OnlineSoftmax {
            // A finite maximum, so that subtracting it from a masked score gives -inf and not NaN.
            maxima: [f32::MIN; TILE_ROWS],
            sums: [0.0; TILE_ROWS],
        }
    }

    /// Replaces the scores of one vector of queries, from `at` on, with `exp(score - maximum)`. Returns the factor that
    /// converts the weights of earlier blocks to the new maximum.
    #[inline(always)]
    fn update<S: Simd>(
        &mut self,
        simd: S,
        scores: &mut Matrix,
        keys: usize,
        at: usize,
    ) -> Vector<S> {
        let previous = simd.load(&self.maxima[at..]);
        // Alternating between two maxima hides the latency of the comparison.
        let (mut older, mut newer) = (previous, previous);
        for score in scores.column_mut::<S>(keys, at) {
            (older, newer) = (newer, older.max(simd.load(score)));
        }
        let (max, mut sum) = (older.max(newer), simd.splat(0.0));
        for score in scores.column_mut::<S>(keys, at) {
            let weight = (simd.load(score) - max).flushed_exp();
            weight.store(score);
            sum = sum + weight;
        }
        let decay = (previous - max).flushed_exp();
        let sum = simd.load(&self.sums[at..]).mul_add(decay, sum);
        sum.store(&mut self.sums[at..]);
        max.store(&mut self.maxima[at..]);
        decay
    }

    /// Returns the factor that normalizes a query's weights, and its logsumexp.
    #[inline(always)]
    fn finish(&self, query: usize) -> (f32, f32) {
        match self.sums[query] {
            // All scores are -inf. As in torch, the output and the logsumexp are then 0.
            0.0 => (1.0, 0.0),
            sum => (sum.recip(), self.maxima[query] + sum.ln()),
        }
    }
}

impl Pass<'_> {
    #[inline(always)]
    fn tile<S: Simd>(
        &self,
        simd: S,
        Workspace {
            q,
            out,
            scores,
            overlay,
        }: &mut Workspace,
        kv_head: usize,
        head: &KeysAndValues,
        tile: &Tile<'_>,
    ) {
        let (attention, queries) = (self.attention, tile.len());
        let head_dim = attention.head_dim();
        q.load(simd, &attention.q, tile, kv_head, attention.scale);
        let [current, next] = tile.footprints(kv_head);
        attention.q.prefetch(&next);
        let mut softmax = OnlineSoftmax::new();

        for (index, block) in tile.blocks().enumerate() {
            let ((k, v), keys) = (head.block(&block), block.tokens.len());
            scores.set_product(simd, k, q.columns.view(0..head_dim, queries));
            overlay.add_bias(simd, attention, (kv_head, tile, &block), scores);
            mask(simd, scores, tile, &block);
            if index == 0 {
                self.out.prefetch(&current);
            }
            for at in simd.offsets(queries) {
                let decay = softmax.update(simd, scores, keys, at);
                if index > 0 {
                    for value in out.columns.column_mut::<S>(head_dim, at) {
                        (simd.load(value) * decay).store(value);
                    }
                }
            }
            if let Some(factors) = overlay.factors(simd, attention, (kv_head, tile, &block)) {
                scores.scale(simd, factors, keys, queries);
            }
            let weights = scores.view(0..keys, queries);
            out.columns.multiply(simd, 0, v.t(), weights, index > 0);
        }

        let mut factors = [0.0; TILE_ROWS];
        for (row, [token, head]) in tile.queries(kv_head).enumerate() {
            let (factor, logsumexp) = softmax.finish(row);
            factors[row] = factor;
            // SAFETY: each query belongs to one tile, and each tile to one task.
            unsafe { *self.logsumexp.element([token], head) = logsumexp };
        }
        // SAFETY: as above.
        unsafe { out.store(simd, &self.out, tile, kv_head, &factors) };
    }
}
