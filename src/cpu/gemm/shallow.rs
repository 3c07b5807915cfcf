//! The kernel for a short sum and many columns, as in Y += H B^T and dX = dH A.
//!
//! Moving the output through memory takes most of the time. So the tiles run along its rows, and convert it in registers.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::multiplier::{Instruction, Multiplier, Words, with_multiplier};
use super::{Block, GRAIN, MR, Product};
use crate::cpu::aligned::Aligned;
use crate::cpu::num::Stored;
use crate::cpu::prefetch_to_l1;
use crate::cpu::simd::{MAX_WIDTH, Simd, for_vectors};
use crate::error::Result;
use crate::host::parallel_queue;
use crate::tensor::{DType, MatMut};
use half::{bf16, f16};
use std::ops::Range;

/// Vectors of a register tile's row with 32 vector registers. With 16 registers, a tile has half as many.
const MAX_VECTORS: usize = 4;
/// Columns of a packed panel of R, which are a whole number of register tiles.
const PANEL: usize = MAX_VECTORS * MAX_WIDTH;
/// Bytes of packed R that stay in L2 while all rows pass by.
const PACKED_BYTES: usize = 256 << 10;
/// Columns of a task, so that few rows can occupy several threads.
const TASK_COLUMNS: usize = 16 * PANEL;
/// Bytes of each row by which the prefetches are ahead.
const AHEAD: usize = 1024;

/// An output with contiguous rows that is not float64, and whether results are added to it.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub mat: MatMut,
    pub accumulate: bool,
}

/// Computes `scale` times the product into `target`.
pub(super) fn multiply(
    product: &Product<'_>,
    instruction: Instruction,
    scale: f32,
    target: Target,
) -> Result<()> {
    let Product { op, m, n, k, .. } = *product;
    let block_columns = (PACKED_BYTES / (k * size_of::<f32>()))
        .min(n)
        .next_multiple_of(PANEL);
    let mut packed = Aligned::<f32>::new(op, block_columns * k)?;

    for start in (0..n).step_by(block_columns) {
        let width = block_columns.min(n - start);
        product.pack_panels(start..start + width, PANEL, &mut packed)?;
        let block = target.mat.columns(start, width);

        let tasks_per_strip = width.div_ceil(TASK_COLUMNS);
        let grain = GRAIN.div_ceil(MR * k * width.min(TASK_COLUMNS));
        parallel_queue(
            op,
            m.div_ceil(MR) * tasks_per_strip,
            grain,
            tasks_per_strip,
            &|tasks| {
                let mut stage = Vec::new();
                for task in tasks {
                    let row = task / tasks_per_strip * MR;
                    let rows = row..m.min(row + MR);
                    let strip = Strip {
                        left: product.left.block(rows.clone(), 0..k, &mut stage),
                        panels: &packed,
                        depth: k,
                        scale,
                        target: Target {
                            mat: block.row_range(rows),
                            ..target
                        },
                    };

                    let column = task % tasks_per_strip * TASK_COLUMNS;
                    let columns = column..width.min(column + TASK_COLUMNS);
                    with_multiplier!(instruction, multiplier => match block.mat().dtype {
                        DType::BF16 => strip.multiply::<_, bf16>(multiplier, columns),
                        DType::F16 => strip.multiply::<_, f16>(multiplier, columns),
                        _ => strip.multiply::<_, f32>(multiplier, columns),
                    });
                }
            },
        )?;
    }
    Ok(())
}

/// Up to [`MR`] rows of the output, in the columns of the packed panels.
struct Strip<'a> {
    left: Block<f32>,
    panels: &'a [f32],
    depth: usize,
    scale: f32,
    target: Target,
}

/// The sums of a register tile.
type Sums<M> = [[Words<M>; MAX_VECTORS]; MR];

#[inline(always)]
fn tile_vectors<M: Multiplier>() -> usize {
    MAX_VECTORS * M::Simd::REGISTERS / 32
}

impl Strip<'_> {
    /// Computes these columns, which start at a panel. `E` is the element of the output.
    #[inline(always)]
    fn multiply<M: Multiplier, E: Stored>(&self, multiplier: M, columns: Range<usize>) {
        let rows = self.target.mat.mat().rows;
        let width = tile_vectors::<M>() * M::Simd::WIDTH;

        // A strip at the edge repeats its last row, and those results are dropped.
        let mut left = [self.left.data; MR];
        for i in 0..MR {
            left[i] = self
                .left
                .data
                .wrapping_offset(i.min(rows - 1) as isize * self.left.rs);
        }

        for column in columns.clone().step_by(width) {
            self.prefetch::<E>(column, width);

            let panel = &self.panels[column / PANEL * PANEL * self.depth..][..PANEL * self.depth];
            // SAFETY: the rows of L and the panel have `depth` words, and the tile lies inside the panel.
            let sums = unsafe {
                tile(
                    multiplier,
                    left,
                    panel[column % PANEL..].as_ptr(),
                    self.depth,
                )
            };

            if rows == MR && column + width <= columns.end {
                self.store_whole::<M, E>(multiplier, &sums, column);
            } else {
                self.store_part::<M, E>(multiplier, &sums, column..columns.end.min(column + width));
            }
        }
    }

    /// Prefetches the output of the tile that is [`AHEAD`] bytes later: to the right, or else in the next strip.
    #[inline(always)]
    fn prefetch<E: Stored>(&self, column: usize, width: usize) {
        let mat = self.target.mat.mat();
        let later = column + (AHEAD / size_of::<E>()).min(mat.cols);
        let (row, column) = if later < mat.cols {
            (0, later)
        } else {
            (MR, later - mat.cols)
        };

        for i in 0..MR {
            let first = mat
                .at::<E>(0, column)
                .wrapping_offset((row + i) as isize * mat.rs);
            for line in 0..(width * size_of::<E>()).div_ceil(64) {
                prefetch_to_l1(first.cast::<u8>().wrapping_add(64 * line));
            }
        }
    }

    #[inline(always)]
    fn store_whole<M: Multiplier, E: Stored>(&self, multiplier: M, sums: &Sums<M>, column: usize) {
        let simd = multiplier.simd();
        let Target { mat, accumulate } = self.target;
        for i in 0..MR {
            for v in 0..tile_vectors::<M>() {
                let cells = mat.at::<E>(i, column).wrapping_add(v * M::Simd::WIDTH);
                // SAFETY: the whole tile is inside the output, and belongs to this task.
                unsafe {
                    let old = if accumulate {
                        simd.read(cells)
                    } else {
                        simd.broadcast(0.0)
                    };
                    multiplier.write(cells, simd.fma(simd.broadcast(self.scale), sums[i][v], old));
                }
            }
        }
    }

    /// Stores a tile at an edge.
    #[inline(always)]
    fn store_part<M: Multiplier, E: Stored>(
        &self,
        multiplier: M,
        sums: &Sums<M>,
        columns: Range<usize>,
    ) {
        let simd = multiplier.simd();
        let mut lines = [[0.0f32; PANEL]; MR];
        for i in 0..MR {
            for v in 0..tile_vectors::<M>() {
                // SAFETY: a line has room for all vectors of a tile's row.
                unsafe { simd.write(lines[i].as_mut_ptr().add(v * M::Simd::WIDTH), sums[i][v]) };
            }
        }

        let Target { mat, accumulate } = self.target;
        for i in 0..mat.mat().rows {
            // SAFETY: these cells are inside the output and contiguous, and belong to this task.
            let cells = unsafe {
                std::slice::from_raw_parts_mut(mat.at::<E>(i, columns.start), columns.len())
            };
            let line = lines[i].as_slice();
            for_vectors!(simd, at in cells.len() => {
                let old = if accumulate { simd.load(&cells[at]) } else { simd.splat(0.0) };
                simd.splat(self.scale).mul_add(simd.load(&line[at]), old).store(&mut cells[at]);
            });
        }
    }
}

/// # Safety
/// Each of the rows `left` has `depth` words, and `right` has as many rows of a tile's width, [`PANEL`] words apart.
#[inline(always)]
unsafe fn tile<M: Multiplier>(
    multiplier: M,
    left: [*const f32; MR],
    right: *const f32,
    depth: usize,
) -> Sums<M> {
    let simd = multiplier.simd();
    let mut sums = [[simd.broadcast(0.0); MAX_VECTORS]; MR];
    for k in 0..depth {
        let mut row = [simd.broadcast(0.0); MAX_VECTORS];
        for v in 0..tile_vectors::<M>() {
            // SAFETY: guaranteed by the caller.
            row[v] = unsafe { simd.read(right.add(k * PANEL + v * M::Simd::WIDTH)) };
        }
        for i in 0..MR {
            // SAFETY: guaranteed by the caller.
            let word = simd.broadcast(unsafe { left[i].add(k).read_unaligned() });
            for v in 0..tile_vectors::<M>() {
                sums[i][v] = multiplier.add_products(word, row[v], sums[i][v]);
            }
        }
    }
    sums
}
