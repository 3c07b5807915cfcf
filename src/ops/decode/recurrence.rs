//! One token of a causal convolution, and of the gated delta rule (`cpu::scan`).

use super::rowwise::{Gate, row_of, sigmoid};
use crate::cpu::few_rows::{Lines, sums};
use crate::cpu::gemm::GRAIN;
use crate::cpu::scan::NORM_EPS;
use crate::cpu::vectorized;
use crate::error::Result;
use crate::host::parallel_for;
use crate::tensor::{Mat, MatMut};

pub(super) struct Convolution {
    /// The latest inputs of each channel, the oldest first: [rows, channels * taps].
    pub state: Mat,
    /// [1, channels * taps]
    pub weight: Mat,
    /// [1, channels]
    pub bias: Option<Mat>,
    pub gate: Gate,
}

impl Convolution {
    pub fn run(&self, op: &'static str, mut x: Lines, next_state: MatMut) -> Result<Lines> {
        let taps = self.weight.cols / x.mat().cols;
        let weight = row_of(&self.weight, 0);
        let mut state = Lines::of(op, &self.state, 1.0, None)?;
        for (line, windows) in x.iter_mut().zip(state.iter_mut()) {
            windows.copy_within(1.., 0);
            let channels = windows
                .chunks_exact_mut(taps)
                .zip(weight.chunks_exact(taps));
            for (value, (window, weight)) in line.iter_mut().zip(channels) {
                window[taps - 1] = *value;
                *value = dot(window, weight);
            }
        }
        state.write(&next_state, 0);

        if let Some(bias) = &self.bias {
            x.add(bias, 0);
        }
        Ok(self.gate.apply(x))
    }
}

/// With `g = -exp(a_log) softplus(a + dt_bias)` and `beta = sigmoid(b)`.
pub(super) struct DeltaRule {
    /// [rows * heads * key_width, value width] in float32.
    pub state: Mat,
    pub heads: usize,
    pub key_heads: usize,
    pub key_width: usize,
    /// [1, heads]
    pub a_log: Mat,
    pub dt_bias: Mat,
}

impl DeltaRule {
    pub fn run(
        &self,
        op: &'static str,
        [qkv, a, b]: [&Lines; 3],
        next_state: MatMut,
    ) -> Result<Lines> {
        let (keys, values) = (self.key_width, self.state.cols);
        let (a_log, dt_bias) = (row_of(&self.a_log, 0), row_of(&self.dt_bias, 0));
        let mut result = Lines::new(op, qkv.count(), self.heads * values)?;
        let out = result.mat_mut();

        let grain = GRAIN.div_ceil(8 * keys * values);
        parallel_for(op, qkv.count() * self.heads, grain, &|tasks| {
            for task in tasks {
                let (row, head) = (task / self.heads, task % self.heads);
                let decay =
                    (-a_log[head].exp() * softplus(a.line(row)[head] + dt_bias[head])).exp();
                let beta = sigmoid(b.line(row)[head]);
                let readers = self.query_and_key(qkv.line(row), head);
                let v = &qkv.line(row)[2 * self.key_heads * keys + head * values..][..values];

                let own = task * keys..(task + 1) * keys;
                let state = self.state.row_range(own.clone());
                let mut read = Lines::piece(2, values);
                sums(&state, &readers, 0..values, &mut read);
                read.scale(decay);
                let update: Vec<f32> = v
                    .iter()
                    .zip(read.line(1))
                    .map(|(v, known)| beta * (v - known))
                    .collect();
                write_state(
                    &state,
                    decay,
                    readers.line(1),
                    &update,
                    next_state.row_range(own),
                );

                let score = dot(readers.line(0), readers.line(1));
                let mut output = Lines::piece(1, values);
                for (column, value) in output.iter_mut().flatten().enumerate() {
                    *value = read.line(0)[column] + score * update[column];
                }
                output.write(&out.row_range(row..row + 1), head * values);
            }
        })?;
        Ok(result)
    }

    /// Returns the normalized query and key of a head.
    fn query_and_key(&self, qkv: &[f32], head: usize) -> Lines {
        let (width, key_head) = (self.key_width, head / (self.heads / self.key_heads));
        let norms = [(width as f32).sqrt().recip(), 1.0];
        let mut lines = Lines::piece(2, width);
        for (which, line) in lines.iter_mut().enumerate() {
            line.copy_from_slice(&qkv[(which * self.key_heads + key_head) * width..][..width]);
            let factor = norms[which] / (dot(line, line) + NORM_EPS).sqrt();
            line.iter_mut().for_each(|value| *value *= factor);
        }
        lines
    }
}

/// `to = decay state + key update'`
fn write_state(state: &Mat, decay: f32, key: &[f32], update: &[f32], to: MatMut) {
    vectorized(
        #[inline(always)]
        || {
            for (row, key) in key.iter().enumerate() {
                // SAFETY: both matrices have these contiguous float32 rows. `to` is new, and only this task writes this part of it.
                let (from, to) = unsafe {
                    (
                        std::slice::from_raw_parts(state.at::<f32>(row, 0), update.len()),
                        std::slice::from_raw_parts_mut(to.at::<f32>(row, 0), update.len()),
                    )
                };
                for ((to, from), update) in to.iter_mut().zip(from).zip(update) {
                    *to = decay * from + key * update;
                }
            }
        },
    );
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn softplus(x: f32) -> f32 {
    x.max(0.0) + (-x.abs()).exp().ln_1p()
}
