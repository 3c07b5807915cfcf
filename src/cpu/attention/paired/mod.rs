//! The matmuls on bfloat16 or int16 operands, at twice the float32 rate or on AMX. x86-64 only.
//!
//! A *word* has 32 bits, and holds two values that are neighbors along the reduction dimension. A `Matrix` stores its bits.
//! All sums, and the softmax between the matmuls, stay in float32.
//!
//! - `instructions`: the formats, and their conversions and dot products
//! - `choice`: which of them a CPU uses
//! - `operands`: converts tokens and weights to words
//! - `microkernel`, `amx`: the matmul of two matrices of words

mod amx;
mod choice;
mod instructions;
mod microkernel;
mod operands;
mod self_test;

pub use choice::Paired;

use super::Attention;
use super::forest::{Block, Tile, Tiling};
use super::matmuls::{KeysAndValues, Matmuls, Role, Weights};
use super::operands::prefetch_later_token;
use crate::cpu::matrix::Matrix;
use crate::cpu::rows::Rows;
use crate::cpu::simd::{Isa, Simd, Vector};
use crate::error::Result;
use crate::tensor::DType;
use choice::with_words;
use microkernel::Product;
use operands::{Packed, Tokens};

pub(super) struct Panel {
    tokens: Tokens,
    /// [words of head_dim, queries]
    columns: Matrix,
    queries: usize,
}

impl Paired {
    /// Whether centered keys are as accurate as others. bfloat16 holds a bfloat16 model's keys exactly, but not their differences.
    pub(super) fn may_center(self, attention: &Attention<'_>) -> bool {
        self.is_integer() || attention.q.dtype() != DType::BF16
    }

    /// Returns the steps, unless the format has none.
    fn integer_steps(self, steps: &[f32]) -> Option<&[f32]> {
        self.is_integer().then_some(steps)
    }
}

impl Matmuls for Paired {
    /// A tile has twice as many queries as in float32, so that their sums have as many words.
    const TILING: Tiling = Tiling { rows: 64, keys: 96 };

    type Head = Tokens;
    type Panel = Panel;
    type Scratch = Packed;

    #[inline(always)]
    fn exp<S: Simd>(x: Vector<S>) -> Vector<S> {
        x.rough_exp()
    }

    fn load_head(
        self,
        attention: &Attention<'_>,
        from: &Rows<'_, 2>,
        kv_head: usize,
        center: Option<&[f32]>,
        role: Role,
    ) -> Result<Tokens> {
        // A block may begin at an even or an odd token.
        let parities = if role == Role::Sums { 2 } else { 0 };
        let mut head = Tokens::new(attention, attention.keys(), parities)?;
        let indices = (0..attention.keys())
            .map(|token| [token, kv_head])
            .inspect(|index| prefetch_later_token(from, *index));

        with_words!(self, words => head.load(words, from, indices, center, 1.0));
        Ok(head)
    }

    fn new_panel(self, attention: &Attention<'_>) -> Result<Panel> {
        let tokens = Tokens::new(attention, Self::TILING.rows, 1)?;
        Ok(Panel {
            columns: Matrix::new(attention.op, tokens.words(), Self::TILING.rows)?,
            tokens,
            queries: 0,
        })
    }

    fn new_scratch(self, attention: &Attention<'_>) -> Result<Packed> {
        Packed::new(attention.op, Self::TILING)
    }

    #[inline(never)]
    fn load_panel<S: Simd>(
        self,
        simd: S,
        panel: &mut Panel,
        from: &Rows<'_, 2>,
        (kv_head, tile): (usize, &Tile<'_>),
        factor: f32,
    ) {
        let tokens = &mut panel.tokens;
        with_words!(self, words => {
            tokens.load(words, from, tile.queries(kv_head), None, factor);
        });

        panel.queries = tile.len();
        panel
            .columns
            .transpose_from(simd, &tokens.rows, tile.len(), tokens.words());
    }

    /// A head has only finite values.
    fn isolate_non_finite<'a>(
        self,
        _: Isa,
        _: &KeysAndValues<Tokens>,
        tile: &Tile<'a>,
    ) -> Vec<Tile<'a>> {
        vec![tile.clone()]
    }

    fn dots<S: Simd>(self, _: S, head: &Tokens, block: &Block, panel: &Panel, out: &mut Matrix) {
        let product = Product {
            left: head.rows.view(block.tokens.clone(), head.words()),
            right: panel.columns.view(0..head.words(), panel.queries),
            row_factors: self.integer_steps(&head.steps[block.tokens.clone()]),
            column_factors: Some(&panel.tokens.steps),
            accumulate: false,
        };
        self.multiply(&product, out, 0);
    }

    fn sum_over_keys<S: Simd>(
        self,
        _: S,
        packed: &mut Packed,
        (head, block): (&Tokens, &Block),
        weights: Weights<'_>,
        out: &mut Matrix,
        accumulate: bool,
    ) {
        let steps = &head.steps[block.tokens.clone()];
        with_words!(self, words => packed.pair_keys(words, &weights, steps));

        let depth = weights.keys.div_ceil(2);
        let product = Product {
            left: head.pairs(block.tokens.clone()).t(),
            right: packed.by_keys.view(0..depth, weights.queries),
            row_factors: None,
            column_factors: self.integer_steps(&packed.steps),
            accumulate,
        };
        self.multiply(&product, out, 0);
    }

    fn sum_over_queries<S: Simd>(
        self,
        _: S,
        packed: &mut Packed,
        panel: &Panel,
        mut weights: Weights<'_>,
        out: &mut Matrix,
        first_row: usize,
    ) {
        let steps = &panel.tokens.steps;
        with_words!(self, words => packed.pair_queries(words, &mut weights, steps));

        let depth = weights.queries.div_ceil(2);
        let product = Product {
            left: packed.by_queries.view(0..weights.keys, depth),
            right: panel.tokens.pairs(0..weights.queries),
            row_factors: self.integer_steps(&packed.steps),
            column_factors: None,
            accumulate: true,
        };
        self.multiply(&product, out, first_row);
    }
}
