//! The matmuls in float32.

use super::Attention;
use super::forest::{Block, Tile, Tiling};
use super::matmuls::{KeysAndValues, Matmuls, Role, Weights};
use super::operands::{Panel, load_centered, prefetch_later_token};
use crate::cpu::matrix::{Matrix, View};
use crate::cpu::rows::Rows;
use crate::cpu::simd::{Isa, Simd, Vector, with_simd};
use crate::error::Result;

#[derive(Clone, Copy)]
pub(super) struct Float32(pub Isa);

pub(super) struct Head {
    rows: Matrix,
    head_dim: usize,
}

impl Head {
    #[inline(always)]
    fn block(&self, block: &Block) -> View<'_> {
        self.rows.view(block.tokens.clone(), self.head_dim)
    }
}

impl Matmuls for Float32 {
    /// A tile has two vectors of AVX-512.
    const TILING: Tiling = Tiling { rows: 32, keys: 96 };

    type Head = Head;
    type Panel = Panel;
    type Scratch = ();

    #[inline(always)]
    fn exp<S: Simd>(x: Vector<S>) -> Vector<S> {
        x.flushed_exp()
    }

    fn load_head(
        self,
        attention: &Attention<'_>,
        from: &Rows<'_, 2>,
        kv_head: usize,
        center: Option<&[f32]>,
        _: Role,
    ) -> Result<Head> {
        let head_dim = attention.head_dim();
        let mut rows = Matrix::new(attention.op, attention.keys(), head_dim)?;
        with_simd!(self.0, simd => for token in 0..attention.keys() {
            prefetch_later_token(from, [token, kv_head]);
            load_centered(simd, from, [token, kv_head], center, rows.row_mut(token));
        });
        Ok(Head { rows, head_dim })
    }

    fn new_panel(self, attention: &Attention<'_>) -> Result<Panel> {
        Panel::new(attention, Self::TILING)
    }

    fn new_scratch(self, _: &Attention<'_>) -> Result<()> {
        Ok(())
    }

    #[inline(always)]
    fn load_panel<S: Simd>(
        self,
        simd: S,
        panel: &mut Panel,
        from: &Rows<'_, 2>,
        (kv_head, tile): (usize, &Tile<'_>),
        factor: f32,
    ) {
        panel.load(simd, from, tile, kv_head, factor);
    }

    /// A masked key has probability 0, but 0 times NaN or infinity is NaN. A tile of one token masks no key.
    fn isolate_non_finite<'a>(
        self,
        isa: Isa,
        head: &KeysAndValues<Head>,
        tile: &Tile<'a>,
    ) -> Vec<Tile<'a>> {
        let mut is_finite = true;
        with_simd!(isa, simd => {
            let mut sum = simd.splat(0.0);
            for block in tile.blocks() {
                for (key, _) in tile.masked_keys(&block) {
                    let token = block.tokens.start + key;
                    let (key, value) = (head.keys.rows.row(token), head.values.rows.row(token));
                    for at in simd.offsets(head.keys.head_dim) {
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

    #[inline(always)]
    fn dots<S: Simd>(self, simd: S, head: &Head, block: &Block, panel: &Panel, out: &mut Matrix) {
        let columns = panel.columns.view(0..head.head_dim, panel.queries);
        out.set_product(simd, head.block(block), columns);
    }

    #[inline(always)]
    fn sum_over_keys<S: Simd>(
        self,
        simd: S,
        _: &mut (),
        (head, block): (&Head, &Block),
        weights: Weights<'_>,
        out: &mut Matrix,
        accumulate: bool,
    ) {
        let weights = weights.values.view(0..weights.keys, weights.queries);
        out.multiply(simd, 0, head.block(block).t(), weights, accumulate);
    }

    #[inline(always)]
    fn sum_over_queries<S: Simd>(
        self,
        simd: S,
        _: &mut (),
        panel: &Panel,
        weights: Weights<'_>,
        out: &mut Matrix,
        first_row: usize,
    ) {
        let rows = panel.rows.view(0..weights.queries, panel.head_dim);
        let weights = weights.values.view(0..weights.keys, weights.queries);
        out.add_product(simd, first_row, weights, rows);
    }
}
