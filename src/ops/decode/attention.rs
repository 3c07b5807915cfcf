//! Attention of one new token over a cache.

use super::rowwise::row_of;
use crate::cpu::few_rows::{Lines, dots, sums};
use crate::cpu::gemm::GRAIN;
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::host::parallel_for;
use crate::ops::scratch::copy_row;
use crate::tensor::{Mat, MatMut};
use crate::with_float;
use std::ops::Range;

pub(super) struct Attention {
    /// The keys and values so far, [rows * kv_heads * length, head_dim].
    pub cache: [Mat; 2],
    pub kv_heads: usize,
    pub length: usize,
    /// [rows, keys], added to the scores.
    pub bias: Option<Mat>,
    pub scale: f32,
    /// [1, heads], a further score of each head that has no value.
    pub sinks: Option<Mat>,
}

impl Attention {
    /// `new` has the token's key and value, each with room for a copy of the cache that includes it.
    pub fn run(
        &self,
        op: &'static str,
        queries: &Lines,
        new: Option<[(&Lines, MatMut); 2]>,
    ) -> Result<Lines> {
        let (rows, width) = (queries.count(), self.cache[0].cols);
        let keys = self.length + usize::from(new.is_some());
        let group = queries.mat().cols / width / self.kv_heads;
        let mut attended = Lines::new(op, rows, queries.mat().cols)?;
        let out = attended.mat_mut();

        let sinks = match &self.sinks {
            Some(sinks) => row_of(sinks, 0),
            None => vec![f32::NEG_INFINITY; self.kv_heads * group],
        };

        let grain = GRAIN.div_ceil(8 * keys * width);
        parallel_for(op, rows * self.kv_heads, grain, &|tasks| {
            for task in tasks {
                let (row, kv_head) = (task / self.kv_heads, task % self.kv_heads);
                let [k, v] = [0, 1].map(|which| {
                    let old =
                        self.cache[which].row_range(task * self.length..(task + 1) * self.length);
                    let Some((token, all)) = new.map(|new| new[which]) else {
                        return old;
                    };
                    let head = heads_of(token.line(row), kv_head..kv_head + 1, width);
                    append(&old, &head, all.row_range(task * keys..(task + 1) * keys))
                });

                let mut scores = Lines::piece(group, keys);
                let queries = heads_of(
                    queries.line(row),
                    kv_head * group..(kv_head + 1) * group,
                    width,
                );
                dots(&[(k, &queries)], 0..keys, &mut scores);
                scores.scale(self.scale);
                if let Some(bias) = &self.bias {
                    scores.add(&bias.at_row(row), 0);
                }
                for (scores, &sink) in scores.iter_mut().zip(&sinks[kv_head * group..]) {
                    softmax(scores, sink);
                }

                let mut values = Lines::piece(group, width);
                sums(&v, &scores, 0..width, &mut values);
                for head in 0..group {
                    let to = out
                        .row_range(row..row + 1)
                        .columns((kv_head * group + head) * width, width);
                    copy_row::<f32>(to, 0, values.mat().at_row(head));
                }
            }
        })?;
        Ok(attended)
    }
}

/// Returns one line for each of these heads.
fn heads_of(all: &[f32], heads: Range<usize>, width: usize) -> Lines {
    let mut lines = Lines::piece(heads.len(), width);
    for (head, line) in heads.zip(lines.iter_mut()) {
        line.copy_from_slice(&all[head * width..][..width]);
    }
    lines
}

/// Writes the old rows and one more to `all`, and returns that.
fn append(old: &Mat, new: &Lines, all: MatMut) -> Mat {
    let strides = [old.rs, old.cs, all.mat().rs, all.mat().cs];
    let is_contiguous = old.rows > 0 && strides == [old.cols as isize, 1, old.cols as isize, 1];
    with_float!(old.dtype, E => if is_contiguous {
        // SAFETY: both matrices are contiguous and do not overlap, `all` has more rows, and only this task writes them.
        unsafe { std::ptr::copy_nonoverlapping(old.at::<E>(0, 0), all.at::<E>(0, 0), old.rows * old.cols) };
    } else {
        (0..old.rows).for_each(|row| copy_row::<E>(all, row, old.at_row(row)));
    });
    new.write(&all.row_range(old.rows..old.rows + 1), 0);
    *all.mat()
}

/// As in torch, scores that are all -inf give zeros.
fn softmax(scores: &mut [f32], sink: f32) {
    let max = scores
        .iter()
        .fold(f32::MIN.max(sink), |max, score| score.max(max));
    with_simd!(Isa::fastest(), simd => {
        for_vectors!(simd, at in scores.len() => {
            (simd.load(&scores[at]) - max).exp().store(&mut scores[at]);
        });
        let sum = simd.sum(scores.len(), #[inline(always)] |at| simd.load(&scores[at]));
        let sum = sum + (sink - max).exp();
        let factor = if sum == 0.0 { 0.0 } else { sum.recip() };
        scores.iter_mut().for_each(|score| *score *= factor);
    });
}
