//! `_causal_conv` and `_causal_conv_backward`: a depthwise convolution over a forest of segments, with frozen weights.
//!
//! ```text
//! y[t] = act(bias + sum over age of weight[taps - 1 - age] x[t - age])
//! ```
//!
//! `t - age` counts back through the segment's ancestors, and `act` is SiLU or nothing.

use super::gated::Activation;
use crate::cpu::matrix::Matrix;
use crate::cpu::num::Stored;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::segments::{Tree, check_segments, chunks, predecessors, trees_of};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::host::parallel_tasks;
use crate::ops::activations::{rows, rows_like};
use crate::refuse;
use crate::tensor::{TensorRef, shape};
use std::ops::Range;

pub const OP: &str = "_causal_conv";
pub const BACKWARD: &str = "_causal_conv_backward";

/// Channels per task. Their weights and a few of their tokens fit the L1 cache.
const BLOCK: usize = 512;

pub struct Args<'a> {
    /// [tokens, channels]
    pub x: TensorRef<'a>,
    /// [channels, taps]
    pub weight: TensorRef<'a>,
    /// One value for each channel.
    pub bias: Option<TensorRef<'a>>,
    /// See [`check_segments`].
    pub ends: &'a [i64],
    pub parents: &'a [i64],
    pub silu: bool,
}

/// The checked arguments of both passes.
pub struct CausalConv<'a> {
    op: &'static str,
    sizes: &'a [i64],
    x: Rows<'a, 1>,
    taps: usize,
    /// The weights of each age, and then the bias.
    weights: Matrix,
    silu: bool,
    trees: Vec<Tree>,
    predecessors: Vec<Option<usize>>,
}

impl<'a> CausalConv<'a> {
    pub fn check(op: &'static str, args: &Args<'a>) -> Result<Self> {
        let (x, taps) = (
            rows(op, "x", &args.x, "[tokens, channels]")?,
            args.weight.last(),
        );
        if args.x.sizes().len() != 2 || x.width() == 0 || taps == 0 {
            let (x, weight) = (shape(args.x.sizes()), shape(args.weight.sizes()));
            refuse!(
                op,
                "x is {x} and weight is {weight}; they must be [tokens, channels] and [channels, taps], with at least one channel and tap"
            );
        }

        let of_weight = [x.width() as i64, taps as i64];
        let weight = rows_like(op, "weight", &args.weight, x.dtype(), &of_weight)?;
        let bias = args
            .bias
            .map(|bias| rows_like(op, "bias", &bias, x.dtype(), &of_weight[..1]));
        let segments = check_segments(op, x.sizes()[0], args.ends, args.parents)?;
        Ok(CausalConv {
            op,
            sizes: args.x.sizes(),
            x,
            taps,
            weights: with_element!(x.dtype(), E => by_age::<E>(op, weight, bias.transpose()?)?),
            silu: args.silu,
            trees: trees_of(&segments),
            predecessors: predecessors(&segments),
        })
    }

    pub fn forward(&self, isa: Isa, y: RowsMut<'_, 1>) -> Result<()> {
        self.for_each_task(|sums, tokens, channels| {
            with_element!(self.x.dtype(), E => with_simd!(isa, simd => for token in tokens {
                self.convolve::<_, E>(simd, token, &channels, sums);
                // SAFETY: these channels of a token belong to one task.
                let y = unsafe { y.part::<E>([token], channels.clone()) };
                for_vectors!(simd, at in y.len() => {
                    let sum = simd.load(&sums[at]);
                    let value = if self.silu { Activation::Silu.at(simd, sum).0 } else { sum };
                    value.store(&mut y[at]);
                });
            }));
            Ok(())
        })
    }

    pub fn backward(&self, isa: Isa, grad: &TensorRef<'_>, dx: RowsMut<'_, 1>) -> Result<()> {
        let grad: Rows<'_, 1> = rows_like(self.op, "grad", grad, self.x.dtype(), self.sizes)?;
        self.for_each_task(|d_sums, tokens, channels| {
            let mut totals = Matrix::new(self.op, tokens.len(), channels.len())?;
            // All tokens that read a token come after it, so its total is complete when the loop has passed it.
            with_element!(self.x.dtype(), E => with_simd!(isa, simd => for token in tokens.clone().rev() {
                self.through_activation(simd, token, &channels, grad.get::<E>([token]), d_sums);
                for (age, earlier) in self.window(token) {
                    let weights = &self.weights.row(age)[channels.clone()];
                    add_products(simd, totals.row_mut(earlier - tokens.start), weights, d_sums);
                }

                let total = totals.row(token - tokens.start);
                // SAFETY: these channels of a token belong to one task.
                let dx = unsafe { dx.part::<E>([token], channels.clone()) };
                for_vectors!(simd, at in dx.len() => {
                    simd.load(&total[at]).store(&mut dx[at]);
                });
            }));
            Ok(())
        })
    }

    /// Calls `body(buffer, tokens, channels)` for each tree and block of channels.
    fn for_each_task(
        &self,
        body: impl Fn(&mut [f32], Range<usize>, Range<usize>) -> Result<()> + Sync,
    ) -> Result<()> {
        let blocks: Vec<_> = chunks(0..self.x.width(), BLOCK).collect();
        parallel_tasks(
            self.op,
            self.trees.len() * blocks.len(),
            || Matrix::new(self.op, 1, BLOCK),
            |buffer, task| {
                let (tree, channels) = (
                    &self.trees[task / blocks.len()],
                    &blocks[task % blocks.len()],
                );
                body(
                    &mut buffer.row_mut(0)[..channels.len()],
                    tree.tokens.clone(),
                    channels.clone(),
                )
            },
        )
    }

    /// The ages and the indexes of the tokens that a token reads.
    #[inline(always)]
    fn window(&self, token: usize) -> impl Iterator<Item = (usize, usize)> {
        let sequence = std::iter::successors(Some(token), |&token| self.predecessors[token]);
        sequence.take(self.taps).enumerate()
    }

    #[inline(always)]
    fn convolve<S: Simd, E: Stored>(
        &self,
        simd: S,
        token: usize,
        channels: &Range<usize>,
        sums: &mut [f32],
    ) {
        sums.copy_from_slice(&self.weights.row(self.taps)[channels.clone()]);
        for (age, earlier) in self.window(token) {
            let x = &self.x.get::<E>([earlier])[channels.clone()];
            add_products(simd, sums, &self.weights.row(age)[channels.clone()], x);
        }
    }

    /// Sets `d_sums` to the gradient of the activation's input.
    #[inline(always)]
    fn through_activation<S: Simd, E: Stored>(
        &self,
        simd: S,
        token: usize,
        channels: &Range<usize>,
        grad: &[E],
        d_sums: &mut [f32],
    ) {
        if self.silu {
            self.convolve::<S, E>(simd, token, channels, d_sums);
        }
        let grad = &grad[channels.clone()];
        for_vectors!(simd, at in grad.len() => {
            let mut d_sum = simd.load(&grad[at]);
            if self.silu {
                d_sum = d_sum * Activation::Silu.at(simd, simd.load(&d_sums[at])).1;
            }
            d_sum.store(&mut d_sums[at]);
        });
    }
}

fn by_age<E: Stored>(
    op: &'static str,
    weight: Rows<'_, 1>,
    bias: Option<Rows<'_, 1>>,
) -> Result<Matrix> {
    let ([channels], taps) = (weight.sizes(), weight.width());
    let mut weights = Matrix::new(op, taps + 1, channels)?;
    for channel in 0..channels {
        let of_bias = bias.map(|bias| &bias.get::<E>([0])[channel]);
        let values = weight.get::<E>([channel]).iter().rev().chain(of_bias);
        for (row, value) in values.enumerate() {
            weights.row_mut(row)[channel] = value.widen();
        }
    }
    Ok(weights)
}

#[inline(always)]
fn add_products<S: Simd, E: Stored>(simd: S, sums: &mut [f32], weights: &[f32], x: &[E]) {
    let (sums, weights) = (&mut sums[..x.len()], &weights[..x.len()]);
    for_vectors!(simd, at in x.len() => {
        let sum = simd.load(&x[at]).mul_add(simd.load(&weights[at]), simd.load(&sums[at]));
        sum.store(&mut sums[at]);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{Owned, noise};

    #[test]
    fn matches_the_formula_across_a_shared_prefix() {
        const WIDTH: usize = BLOCK + 21;
        let windows: [&[usize]; 5] = [&[0], &[1, 0], &[2, 1, 0], &[3, 1, 0], &[4]];
        let [x, grad, mut y, mut dx] =
            [1, 2, 3, 4].map(|seed| Owned::<f32>::new(&[5, WIDTH], noise(seed)));
        let weight = Owned::<f32>::new(&[WIDTH, 3], noise(5));
        let (xs, grads, weights) = (x.widened(), grad.widened(), weight.widened());

        let (mut exact_y, mut exact_dx) = (Vec::new(), vec![0.0; xs.len()]);
        for (at, grad) in grads.iter().enumerate() {
            let (window, channel) = (windows[at / WIDTH], at % WIDTH);
            let inputs = window.iter().map(|token| token * WIDTH + channel);
            let terms = inputs.zip(weights[3 * channel..][..3].iter().rev());
            let sum: f64 = terms
                .clone()
                .map(|(input, weight)| xs[input] * weight)
                .sum();
            let sigmoid = 1.0 / (1.0 + (-sum).exp());
            exact_y.push(sum * sigmoid);
            for (input, weight) in terms {
                exact_dx[input] += grad * weight * sigmoid * (1.0 + sum * (1.0 - sigmoid));
            }
        }

        let args = Args {
            x: x.view(),
            weight: weight.view(),
            bias: None,
            ends: &[2, 3, 4, 5],
            parents: &[-1, 0, 0, -1],
            silu: true,
        };
        let convolution = CausalConv::check(OP, &args).unwrap();
        for isa in Isa::supported() {
            convolution.forward(isa, y.rows_mut()).unwrap();
            convolution
                .backward(isa, &grad.view(), dx.rows_mut())
                .unwrap();
            y.assert_close(&exact_y, 1e-6);
            dx.assert_close(&exact_dx, 1e-6);
        }
    }
}
