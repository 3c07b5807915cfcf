//! The backward pass. Each task computes some of the heads that share a query and a key, in one tree.
//!
//! The tasks' parts of dq and dk are added in a fixed order, so the thread count does not change the result.

use super::chunk::Chunk;
use super::chunk_gradient::{ChunkGradient, Sums};
use super::forward::{Prefixes, copy_of};
use super::{CHUNK, Rule, Scan, load_with_norm};
use crate::cpu::matrix::{Matrix, add_scaled, dot, load_row, store_row};
use crate::cpu::rows::{Rows, RowsMut};
use crate::cpu::segments::{Tree, chunks, trees_of};
use crate::cpu::simd::{Isa, Simd, with_simd};
use crate::error::Result;
use crate::host::parallel_tasks;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// All heads of a Mamba-2 layer may share one key, and a batch may be one tree.
const HEADS_PER_TASK: usize = 4;

/// Each has the sizes and the dtype of its argument.
pub struct Gradients<'a> {
    pub q: RowsMut<'a, 2>,
    pub k: RowsMut<'a, 2>,
    pub v: RowsMut<'a, 2>,
    pub g: RowsMut<'a, 1>,
    pub beta: RowsMut<'a, 1>,
}

/// One task's part of dq and dk, with a row for each token of its tree.
type Part = [Matrix; 2];
/// The tokens of each chunk of a segment, and the state before them.
type Checkpoints = Vec<(Range<usize>, Option<Matrix>)>;

/// Computes the gradients from that of the output. The states are taken to have none.
pub fn backward(
    isa: Isa,
    scan: &Scan<'_>,
    grad: Rows<'_, 2>,
    gradients: Gradients<'_>,
) -> Result<()> {
    let trees = trees_of(&scan.segments);
    let key_heads = scan.k.sizes()[1];
    let shares: Vec<_> = chunks(0..scan.group(), HEADS_PER_TASK).collect();
    let finished: Vec<_> = (0..trees.len() * key_heads)
        .map(|_| Mutex::new(BTreeMap::new()))
        .collect();
    let pass = Pass {
        scan,
        grad,
        gradients,
    };

    parallel_tasks(
        scan.op,
        finished.len() * shares.len(),
        || Ok((Chunk::new(scan)?, ChunkGradient::new(scan)?)),
        |(chunk, gradient), task| {
            let (slot, share) = (task / shares.len(), task % shares.len());
            let (tree, key_head) = (&trees[slot / key_heads], slot % key_heads);
            let zeros = || Matrix::new(scan.op, tree.tokens.len(), scan.k.width());
            let mut part = [zeros()?, zeros()?];
            for index in shares[share].clone() {
                let head = key_head * scan.group() + index;
                let mut result = Ok(());
                with_simd!(isa, simd => result = pass.tree(simd, chunk, gradient, tree, head, &mut part));
                result?;
            }

            let mut parts = finished[slot]
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            parts.insert(share, part);
            if parts.len() == shares.len() {
                let mut parts: Vec<Part> = std::mem::take(&mut *parts).into_values().collect();
                let scratch = chunk.q.row_mut(0);
                with_simd!(isa, simd => pass.store_sum(simd, tree, key_head, &mut parts, scratch));
            }
            Ok(())
        },
    )
}

struct Pass<'a> {
    scan: &'a Scan<'a>,
    grad: Rows<'a, 2>,
    gradients: Gradients<'a>,
}

impl Pass<'_> {
    #[inline(always)]
    fn checkpoints<S: Simd>(
        &self,
        simd: S,
        chunk: &mut Chunk<'_>,
        tree: &Tree,
        head: usize,
    ) -> Result<Vec<Checkpoints>> {
        let mut prefixes = Prefixes::new(self.scan, tree, head);
        let mut all = Vec::new();
        for index in tree.segments.clone() {
            let segment = &self.scan.segments[index];
            let mut state = prefixes.state_before(index)?;
            let mut checkpoints = Vec::new();

            for tokens in chunks(segment.tokens.clone(), CHUNK) {
                let before = state.take();
                if segment.has_children || tokens.end < segment.tokens.end {
                    chunk.begin(simd, tokens.clone(), head, before.as_ref());
                    state = Some(chunk.advance(simd, copy_of(self.scan.op, &before)?)?);
                }
                checkpoints.push((tokens, before));
            }

            prefixes.push(state);
            all.push(checkpoints);
        }
        Ok(all)
    }

    #[inline(always)]
    fn tree<S: Simd>(
        &self,
        simd: S,
        chunk: &mut Chunk<'_>,
        gradient: &mut ChunkGradient,
        tree: &Tree,
        head: usize,
        [dq, dk]: &mut Part,
    ) -> Result<()> {
        let [keys, values] = self.scan.widths();
        let all = self.checkpoints(simd, chunk, tree, head)?;
        // The gradient of the state after a segment is the sum over its children.
        let mut d_ends: BTreeMap<usize, Matrix> = BTreeMap::new();

        for (index, checkpoints) in tree.segments.clone().zip(all).rev() {
            let mut d_state = d_ends.remove(&index);
            for (tokens, state) in checkpoints.into_iter().rev() {
                self.grad.prefetch(&[tokens.clone(), head..head + 1]);
                chunk.begin(simd, tokens.clone(), head, state.as_ref());
                chunk.compute_scores(simd);
                for (row, token) in tokens.clone().enumerate() {
                    load_row(
                        simd,
                        &self.grad,
                        [token, head],
                        1.0,
                        gradient.d_out.row_mut(row),
                    );
                }

                let first = tokens.start - tree.tokens.start;
                let sums = &mut Sums { dq, dk, first };
                d_state = gradient.compute(simd, chunk, state.as_ref(), d_state, sums)?;
                self.store_chunk(simd, gradient, tokens, head);
            }

            if let (Some(parent), Some(mut d_state)) = (self.scan.segments[index].parent, d_state) {
                if let Some(of_siblings) = d_ends.get(&parent) {
                    for row in 0..keys {
                        add_scaled(
                            simd,
                            d_state.row_mut(row),
                            of_siblings.row(row),
                            1.0,
                            values,
                        );
                    }
                }
                d_ends.insert(parent, d_state);
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn store_chunk<S: Simd>(
        &self,
        simd: S,
        gradient: &ChunkGradient,
        tokens: Range<usize>,
        head: usize,
    ) {
        let Gradients { v, g, beta, .. } = &self.gradients;
        for (row, token) in tokens.enumerate() {
            // SAFETY: each head of a token belongs to one task.
            unsafe {
                store_row(simd, gradient.d_residuals.row(row), 1.0, v, [token, head]);
                *g.element([token], head) = gradient.dg[row];
                *beta.element([token], head) = gradient.d_beta[row];
            }
        }
    }

    /// Adds up the parts of dq and dk, and takes them back through the delta rule's normalization.
    #[inline(always)]
    fn store_sum<S: Simd>(
        &self,
        simd: S,
        tree: &Tree,
        key_head: usize,
        parts: &mut [Part],
        scratch: &mut [f32],
    ) {
        let Some((total, others)) = parts.split_first_mut() else {
            return;
        };
        let keys = self.scan.k.width();
        let outputs = [&self.gradients.q, &self.gradients.k];

        for (which, (input, norm)) in self.scan.queries_and_keys().into_iter().enumerate() {
            for (row, token) in tree.tokens.clone().enumerate() {
                let (index, sum) = ([token, key_head], total[which].row_mut(row));
                for part in &*others {
                    add_scaled(simd, sum, part[which].row(row), 1.0, keys);
                }

                let mut factor = 1.0;
                if self.scan.rule == Rule::Delta {
                    let inverse = load_with_norm(simd, input, index, scratch);
                    let along = dot(simd, sum, scratch, keys) * inverse * inverse;
                    add_scaled(simd, sum, scratch, -along, keys);
                    factor = norm * inverse;
                }
                // SAFETY: only one task receives the parts of this tree and key head.
                unsafe { store_row(simd, sum, factor, outputs[which], index) };
            }
        }
    }
}
