//! Quantized weights: bitsandbytes' NF4 and FP4, with or without double quantization, its row-wise int8, and GGUF's blocks.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::few_rows::{Lines, dots_at};
use super::gemm::{GRAIN, Out};
use super::gguf::Format;
pub use super::simd::NibbleTable;
use super::simd::{Isa, LANES, Lanes, NIBBLES, on_lanes};
use super::table_blocks::TableBlocks;
use super::{prefetch, q4k_dots};
use crate::error::Result;
use crate::host::{parallel_for, parallel_queue};
use crate::tensor::{Mat, MatMut};
use std::ops::Range;

/// Scales per second-level scale under double quantization.
pub const NESTED_BLOCK: usize = 256;

/// Rows that are decoded at once for a few tokens.
const GROUP: usize = 4;
/// Up to this many tokens, decoding a table's codes for each token is faster than storing their values.
const MAX_UNBUFFERED: usize = 2;

/// How the elements are stored, in row-major order.
#[derive(Clone, Copy)]
pub enum Codes<'a> {
    /// Two indices into a table per byte, the first one in the high half.
    Nibbles(&'a [u8], NibbleTable),
    /// One signed byte per element, in steps of 1/127.
    Int8(&'a [u8]),
    /// The blocks of a GGUF file, which include their scales.
    Blocks(&'a [u8], Format),
}

/// One factor per block of elements.
#[derive(Clone, Copy)]
pub enum Scales<'a> {
    Plain(&'a [f32]),
    /// Double quantization: scale `i` is `table[codes[i]] * scales[i / NESTED_BLOCK] + offset`.
    Nested {
        codes: &'a [u8],
        table: &'a [f32; 256],
        scales: &'a [f32],
        offset: f32,
    },
}

/// A quantized matrix. Slices that are too short for its shape cause a panic, never an out-of-bounds read.
pub struct Quantized<'a> {
    pub rows: usize,
    pub cols: usize,
    pub codes: Codes<'a>,
    pub scales: Scales<'a>,
    /// Elements per scale. Blocks run across the ends of rows.
    pub block_size: usize,
}

impl<'a> Quantized<'a> {
    /// `cols` is a multiple of the values in a block.
    pub fn of_blocks(rows: usize, cols: usize, blocks: &'a [u8], format: Format) -> Self {
        Quantized {
            rows,
            cols,
            codes: Codes::Blocks(blocks, format),
            scales: Scales::Plain(&[]),
            block_size: format.values(),
        }
    }

    #[inline(always)]
    pub(super) fn scale(&self, block: usize) -> f32 {
        match &self.scales {
            Scales::Plain(scales) => scales[block],
            Scales::Nested {
                codes,
                table,
                scales,
                offset,
            } => table[usize::from(codes[block])] * scales[block / NESTED_BLOCK] + offset,
        }
    }

    /// Decodes `out.len()` elements in row-major order, starting at (`row`, `column`).
    #[inline(always)]
    fn decode<L: Lanes>(&self, lanes: L, row: usize, column: usize, mut out: &mut [f32]) {
        let mut at = row * self.cols + column;
        let mut block = if self.block_size.is_power_of_two() {
            at >> self.block_size.trailing_zeros()
        } else {
            at / self.block_size
        };
        while !out.is_empty() {
            let count = out.len().min((block + 1) * self.block_size - at);
            match &self.codes {
                Codes::Blocks(blocks, format) => {
                    return format.decode(blocks, std::iter::once((at, out)));
                }
                Codes::Nibbles(bytes, table) => decode_nibbles(
                    lanes,
                    bytes,
                    at,
                    table,
                    self.scale(block),
                    &mut out[..count],
                ),
                Codes::Int8(bytes) => {
                    let step = self.scale(block) * (1.0 / 127.0);
                    for (value, byte) in out.iter_mut().zip(&bytes[at..at + count]) {
                        *value = f32::from(*byte as i8) * step;
                    }
                }
            }
            (at, block, out) = (at + count, block + 1, &mut out[count..]);
        }
    }

    /// Whether every `count` elements from the start of a row on share a scale, which a shift finds.
    #[inline(always)]
    pub(super) fn is_aligned_to(&self, count: usize) -> bool {
        self.cols.is_multiple_of(count)
            && self.block_size.is_power_of_two()
            && self.block_size >= count
    }

    /// Decodes `columns` of the rows from `first` on into the start of each row of `out`.
    #[inline(always)]
    pub(super) fn decode_tile<L: Lanes, const WIDTH: usize>(
        &self,
        lanes: L,
        first: usize,
        columns: Range<usize>,
        out: &mut [[f32; WIDTH]],
    ) {
        let is_whole = columns.len() == WIDTH && (WIDTH | columns.start).is_multiple_of(NIBBLES);
        match self.codes {
            Codes::Blocks(blocks, format) => {
                let starts = (first..).map(|row| row * self.cols + columns.start);
                format.decode(
                    blocks,
                    starts.zip(out.iter_mut().map(|row| &mut row[..columns.len()])),
                );
            }
            // The rows of a tile are so short that `decode` would spend most of its time finding their blocks.
            Codes::Nibbles(bytes, table) if is_whole && self.is_aligned_to(NIBBLES) => {
                let (groups, shift) = (bytes.as_chunks().0, self.block_size.trailing_zeros());
                for (row, out) in (first..).zip(out) {
                    for (i, out) in out.as_chunks_mut().0.iter_mut().enumerate() {
                        let at = row * self.cols + columns.start + i * NIBBLES;
                        decode_group(
                            lanes,
                            &groups[at / NIBBLES],
                            &table,
                            self.scale(at >> shift),
                            out,
                        );
                    }
                }
            }
            _ => {
                for (row, out) in (first..).zip(out) {
                    self.decode(lanes, row, columns.start, &mut out[..columns.len()]);
                }
            }
        }
    }

    /// [`Quantized::decode`] with the best instructions of this CPU.
    pub(super) fn decode_fast(&self, row: usize, column: usize, out: &mut [f32]) {
        #[inline(always)]
        fn decode<L: Lanes>(lanes: L, matrix: &Quantized<'_>, at: (usize, usize), out: &mut [f32]) {
            matrix.decode(lanes, at.0, at.1, out);
        }
        on_lanes!(decode(self, (row, column), out))
    }

    /// Decodes the rectangle whose first element is (`row`, `column`) into `out`.
    pub fn decode_into(
        &self,
        op: &'static str,
        row: usize,
        column: usize,
        out: MatMut,
    ) -> Result<()> {
        let (Mat { rows, cols, .. }, sink) = (*out.mat(), Out::one(out, false));
        parallel_for(op, rows, GRAIN.div_ceil(4 * cols.max(1)), &|rows| {
            let mut line = vec![0.0; cols];
            for i in rows {
                self.decode_fast(row + i, column, &mut line);
                sink.store(i..i + 1, 0..cols, &mut line);
            }
        })
    }

    /// `out = x self^T + bias` for a few rows of x, straight from the codes.
    ///
    /// The rows of `out` must be contiguous.
    pub(crate) fn multiply_few(
        &self,
        op: &'static str,
        x: &Mat,
        bias: Option<Mat>,
        out: MatMut,
    ) -> Result<()> {
        let (tokens, k) = (Lines::of(op, x, 1.0, None)?, self.cols);
        let grain = (2 * GRAIN).div_ceil(GROUP * k * x.rows.max(1));
        parallel_queue(op, self.rows.div_ceil(GROUP), grain, 1, &|groups| {
            let rows = groups.start * GROUP..self.rows.min(groups.end * GROUP);
            let mut sums = self.dots(&tokens, rows.clone());
            if let Some(bias) = &bias {
                sums.add(bias, rows.start);
            }
            sums.write(&out, rows.start);
        })
    }

    /// Returns the dot products of `rows` with each token.
    pub(crate) fn dots(&self, tokens: &Lines, rows: Range<usize>) -> Lines {
        let mut sums = Lines::piece(tokens.count(), rows.len());
        match &self.codes {
            Codes::Nibbles(bytes, table) if tokens.count() == 1 && self.is_aligned_to(NIBBLES) => {
                for out in sums.iter_mut() {
                    self.nibble_dots((bytes, table), tokens.line(0), rows.start, out);
                }
            }
            Codes::Blocks(blocks, Format::Q4K) if tokens.count() == 1 => {
                for out in sums.iter_mut() {
                    q4k_dots::dots(Isa::fastest(), blocks, tokens.line(0), rows.start, out);
                }
            }
            Codes::Blocks(blocks, format) if tokens.count() <= MAX_UNBUFFERED => {
                match TableBlocks::new(blocks, format.bytes()) {
                    Some(blocks) => {
                        for (token, out) in sums.iter_mut().enumerate() {
                            blocks.dots(Isa::fastest(), tokens.line(token), rows.start, out);
                        }
                    }
                    None => self.buffered_dots(tokens, rows, &mut sums),
                }
            }
            _ => self.buffered_dots(tokens, rows, &mut sums),
        }
        sums
    }

    /// Dot products of `rows` with each token, decoding `GROUP` rows at a time into the L1 cache.
    fn buffered_dots(&self, tokens: &Lines, rows: Range<usize>, out: &mut Lines) {
        let k = self.cols;
        let mut decoded = vec![0.0f32; GROUP * k];
        for first in rows.clone().step_by(GROUP) {
            let count = GROUP.min(rows.end - first);
            // The hardware prefetcher stops at each page, and nothing is read while the rows are multiplied.
            let (next, _, bytes) = self.memory(first + GROUP, 0..k);
            for line in (0..GROUP * bytes).step_by(64) {
                prefetch(next.wrapping_add(line));
            }
            self.decode_fast(first, 0, &mut decoded[..count * k]);
            // SAFETY: `decoded` holds `count` rows of `k` values and is not written while the view is used.
            let weight = unsafe { Mat::from_raw(decoded.as_ptr(), count, k, k as isize, 1) };
            dots_at(&[(weight, tokens)], 0..count, out, first - rows.start);
        }
    }

    /// Dot products of the rows from `first` on with one token, decoding in registers.
    ///
    /// Rows and blocks are multiples of `NIBBLES`, and the block size is a power of two.
    fn nibble_dots(
        &self,
        codes: (&[u8], &NibbleTable),
        token: &[f32],
        first: usize,
        out: &mut [f32],
    ) {
        #[inline(always)]
        fn dots<L: Lanes>(
            lanes: L,
            matrix: &Quantized<'_>,
            (bytes, table): (&[u8], &NibbleTable),
            token: &[f32],
            first: usize,
            out: &mut [f32],
        ) {
            let (token, zero, table) =
                (token.as_chunks::<NIBBLES>().0, lanes.broadcast(0.0), *table);
            let groups_per_block = matrix.block_size / NIBBLES;
            let mut index = first * token.len();
            let (mut groups, mut scale) = (
                &bytes.as_chunks().0[index..],
                matrix.scale(index / groups_per_block),
            );
            for out in out {
                let (mut sum, row) = (zero, &groups[..token.len()]);
                for (group, x) in row.iter().zip(token) {
                    if index & (groups_per_block - 1) == 0 {
                        scale = matrix.scale(index >> groups_per_block.trailing_zeros());
                    }
                    index += 1;
                    let w = lanes.decode_nibbles(group, &table);
                    // SAFETY: four vectors are `NIBBLES` values.
                    let dot = unsafe {
                        let mut dot = lanes.mul(w[0], lanes.read(x.as_ptr()));
                        for i in 1..4 {
                            dot = lanes.fma(w[i], lanes.read(x.as_ptr().add(i * LANES)), dot);
                        }
                        dot
                    };
                    sum = lanes.fma(dot, lanes.broadcast(scale), sum);
                }
                (*out, groups) = (
                    lanes.sums([sum, zero, zero, zero])[0],
                    &groups[token.len()..],
                );
            }
        }
        on_lanes!(dots(self, codes, token, first, out))
    }

    /// See [`Weight::memory`](super::weight::Weight::memory).
    pub(super) fn memory(&self, row: usize, columns: Range<usize>) -> (*const u8, isize, usize) {
        // The smallest unit of storage has this many values in this many bytes.
        let (bytes, values, size) = match self.codes {
            Codes::Nibbles(bytes, _) => (bytes, 2, 1),
            Codes::Int8(bytes) => (bytes, 1, 1),
            Codes::Blocks(blocks, format) => (blocks, format.values(), format.bytes()),
        };
        let start = bytes
            .as_ptr()
            .wrapping_add((row * self.cols + columns.start) / values * size);
        let units = columns.end.div_ceil(values) - columns.start / values;
        (start, (self.cols / values * size) as isize, units * size)
    }
}

/// `out[i] = scale * table[nibble number at + i]`.
#[inline(always)]
fn decode_nibbles<L: Lanes>(
    lanes: L,
    bytes: &[u8],
    at: usize,
    table: &NibbleTable,
    scale: f32,
    out: &mut [f32],
) {
    let mut done = 0;
    if at.is_multiple_of(2) {
        let groups = bytes[at / 2..(at + out.len()) / 2].as_chunks().0;
        for (group, out) in groups.iter().zip(out.as_chunks_mut::<NIBBLES>().0) {
            decode_group(lanes, group, table, scale, out);
            done += NIBBLES;
        }
    }
    for (i, value) in out.iter_mut().enumerate().skip(done) {
        *value = scale * table.get(bytes, at + i);
    }
}

/// [`decode_nibbles`] for one group of whole bytes.
#[inline(always)]
fn decode_group<L: Lanes>(
    lanes: L,
    group: &[u8; NIBBLES / 2],
    table: &NibbleTable,
    scale: f32,
    out: &mut [f32; NIBBLES],
) {
    let values = lanes.decode_nibbles(group, table);
    for i in 0..4 {
        // SAFETY: four vectors are `NIBBLES` values.
        unsafe {
            lanes.write(
                out.as_mut_ptr().add(i * LANES),
                lanes.mul(values[i], lanes.broadcast(scale)),
            )
        };
    }
}
