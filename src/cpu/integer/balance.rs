//! What makes the int8 GEMM accurate enough for a forward pass: balanced columns, and a few rows in float32.
//!
//! A block's error grows with the norms of both operands. Activations have a few large columns, so dividing a column of x by a
//! scale, and multiplying the weight by it, leaves the result as it is and lowers the product of those norms.
//!
//! The *exact rows* are multiplied by each block of the weight while that is in the L1 cache to be quantized.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::{LINES, NC, PIECE, Tile};
use crate::cpu::gemm::load_line;
use crate::cpu::weight::Balance;
use crate::cpu::{arch, zeros};
use crate::error::Result;
use crate::tensor::Mat;
use pulp::{Simd, WithSimd};
use std::ops::Range;

/// A [`Balance`] for some rows of x. Everything along the reduction dimension is padded with zeros to whole pieces.
pub(super) struct Balanced {
    pub input_factors: Vec<f32>,
    pub weight_factors: Vec<f32>,
    /// In ascending order.
    pub exact_rows: Vec<usize>,
    /// The values of those rows, one after the other.
    values: Vec<f32>,
}

impl Balanced {
    /// The exact rows are then counted from the start of `rows`.
    pub fn new(op: &'static str, balance: &Balance, x: &Mat, rows: Range<usize>) -> Result<Self> {
        let depth = x.cols.next_multiple_of(PIECE);
        let (mut input_factors, mut weight_factors) = (zeros(op, depth)?, zeros(op, depth)?);
        for (k, scale) in balance.column_scales.iter().enumerate() {
            (input_factors[k], weight_factors[k]) = (scale.recip(), *scale);
        }

        let own = balance.exact_rows.iter().filter(|row| rows.contains(row));
        let exact_rows: Vec<_> = own.map(|row| row - rows.start).collect();
        let mut values = zeros(op, exact_rows.len() * depth)?;
        for (row, line) in exact_rows.iter().zip(values.chunks_mut(depth)) {
            load_line(x, rows.start + row, 0, 1.0, &mut line[..x.cols]);
        }
        Ok(Balanced {
            input_factors,
            weight_factors,
            exact_rows,
            values,
        })
    }

    /// Adds the exact rows times the columns `first..first + LINES` of a block to a strip of their `sums`.
    ///
    /// The block begins at `start` of the reduction dimension.
    #[inline(always)]
    pub fn multiply<const COLUMNS: usize>(
        &self,
        (block, first): (&[[f32; COLUMNS]], usize),
        start: usize,
        (sums, strip): (&mut [[f32; NC]], usize),
    ) {
        let rows = self.values.chunks(self.weight_factors.len());
        for (row, sums) in rows.zip(sums) {
            arch().dispatch(Dots {
                x: &row[start..][..block.len()],
                block,
                first,
                sums: &mut sums.as_chunks_mut().0[strip],
            });
        }
    }

    /// Adds the `sums` of those exact rows that are among a tile's `rows`.
    pub fn add(&self, sums: &[[f32; NC]], rows: Range<usize>, tile: &mut Tile) {
        let before = self.exact_rows.partition_point(|row| *row < rows.start);
        let later = self.exact_rows.iter().zip(sums).skip(before);
        for (row, sums) in later.take_while(|(row, _)| **row < rows.end) {
            for (cell, sum) in tile.0[row - rows.start].iter_mut().zip(sums) {
                *cell += sum;
            }
        }
    }
}

/// The dot products of one row of x with `LINES` columns of a block.
struct Dots<'a, const COLUMNS: usize> {
    x: &'a [f32],
    block: &'a [[f32; COLUMNS]],
    first: usize,
    sums: &'a mut [f32; LINES],
}

impl<const COLUMNS: usize> WithSimd for Dots<'_, COLUMNS> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) {
        /// Independent sums, which hide the latency of a multiply-add.
        const CHAINS: usize = 8;

        let (x, block) = (
            self.x.as_chunks::<CHAINS>().0,
            self.block.as_chunks::<CHAINS>().0,
        );
        for (vector, sum) in S::as_mut_simd_f32s(self.sums).0.iter_mut().enumerate() {
            let mut chains = [simd.splat_f32s(0.0); CHAINS];
            for (x, rows) in x.iter().zip(block) {
                for i in 0..CHAINS {
                    let weight = S::as_simd_f32s(&rows[i][self.first..][..LINES]).0[vector];
                    chains[i] = simd.mul_add_f32s(simd.splat_f32s(x[i]), weight, chains[i]);
                }
            }
            for i in 0..CHAINS / 2 {
                *sum = simd.add_f32s(*sum, simd.add_f32s(chains[2 * i], chains[2 * i + 1]));
            }
        }
    }
}
