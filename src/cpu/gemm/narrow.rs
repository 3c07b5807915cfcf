//! The kernel for few columns and a long sum, as in H = X A^T and dH = dY B.
//!
//! Its vectors run along k. So a rank of 8 fills all lanes, and L is read in place and converted in registers.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::multiplier::{Instruction, Multiplier, Words, with_multiplier};
use super::{GRAIN, Product};
use crate::cpu::aligned::Aligned;
use crate::cpu::num::Stored;
use crate::cpu::prefetch_to_l1;
use crate::cpu::simd::{MAX_WIDTH, Simd};
use crate::error::Result;
use crate::host::parallel_queue;
use crate::tensor::{DType, Mat};
use half::{bf16, f16};
use std::ops::Range;

/// Rows of a register tile.
const ROWS: usize = 3;
/// Columns of a register tile with 32 vector registers. With 16 registers, a tile has half as many.
const MAX_COLUMNS: usize = 8;
/// The most words of k in one block. A tile's columns of R stay in L1 while the rows of a block of L pass by.
const MAX_DEPTH: usize = 640;
/// The most words of k if there are several blocks. Pieces of rows that divide a page are read faster.
const USUAL_DEPTH: usize = 512;
/// Words from one packed column to the next. An odd number of cache lines spreads the columns over all cache sets.
const COLUMN_STRIDE: usize = MAX_DEPTH + MAX_WIDTH;
/// Rows of a block of L, which stays in L2 while all columns of R pass by.
const BLOCK_ROWS: usize = 16 * ROWS;

/// Computes `scale` times the product, whose left operand has contiguous rows and is not float64.
pub(super) fn multiply(product: &Product<'_>, instruction: Instruction, scale: f32) -> Result<()> {
    let Product { op, m, n, k, .. } = *product;
    let right = Packed::new(product)?;

    let grain = (GRAIN / (n * k)).max(ROWS);
    parallel_queue(op, m, grain, ROWS, &|rows| {
        let mut stage = Vec::new();
        let mut results = Vec::new();
        for first in rows.clone().step_by(BLOCK_ROWS) {
            let rows = first..rows.end.min(first + BLOCK_ROWS);
            results.clear();
            results.resize(rows.len().next_multiple_of(ROWS) * right.columns, 0.0);

            for index in 0..right.blocks() {
                let block = Block::new(product, &right, rows.clone(), index, &mut stage);
                with_multiplier!(instruction, multiplier => match block.left.dtype {
                    DType::BF16 => block.add_to::<_, bf16>(multiplier, &mut results),
                    DType::F16 => block.add_to::<_, f16>(multiplier, &mut results),
                    _ => block.add_to::<_, f32>(multiplier, &mut results),
                });
            }
            results.iter_mut().for_each(|sum| *sum *= scale);
            product
                .out
                .store_padded(rows, 0..n, &mut results, right.columns);
        }
    })
}

/// R as `[block of k][column][COLUMN_STRIDE]`, padded with zeros to whole tiles and whole vectors.
struct Packed {
    words: Aligned<f32>,
    /// The number of columns, with the padding.
    columns: usize,
    /// The words of k in every block but the last.
    depth: usize,
    k: usize,
}

impl Packed {
    fn new(product: &Product<'_>) -> Result<Self> {
        let Product { op, n, k, .. } = *product;
        let blocks = if k <= MAX_DEPTH {
            1
        } else {
            k.div_ceil(USUAL_DEPTH)
        };
        let depth = k.div_ceil(blocks).next_multiple_of(MAX_WIDTH);
        let columns = n.next_multiple_of(MAX_COLUMNS);
        let block_words = columns * COLUMN_STRIDE;
        let mut words = Aligned::new(op, block_words.saturating_mul(k.div_ceil(depth)))?;

        let transposed = product.right.t();
        for (block, start) in words
            .chunks_exact_mut(block_words)
            .zip((0..k).step_by(depth))
        {
            transposed.pack_onto_zeros(0..n, start..k.min(start + depth), COLUMN_STRIDE, block);
        }
        Ok(Packed {
            words,
            columns,
            depth,
            k,
        })
    }

    fn blocks(&self) -> usize {
        self.k.div_ceil(self.depth)
    }

    /// The range of k in a block.
    fn range(&self, index: usize) -> Range<usize> {
        index * self.depth..self.k.min((index + 1) * self.depth)
    }

    fn block(&self, index: usize) -> &[f32] {
        let block_words = self.columns * COLUMN_STRIDE;
        &self.words[index * block_words..][..block_words]
    }
}

/// A block of L, and the block of R that it is multiplied by.
struct Block<'a> {
    left: Mat,
    right: &'a [f32],
    /// The block of L that follows, which is prefetched meanwhile.
    next: Mat,
}

impl<'a> Block<'a> {
    /// Under dropout, the block of L is a masked copy in `stage`.
    fn new(
        product: &Product<'_>,
        right: &'a Packed,
        rows: Range<usize>,
        index: usize,
        stage: &'a mut Vec<f32>,
    ) -> Self {
        let part = |rows: Range<usize>, index: usize| {
            let ks = right.range(index);
            product.left.mat.row_range(rows).columns(ks.start, ks.len())
        };

        let mut left = part(rows.clone(), index);
        if product.left.dropout.is_some() {
            let masked = product.left.block(rows.clone(), right.range(index), stage);
            // SAFETY: `stage` holds a block of this shape, and is borrowed for as long as `self` lives.
            left = unsafe { Mat::from_raw(masked.data, left.rows, left.cols, masked.rs, 1) };
        }

        let next = if index + 1 < right.blocks() {
            part(rows, index + 1)
        } else {
            part(rows.end..product.m, 0)
        };
        Block {
            left,
            right: right.block(index),
            next,
        }
    }

    /// Adds the products to `results`, whose rows and columns are padded to whole tiles. `E` is the element of L.
    #[inline(always)]
    fn add_to<M: Multiplier, E: Stored>(&self, multiplier: M, results: &mut [f32]) {
        let columns = self.right.len() / COLUMN_STRIDE;
        let passes = columns / tile_columns::<M>();

        // Each pass over the block prefetches an equal share of the next block's rows, so that memory is never idle.
        let element_bytes = self.next.dtype.size();
        let step = (M::Simd::WIDTH * element_bytes).div_ceil(passes);
        let stride = self.next.rs * element_bytes as isize;

        for pass in 0..passes {
            let column = pass * tile_columns::<M>();
            let right =
                &self.right[column * COLUMN_STRIDE..][..tile_columns::<M>() * COLUMN_STRIDE];
            let share = self
                .next
                .data()
                .wrapping_add(pass * self.next.cols * element_bytes / passes);

            for row in (0..self.left.rows).step_by(ROWS) {
                // A tile at the edge repeats its last row, and those results are dropped.
                let mut left = [std::ptr::null::<E>(); ROWS];
                for i in 0..ROWS {
                    left[i] = self.left.at((row + i).min(self.left.rows - 1), 0);
                }
                let ahead = Ahead {
                    first: share.wrapping_offset(row as isize * stride),
                    stride,
                    step,
                };

                // SAFETY: each row has this many elements, which is at most `MAX_DEPTH`.
                let sums = unsafe { tile(multiplier, left, right, self.left.cols, ahead) };
                for i in 0..ROWS {
                    let results =
                        &mut results[(row + i) * columns + column..][..tile_columns::<M>()];
                    add_lanes(multiplier, &sums[i], results);
                }
            }
        }
    }
}

/// The rows that a tile prefetches: `stride` bytes apart, and `step` bytes further for each vector.
struct Ahead {
    first: *const u8,
    stride: isize,
    step: usize,
}

/// The partial sums of a register tile, a vector for each dot product.
type Sums<M> = [[Words<M>; MAX_COLUMNS]; ROWS];

#[inline(always)]
fn tile_columns<M: Multiplier>() -> usize {
    MAX_COLUMNS * M::Simd::REGISTERS / 32
}

/// Multiplies each of the rows `left` by each packed column in `right`.
///
/// # Safety
/// Each row has `depth` elements, which is at most [`MAX_DEPTH`], and `right` has a tile's columns.
#[inline(always)]
unsafe fn tile<M: Multiplier, E: Stored>(
    multiplier: M,
    left: [*const E; ROWS],
    right: &[f32],
    depth: usize,
    mut ahead: Ahead,
) -> Sums<M> {
    let simd = multiplier.simd();
    let mut sums = [[simd.broadcast(0.0); MAX_COLUMNS]; ROWS];
    let mut rows = [simd.broadcast(0.0); ROWS];

    let whole = depth - depth % M::Simd::WIDTH;
    for offset in simd.offsets(whole) {
        for i in 0..ROWS {
            prefetch_to_l1(ahead.first.wrapping_offset(i as isize * ahead.stride));
            // SAFETY: the vector ends within `depth`.
            rows[i] = unsafe { simd.read(left[i].add(offset)) };
        }
        ahead.first = ahead.first.wrapping_add(ahead.step);
        // SAFETY: as above.
        unsafe { add_products(multiplier, rows, right.as_ptr().add(offset), &mut sums) };
    }

    if whole < depth {
        for i in 0..ROWS {
            let mut padded = [E::narrow(0.0f32); MAX_WIDTH];
            // SAFETY: the row has these elements, and they are fewer than a vector has.
            rows[i] = unsafe {
                let bytes = (depth - whole) * size_of::<E>();
                left[i]
                    .add(whole)
                    .cast::<u8>()
                    .copy_to_nonoverlapping(padded.as_mut_ptr().cast(), bytes);
                simd.read(padded.as_ptr())
            };
        }
        // SAFETY: the columns are padded to whole vectors.
        unsafe { add_products(multiplier, rows, right.as_ptr().add(whole), &mut sums) };
    }
    sums
}

/// # Safety
/// A whole vector of each of the tile's columns starts at `right`, [`COLUMN_STRIDE`] words apart.
#[inline(always)]
unsafe fn add_products<M: Multiplier>(
    multiplier: M,
    rows: [Words<M>; ROWS],
    right: *const f32,
    sums: &mut Sums<M>,
) {
    for j in 0..tile_columns::<M>() {
        // SAFETY: guaranteed by the caller.
        let column = unsafe { multiplier.simd().read(right.add(j * COLUMN_STRIDE)) };
        for i in 0..ROWS {
            sums[i][j] = multiplier.add_products(rows[i], column, sums[i][j]);
        }
    }
}

/// Adds the lanes of `sums[j]` to `results[j]`.
#[inline(always)]
fn add_lanes<M: Multiplier>(multiplier: M, sums: &[Words<M>; MAX_COLUMNS], results: &mut [f32]) {
    for j in (0..tile_columns::<M>()).step_by(4) {
        let totals = multiplier
            .simd()
            .sums([sums[j], sums[j + 1], sums[j + 2], sums[j + 3]]);
        for lane in 0..4 {
            results[j + lane] += totals[lane];
        }
    }
}
