//! Decodes whole pieces of a 4-bit matrix with AVX-512, to the same values as `cpu::quantized`.
//!
//! A vector holds all 16 values of the format, so one permutation decodes 16 codes.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::{LINES, PIECE};
use crate::cpu::quantized::{Codes, Quantized};
use crate::cpu::simd::transpose_words;
use crate::cpu::weight::Weight;
use bytemuck::{cast, pod_read_unaligned};
use std::arch::x86_64::*;

/// The position of each of a word's eight codes. The high half of a byte comes first.
const SHIFTS: [i32; 8] = [4, 0, 12, 8, 20, 16, 28, 24];

/// A matrix in which every `PIECE` codes from the start of a row on share a scale.
pub(super) struct Nibbles<'a> {
    matrix: &'a Quantized<'a>,
    bytes: &'a [u8],
    table: &'a [f32; 16],
}

impl<'a> Nibbles<'a> {
    pub fn new(stored: Weight<'a>) -> Option<Self> {
        let Weight::Quantized(matrix) = stored else {
            return None;
        };
        let Codes::Nibbles(bytes, table) = &matrix.codes else {
            return None;
        };
        matrix.is_aligned_to(PIECE).then_some(Nibbles {
            matrix,
            bytes,
            table: table.values(),
        })
    }

    /// Fills `out` from (`row`, `column`) on. `WIDTH` is 32 or 64, and divides `column`.
    #[target_feature(enable = "avx512f")]
    pub fn load<const WIDTH: usize>(&self, row: usize, column: usize, out: &mut [[f32; WIDTH]]) {
        for i in 0..out.len() {
            let (bytes, scale) = self.at(row + i, column, WIDTH);
            let table = _mm512_mul_ps(cast(*self.table), _mm512_set1_ps(scale));
            for j in 0..WIDTH / LINES {
                let pair = _mm512_set1_epi64(pod_read_unaligned(&bytes[8 * j..][..8]));
                let words = _mm512_permutexvar_epi32(cast([[0i32; 8], [1; 8]]), pair);
                let codes = _mm512_srlv_epi32(words, cast([SHIFTS; 2]));
                out[i].as_chunks_mut::<LINES>().0[j] = cast(_mm512_permutexvar_ps(codes, table));
            }
        }
    }

    /// Fills the columns of `out` with the rows from (`row`, `column`) on. `PIECE` divides `column`.
    ///
    /// It transposes the codes, which take an eighth of the room of their values.
    #[target_feature(enable = "avx512f")]
    pub fn load_transposed(&self, row: usize, column: usize, out: &mut [[f32; LINES]; PIECE]) {
        let (mut rows, mut scales) = ([_mm256_setzero_si256(); LINES], [0.0f32; LINES]);
        for i in 0..LINES {
            let (bytes, scale) = self.at(row + i, column, PIECE);
            (rows[i], scales[i]) = (pod_read_unaligned(bytes), scale);
        }

        let (words, table) = (transpose_words::<8>(cast(rows)), cast(*self.table));
        for word in 0..8 {
            for i in 0..8 {
                let codes = _mm512_srlv_epi32(words[word], _mm512_set1_epi32(SHIFTS[i]));
                out[8 * word + i] = cast(_mm512_mul_ps(
                    _mm512_permutexvar_ps(codes, table),
                    cast(scales),
                ));
            }
        }
    }

    /// The bytes of `count` codes, and their scale.
    #[inline(always)]
    fn at(&self, row: usize, column: usize, count: usize) -> (&[u8], f32) {
        let index = row * self.matrix.cols + column;
        let scale = self
            .matrix
            .scale(index >> self.matrix.block_size.trailing_zeros());
        (&self.bytes[index / 2..][..count / 2], scale)
    }
}
