//! Reads the operands as bfloat16, and arranges them in tiles. Whatever lies outside a matrix becomes zero.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::tiles::{ROWS, SIDE, Square};
use super::{BLOCK, STEPS};
use crate::cpu::gemm::load_line;
use crate::cpu::gguf::{Format, factors_of};
use crate::cpu::prefetcher::Prefetcher;
use crate::cpu::quantized::{Codes, Quantized};
use crate::cpu::simd::transpose_words;
use crate::cpu::weight::Weight;
use crate::tensor::{DType, Mat};
use bytemuck::{Zeroable, cast, pod_read_unaligned};
use half::bf16;
use std::arch::x86_64::*;
use std::mem::transmute;
use std::ops::Range;

/// `BLOCK` bfloat16 values of a stored row.
type Line = [__m512i; STEPS];
/// Rows that cannot be read in place.
pub(super) type Stage = [Line; ROWS];

/// `SIDE` rows of x, or columns of the weight, over the depth of a block.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Strip {
    pub squares: [Square; STEPS],
    /// Keeps the same row of consecutive strips in different cache sets.
    padding: __m512i,
}

impl Strip {
    pub fn zeroed() -> Self {
        Strip {
            squares: Zeroable::zeroed(),
            padding: Zeroable::zeroed(),
        }
    }
}

/// A rectangle of a row-major matrix. It has up to `BLOCK` columns, which begin at a multiple of `SIDE`.
pub(super) struct Block<'a> {
    matrix: Weight<'a>,
    rows: Range<usize>,
    columns: Range<usize>,
    /// The rectangle itself, if its rows are whole vectors of bfloat16.
    in_place: Option<Mat>,
}

impl<'a> Block<'a> {
    pub fn new(matrix: Weight<'a>, rows: Range<usize>, columns: Range<usize>) -> Self {
        let in_place = match matrix {
            Weight::Dense(mat)
                if mat.dtype == DType::BF16
                    && mat.cs == 1
                    && columns.len().is_multiple_of(SIDE) =>
            {
                assert!(rows.end <= mat.rows && columns.end <= mat.cols);
                Some(
                    mat.row_range(rows.clone())
                        .columns(columns.start, columns.len()),
                )
            }
            _ => None,
        };
        Block {
            matrix,
            rows,
            columns,
            in_place,
        }
    }

    /// Copies up to `SIDE` rows, as those of x.
    #[target_feature(enable = "avx512bw,avx512bf16")]
    pub fn copy(&self, stage: &mut Stage, out: &mut Strip) {
        self.for_tiles(stage, |half, step, tile| out.squares[step][half] = tile);
    }

    /// Packs up to `SIDE` output columns of a weight that stores them as rows, as in the forward pass.
    #[target_feature(enable = "avx512bw,avx512bf16")]
    pub fn transpose(&self, stage: &mut Stage, out: &mut Strip) {
        self.for_tiles(stage, |half, step, tile| {
            out.squares[step][half] = transpose_words(tile)
        });
    }

    /// Packs all strips of a block of a row-major weight, as in the backward pass.
    #[target_feature(enable = "avx512bw,avx512bf16")]
    pub fn interleave(&self, stage: &mut Stage, out: &mut [Strip]) {
        // The instructions that interleave work on the halves of each 128 bits.
        let order = _mm512_setr_epi64(0, 4, 1, 5, 2, 6, 3, 7);
        self.for_tiles(stage, |group, strip, tile| {
            let [left, right] = &mut out[strip].squares[group / 2];
            for pair in 0..ROWS / 2 {
                let even = _mm512_permutexvar_epi64(order, tile[2 * pair]);
                let odd = _mm512_permutexvar_epi64(order, tile[2 * pair + 1]);
                let row = group % 2 * ROWS / 2 + pair;
                left[row] = _mm512_unpacklo_epi16(even, odd);
                right[row] = _mm512_unpackhi_epi16(even, odd);
            }
        });
    }

    /// Calls `body` with the row and column index and the values of each tile. The rows are padded to a multiple of `SIDE`.
    ///
    /// Each row of a large weight is in a page of its own. Reading `ROWS` of them side by side overlaps their latencies.
    #[inline]
    #[target_feature(enable = "avx512bw,avx512bf16")]
    fn for_tiles(&self, stage: &mut Stage, mut body: impl FnMut(usize, usize, [__m512i; ROWS])) {
        for group in 0..self.rows.len().next_multiple_of(SIDE) / ROWS {
            let first = group * ROWS;
            let (start, stride) = match &self.in_place {
                Some(mat) if first + ROWS <= mat.rows => (mat.at::<bf16>(first, 0), mat.rs),
                _ => {
                    self.convert(first, stage);
                    (stage.as_ptr().cast(), BLOCK as isize)
                }
            };

            for step in 0..self.columns.len().div_ceil(SIDE) {
                let mut tile = [_mm512_setzero_si512(); ROWS];
                for i in 0..ROWS {
                    // SAFETY: the stage has `ROWS` rows of this many vectors, and so has a matrix that `new` reads in place.
                    tile[i] = unsafe {
                        _mm512_loadu_si512(
                            start.offset(i as isize * stride).add(step * SIDE).cast(),
                        )
                    };
                }
                body(group, step, tile);
            }
        }
    }

    /// Fills the stage with the rows from number `first` on.
    #[target_feature(enable = "avx512bw,avx512bf16")]
    fn convert(&self, first: usize, stage: &mut Stage) {
        let rows = self.rows.start + first..self.rows.end;
        if let Weight::Quantized(_) = self.matrix {
            // The rows after this block are usually read next.
            let later = rows.start + SIDE..rows.start + SIDE + ROWS;
            Prefetcher::new(&self.matrix, later, self.columns.clone(), 1).advance();
        }
        for (row, line) in (rows.start..).zip(stage) {
            match rows.contains(&row) {
                true => convert(&self.matrix, row, &self.columns, line),
                false => *line = Zeroable::zeroed(),
            }
        }
    }
}

#[inline(never)]
#[target_feature(enable = "avx512bw,avx512bf16")]
fn convert(matrix: &Weight<'_>, row: usize, columns: &Range<usize>, line: &mut Line) {
    if let Weight::Quantized(matrix) = matrix
        && let Codes::Nibbles(bytes, table) = &matrix.codes
        && matrix.is_aligned_to(SIDE)
    {
        return decode_nibbles(matrix, (bytes, table.values()), row, columns, line);
    }
    if let Weight::Quantized(matrix) = matrix
        && let Codes::Blocks(blocks, Format::Q4K) = matrix.codes
        && (columns.start | columns.end).is_multiple_of(2 * SIDE)
    {
        let first = row * matrix.cols + columns.start;
        return decode_q4_k(blocks, first, &mut line[..columns.len() / SIDE]);
    }

    let mut values = [[_mm512_setzero_ps(); 2]; STEPS];
    let used = &mut bytemuck::cast_mut::<_, [f32; BLOCK]>(&mut values)[..columns.len()];
    match matrix {
        Weight::Dense(mat) => load_line(mat, row, columns.start, 1.0, used),
        Weight::Quantized(matrix) => matrix.decode_fast(row, columns.start, used),
        Weight::Transposed(_) => unreachable!("lines are read along the stored rows"),
    }

    for step in 0..STEPS {
        line[step] = narrow(values[step]);
    }
}

/// Scales and rounds the 16 values of the format, so that one permutation decodes `SIDE` codes.
#[inline]
#[target_feature(enable = "avx512bw,avx512bf16")]
fn decode_nibbles(
    matrix: &Quantized<'_>,
    (bytes, table): (&[u8], &[f32; 16]),
    row: usize,
    columns: &Range<usize>,
    line: &mut Line,
) {
    let first = row * matrix.cols + columns.start;
    let groups = bytes[first / 2..][..columns.len() / 2]
        .as_chunks::<{ SIDE / 2 }>()
        .0;

    let mut values = _mm512_setzero_si512();
    for step in 0..groups.len() {
        let at = first + step * SIDE;
        if step == 0 || at & (matrix.block_size - 1) == 0 {
            let scale = matrix.scale(at >> matrix.block_size.trailing_zeros());
            // The table is there twice, so the fifth bit of an index has no effect.
            values = narrow([_mm512_mul_ps(cast(*table), _mm512_set1_ps(scale)); 2]);
        }

        let pairs = _mm512_cvtepu8_epi32(pod_read_unaligned(&groups[step]));
        let codes = _mm512_or_si512(
            _mm512_srli_epi32::<4>(pairs),
            _mm512_slli_epi32::<16>(pairs),
        );
        line[step] = _mm512_permutexvar_epi16(codes, values);
    }
}

/// The same for GGUF's most common format, in which two groups of `SIDE` values share their bytes, and here one table.
#[inline]
#[target_feature(enable = "avx512bw,avx512bf16")]
fn decode_q4_k(blocks: &[u8], first: usize, out: &mut [__m512i]) {
    const FORMAT: Format = Format::Q4K;
    let levels: __m512 = cast(std::array::from_fn::<_, 16, _>(|code| code as f32));

    let mut factors = [0.0; _];
    for pair in 0..out.len() / 2 {
        let at = first + pair * 2 * SIDE;
        let block = &blocks[at / FORMAT.values() * FORMAT.bytes()..][..FORMAT.bytes()];
        let group = at % FORMAT.values() / (2 * SIDE) * 2;
        if pair == 0 || group == 0 {
            factors = factors_of(FORMAT, block);
        }

        let values_of = |group: usize| {
            let (scale, offset) = (factors[group], factors[8 + group]);
            _mm512_fmadd_ps(levels, _mm512_set1_ps(scale), _mm512_set1_ps(offset))
        };
        let table = narrow([values_of(group), values_of(group + 1)]);

        let bytes =
            _mm512_cvtepu8_epi16(pod_read_unaligned(&block[16 + group / 2 * SIDE..][..SIDE]));
        let low = _mm512_and_si512(bytes, _mm512_set1_epi16(15));
        let high = _mm512_or_si512(_mm512_srli_epi16::<4>(bytes), _mm512_set1_epi16(16));
        out[2 * pair] = _mm512_permutexvar_epi16(low, table);
        out[2 * pair + 1] = _mm512_permutexvar_epi16(high, table);
    }
}

#[inline]
#[target_feature(enable = "avx512bw,avx512bf16")]
fn narrow([first, second]: [__m512; 2]) -> __m512i {
    // SAFETY: both types are 512 arbitrary bits.
    unsafe { transmute(_mm512_cvtne2ps_pbh(second, first)) }
}
