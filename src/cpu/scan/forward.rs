//! The forward pass. Each task computes one head of one tree.

use super::chunk::Chunk;
use super::{CHUNK, Scan};
use crate::cpu::matrix::{Matrix, store_row};
use crate::cpu::rows::RowsMut;
use crate::cpu::segments::{Tree, chunks, trees_of};
use crate::cpu::simd::{Isa, Simd, with_simd};
use crate::error::Result;
use crate::host::parallel_tasks;

/// Computes `out` [tokens, heads, value width], and if asked for, the float32 state after each segment.
pub fn forward(
    isa: Isa,
    scan: &Scan<'_>,
    out: RowsMut<'_, 2>,
    states: Option<RowsMut<'_, 3>>,
) -> Result<()> {
    let (trees, heads) = (trees_of(&scan.segments), scan.heads());
    let pass = Pass { scan, out, states };
    parallel_tasks(
        scan.op,
        trees.len() * heads,
        || Chunk::new(scan),
        |chunk, task| {
            let mut result = Ok(());
            with_simd!(isa, simd => result = pass.tree(simd, chunk, &trees[task / heads], task % heads));
            result
        },
    )
}

/// The states after those segments of a tree that others continue.
pub(super) struct Prefixes<'a> {
    scan: &'a Scan<'a>,
    head: usize,
    first: usize,
    states: Vec<Option<Matrix>>,
}

impl<'a> Prefixes<'a> {
    pub fn new(scan: &'a Scan<'a>, tree: &Tree, head: usize) -> Self {
        Prefixes {
            scan,
            head,
            first: tree.segments.start,
            states: Vec::new(),
        }
    }

    pub fn state_before(&self, segment: usize) -> Result<Option<Matrix>> {
        match self.scan.segments[segment].parent {
            Some(parent) => copy_of(self.scan.op, &self.states[parent - self.first]),
            None => self.scan.initial_state(segment, self.head),
        }
    }

    /// Takes the state after the next segment.
    pub fn push(&mut self, state: Option<Matrix>) {
        let segment = &self.scan.segments[self.first + self.states.len()];
        self.states.push(state.filter(|_| segment.has_children));
    }
}

pub(super) fn copy_of(op: &'static str, state: &Option<Matrix>) -> Result<Option<Matrix>> {
    state.as_ref().map(|state| state.try_clone(op)).transpose()
}

struct Pass<'a> {
    scan: &'a Scan<'a>,
    out: RowsMut<'a, 2>,
    states: Option<RowsMut<'a, 3>>,
}

impl Pass<'_> {
    #[inline(always)]
    fn tree<S: Simd>(
        &self,
        simd: S,
        chunk: &mut Chunk<'_>,
        tree: &Tree,
        head: usize,
    ) -> Result<()> {
        let mut prefixes = Prefixes::new(self.scan, tree, head);
        for index in tree.segments.clone() {
            let segment = &self.scan.segments[index];
            let needs_end = segment.has_children || self.states.is_some();
            let mut state = prefixes.state_before(index)?;

            for tokens in chunks(segment.tokens.clone(), CHUNK) {
                chunk.begin(simd, tokens.clone(), head, state.as_ref());
                let output = chunk.output(simd, state.as_ref());
                for (row, token) in tokens.clone().enumerate() {
                    // SAFETY: each head of a token belongs to one task.
                    unsafe { store_row(simd, output.row(row), 1.0, &self.out, [token, head]) };
                }
                if needs_end || tokens.end < segment.tokens.end {
                    state = Some(chunk.advance(simd, state)?);
                }
            }

            self.store_state(index, head, state.as_ref());
            prefixes.push(state);
        }
        Ok(())
    }

    fn store_state(&self, segment: usize, head: usize, state: Option<&Matrix>) {
        let Some(states) = &self.states else {
            return;
        };
        let [keys, values] = self.scan.widths();
        for row in 0..keys {
            // SAFETY: each head of a segment belongs to one task.
            let to = unsafe { states.get::<f32>([segment, head, row]) };
            match state {
                Some(state) => to.copy_from_slice(&state.row(row)[..values]),
                None => to.fill(0.0),
            }
        }
    }
}
