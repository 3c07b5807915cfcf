//! The three kinds of matmul that both passes consist of, whatever the format of their operands.

use super::Attention;
use super::forest::{Block, Tile, Tiling};
use crate::cpu::matrix::Matrix;
use crate::cpu::rows::Rows;
use crate::cpu::simd::{Isa, Simd, Vector};
use crate::error::Result;

/// The keys and the values of one head.
pub(super) struct KeysAndValues<T> {
    pub keys: T,
    pub values: T,
}

/// How a pass uses the keys or the values.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    /// Only in [`Matmuls::dots`].
    Dots,
    /// Also in [`Matmuls::sum_over_keys`].
    Sums,
}

/// All results are float32, as are the *weights*: a matrix of [keys, queries], such as the probabilities.
pub(super) trait Matmuls: Copy + Sync {
    const TILING: Tiling;

    /// The keys or the values of one head, with a row for each token.
    type Head: Send + Sync;
    /// The queries of a tile, or the gradients of their outputs.
    type Panel;
    /// A thread's memory for the weights in this format.
    type Scratch;

    /// e^x, as accurately as this format needs it, and 0 for x <= -44.1.
    fn exp<S: Simd>(x: Vector<S>) -> Vector<S>;

    /// `center` is subtracted from each token.
    fn load_head(
        self,
        attention: &Attention<'_>,
        from: &Rows<'_, 2>,
        kv_head: usize,
        center: Option<&[f32]>,
        role: Role,
    ) -> Result<Self::Head>;

    fn new_panel(self, attention: &Attention<'_>) -> Result<Self::Panel>;

    fn new_scratch(self, attention: &Attention<'_>) -> Result<Self::Scratch>;

    /// Loads `factor` times a tile's rows of a tensor.
    fn load_panel<S: Simd>(
        self,
        simd: S,
        panel: &mut Self::Panel,
        from: &Rows<'_, 2>,
        at: (usize, &Tile<'_>),
        factor: f32,
    );

    /// Splits a tile where that keeps a masked value, which is not finite, from the rows that do not attend to it.
    fn isolate_non_finite<'a>(
        self,
        isa: Isa,
        head: &KeysAndValues<Self::Head>,
        tile: &Tile<'a>,
    ) -> Vec<Tile<'a>>;

    /// Sets `out` [keys, queries] to the dot products of a block's rows with those of the panel.
    fn dots<S: Simd>(
        self,
        simd: S,
        head: &Self::Head,
        block: &Block,
        panel: &Self::Panel,
        out: &mut Matrix,
    );

    /// Sets `out` [head_dim, queries] to each query's weighted sum of a block's rows, or adds that with `accumulate`.
    fn sum_over_keys<S: Simd>(
        self,
        simd: S,
        scratch: &mut Self::Scratch,
        rows: (&Self::Head, &Block),
        weights: Weights<'_>,
        out: &mut Matrix,
        accumulate: bool,
    );

    /// Adds each key's weighted sum of the panel's rows to `out` [tokens, head_dim], from `first_row` on.
    fn sum_over_queries<S: Simd>(
        self,
        simd: S,
        scratch: &mut Self::Scratch,
        panel: &Self::Panel,
        weights: Weights<'_>,
        out: &mut Matrix,
        first_row: usize,
    );
}

/// The first `keys` by `queries` values of a matrix. A matmul may overwrite the others.
pub(super) struct Weights<'a> {
    pub values: &'a mut Matrix,
    pub keys: usize,
    pub queries: usize,
}

impl<'a> Weights<'a> {
    #[inline(always)]
    pub fn new(values: &'a mut Matrix, tile: &Tile<'_>, block: &Block) -> Self {
        Weights {
            values,
            keys: block.tokens.len(),
            queries: tile.len(),
        }
    }
}
