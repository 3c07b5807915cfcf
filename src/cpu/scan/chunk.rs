//! One chunk of one head. With a row per token, and S the state before the chunk:
//!
//! ```text
//! R  = V - from_start K S + C U          row by row, where U = beta R
//! O  = from_start Q S + P U
//! S' = total S + K' (to_end U)
//! ```
//!
//! P is Q K' and C is -K K', each times the decay between the two tokens. Both are lower triangular, and C strictly so. No decay
//! is ever divided by another, so strong decay loses no accuracy.

use super::{CHUNK, Rule, Scan, load_with_norm};
use crate::cpu::matrix::{Matrix, add_scaled, load_row, scale, set_scaled};
use crate::cpu::simd::Simd;
use crate::error::Result;
use std::ops::Range;

/// A smaller decay counts as zero. Its products could be subnormal, which Intel's CPUs multiply very slowly.
const MIN_DECAY: f32 = 1e-15;

pub(super) struct Chunk<'a> {
    pub scan: &'a Scan<'a>,
    pub length: usize,
    pub q: Matrix,
    pub k: Matrix,
    k_transposed: Matrix,
    pub beta: [f32; CHUNK],
    /// The decay from before the chunk to each token.
    pub from_start: [f32; CHUNK],
    /// `decays[i][j]` is the decay from token `j` to token `i`, and zero for `j > i`.
    pub decays: [[f32; CHUNK]; CHUNK],
    /// P
    pub scores: Matrix,
    /// C
    pub corrections: Matrix,
    /// R
    pub residuals: Matrix,
    /// U
    pub updates: Matrix,
    /// to_end U
    pub lasting_updates: Matrix,
    /// K S, or O.
    read: Matrix,
}

impl<'a> Chunk<'a> {
    pub fn new(scan: &'a Scan<'a>) -> Result<Self> {
        let [keys, values] = scan.widths();
        let per_token = |width| Matrix::new(scan.op, CHUNK, width);
        Ok(Chunk {
            scan,
            length: 0,
            q: per_token(keys)?,
            k: per_token(keys)?,
            k_transposed: Matrix::new(scan.op, keys, CHUNK)?,
            beta: [0.0; CHUNK],
            from_start: [0.0; CHUNK],
            decays: [[0.0; CHUNK]; CHUNK],
            scores: per_token(CHUNK)?,
            corrections: per_token(CHUNK)?,
            residuals: per_token(values)?,
            updates: per_token(values)?,
            lasting_updates: per_token(values)?,
            read: per_token(values)?,
        })
    }

    /// The decay from each token to the last.
    pub fn to_end(&self) -> &[f32] {
        &self.decays[self.length - 1][..self.length]
    }

    /// The decay over the whole chunk.
    pub fn total(&self) -> f32 {
        self.from_start[self.length - 1]
    }

    /// Loads from 1 to `CHUNK` tokens, and computes their updates.
    #[inline(always)]
    pub fn begin<S: Simd>(
        &mut self,
        simd: S,
        tokens: Range<usize>,
        head: usize,
        state: Option<&Matrix>,
    ) {
        self.length = tokens.len();
        self.load_gates(tokens.clone(), head);
        self.load_vectors(simd, tokens, head);
        self.compute_updates(simd, state);
    }

    #[inline(always)]
    fn load_gates(&mut self, tokens: Range<usize>, head: usize) {
        let flushed = |decay: f32| if decay < MIN_DECAY { 0.0 } else { decay };
        let (mut sum, mut decays) = (0.0, [0.0; CHUNK]);
        for (row, token) in tokens.enumerate() {
            let g: f32 = self.scan.g.get([token])[head];
            let step = flushed(g.exp());
            for decay in &mut decays {
                *decay = flushed(*decay * step);
            }
            decays[row] = 1.0;
            self.decays[row] = decays;

            // A product of the steps would accumulate their rounding over a whole sequence.
            sum += g;
            self.from_start[row] = flushed(sum.exp());
            self.beta[row] = self.scan.beta.get([token])[head];
        }
    }

    #[inline(always)]
    fn load_vectors<S: Simd>(&mut self, simd: S, tokens: Range<usize>, head: usize) {
        let scan = self.scan;
        let (keys, key_head) = (scan.k.width(), head / scan.group());
        // One head's rows are too far apart for the hardware prefetcher.
        scan.v.prefetch(&[tokens.clone(), head..head + 1]);

        for ((from, norm), to) in scan
            .queries_and_keys()
            .into_iter()
            .zip([&mut self.q, &mut self.k])
        {
            from.prefetch(&[tokens.clone(), key_head..key_head + 1]);
            for (row, token) in tokens.clone().enumerate() {
                let (index, to) = ([token, key_head], to.row_mut(row));
                if scan.rule == Rule::Delta {
                    let factor = norm * load_with_norm(simd, from, index, to);
                    scale(simd, to, factor, keys);
                } else {
                    load_row(simd, from, index, 1.0, to);
                }
            }
        }
        self.k_transposed
            .transpose_from(simd, &self.k, self.length, keys);

        for (row, token) in tokens.enumerate() {
            load_row(
                simd,
                &scan.v,
                [token, head],
                1.0,
                self.residuals.row_mut(row),
            );
        }
    }

    #[inline(always)]
    fn compute_updates<S: Simd>(&mut self, simd: S, state: Option<&Matrix>) {
        let (length, [keys, values]) = (self.length, self.scan.widths());
        let k = self.k.view(0..length, keys);
        let is_delta = self.scan.rule == Rule::Delta;
        if is_delta {
            self.corrections
                .set_product(simd, k, self.k_transposed.view(0..keys, length));
            apply_decays(&mut self.corrections, &self.decays[..length], -1.0, false);
        }
        if let (true, Some(state)) = (is_delta, state) {
            self.read.set_product(simd, k, state.view(0..keys, values));
            for row in 0..length {
                let factor = -self.from_start[row];
                add_scaled(
                    simd,
                    self.residuals.row_mut(row),
                    self.read.row(row),
                    factor,
                    values,
                );
            }
        }

        for row in 0..length {
            if is_delta {
                let corrections = self.corrections.view(row..row + 1, row);
                self.residuals.add_product(
                    simd,
                    row,
                    corrections,
                    self.updates.view(0..row, values),
                );
            }
            let (beta, to_end) = (self.beta[row], self.to_end()[row]);
            let residual = self.residuals.row(row);
            set_scaled(simd, self.updates.row_mut(row), residual, beta, values);
            set_scaled(
                simd,
                self.lasting_updates.row_mut(row),
                residual,
                beta * to_end,
                values,
            );
        }
    }

    #[inline(always)]
    pub fn compute_scores<S: Simd>(&mut self, simd: S) {
        let (length, keys) = (self.length, self.scan.k.width());
        let k_transposed = self.k_transposed.view(0..keys, length);
        self.scores
            .set_product(simd, self.q.view(0..length, keys), k_transposed);
        apply_decays(&mut self.scores, &self.decays[..length], 1.0, true);
    }

    #[inline(always)]
    pub fn output<S: Simd>(&mut self, simd: S, state: Option<&Matrix>) -> &Matrix {
        let (length, [keys, values]) = (self.length, self.scan.widths());
        if let Some(state) = state {
            self.read.set_product(
                simd,
                self.q.view(0..length, keys),
                state.view(0..keys, values),
            );
            for row in 0..length {
                scale(simd, self.read.row_mut(row), self.from_start[row], values);
            }
        }

        self.compute_scores(simd);
        let scores = self.scores.view(0..length, length);
        let updates = self.updates.view(0..length, values);
        self.read
            .multiply(simd, 0, scores, updates, state.is_some());
        &self.read
    }

    /// Returns a state, or its gradient, times the decay over the whole chunk.
    #[inline(always)]
    pub fn decayed<S: Simd>(&self, simd: S, state: Option<Matrix>) -> Result<Matrix> {
        let [keys, values] = self.scan.widths();
        let Some(mut state) = state else {
            return Matrix::new(self.scan.op, keys, values);
        };
        for row in 0..keys {
            scale(simd, state.row_mut(row), self.total(), values);
        }
        Ok(state)
    }

    /// Turns the state before this chunk into the state after it.
    #[inline(always)]
    pub fn advance<S: Simd>(&self, simd: S, state: Option<Matrix>) -> Result<Matrix> {
        let (length, [keys, values]) = (self.length, self.scan.widths());
        let mut state = self.decayed(simd, state)?;
        let k = self.k.view(0..length, keys);
        state.add_product(simd, 0, k.t(), self.lasting_updates.view(0..length, values));
        Ok(state)
    }
}

/// Multiplies a lower triangle by `sign` and its decays, and clears the rest.
#[inline(always)]
pub(super) fn apply_decays(
    matrix: &mut Matrix,
    decays: &[[f32; CHUNK]],
    sign: f32,
    has_diagonal: bool,
) {
    for (row, decays) in decays.iter().enumerate() {
        let kept = row as u32 + u32::from(has_diagonal);
        for ((value, decay), column) in matrix.row_mut(row)[..CHUNK].iter_mut().zip(decays).zip(0..)
        {
            *value = if column < kept {
                sign * decay * *value
            } else {
                0.0
            };
        }
    }
}
