//! Decodes whole pieces of MXFP4 and NF4 blocks with AVX-512, to the same values as `cpu::table_blocks`.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::{LINES, PIECE};
use crate::cpu::quantized::Codes;
use crate::cpu::simd::{NIBBLES, transpose_words};
use crate::cpu::table_blocks::TableBlocks;
use crate::cpu::weight::Weight;
use bytemuck::cast;
use std::arch::x86_64::*;

/// The groups in a row of a piece.
const GROUPS: usize = PIECE / NIBBLES;

pub(super) struct TablePieces<'a> {
    blocks: TableBlocks<'a>,
    groups_per_row: usize,
}

impl<'a> TablePieces<'a> {
    pub fn new(stored: Weight<'a>) -> Option<Self> {
        let Weight::Quantized(matrix) = stored else {
            return None;
        };
        let Codes::Blocks(blocks, format) = matrix.codes else {
            return None;
        };
        Some(TablePieces {
            blocks: TableBlocks::new(blocks, format.bytes())?,
            groups_per_row: matrix.cols / NIBBLES,
        })
    }

    /// Fills `out` from (`row`, `column`) on. `WIDTH` is 32 or 64, and divides `column`.
    #[target_feature(enable = "avx512f")]
    pub fn load<const WIDTH: usize>(&self, row: usize, column: usize, out: &mut [[f32; WIDTH]]) {
        let (blocks, table) = (self.blocks, cast(*self.blocks.table.values()));
        for i in 0..out.len() {
            let first = (row + i) * self.groups_per_row + column / NIBBLES;
            let vectors = out[i].as_chunks_mut::<LINES>().0;
            for j in 0..WIDTH / NIBBLES {
                let (scale, codes) = blocks.group(first + j);
                let values = _mm512_mul_ps(table, _mm512_set1_ps(scale));
                // A permutation reads only the lowest four bits of an index.
                let low = _mm512_cvtepu8_epi32(cast(*codes));
                let high = _mm512_srli_epi32::<4>(low);
                vectors[2 * j] = cast(_mm512_permutexvar_ps(low, values));
                vectors[2 * j + 1] = cast(_mm512_permutexvar_ps(high, values));
            }
        }
    }

    /// Fills the columns of `out` with the rows from (`row`, `column`) on. `PIECE` divides `column`.
    ///
    /// It transposes the codes, which take an eighth of the room of their values.
    #[target_feature(enable = "avx512f")]
    pub fn load_transposed(&self, row: usize, column: usize, out: &mut [[f32; LINES]; PIECE]) {
        let (blocks, table) = (self.blocks, cast(*self.blocks.table.values()));
        let mut codes = [[[0u8; NIBBLES / 2]; GROUPS]; LINES];
        let mut scales = [[0.0f32; LINES]; GROUPS];
        for i in 0..LINES {
            let first = (row + i) * self.groups_per_row + column / NIBBLES;
            for j in 0..GROUPS {
                let (scale, group) = blocks.group(first + j);
                scales[j][i] = scale;
                codes[i][j] = *group;
            }
        }

        let words = transpose_words::<8>(cast(codes));
        for word in 0..8 {
            let group = word / 4;
            for field in 0..8 {
                let indices = _mm512_srlv_epi32(words[word], _mm512_set1_epi32(4 * field as i32));
                let values = _mm512_permutexvar_ps(indices, table);
                let byte = word % 4 * 4 + field / 2;
                let at = group * NIBBLES + field % 2 * (NIBBLES / 2) + byte;
                out[at] = cast(_mm512_mul_ps(values, cast(scales[group])));
            }
        }
    }
}
