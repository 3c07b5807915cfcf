//! What the forward and backward passes share: the rows of a tile in float32, and masked scores.

use super::Attention;
use super::forest::{Block, MAX_TILE_ROWS, Tile, Tiling};
use crate::cpu::matrix::{Matrix, load_row, store_row};
use crate::cpu::rows::{Rows, RowsMut};
use crate::cpu::simd::Simd;
use crate::error::Result;

/// Prefetch distance in tokens.
const AHEAD: usize = 16;

/// One head's rows are too far apart for the hardware prefetcher.
#[inline(always)]
pub(super) fn prefetch_later_token(tensor: &Rows<'_, 2>, [token, head]: [usize; 2]) {
    tensor.prefetch(&[token + AHEAD..token + AHEAD + 1, head..head + 1]);
}

/// Sets `to` to one row of a tensor, minus the center if there is one.
#[inline(always)]
pub(super) fn load_centered<S: Simd>(
    simd: S,
    from: &Rows<'_, 2>,
    index: [usize; 2],
    center: Option<&[f32]>,
    to: &mut [f32],
) {
    load_row(simd, from, index, 1.0, to);
    if let Some(center) = center {
        for at in simd.offsets(from.width()) {
            (simd.load(&to[at..]) - simd.load(&center[at..])).store(&mut to[at..]);
        }
    }
}

/// One vector of `head_dim` values for each query of a tile, in both layouts.
pub(super) struct Panel {
    /// [queries, head_dim]
    pub rows: Matrix,
    /// [head_dim, queries]
    pub columns: Matrix,
    pub head_dim: usize,
    /// The number of rows that were loaded.
    pub queries: usize,
}

impl Panel {
    pub fn new(attention: &Attention<'_>, tiling: Tiling) -> Result<Self> {
        let (op, head_dim) = (attention.op, attention.head_dim());
        Ok(Panel {
            rows: Matrix::new(op, tiling.rows, head_dim)?,
            columns: Matrix::new(op, head_dim, tiling.rows)?,
            head_dim,
            queries: 0,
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
        self.queries = tile.len();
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
        factors: &[f32; MAX_TILE_ROWS],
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
    let indices: [f32; MAX_TILE_ROWS] = std::array::from_fn(|row| row as f32);
    let masked = simd.splat(f32::NEG_INFINITY);
    for (key, visible) in tile.masked_keys(block) {
        let scores = scores.row_mut(key);
        let (start, end) = (visible.start as i32 as f32, visible.end as i32 as f32);
        for at in simd.offsets(tile.len()) {
            let row = simd.load(&indices[at..]);
            let score = (row - start).if_negative(masked, simd.load(&scores[at..]));
            (row - end)
                .if_negative(score, masked)
                .store(&mut scores[at..]);
        }
    }
}
