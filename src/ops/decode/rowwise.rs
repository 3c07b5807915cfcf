//! The steps that treat each row alone, and read no more than a row of weights.

use crate::cpu::few_rows::Lines;
use crate::cpu::gemm::load_line;
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::ops::layers::gated::Activation;
use crate::tensor::{DType, Mat};
use half::{bf16, f16};

pub(super) fn scale(mut x: Lines, factor: &Mat) -> Lines {
    let factors = row_of(factor, 0);
    if let [factor] = factors[..] {
        return times(x, factor);
    }
    for line in x.iter_mut() {
        for (value, factor) in line.iter_mut().zip(&factors) {
            *value *= factor;
        }
    }
    x
}

pub(super) fn times(mut x: Lines, factor: f32) -> Lines {
    x.scale(factor);
    x
}

pub(super) fn round(mut x: Lines, dtype: DType) -> Lines {
    with_simd!(Isa::fastest(), simd => for line in x.iter_mut() {
        for_vectors!(simd, at in line.len() => {
            let values = simd.load(&line[at]);
            let rounded = match dtype {
                DType::F16 => values.round::<f16>(),
                _ => values.round::<bf16>(),
            };
            rounded.store(&mut line[at]);
        });
    });
    x
}

pub(super) fn weigh(mut x: Lines, logits: &Lines) -> Lines {
    for (row, line) in x.iter_mut().enumerate() {
        let weight = sigmoid(logits.line(row)[0]);
        line.iter_mut().for_each(|value| *value *= weight);
    }
    x
}

pub(super) fn add(mut x: Lines, other: &Lines) -> Lines {
    x.add(&other.mat(), 0);
    x
}

pub(super) fn multiply(mut x: Lines, other: &Lines) -> Lines {
    for (row, line) in x.iter_mut().enumerate() {
        for (value, factor) in line.iter_mut().zip(other.line(row)) {
            *value *= factor;
        }
    }
    x
}

#[derive(Clone, Copy)]
pub(super) enum Gate {
    Silu,
    /// The tanh approximation.
    Gelu,
    Sigmoid,
    Identity,
}

impl Gate {
    /// By their numbers in a program's code.
    pub const ALL: [Gate; 4] = [Gate::Silu, Gate::Gelu, Gate::Sigmoid, Gate::Identity];

    pub fn apply(self, mut x: Lines) -> Lines {
        let activation = match self {
            Gate::Silu => Activation::Silu,
            Gate::Gelu => Activation::Gelu,
            Gate::Sigmoid => {
                x.iter_mut()
                    .flatten()
                    .for_each(|value| *value = sigmoid(*value));
                return x;
            }
            Gate::Identity => return x,
        };
        with_simd!(Isa::fastest(), simd => for line in x.iter_mut() {
            for_vectors!(simd, at in line.len() => {
                activation.at(simd, simd.load(&line[at])).0.store(&mut line[at]);
            });
        });
        x
    }
}

pub(super) fn sigmoid(x: f32) -> f32 {
    (1.0 + (-x).exp()).recip()
}

/// Cuts a row into pieces of `width`, and keeps piece `index` of every `parts` pieces.
pub(super) struct Slice {
    pub width: usize,
    pub parts: usize,
    pub index: usize,
}

impl Slice {
    pub fn of(&self, op: &'static str, x: &Lines) -> Result<Lines> {
        let mut result = Lines::new(op, x.count(), x.mat().cols / self.parts)?;
        for (row, line) in result.iter_mut().enumerate() {
            let pieces = x
                .line(row)
                .chunks(self.width)
                .skip(self.index)
                .step_by(self.parts);
            for (to, from) in line.chunks_mut(self.width).zip(pieces) {
                to.copy_from_slice(from);
            }
        }
        Ok(result)
    }
}

/// RMSNorm of each piece of `width` features.
#[derive(Clone, Copy)]
pub(super) struct Norm {
    pub width: usize,
    /// [1, width]
    pub weight: Option<Mat>,
    /// Whether it multiplies by one plus the weight.
    pub add_one: bool,
    pub eps: f32,
}

impl Norm {
    pub fn apply(&self, mut x: Lines) -> Lines {
        let mut weight = match &self.weight {
            Some(weight) => row_of(weight, 0),
            None => vec![1.0; self.width],
        };
        if self.add_one {
            weight.iter_mut().for_each(|value| *value += 1.0);
        }
        for piece in x.iter_mut().flat_map(|line| line.chunks_mut(self.width)) {
            normalize(piece, &weight, self.eps);
        }
        x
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

/// RoPE of the first features of each head.
#[derive(Clone, Copy)]
pub(super) struct Rotation {
    /// [rows or 1, rotated features]
    pub cos: Mat,
    pub sin: Mat,
    pub head_dim: usize,
}

impl Rotation {
    pub fn apply(&self, mut x: Lines) -> Lines {
        let half = self.cos.cols / 2;
        for (row, line) in x.iter_mut().enumerate() {
            let [cos, sin] = [&self.cos, &self.sin].map(|angles| row_of(angles, row % angles.rows));
            for head in line.chunks_mut(self.head_dim) {
                for (i, j) in (0..half).zip(half..) {
                    (head[i], head[j]) = (
                        head[i] * cos[i] - head[j] * sin[i],
                        head[j] * cos[j] + head[i] * sin[j],
                    );
                }
            }
        }
        x
    }
}

pub(super) fn row_of(mat: &Mat, row: usize) -> Vec<f32> {
    let mut values = vec![0.0; mat.cols];
    load_line(mat, row, 0, 1.0, &mut values);
    values
}
