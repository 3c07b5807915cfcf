//! What the forward and backward passes share: float32 copies of the operands, and masked scores.

use super::forest::{Block, Tile};
use super::{Attention, TILE_ROWS};
use crate::cpu::matrix::{Matrix, View, load_row, store_row};
use crate::cpu::rows::{Rows, RowsMut};
use crate::cpu::simd::{Isa, Simd, with_simd};
use crate::error::Result;

/// Prefetch distance in tokens. One head's rows are too far apart for the hardware prefetcher.
const AHEAD: usize = 8;

/// The keys and values of one head, or their gradients, with one row per token.
pub(super) struct KeysAndValues {
    pub keys: Matrix,
    pub values: Matrix,
    head_dim: usize,
}

impl KeysAndValues {
    pub fn zeros(op: &'static str, tokens: usize, head_dim: usize) -> Result<Self> {
        Ok(KeysAndValues {
            keys: Matrix::new(op, tokens, head_dim)?,
            values: Matrix::new(op, tokens, head_dim)?,
            head_dim,
        })
    }

    pub fn load(isa: Isa, attention: &Attention<'_>, kv_head: usize) -> Result<Self> {
        let Attention { op, k, v, .. } = attention;
        let mut head = Self::zeros(op, attention.keys(), attention.head_dim())?;
        with_simd!(isa, simd => for token in 0..attention.keys() {
            let later = [token + AHEAD..token + AHEAD + 1, kv_head..kv_head + 1];
            k.prefetch(&later);
            v.prefetch(&later);
            load_row(simd, k, [token, kv_head], 1.0, head.keys.row_mut(token));
            load_row(simd, v, [token, kv_head], 1.0, head.values.row_mut(token));
        });
        Ok(head)
    }

    /// The keys and the values of a block.
    #[inline(always)]
    pub fn block(&self, block: &Block) -> (View<'_>, View<'_>) {
        let view = |matrix| Matrix::view(matrix, block.tokens.clone(), self.head_dim);
        (view(&self.keys), view(&self.values))
    }

    /// Returns the tile, or its single tokens if a masked key or value is not finite.
    ///
    /// A masked key has probability 0, but 0 times NaN or infinity would still reach the rows that do not attend to it.
    pub fn isolate_non_finite<'a>(&self, isa: Isa, tile: &Tile<'a>) -> Vec<Tile<'a>> {
        let mut is_finite = true;
        with_simd!(isa, simd => {
            let mut sum = simd.splat(0.0);
            for block in tile.blocks() {
                for (key, _) in tile.masked_keys(&block) {
                    let token = block.tokens.start + key;
                    let (key, value) = (self.keys.row(token), self.values.row(token));
                    for at in simd.offsets(self.head_dim) {
                        sum = sum + (simd.load(&key[at..]) + simd.load(&value[at..]));
                    }
                }
            }
            is_finite = sum.sum_of_lanes().is_finite();
        });
        if is_finite {
            return vec![tile.clone()];
        }
        tile.by_token().collect()
    }
}

/// One vector of `head_dim` values for each query of a tile, in both layouts.
pub(super) struct Panel {
    /// [queries, head_dim]
    pub rows: Matrix,
    /// [head_dim, queries]
    pub columns: Matrix,
    head_dim: usize,
}

impl Panel {
    pub fn new(op: &'static str, head_dim: usize) -> Result<Self> {
        Ok(Panel {
            rows: Matrix::new(op, TILE_ROWS, head_dim)?,
            columns: Matrix::new(op, head_dim, TILE_ROWS)?,
            head_dim,
        })
    }

    /// Loads `factor` times a tile's rows of a tensor.
    #[inline(always)]
    pub fn load<S: Simd>(
        &mut self,
        simd: S,
        from: &Rows<'_, 2>,
        tile: &Tile<'_>,
        kv_head: usize,
        factor: f32,
    ) {
        for (row, index) in tile.queries(kv_head).enumerate() {
            load_row(simd, from, index, factor, self.rows.row_mut(row));
        }
        // Lanes are independent, so the previous tile's values in unused lanes are harmless.
        self.columns
            .transpose_from(simd, &self.rows, tile.len(), self.head_dim);
    }

    /// Stores each of a tile's `columns`, times its factor, as a row of a tensor.
    ///
    /// # Safety
    /// No other thread accesses those rows.
    #[inline(always)]
    pub unsafe fn store<S: Simd>(
        &mut self,
        simd: S,
        to: &RowsMut<'_, 2>,
        tile: &Tile<'_>,
        kv_head: usize,
        factors: &[f32; TILE_ROWS],
    ) {
        self.rows
            .transpose_from(simd, &self.columns, self.head_dim, tile.len());
        for (row, index) in tile.queries(kv_head).enumerate() {
            // SAFETY: guaranteed by the caller.
            unsafe { store_row(simd, self.rows.row(row), factors[row], to, index) };
        }
    }
}

/// Sets the scores [keys, queries] to -inf where the query does not attend to the key.
#[inline(always)]
pub(super) fn mask<S: Simd>(simd: S, scores: &mut Matrix, tile: &Tile<'_>, block: &Block) {
    let indices: [f32; TILE_ROWS] = std::array::from_fn(|row| row as f32);
    let masked = simd.splat(f32::NEG_INFINITY);
    for (key, visible) in tile.masked_keys(block) {
        let scores = &mut scores.row_mut(key)[..TILE_ROWS];
        let (start, end) = (visible.start as i32 as f32, visible.end as i32 as f32);
        for at in simd.offsets(TILE_ROWS) {
            let row = simd.load(&indices[at..]);
            let score = (row - start).if_negative(masked, simd.load(&scores[at..]));
            (row - end)
                .if_negative(score, masked)
                .store(&mut scores[at..]);
        }
    }
}
