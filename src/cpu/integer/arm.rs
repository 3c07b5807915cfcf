//! The int8 microkernel for NEON's dot product extension.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::pack::Packed;
use super::{LINES, STRIPS, Shape, Tile};
use std::arch::aarch64::*;

/// Adds `x weight` to at least the first `shape.rows` by `shape.columns` of `tile`, in pieces of 4 rows by 16 columns.
#[target_feature(enable = "dotprod")]
pub(super) fn multiply<const WORDS: usize>(
    x: &Packed<WORDS>,
    weight: &[Packed<WORDS>; STRIPS],
    shape: Shape,
    tile: &mut Tile,
) {
    for (strip, weight) in weight
        .iter()
        .enumerate()
        .take(shape.columns.div_ceil(LINES))
    {
        for row in (0..shape.rows).step_by(4) {
            // Indexed by `[vector of columns][row]`.
            let mut sums = [[vdupq_n_s32(0); 4]; 4];
            for (x, weight) in x.words.iter().zip(&weight.words).take(shape.words) {
                let x = bytemuck::cast(x.as_chunks::<4>().0[row / 4]);
                let weight: [int8x16_t; 4] = bytemuck::cast(*weight);
                for j in 0..4 {
                    dot(&mut sums[j], weight[j], x);
                }
            }
            let scales: [float32x4_t; 4] = bytemuck::cast(weight.scales);
            for i in 0..4 {
                let cells = &mut tile.0[row + i].as_chunks_mut::<4>().0[4 * strip..][..4];
                for j in 0..4 {
                    let sum = vmulq_f32(vcvtq_f32_s32(sums[j][i]), scales[j]);
                    cells[j] = bytemuck::cast(vfmaq_n_f32(
                        bytemuck::cast(cells[j]),
                        sum,
                        x.scales[row + i],
                    ));
                }
            }
        }
    }
}

/// Adds the dot products of word `i` of `x` with each word of `weight` to `sums[i]`.
#[target_feature(enable = "dotprod")]
#[inline]
fn dot(sums: &mut [int32x4_t; 4], weight: int8x16_t, x: int8x16_t) {
    sums[0] = vdotq_laneq_s32::<0>(sums[0], weight, x);
    sums[1] = vdotq_laneq_s32::<1>(sums[1], weight, x);
    sums[2] = vdotq_laneq_s32::<2>(sums[2], weight, x);
    sums[3] = vdotq_laneq_s32::<3>(sums[3], weight, x);
}
