//! The bias and the dropout factors of a tile and a block, in the layout of their scores.

use super::Attention;
use super::forest::{Block, Tile, Tiling};
use crate::cpu::gemm::mask_line;
use crate::cpu::matrix::Matrix;
use crate::cpu::rows::with_element;
use crate::cpu::simd::{Simd, for_vectors};
use crate::error::Result;

pub(super) struct Overlay {
    /// [queries, keys], as they are stored or drawn.
    rows: Matrix,
    /// [keys, queries]
    columns: Matrix,
}

impl Overlay {
    pub fn new(attention: &Attention<'_>, tiling: Tiling) -> Result<Self> {
        let is_used = attention.bias.is_some() || attention.dropout.is_some();
        let keys = if is_used { tiling.keys } else { 0 };
        Ok(Overlay {
            rows: Matrix::new(attention.op, tiling.rows, keys)?,
            columns: Matrix::new(attention.op, keys, tiling.rows)?,
        })
    }

    /// Adds the bias, if there is one, to the scores.
    #[inline(always)]
    pub fn add_bias<S: Simd>(
        &mut self,
        simd: S,
        attention: &Attention<'_>,
        (kv_head, tile, block): (usize, &Tile<'_>, &Block),
        scores: &mut Matrix,
    ) {
        let Some(bias) = &attention.bias else {
            return;
        };
        let keys = block.tokens.len();
        for (row, [token, head]) in tile.queries(kv_head).enumerate() {
            let ([segment, position], to) = (tile.locate(token), self.rows.row_mut(row));
            with_element!(bias.dtype(), E => {
                let from = &bias.get::<E>([segment, head, position])[block.position..][..keys];
                for_vectors!(simd, at in keys => {
                    simd.load(&from[at]).store(&mut to[at.whole(simd)]);
                });
            });
        }

        self.columns
            .transpose_from(simd, &self.rows, tile.len(), keys);
        for at in simd.offsets(tile.len()) {
            let biases = self.columns.column_mut::<S>(keys, at);
            for (score, bias) in scores.column_mut::<S>(keys, at).zip(biases) {
                (simd.load(score) + simd.load(bias)).store(score);
            }
        }
    }

    /// Returns what dropout multiplies the probabilities by, if there is dropout.
    #[inline(always)]
    pub fn factors<S: Simd>(
        &mut self,
        simd: S,
        attention: &Attention<'_>,
        (kv_head, tile, block): (usize, &Tile<'_>, &Block),
    ) -> Option<&Matrix> {
        let dropout = attention.dropout.as_ref()?;
        let (keys, heads) = (block.tokens.len(), attention.q.sizes()[1]);
        for (row, [token, head]) in tile.queries(kv_head).enumerate() {
            let line = &mut self.rows.row_mut(row)[..keys];
            line.fill(1.0);
            mask_line(dropout, token * heads + head, block.position, line);
        }
        self.columns
            .transpose_from(simd, &self.rows, tile.len(), keys);
        Some(&self.columns)
    }
}
