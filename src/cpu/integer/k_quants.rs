//! Decodes whole pieces of GGUF's Q4_K, Q5_K and Q6_K with AVX-512, to the same values as `cpu::gguf`.
//!
//! A piece is a quarter of a block. Unpacking its scales would take longer than its codes, so that is done for `LINES` rows at once.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::{LINES, PIECE};
use crate::cpu::gguf::Format;
use crate::cpu::quantized::Codes;
use crate::cpu::simd::transpose_words;
use crate::cpu::weight::Weight;
use bytemuck::{cast, cast_ref, pod_read_unaligned};
use std::arch::x86_64::*;

/// The values in a block.
const BLOCK: usize = 4 * PIECE;
/// The vectors in a row of a piece. Each has one scale and one offset.
const VECTORS: usize = PIECE / LINES;

pub(super) struct KQuants<'a> {
    blocks: &'a [u8],
    format: Format,
    cols: usize,
}

/// `LINES` rows of a piece. A value is `code * scale + offset`.
struct Piece {
    /// A byte for each value of a row.
    codes: [__m512i; LINES],
    /// For each vector of the rows, with a row in each lane.
    scales: [__m512; VECTORS],
    offsets: [__m512; VECTORS],
}

impl<'a> KQuants<'a> {
    pub fn new(stored: Weight<'a>) -> Option<Self> {
        let Weight::Quantized(matrix) = stored else {
            return None;
        };
        let Codes::Blocks(blocks, format) = matrix.codes else {
            return None;
        };
        (format.values() == BLOCK).then_some(KQuants {
            blocks,
            format,
            cols: matrix.cols,
        })
    }

    /// Fills `out` from (`row`, `column`) on. `LINES` divides its length. `WIDTH` is 32 or 64, and divides `column`.
    #[target_feature(enable = "avx512f")]
    pub fn load<const WIDTH: usize>(&self, row: usize, column: usize, out: &mut [[f32; WIDTH]]) {
        let skipped = column % PIECE / LINES;
        for (index, out) in out.as_chunks_mut::<LINES>().0.iter_mut().enumerate() {
            let piece = self.piece(row + index * LINES, column);
            let codes: &[[__m128i; VECTORS]; LINES] = cast_ref(&piece.codes);
            let scales: &[[f32; LINES]; VECTORS] = cast_ref(&piece.scales);
            let offsets: &[[f32; LINES]; VECTORS] = cast_ref(&piece.offsets);

            for i in 0..LINES {
                for j in 0..WIDTH / LINES {
                    let vector = (skipped + j) % VECTORS;
                    let code = _mm512_cvtepi32_ps(_mm512_cvtepu8_epi32(codes[i][vector]));
                    let scale = _mm512_set1_ps(scales[vector][i]);
                    let offset = _mm512_set1_ps(offsets[vector][i]);
                    out[i].as_chunks_mut::<LINES>().0[j] =
                        cast(_mm512_fmadd_ps(code, scale, offset));
                }
            }
        }
    }

    /// Fills the columns of `out` with the rows from (`row`, `column`) on. `PIECE` divides `column`.
    #[target_feature(enable = "avx512f")]
    pub fn load_transposed(&self, row: usize, column: usize, out: &mut [[f32; LINES]; PIECE]) {
        let piece = self.piece(row, column);
        let words = transpose_words(piece.codes);
        for word in 0..LINES {
            let vector = 4 * word / LINES;
            for byte in 0..4 {
                let code = _mm512_cvtepi32_ps(field(words[word], 8 * byte, 8));
                let value = _mm512_fmadd_ps(code, piece.scales[vector], piece.offsets[vector]);
                out[4 * word + byte] = cast(value);
            }
        }
    }

    /// Unpacks the piece that contains this column.
    #[inline]
    #[target_feature(enable = "avx512f")]
    fn piece(&self, row: usize, column: usize) -> Piece {
        let (bytes, quarter) = (self.format.bytes(), column % BLOCK / PIECE);
        let mut codes = [_mm512_setzero_si512(); LINES];
        let mut headers = [_mm_setzero_si128(); LINES];
        for i in 0..LINES {
            let block = &self.blocks[((row + i) * self.cols + column) / BLOCK * bytes..][..bytes];
            (codes[i], headers[i]) = match self.format {
                Format::Q6K => (
                    six_bit_codes(block, quarter),
                    _mm_setr_epi32(
                        pod_read_unaligned(&block[192 + 4 * quarter..][..4]),
                        pod_read_unaligned::<u16>(&block[208..210]).into(),
                        0,
                        0,
                    ),
                ),
                format => (
                    short_codes(format, block, quarter),
                    pod_read_unaligned(&block[..16]),
                ),
            };
        }

        let words = transpose_words::<4>(cast(headers));
        let (scales, offsets) = match self.format {
            Format::Q6K => eight_bit_factors(words),
            _ => six_bit_factors(words, quarter),
        };
        Piece {
            codes,
            scales,
            offsets,
        }
    }
}

/// The codes of Q4_K and Q5_K, whose fifth bits come before the others.
#[inline]
#[target_feature(enable = "avx512f")]
fn short_codes(format: Format, block: &[u8], quarter: usize) -> __m512i {
    let low = two_fields(&block[format.bytes() - 128 + 32 * quarter..], 0, 4);
    match format {
        Format::Q5K => with_high_bits(low, two_fields(&block[16..], 2 * quarter, 1)),
        _ => low,
    }
}

#[inline]
#[target_feature(enable = "avx512f")]
fn six_bit_codes(block: &[u8], quarter: usize) -> __m512i {
    let (half, shift) = (quarter / 2, 4 * (quarter % 2));
    let bytes = pod_read_unaligned(&block[PIECE * half..][..PIECE]);
    let shifted = _mm512_srlv_epi32(bytes, _mm512_set1_epi32(shift as i32));
    let low = _mm512_and_si512(shifted, _mm512_set1_epi8(15));
    with_high_bits(low, two_fields(&block[128 + 32 * half..], shift, 2))
}

/// The fields of `width` bits from bit `shift` on of 32 bytes, and then their next fields.
#[inline]
#[target_feature(enable = "avx512f")]
fn two_fields(bytes: &[u8], shift: usize, width: usize) -> __m512i {
    let twice = _mm512_broadcast_i64x4(pod_read_unaligned(&bytes[..32]));
    let shifts = cast([[shift as i32; 8], [(shift + width) as i32; 8]]);
    let mask = _mm512_set1_epi8((1 << width) - 1);
    _mm512_and_si512(_mm512_srlv_epi32(twice, shifts), mask)
}

#[inline]
#[target_feature(enable = "avx512f")]
fn with_high_bits(low: __m512i, high: __m512i) -> __m512i {
    _mm512_or_si512(low, _mm512_slli_epi32::<4>(high))
}

/// The factors of Q4_K and Q5_K, in the layout that `cpu::gguf` describes.
#[inline]
#[target_feature(enable = "avx512f")]
fn six_bit_factors(
    [units, scales, offsets, shared]: [__m512i; 4],
    quarter: usize,
) -> ([__m512; VECTORS], [__m512; VECTORS]) {
    let factors = |unit: __m512, own: __m512i, shift_in_shared: usize| {
        let of_group = |group: usize| {
            let shift = 8 * (group % 4);
            let count = match group < 4 {
                true => field(own, shift, 6),
                false => with_high_bits(
                    field(shared, shift + shift_in_shared, 4),
                    field(own, shift + 6, 2),
                ),
            };
            _mm512_mul_ps(unit, _mm512_cvtepi32_ps(count))
        };
        let (first, second) = (of_group(2 * quarter), of_group(2 * quarter + 1));
        [first, first, second, second]
    };

    let of_offsets = float16(_mm512_srli_epi32::<16>(units));
    let negated = _mm512_mul_ps(of_offsets, _mm512_set1_ps(-1.0));
    (
        factors(float16(units), scales, 0),
        factors(negated, offsets, 4),
    )
}

/// The factors of Q6_K, whose code 32 is zero.
#[inline]
#[target_feature(enable = "avx512f")]
fn eight_bit_factors([counts, unit, ..]: [__m512i; 4]) -> ([__m512; VECTORS], [__m512; VECTORS]) {
    let unit = float16(unit);
    let mut scales = [unit; VECTORS];
    let mut offsets = scales;
    for i in 0..VECTORS {
        let highest = _mm512_sllv_epi32(counts, _mm512_set1_epi32(24 - 8 * i as i32));
        scales[i] = _mm512_mul_ps(unit, _mm512_cvtepi32_ps(_mm512_srai_epi32::<24>(highest)));
        offsets[i] = _mm512_mul_ps(scales[i], _mm512_set1_ps(-32.0));
    }
    (scales, offsets)
}

#[inline]
#[target_feature(enable = "avx512f")]
fn field(words: __m512i, shift: usize, width: usize) -> __m512i {
    let shifted = _mm512_srlv_epi32(words, _mm512_set1_epi32(shift as i32));
    _mm512_and_si512(shifted, _mm512_set1_epi32((1 << width) - 1))
}

/// Widens the low half of each word.
#[inline]
#[target_feature(enable = "avx512f")]
fn float16(words: __m512i) -> __m512 {
    _mm512_cvtph_ps(_mm512_cvtepi32_epi16(words))
}
