//! Converts tokens and weights to words.
//!
//! In int16, a value is an integer times a *step*. Each token has its own, so its rounding does not depend on any other token.
//! No sum can overflow, for any data:
//!
//! - A token is scaled to a Euclidean norm of [`NORM`], which bounds the dot product of two (Cauchy-Schwarz).
//! - For a weighted sum of tokens, each weight is multiplied by its token's step. The sum of their magnitudes is then scaled to
//!   [`NORM`], which bounds their dot product with any int16 values (Hölder).
//!
//! bfloat16 needs no steps, and holds the tokens of a bfloat16 model exactly.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::instructions::Words;
use crate::cpu::attention::Attention;
use crate::cpu::attention::bounds::{ORDINARY_SQUARES, norm_in_float64};
use crate::cpu::attention::forest::Tiling;
use crate::cpu::attention::matmuls::Weights;
use crate::cpu::attention::operands::load_centered;
use crate::cpu::matrix::{Matrix, View, dot, scale};
use crate::cpu::rows::Rows;
use crate::cpu::simd::{MAX_WIDTH, Simd, Vector};
use crate::cpu::zeros;
use crate::error::Result;
use std::ops::Range;

/// Below 2^15 by more than rounding can add to a norm.
const NORM: f32 = 32700.0;
/// The least step, whose inverse is finite. Values that are smaller become zero.
const MIN_STEP: f32 = f32::MIN_POSITIVE;
/// The values in two of the widest vectors, which become one vector of words.
const SPAN: usize = 2 * MAX_WIDTH;

/// Vectors of `head_dim` values, such as the keys of a head.
pub(in crate::cpu::attention) struct Tokens {
    /// [tokens, words of head_dim]
    pub rows: Matrix,
    /// [words of tokens, head_dim]. Entry `parity` has the pairs that begin at a token with that parity.
    pairs: Vec<Matrix>,
    /// What the values of each token are multiplied by. Padded to whole spans.
    pub steps: Vec<f32>,
    /// The token that is being converted, and the one before it.
    latest: [Matrix; 2],
    head_dim: usize,
}

impl Tokens {
    pub fn new(attention: &Attention<'_>, count: usize, parities: usize) -> Result<Self> {
        let (op, head_dim) = (attention.op, attention.head_dim());
        let padded = head_dim.next_multiple_of(SPAN);
        let pairs = (0..parities).map(|_| Matrix::new(op, count.div_ceil(2), head_dim));
        Ok(Tokens {
            rows: Matrix::new(op, count, padded / 2)?,
            pairs: pairs.collect::<Result<_>>()?,
            steps: zeros(op, count.next_multiple_of(SPAN))?,
            latest: [Matrix::new(op, 1, padded)?, Matrix::new(op, 1, padded)?],
            head_dim,
        })
    }

    /// The words in one of the `rows`.
    pub fn words(&self) -> usize {
        self.head_dim.div_ceil(2)
    }

    /// These tokens as [words of tokens, head_dim]. An odd number of them ends with the next token, or with zeros.
    pub fn pairs(&self, tokens: Range<usize>) -> View<'_> {
        let first = tokens.start / 2;
        let words = first..first + tokens.len().div_ceil(2);
        self.pairs[tokens.start % 2].view(words, self.head_dim)
    }

    /// Loads `factor` times these rows of a tensor, after subtracting the center.
    #[inline(always)]
    pub fn load<W: Words>(
        &mut self,
        words: W,
        from: &Rows<'_, 2>,
        indices: impl Iterator<Item = [usize; 2]>,
        center: Option<&[f32]>,
        factor: f32,
    ) {
        let simd = words.simd();
        let mut count = 0;
        for index in indices {
            let values = self.latest[count % 2].row_mut(0);
            load_centered(simd, from, index, center, values);
            let step = step_of(simd, values, self.head_dim);
            if W::IS_INTEGER && step > 0.0 {
                scale(simd, values, step.recip(), self.head_dim);
            }
            self.steps[count] = if W::IS_INTEGER { factor * step } else { factor };

            let row = self.rows.row_mut(count);
            for at in simd.offsets(self.head_dim.div_ceil(2)) {
                let first = simd.load(&values[2 * at..]);
                let second = simd.load(&values[2 * at + simd.width()..]);
                words.pair_neighbors(first, second).store(&mut row[at..]);
            }
            if count > 0 {
                self.pair_with_next(words, count - 1);
            }
            count += 1;
        }

        self.steps[count..].fill(0.0);
        if count > 0 {
            self.latest[count % 2].row_mut(0).fill(0.0);
            self.pair_with_next(words, count - 1);
        }
    }

    /// Stores the pair of the two `latest` tokens, of which this is the first.
    #[inline(always)]
    fn pair_with_next<W: Words>(&mut self, words: W, token: usize) {
        let Some(pairs) = self.pairs.get_mut(token % 2) else {
            return;
        };
        let (simd, row) = (words.simd(), pairs.row_mut(token / 2));
        let (first, second) = (
            self.latest[token % 2].row(0),
            self.latest[(token + 1) % 2].row(0),
        );
        for at in simd.offsets(self.head_dim) {
            let pair = words.pair_lanes(simd.load(&first[at..]), simd.load(&second[at..]));
            pair.store(&mut row[at..]);
        }
    }
}

/// The step of a token in int16. It is finite only if all values are.
#[inline(always)]
fn step_of<S: Simd>(simd: S, values: &[f32], width: usize) -> f32 {
    let squares = dot(simd, values, values, width.next_multiple_of(S::WIDTH));
    match ORDINARY_SQUARES.contains(&squares) {
        true => squares.sqrt() * (1.0 / NORM),
        false => step_in_float64(&values[..width]),
    }
}

#[cold]
fn step_in_float64(values: &[f32]) -> f32 {
    let norm = norm_in_float64(values);
    if norm == 0.0 {
        // The least step would make subnormal products, which Intel's CPUs multiply very slowly.
        return 0.0;
    }
    // Unlike a maximum, a sum keeps a NaN.
    (norm / f64::from(NORM)) as f32 + MIN_STEP
}

/// The weights of a tile and a block, times the steps of the tokens that they weigh.
pub(in crate::cpu::attention) struct Packed {
    /// [words of keys, queries]
    pub by_keys: Matrix,
    /// [keys, words of queries]
    pub by_queries: Matrix,
    /// In int16, the step of each query's weights after [`Packed::pair_keys`], or else that of each key's.
    pub steps: Vec<f32>,
    /// The inverses of the keys' steps.
    inverses: Vec<f32>,
}

impl Packed {
    pub fn new(op: &'static str, Tiling { rows, keys }: Tiling) -> Result<Self> {
        let lines = rows.max(keys).next_multiple_of(MAX_WIDTH);
        Ok(Packed {
            by_keys: Matrix::new(op, keys / 2, rows)?,
            by_queries: Matrix::new(op, keys, rows / 2)?,
            steps: zeros(op, lines)?,
            inverses: zeros(op, lines)?,
        })
    }

    /// Fills `by_keys`, given the steps of the keys.
    #[inline(always)]
    pub fn pair_keys<W: Words>(&mut self, words: W, weights: &Weights<'_>, steps: &[f32]) {
        let (simd, keys) = (words.simd(), weights.keys);
        let zero = simd.splat(0.0);
        for at in simd.offsets(weights.queries) {
            let mut column = weights.values.column::<W::Simd>(keys, at).zip(steps);
            let mut inverse = zero;
            if W::IS_INTEGER {
                // Rotating through four sums hides the latency of the addition.
                let mut sums = [zero; 4];
                for (weight, step) in column.clone() {
                    let sum = simd.load(weight).abs().mul_add(simd.splat(*step), sums[0]);
                    sums = [sums[1], sums[2], sums[3], sum];
                }
                let step = step_of_weights(simd, (sums[0] + sums[1]) + (sums[2] + sums[3]));
                step.store(&mut self.steps[at..]);
                inverse = simd.splat(1.0) / step;
            }

            for word in self.by_keys.column_mut::<W::Simd>(keys.div_ceil(2), at) {
                let mut pair = [zero; 2];
                for value in &mut pair {
                    *value = match column.next() {
                        Some((weight, step)) if W::IS_INTEGER => {
                            simd.load(weight) * *step * inverse
                        }
                        Some((weight, _)) => simd.load(weight),
                        None => zero,
                    };
                }
                words.pair_lanes(pair[0], pair[1]).store(word);
            }
        }
    }

    /// Fills `by_queries`, given the steps of the queries.
    #[inline(always)]
    pub fn pair_queries<W: Words>(&mut self, words: W, weights: &mut Weights<'_>, steps: &[f32]) {
        let simd = words.simd();
        let length = weights.queries.next_multiple_of(2 * simd.width());
        if weights.queries < length {
            for key in 0..weights.keys {
                weights.values.row_mut(key)[weights.queries..length].fill(0.0);
            }
        }
        let steps = &steps[..length];
        if W::IS_INTEGER {
            self.find_steps_of_keys(simd, weights, steps);
        }

        for first in (0..length).step_by(2 * simd.width()) {
            let second = first + simd.width();
            let (of_first, of_second) = (simd.load(&steps[first..]), simd.load(&steps[second..]));
            let [firsts, seconds] =
                [first, second].map(|at| weights.values.column::<W::Simd>(weights.keys, at));
            let column = self
                .by_queries
                .column_mut::<W::Simd>(weights.keys, first / 2);
            for ((first, second), (word, inverse)) in
                firsts.zip(seconds).zip(column.zip(&self.inverses))
            {
                let (mut first, mut second) =
                    (simd.load(first) * of_first, simd.load(second) * of_second);
                if W::IS_INTEGER {
                    (first, second) = (first * *inverse, second * *inverse);
                }
                words.pair_neighbors(first, second).store(word);
            }
        }
    }

    /// Rounds the number of keys up to four. Those rows exist, and their results are not used.
    #[inline(always)]
    fn find_steps_of_keys<S: Simd>(&mut self, simd: S, weights: &Weights<'_>, steps: &[f32]) {
        for key in (0..weights.keys).step_by(4) {
            let mut sums = [simd.splat(0.0); 4];
            for i in 0..4 {
                let values = weights.values.row(key + i).chunks_exact(S::WIDTH);
                for (values, steps) in values.zip(steps.chunks_exact(S::WIDTH)) {
                    sums[i] = sums[i] + (simd.load(values) * simd.load(steps)).abs();
                }
            }
            self.steps[key..key + 4].copy_from_slice(&Vector::sums_of_lanes(sums));
        }

        for at in simd.offsets(weights.keys) {
            let step = step_of_weights(simd, simd.load(&self.steps[at..]));
            step.store(&mut self.steps[at..]);
            (simd.splat(1.0) / step).store(&mut self.inverses[at..]);
        }
    }
}

/// The step of weights whose magnitudes have this sum. It is finite only if the sum is.
#[inline(always)]
fn step_of_weights<S: Simd>(simd: S, sum: Vector<S>) -> Vector<S> {
    sum.mul_add(simd.splat(1.0 / NORM), simd.splat(MIN_STEP))
}
