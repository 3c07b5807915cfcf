//! The forward pass: an online softmax over a tile's blocks of keys.

use super::forest::{MAX_TILE_ROWS, Tile};
use super::matmuls::{KeysAndValues, Matmuls, Role, Weights};
use super::operands::{Panel, mask};
use super::overlay::Overlay;
use super::{Attention, KvHead};
use crate::cpu::matrix::Matrix;
use crate::cpu::rows::RowsMut;
use crate::cpu::simd::{Isa, Simd, Vector, with_simd};
use crate::error::Result;

/// A tile prefetches the next one, so a thread takes several at once.
const TILES_PER_TASK: usize = 4;

/// Computes the results of these heads.
pub(super) fn run<M: Matmuls>(
    isa: Isa,
    matmuls: M,
    attention: &Attention<'_>,
    heads: &[KvHead],
    out: &RowsMut<'_, 2>,
    logsumexp: &RowsMut<'_, 1>,
) -> Result<()> {
    if heads.is_empty() {
        return Ok(());
    }
    let tiles = attention.tiles(M::TILING)?;
    let runs: Vec<_> = tiles.chunks(TILES_PER_TASK).collect();
    let pass = Pass {
        matmuls,
        attention,
        out,
        logsumexp,
    };
    let roles = KeysAndValues {
        keys: Role::Dots,
        values: Role::Sums,
    };
    attention.for_each_task(
        (matmuls, roles),
        heads,
        runs.len(),
        || Workspace::new(matmuls, attention),
        |workspace, source, head, task| {
            for tile in runs[task] {
                for tile in matmuls.isolate_non_finite(isa, head, tile) {
                    with_simd!(isa, simd => pass.tile(simd, workspace, source, head, &tile));
                }
            }
            Ok(())
        },
    )
}

struct Pass<'a, M> {
    matmuls: M,
    attention: &'a Attention<'a>,
    out: &'a RowsMut<'a, 2>,
    logsumexp: &'a RowsMut<'a, 1>,
}

struct Workspace<M: Matmuls> {
    q: M::Panel,
    /// The sum of the values, weighted by `exp(score - max)`.
    out: Panel,
    /// [keys, queries]
    scores: Matrix,
    scratch: M::Scratch,
    overlay: Overlay,
}

impl<M: Matmuls> Workspace<M> {
    fn new(matmuls: M, attention: &Attention<'_>) -> Result<Self> {
        Ok(Workspace {
            q: matmuls.new_panel(attention)?,
            out: Panel::new(attention, M::TILING)?,
            scores: Matrix::new(attention.op, M::TILING.keys, M::TILING.rows)?,
            scratch: matmuls.new_scratch(attention)?,
            overlay: Overlay::new(attention, M::TILING)?,
        })
    }
}

/// Each query's maximum score so far, and its sum of `exp(score - maximum)`.
struct OnlineSoftmax {
    maxima: [f32; MAX_TILE_ROWS],
    sums: [f32; MAX_TILE_ROWS],
}

impl OnlineSoftmax {
    fn new() -> Self {
        OnlineSoftmax {
            // A finite maximum, so that subtracting it from a masked score gives -inf and not NaN.
            maxima: [f32::MIN; MAX_TILE_ROWS],
            sums: [0.0; MAX_TILE_ROWS],
        }
    }

    /// Replaces the scores of one vector of queries, from `at` on, with `exp(score - maximum)`. Returns the factor that
    /// converts the weights of earlier blocks to the new maximum.
    #[inline(always)]
    fn update<S: Simd, M: Matmuls>(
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
            let weight = M::exp(simd.load(score) - max);
            weight.store(score);
            sum = sum + weight;
        }
        let decay = (previous - max).flushed_exp();
        let sum = simd.load(&self.sums[at..]).mul_add(decay, sum);
        sum.store(&mut self.sums[at..]);
        max.store(&mut self.maxima[at..]);
        decay
    }

    /// Returns the factor that normalizes a query's weights, and the logsumexp of its scores plus `shift`.
    #[inline(always)]
    fn finish(&self, query: usize, shift: f32) -> (f32, f32) {
        match self.sums[query] {
            // All scores are -inf. As in torch, the output and the logsumexp are then 0.
            0.0 => (1.0, 0.0),
            sum => (sum.recip(), self.maxima[query] + sum.ln() + shift),
        }
    }
}

impl<M: Matmuls> Pass<'_, M> {
    #[inline(always)]
    fn tile<S: Simd>(
        &self,
        simd: S,
        Workspace {
            q,
            out,
            scores,
            scratch,
            overlay,
        }: &mut Workspace<M>,
        source: &KvHead,
        head: &KeysAndValues<M::Head>,
        tile: &Tile<'_>,
    ) {
        let (matmuls, attention, queries) = (self.matmuls, self.attention, tile.len());
        let (kv_head, head_dim) = (source.index, attention.head_dim());
        matmuls.load_panel(simd, q, &attention.q, (kv_head, tile), attention.scale);
        let mut softmax = OnlineSoftmax::new();

        for (index, (block, [current, next])) in
            tile.blocks().zip(tile.footprints(kv_head)).enumerate()
        {
            attention.q.prefetch(&next);
            let keys = block.tokens.len();
            matmuls.dots(simd, &head.keys, &block, q, scores);
            overlay.add_bias(simd, attention, (kv_head, tile, &block), scores);
            mask(simd, scores, tile, &block);
            self.out.prefetch(&current);
            for at in simd.offsets(queries) {
                let decay = softmax.update::<S, M>(simd, scores, keys, at);
                if index > 0 {
                    for value in out.columns.column_mut::<S>(head_dim, at) {
                        (simd.load(value) * decay).store(value);
                    }
                }
            }
            if let Some(factors) = overlay.factors(simd, attention, (kv_head, tile, &block)) {
                scores.scale(simd, factors, keys, queries);
            }
            let (values, weights) = ((&head.values, &block), Weights::new(scores, tile, &block));
            matmuls.sum_over_keys(simd, scratch, values, weights, &mut out.columns, index > 0);
        }

        let mut factors = [0.0; MAX_TILE_ROWS];
        for (row, [token, head]) in tile.queries(kv_head).enumerate() {
            let (factor, logsumexp) =
                softmax.finish(row, source.shift(simd, attention, [token, head]));
            factors[row] = factor;
            // SAFETY: each query belongs to one tile, and each tile to one task.
            unsafe { *self.logsumexp.element([token], head) = logsumexp };
        }
        // SAFETY: as above.
        unsafe { out.store(simd, self.out, tile, kv_head, &factors) };
    }
}
