//! `_decode_layer`: one step of generation through a Llama-like layer, for one token in each row.
//!
//! ```text
//! q, k, v = projections(norm(x))      q and k are normalized per head if there are four norms, and rotated
//! x      += o(attention(q, [keys; k], [values; v]))
//! x      += down(silu(gate(norm(x))) up(norm(x)))
//! ```
//!
//! A step reads each weight once, which also empties the caches. Separate operators would spend more time on reloading their
//! own code than on the weights. Everything here stays in float32, except the keys and values.

mod arguments;

pub use arguments::{Args, Linear, check};

use super::gated::Activation;
use crate::cpu::few_rows::{Lines, dots, sums};
use crate::cpu::gemm::{GRAIN, load_line};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::host::{parallel_for, parallel_queue};
use crate::ops::scratch::copy_row;
use crate::tensor::{Mat, MatMut};
use crate::with_float;
use arguments::Adapter;
use std::ops::Range;

pub const OP: &str = "_decode_layer";

/// Output features per task.
const BLOCK: usize = 64;

/// RMSNorm.
#[derive(Clone, Copy)]
pub struct Norm {
    /// [1, width]
    weight: Mat,
    eps: f32,
}

/// A validated call.
pub struct Call {
    /// [rows, width]
    x: Mat,
    /// Before attention and before the MLP, and optionally of q and of k.
    norms: Vec<Norm>,
    /// q, k, v, o, gate, up and down.
    linears: [Linear; 7],
    /// The cosines and sines, [rows, head_dim].
    angles: [Mat; 2],
    /// The keys and values so far, [rows * kv_heads * length, head_dim].
    cache: [Mat; 2],
    kv_heads: usize,
    length: usize,
    /// [rows, length + 1], added to the scores.
    bias: Option<Mat>,
    scale: f32,
}

impl Call {
    /// Computes the layer's output, and copies the cache into `extended`, which has room for one more token.
    pub fn run(&self, out: MatMut, extended: [MatMut; 2]) -> Result<()> {
        let [q, k, v, o, gate, up, down] = &self.linears;
        let mut states = project(&self.norms[0].of(&self.x)?, &[q, k, v])?;
        self.rotate(&mut states);
        let attended = self.attend(&states, extended)?;

        let mut x = project(&attended, &[o])?;
        x.add(&self.x, 0);
        let products = project(&self.norms[1].of(&x.mat())?, &[gate, up])?;
        let mut y = project(&gated(&products, down.weight.cols)?, &[down])?;
        y.add(&x.mat(), 0);
        y.write(&out, 0);
        Ok(())
    }

    /// The sizes of the keys, and of the values, after this step.
    pub fn extended_sizes(&self) -> [i64; 4] {
        [self.x.rows, self.kv_heads, self.length + 1, self.head_dim()].map(|size| size as i64)
    }

    fn head_dim(&self) -> usize {
        self.angles[0].cols
    }

    fn heads(&self) -> usize {
        self.linears[0].weight.rows / self.head_dim()
    }

    /// Normalizes and rotates the heads of q and k, with which each line begins.
    fn rotate(&self, states: &mut Lines) {
        let (width, heads) = (self.head_dim(), self.heads());
        let weights: Vec<_> = self.norms[2..]
            .iter()
            .map(|norm| row_of(&norm.weight, 0))
            .collect();
        for (row, line) in states.iter_mut().enumerate() {
            let [cos, sin] = self.angles.each_ref().map(|angles| row_of(angles, row));
            for (index, head) in line
                .chunks_exact_mut(width)
                .enumerate()
                .take(heads + self.kv_heads)
            {
                let which = usize::from(index >= heads);
                if let Some(weight) = weights.get(which) {
                    normalize(head, weight, self.norms[2 + which].eps);
                }
                for (i, j) in (0..width / 2).zip(width / 2..) {
                    (head[i], head[j]) = (
                        head[i] * cos[i] - head[j] * sin[i],
                        head[j] * cos[j] + head[i] * sin[j],
                    );
                }
            }
        }
    }

    fn attend(&self, states: &Lines, extended: [MatMut; 2]) -> Result<Lines> {
        let (width, heads, keys) = (self.head_dim(), self.heads(), self.length + 1);
        let group = heads / self.kv_heads;
        let mut attended = Lines::new(OP, self.x.rows, heads * width)?;
        let out = attended.mat_mut();

        let grain = GRAIN.div_ceil(8 * keys * width);
        parallel_for(OP, self.x.rows * self.kv_heads, grain, &|tasks| {
            for task in tasks {
                let (row, kv_head) = (task / self.kv_heads, task % self.kv_heads);
                let of_heads = |heads: Range<usize>| {
                    let mut lines = Lines::piece(heads.len(), width);
                    for (head, line) in heads.zip(lines.iter_mut()) {
                        line.copy_from_slice(&states.line(row)[head * width..][..width]);
                    }
                    lines
                };
                let [k, v] = [0, 1].map(|which| {
                    let head = heads + which * self.kv_heads + kv_head;
                    let old =
                        self.cache[which].row_range(task * self.length..(task + 1) * self.length);
                    let new = extended[which].row_range(task * keys..(task + 1) * keys);
                    append(&old, &of_heads(head..head + 1), new)
                });

                let mut scores = Lines::piece(group, keys);
                let queries = of_heads(kv_head * group..(kv_head + 1) * group);
                dots(&[(k, &queries)], 0..keys, &mut scores);
                scores.scale(self.scale);
                if let Some(bias) = &self.bias {
                    scores.add(&bias.at_row(row), 0);
                }
                scores.iter_mut().for_each(softmax);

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

/// Returns the outputs of these layers side by side.
fn project(x: &Lines, layers: &[&Linear]) -> Result<Lines> {
    let rows = x.count();
    let (mut blocks, mut width) = (Vec::new(), 0);
    let mut inner = Vec::new();
    for (index, layer) in layers.iter().enumerate() {
        let features = layer.weight.rows;
        let starts = (0..features).step_by(BLOCK);
        blocks
            .extend(starts.map(|start| (index, start..features.min(start + BLOCK), width + start)));
        width += features;

        let shrunk = layer.adapters.iter().map(|adapter| shrink(adapter, x));
        inner.push(shrunk.collect::<Result<Vec<_>>>()?);
    }
    let factors = layers.iter().zip(&inner).map(|(layer, inner)| {
        let adapters = layer
            .adapters
            .iter()
            .zip(inner)
            .map(|(adapter, h)| (adapter.b, h));
        std::iter::once((layer.weight, x))
            .chain(adapters)
            .collect::<Vec<_>>()
    });
    let factors: Vec<_> = factors.collect();

    let mut result = Lines::new(OP, rows, width)?;
    let out = result.mat_mut();
    let grain = (GRAIN / 4).div_ceil(BLOCK * x.mat().cols);
    parallel_queue(OP, blocks.len(), grain, 1, &|tasks| {
        for (index, features, column) in &blocks[tasks] {
            let mut piece = Lines::piece(rows, features.len());
            dots(&factors[*index], features.clone(), &mut piece);
            if let Some(bias) = &layers[*index].bias {
                piece.add(bias, features.start);
            }
            piece.write(&out, *column);
        }
    })?;
    Ok(result)
}

/// Returns `scaling A dropout(x)`, with the mask that the LoRA operators draw.
fn shrink(adapter: &Adapter, x: &Lines) -> Result<Lines> {
    let dropped = match &adapter.dropout {
        Some(dropout) => &Lines::of(OP, &x.mat(), 1.0, Some(dropout))?,
        None => x,
    };

    let rank = adapter.a.rows;
    let mut h = Lines::piece(x.count(), rank);
    dots(&[(adapter.a, dropped)], 0..rank, &mut h);
    h.scale(adapter.scaling);
    Ok(h)
}

/// Multiplies SiLU of the first half of each line by the second half.
fn gated(products: &Lines, width: usize) -> Result<Lines> {
    let mut result = Lines::new(OP, products.count(), width)?;
    with_simd!(Isa::fastest(), simd => for (row, out) in result.iter_mut().enumerate() {
        let (gate, up) = products.line(row).split_at(width);
        for_vectors!(simd, at in width => {
            let (value, _) = Activation::Silu.at(simd, simd.load(&gate[at]));
            (value * simd.load(&up[at])).store(&mut out[at]);
        });
    });
    Ok(result)
}

impl Norm {
    fn of(&self, x: &Mat) -> Result<Lines> {
        let (mut lines, weight) = (Lines::of(OP, x, 1.0, None)?, row_of(&self.weight, 0));
        lines
            .iter_mut()
            .for_each(|line| normalize(line, &weight, self.eps));
        Ok(lines)
    }
}

fn normalize(line: &mut [f32], weight: &[f32], eps: f32) {
    with_simd!(Isa::fastest(), simd => {
        let squares = simd.sum(line.len(), #[inline(always)] |at| simd.load(&line[at]) * simd.load(&line[at]));
        let rstd = (squares / line.len() as f32 + eps).sqrt().recip();
        for_vectors!(simd, at in line.len() => {
            (simd.load(&line[at]) * rstd * simd.load(&weight[at])).store(&mut line[at]);
        });
    });
}

/// As in torch, scores that are all -inf give zeros.
fn softmax(scores: &mut [f32]) {
    let max = scores.iter().fold(f32::MIN, |max, score| score.max(max));
    with_simd!(Isa::fastest(), simd => {
        for_vectors!(simd, at in scores.len() => {
            (simd.load(&scores[at]) - max).exp().store(&mut scores[at]);
        });
        let sum = simd.sum(scores.len(), #[inline(always)] |at| simd.load(&scores[at]));
        let factor = if sum == 0.0 { 0.0 } else { sum.recip() };
        scores.iter_mut().for_each(|score| *score *= factor);
    });
}

fn row_of(mat: &Mat, row: usize) -> Vec<f32> {
    let mut values = vec![0.0; mat.cols];
    load_line(mat, row, 0, 1.0, &mut values);
    values
}
