//! The gradients of one chunk of one head, in the notation of `chunk.rs`.
//!
//! The gradient of a token's g is the sum of all terms that decay across that token. It is also a difference of sums over whole
//! sequences, but under strong decay those would cancel.

use super::chunk::{Chunk, apply_decays};
use super::{CHUNK, Rule, Scan};
use crate::cpu::matrix::{Matrix, add_scaled, dot, scale, set_scaled};
use crate::cpu::simd::Simd;
use crate::error::Result;

/// The rows of dQ and dK, from `first` on, to which a chunk adds.
pub(super) struct Sums<'a> {
    pub dq: &'a mut Matrix,
    pub dk: &'a mut Matrix,
    pub first: usize,
}

pub(super) struct ChunkGradient {
    /// dO, which the caller loads.
    pub d_out: Matrix,
    /// dR, which is also dV.
    pub d_residuals: Matrix,
    pub d_beta: [f32; CHUNK],
    pub dg: [f32; CHUNK],
    d_updates: Matrix,
    updates_transposed: Matrix,
    /// dP or dC.
    d_pairs: Matrix,
    /// The gradient of Q S or of K S.
    d_read: Matrix,
    /// What that adds to dQ or dK.
    d_reader: Matrix,
    /// The transpose of a state or of its gradient.
    transposed: Matrix,
}

impl ChunkGradient {
    pub fn new(scan: &Scan<'_>) -> Result<Self> {
        let [keys, values] = scan.widths();
        let per_token = |width| Matrix::new(scan.op, CHUNK, width);
        Ok(ChunkGradient {
            d_out: per_token(values)?,
            d_residuals: per_token(values)?,
            d_beta: [0.0; CHUNK],
            dg: [0.0; CHUNK],
            d_updates: per_token(values)?,
            updates_transposed: Matrix::new(scan.op, values, CHUNK)?,
            d_pairs: per_token(CHUNK)?,
            d_read: per_token(values)?,
            d_reader: per_token(keys)?,
            transposed: Matrix::new(scan.op, values, keys)?,
        })
    }

    /// Takes the gradient of the state after the chunk, and returns that of `state`, which is the state before it.
    #[inline(always)]
    pub fn compute<S: Simd>(
        &mut self,
        simd: S,
        chunk: &Chunk<'_>,
        state: Option<&Matrix>,
        d_after: Option<Matrix>,
        sums: &mut Sums<'_>,
    ) -> Result<Option<Matrix>> {
        self.dg.fill(0.0);
        if let Some(d_after) = &d_after {
            self.through_next_state(simd, chunk, d_after, sums);
        }
        self.through_updates(simd, chunk, d_after.is_some());
        self.through_pairs(simd, chunk, sums);

        let Some(state) = state else {
            return Ok(None);
        };
        let mut d_state = chunk.decayed(simd, d_after)?;
        self.through_state(simd, chunk, state, &mut d_state, sums);
        Ok(Some(d_state))
    }

    /// Differentiates K' (to_end U).
    #[inline(always)]
    fn through_next_state<S: Simd>(
        &mut self,
        simd: S,
        chunk: &Chunk<'_>,
        d_after: &Matrix,
        sums: &mut Sums<'_>,
    ) {
        let (length, [keys, values]) = (chunk.length, chunk.scan.widths());
        self.d_updates.set_product(
            simd,
            chunk.k.view(0..length, keys),
            d_after.view(0..keys, values),
        );

        let mut of_earlier = 0.0;
        for (row, &decay) in chunk.to_end().iter().enumerate() {
            let d_update = self.d_updates.row_mut(row);
            scale(simd, d_update, decay, values);
            self.dg[row] += of_earlier;
            of_earlier += dot(simd, d_update, chunk.updates.row(row), values);
        }

        self.transposed.transpose_from(simd, d_after, keys, values);
        let lasting = chunk.lasting_updates.view(0..length, values);
        sums.dk.add_product(
            simd,
            sums.first,
            lasting,
            self.transposed.view(0..values, keys),
        );
    }

    /// Completes dU from the last row to the first, and computes dR and the gradient of beta.
    #[inline(always)]
    fn through_updates<S: Simd>(&mut self, simd: S, chunk: &Chunk<'_>, accumulate: bool) {
        let (length, values) = (chunk.length, chunk.scan.v.width());
        let scores = chunk.scores.view(0..length, length);
        self.d_updates.multiply(
            simd,
            0,
            scores.t(),
            self.d_out.view(0..length, values),
            accumulate,
        );

        for row in (0..length).rev() {
            let d_update = self.d_updates.row(row);
            self.d_beta[row] = dot(simd, d_update, chunk.residuals.row(row), values);
            set_scaled(
                simd,
                self.d_residuals.row_mut(row),
                d_update,
                chunk.beta[row],
                values,
            );
            if chunk.scan.rule == Rule::Delta {
                let corrections = chunk.corrections.view(row..row + 1, row);
                let d_residual = self.d_residuals.view(row..row + 1, values);
                self.d_updates
                    .add_product(simd, 0, corrections.t(), d_residual);
            }
        }
    }

    /// Differentiates P and C.
    #[inline(always)]
    fn through_pairs<S: Simd>(&mut self, simd: S, chunk: &Chunk<'_>, sums: &mut Sums<'_>) {
        let (length, [keys, values]) = (chunk.length, chunk.scan.widths());
        let (q, k) = (chunk.q.view(0..length, keys), chunk.k.view(0..length, keys));
        self.updates_transposed
            .transpose_from(simd, &chunk.updates, length, values);
        let updates = self.updates_transposed.view(0..values, length);

        self.d_pairs
            .set_product(simd, self.d_out.view(0..length, values), updates);
        add_crossing_terms(&mut self.dg[..length], &chunk.scores, &self.d_pairs);
        apply_decays(&mut self.d_pairs, &chunk.decays[..length], 1.0, true);
        let d_products = self.d_pairs.view(0..length, length);
        sums.dq.add_product(simd, sums.first, d_products, k);
        sums.dk.add_product(simd, sums.first, d_products.t(), q);

        if chunk.scan.rule == Rule::Delta {
            self.d_pairs
                .set_product(simd, self.d_residuals.view(0..length, values), updates);
            add_crossing_terms(&mut self.dg[..length], &chunk.corrections, &self.d_pairs);
            apply_decays(&mut self.d_pairs, &chunk.decays[..length], -1.0, false);
            let d_products = self.d_pairs.view(0..length, length);
            sums.dk.add_product(simd, sums.first, d_products, k);
            sums.dk.add_product(simd, sums.first, d_products.t(), k);
        }
    }

    /// Differentiates the terms with S. `d_state` already has that of the next state.
    #[inline(always)]
    fn through_state<S: Simd>(
        &mut self,
        simd: S,
        chunk: &Chunk<'_>,
        state: &Matrix,
        d_state: &mut Matrix,
        sums: &mut Sums<'_>,
    ) {
        let (length, [keys, values]) = (chunk.length, chunk.scan.widths());
        let mut across_all = 0.0;
        for row in 0..keys {
            across_all += dot(simd, state.row(row), d_state.row(row), values);
        }
        self.dg.iter_mut().for_each(|dg| *dg += across_all);

        self.transposed.transpose_from(simd, state, keys, values);
        let readers = [
            (&chunk.q, &self.d_out, 1.0, &mut *sums.dq),
            (&chunk.k, &self.d_residuals, -1.0, &mut *sums.dk),
        ];
        let count = if chunk.scan.rule == Rule::Delta { 2 } else { 1 };
        for (reader, grad, sign, sum) in readers.into_iter().take(count) {
            for (row, from_start) in chunk.from_start[..length].iter().enumerate() {
                let factor = sign * from_start;
                set_scaled(
                    simd,
                    self.d_read.row_mut(row),
                    grad.row(row),
                    factor,
                    values,
                );
            }
            let d_read = self.d_read.view(0..length, values);
            d_state.add_product(simd, 0, reader.view(0..length, keys).t(), d_read);
            self.d_reader
                .set_product(simd, d_read, self.transposed.view(0..values, keys));

            let mut of_later = 0.0;
            for row in (0..length).rev() {
                let d_reader = self.d_reader.row(row);
                add_scaled(simd, sum.row_mut(sums.first + row), d_reader, 1.0, keys);
                of_later += dot(simd, d_reader, reader.row(row), keys);
                self.dg[row] += of_later;
            }
        }
    }
}

/// Adds to `dg[t]` the products `pairs[i][j] d_pairs[i][j]` with `j < t <= i`.
#[inline(always)]
fn add_crossing_terms(dg: &mut [f32], pairs: &Matrix, d_pairs: &Matrix) {
    let mut columns = [0.0; CHUNK];
    for (row, dg) in dg.iter_mut().enumerate().rev() {
        let terms = pairs.row(row)[..CHUNK]
            .iter()
            .zip(&d_pairs.row(row)[..CHUNK]);
        for (sum, (pair, d_pair)) in columns.iter_mut().zip(terms) {
            *sum += pair * d_pair;
        }
        *dg += columns[..row].iter().sum::<f32>();
    }
}
