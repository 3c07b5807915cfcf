//! The gated delta rule and the Mamba-2 scan over a forest of segments, in float32.
//!
//! Each head has a state S of [key width, value width], which a segment takes over from its parent. For each token:
//!
//! ```text
//! S = exp(g) S
//! r = v - S'k        or r = v in Mamba-2, where q, k, v and beta are called C, B, x and dt
//! S = S + k (beta r)'
//! o = S'q
//! ```
//!
//! Tokens are computed in chunks, as small matmuls. The forward pass saves nothing. The backward pass computes the state before
//! each chunk again, for one head at a time.

mod backward;
mod chunk;
mod chunk_gradient;
mod forward;

pub use backward::{Gradients, backward};
pub use forward::forward;

use crate::cpu::matrix::{Matrix, dot, load_row};
use crate::cpu::rows::Rows;
use crate::cpu::segments::Segment;
use crate::cpu::simd::Simd;
use crate::error::Result;

/// Tokens per chunk. The work within a chunk grows with it, and the passes over the state shrink.
const CHUNK: usize = 32;
/// What transformers and flash-linear-attention add to the squared norm of a query or a key.
pub(crate) const NORM_EPS: f32 = 1e-6;

#[derive(Clone, Copy, PartialEq)]
pub enum Rule {
    /// It divides q and k by their L2 norms, and q also by the square root of its width.
    Delta,
    Mamba2,
}

/// The arguments of both passes.
pub struct Scan<'a> {
    pub op: &'static str,
    pub rule: Rule,
    /// [tokens, key heads, key width], where the last two are positive.
    pub q: Rows<'a, 2>,
    /// Like `q`.
    pub k: Rows<'a, 2>,
    /// [tokens, heads, value width], where `heads` is a positive multiple of the key heads.
    pub v: Rows<'a, 2>,
    /// The logarithm of the decay, [tokens, heads] in float32.
    pub g: Rows<'a, 1>,
    /// Like `g`.
    pub beta: Rows<'a, 1>,
    pub segments: Vec<Segment>,
    /// The states before the segments without a parent, [segments, heads, key width, value width] in float32.
    pub initial: Option<Rows<'a, 3>>,
}

impl Scan<'_> {
    fn heads(&self) -> usize {
        self.v.sizes()[1]
    }

    /// The number of heads that share a query and a key.
    fn group(&self) -> usize {
        self.heads() / self.q.sizes()[1]
    }

    /// The widths of a key and of a value.
    fn widths(&self) -> [usize; 2] {
        [self.k.width(), self.v.width()]
    }

    pub fn state_sizes(&self) -> [i64; 4] {
        let [keys, values] = self.widths();
        [self.segments.len(), self.heads(), keys, values].map(|size| size as i64)
    }

    /// Here and elsewhere, `None` stands for a state or a gradient of zeros, whose matmuls are skipped.
    fn initial_state(&self, segment: usize, head: usize) -> Result<Option<Matrix>> {
        let Some(initial) = &self.initial else {
            return Ok(None);
        };
        let [keys, values] = self.widths();
        let mut state = Matrix::new(self.op, keys, values)?;
        for row in 0..keys {
            state.row_mut(row)[..values].copy_from_slice(initial.get([segment, head, row]));
        }
        Ok(Some(state))
    }

    /// q and k, each with the norm that the delta rule gives it.
    fn queries_and_keys(&self) -> [(&Rows<'_, 2>, f32); 2] {
        let of_queries = (self.q.width() as f32).sqrt().recip();
        [(&self.q, of_queries), (&self.k, 1.0)]
    }
}

/// Loads a query or a key, and returns the reciprocal of its L2 norm.
#[inline(always)]
fn load_with_norm<S: Simd>(simd: S, from: &Rows<'_, 2>, index: [usize; 2], to: &mut [f32]) -> f32 {
    load_row(simd, from, index, 1.0, to);
    (dot(simd, to, to, from.width()) + NORM_EPS).sqrt().recip()
}

#[cfg(test)]
mod tests;
