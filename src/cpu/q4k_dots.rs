//! Dot products of one token with rows in GGUF's Q4_K, straight from the codes.
//!
//! A group's values are `code * scale + offset`, so its product is `scale * (codes . x) + offset * sum(x)`. That halves the
//! instructions of decoding the values first.

// Indexed loops: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::gguf::{Format, factors_of};
use super::prefetch;
use super::simd::{Isa, MAX_WIDTH, Simd, with_simd};
use super::table_blocks::AHEAD;

const BYTES: usize = Format::Q4K as usize;
/// The groups in a block, and the values in a group.
const GROUPS: usize = 8;
const GROUP: usize = 32;

/// The part of a token that one block multiplies.
type Segment = [[f32; GROUP]; GROUPS];

/// Multiplies the rows from `first` on. A row is as long as the token.
pub(super) fn dots(isa: Isa, blocks: &[u8], token: &[f32], first: usize, out: &mut [f32]) {
    let token: &[Segment] = token.as_chunks().0.as_chunks().0;
    let rows = &blocks.as_chunks().0[first * token.len()..];
    let mut sums = vec![[0.0; GROUPS]; token.len()];
    with_simd!(isa, simd => {
        for i in 0..token.len() {
            for group in 0..GROUPS {
                sums[i][group] = simd.sum(GROUP, #[inline(always)] |at| simd.load(&token[i][group][at]));
            }
        }
        for i in 0..out.len() {
            out[i] = dot(simd, &rows[i * token.len()..][..token.len()], token, &sums);
        }
    });
}

#[inline(always)]
fn dot<S: Simd>(simd: S, row: &[[u8; BYTES]], token: &[Segment], sums: &[[f32; GROUPS]]) -> f32 {
    let mut totals = [simd.splat(0.0); 2];
    let mut of_offsets = [0.0; GROUPS];
    for i in 0..row.len() {
        for line in 0..BYTES.div_ceil(64) {
            prefetch(row[i].as_ptr().wrapping_add(AHEAD + 64 * line));
        }
        // From memory, a broadcast takes no shuffle.
        let factors = factors_of(Format::Q4K, &row[i]);
        let factors = std::hint::black_box(&factors);
        for group in 0..GROUPS {
            of_offsets[group] += factors[GROUPS + group] * sums[i][group];
        }

        // Two groups share their bytes.
        for pair in 0..GROUPS / 2 {
            let bytes = &row[i][BYTES - GROUP * (GROUPS / 2 - pair)..][..GROUP];
            let mut dots = [simd.splat(0.0); 2];
            for at in simd.offsets(GROUP) {
                let codes = halves(&bytes[at..at + S::WIDTH]);
                for half in 0..2 {
                    let x = simd.load(&token[i][2 * pair + half][at..]);
                    dots[half] = simd.load(&codes[half]).mul_add(x, dots[half]);
                }
            }
            for half in 0..2 {
                let scale = simd.splat(factors[2 * pair + half]);
                totals[half] = dots[half].mul_add(scale, totals[half]);
            }
        }
    }
    (totals[0] + totals[1] + simd.load(&padded(of_offsets))).sum_of_lanes()
}

/// The low and the high halves of up to `MAX_WIDTH` bytes.
#[inline(always)]
fn halves(bytes: &[u8]) -> [[f32; MAX_WIDTH]; 2] {
    let mut codes = [[0.0; MAX_WIDTH]; 2];
    for i in 0..bytes.len() {
        codes[0][i] = (i32::from(bytes[i]) & 15) as f32;
        codes[1][i] = (i32::from(bytes[i]) >> 4) as f32;
    }
    codes
}

#[inline(always)]
fn padded(values: [f32; GROUPS]) -> [f32; MAX_WIDTH] {
    let mut all = [0.0; MAX_WIDTH];
    all[..GROUPS].copy_from_slice(&values);
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::test_matrix::random_blocks;

    #[test]
    fn every_instruction_set_gives_the_products_of_the_values() {
        const COLS: usize = 768;
        let blocks = random_blocks(Format::Q4K, 4 * COLS);
        let mut values = vec![0.0; 3 * COLS];
        Format::Q4K.decode(&blocks, std::iter::once((COLS, &mut values[..])));
        let token: Vec<f32> = (0..COLS).map(|i| (i as f32).sin() + 0.2).collect();

        for isa in Isa::supported() {
            let mut found = [f32::NAN; 3];
            dots(isa, &blocks, &token, 1, &mut found);
            for (dot, row) in found.into_iter().zip(values.chunks(COLS)) {
                let terms = row.iter().zip(&token).map(|(a, b)| a * b);
                let bound = 1e-5 * terms.clone().map(f32::abs).sum::<f32>();
                assert!((dot - terms.sum::<f32>()).abs() <= bound, "{}", isa.name());
            }
        }
    }
}
