//! Packing: reads an operand in any supported format and quantizes it into the microkernel's layout.

use super::{Kernel, chunks};
use crate::cpu::lanes::{LANES, Lanes, on_lanes};
use crate::cpu::weight::Weight;
use std::mem::MaybeUninit;
use std::ops::Range;

/// Rows of x, or output columns of the weight, that are packed together.
pub(super) const LINES: usize = 16;
/// Block maxima for which squares neither overflow nor underflow in float32.
pub(super) const ORDINARY: Range<f32> = 1e-15..1e15;
/// Larger values could overflow when an integer sum is multiplied by their scale.
pub(super) const TOO_LARGE: f32 = (1u128 << 100) as f32;
/// A block is converted to float32 in pieces of this depth, and padded with zeros to whole pieces.
const PIECE: usize = 64;

/// One block of each of `LINES` lines.
#[derive(Clone, Copy)]
#[repr(C, align(64))]
pub(super) struct Packed<const WORDS: usize> {
    /// Two int16 or four int8 values of each line, the first one in the lowest bits.
    pub words: [[i32; LINES]; WORDS],
    /// The value of one integer step in each line.
    pub scales: [f32; LINES],
    /// For x in int8, the word at which the sums of each line start.
    pub starts: [i32; LINES],
}

/// Which operand of the matmul a block belongs to.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Input,
    Weight,
}

/// Float32 values on their way into a [`Packed`]. At most half of a 32 KiB L1 cache is used for them.
#[repr(C, align(64))]
struct Stage<const COLUMNS: usize, const ROWS: usize>([[f32; COLUMNS]; ROWS]);

/// A matrix `[depth, lines]`, with the direction in which its memory is read fastest.
pub(super) struct Source<'a> {
    kernel: Kernel,
    side: Side,
    /// The matrix as it is stored: its rows are contiguous if any direction is.
    stored: Weight<'a>,
    rows_are_lines: bool,
}

/// A rectangle of a [`Source`], and its blocks as `out[block][strip]`.
struct Target<'a, const WORDS: usize> {
    depth: Range<usize>,
    lines: Range<usize>,
    strips: usize,
    out: &'a mut [MaybeUninit<Packed<WORDS>>],
    /// Whether all values so far could be quantized.
    ok: bool,
}

impl<const WORDS: usize> Target<'_, WORDS> {
    /// Up to `count` lines from the start of a strip on.
    #[inline(always)]
    fn lines_from(&self, strip: usize, count: usize) -> Range<usize> {
        let first = self.lines.start + strip * LINES;
        self.lines.end.min(first)..self.lines.end.min(first + count)
    }
}

impl<'a> Source<'a> {
    pub fn new(kernel: Kernel, side: Side, matrix: Weight<'a>) -> Self {
        let rows_are_lines = matrix.is_column_major();
        Source {
            kernel,
            side,
            stored: if rows_are_lines { matrix.t() } else { matrix },
            rows_are_lines,
        }
    }

    /// Initializes `out[block][strip]` from a rectangle, padded with zeros. Returns whether all values could be quantized.
    pub fn pack<const WORDS: usize>(
        &self,
        depth: Range<usize>,
        lines: Range<usize>,
        out: &mut [MaybeUninit<Packed<WORDS>>],
    ) -> bool {
        let blocks = depth.len().div_ceil(self.kernel.depth());
        assert!(out.len().is_multiple_of(blocks));
        let mut target = Target {
            depth,
            lines,
            strips: out.len() / blocks,
            out,
            ok: true,
        };
        self.fill(&mut target);
        target.ok
    }

    fn fill<const WORDS: usize>(&self, target: &mut Target<'_, WORDS>) {
        #[inline(always)]
        fn fill<L: Lanes, const WORDS: usize>(
            lanes: L,
            source: &Source<'_>,
            target: &mut Target<'_, WORDS>,
        ) {
            if source.rows_are_lines {
                source.pack_rows(lanes, target);
            } else if source.kernel.depth() == PIECE {
                source.pack_columns(lanes, &mut Stage([[0.0; 4 * LINES]; PIECE]).0, target);
            } else {
                source.pack_columns(lanes, &mut Stage([[0.0; 2 * LINES]; 2 * PIECE]).0, target);
            }
        }
        on_lanes!(fill(self, target))
    }

    /// Packs lines that are stored as rows, which have to be transposed.
    #[inline(always)]
    fn pack_rows<L: Lanes, const WORDS: usize>(&self, lanes: L, target: &mut Target<'_, WORDS>) {
        let mut rows = Stage([[0.0; PIECE]; LINES]);
        let mut stage = Stage([[0.0; LINES]; 2 * PIECE]);
        for strip in 0..target.strips {
            let lines = target.lines_from(strip, LINES);
            for (i, depth) in chunks(target.depth.clone(), self.kernel.depth()).enumerate() {
                let block = &mut stage.0[..depth.len().next_multiple_of(PIECE)];
                for (depth, piece) in chunks(depth, PIECE).zip(block.as_chunks_mut().0) {
                    self.stored
                        .load_tile(lanes, lines.clone(), depth, &mut rows.0);
                    transpose(lanes, &rows.0, piece);
                }
                let out = &mut target.out[i * target.strips + strip];
                target.ok &= self.kernel.quantize(block, 0, self.side, out);
            }
        }
    }

    /// Packs lines that are stored as columns, as many at a time as `stage` has.
    #[inline(always)]
    fn pack_columns<L: Lanes, const COLUMNS: usize, const WORDS: usize>(
        &self,
        lanes: L,
        stage: &mut [[f32; COLUMNS]],
        target: &mut Target<'_, WORDS>,
    ) {
        for (i, depth) in chunks(target.depth.clone(), self.kernel.depth()).enumerate() {
            let block = &mut stage[..depth.len().next_multiple_of(PIECE)];
            for strip in 0..target.strips {
                let first = strip * LINES % COLUMNS;
                if first == 0 {
                    self.stored.load_tile(
                        lanes,
                        depth.clone(),
                        target.lines_from(strip, COLUMNS),
                        block,
                    );
                }
                let out = &mut target.out[i * target.strips + strip];
                target.ok &= self.kernel.quantize(block, first, self.side, out);
            }
        }
    }

    /// Prefetches the memory of a later [`Source::pack`] over `steps` calls of [`Prefetcher::advance`].
    pub fn prefetcher(&self, depth: Range<usize>, lines: Range<usize>, steps: usize) -> Prefetcher {
        let (rows, columns) = if self.rows_are_lines {
            (lines, depth)
        } else {
            (depth, lines)
        };
        Prefetcher::new(&self.stored, rows, columns, steps)
    }
}

/// Spreads the cache misses of a rectangle of a row-major matrix over the multiplications that precede its use.
pub(super) struct Prefetcher {
    /// The start of the current row, and the offset of the next cache line from it.
    row: *const u8,
    offset: isize,
    stride: isize,
    bytes: isize,
    rows_left: usize,
    lines_per_step: usize,
}

impl Prefetcher {
    pub fn new(
        matrix: &Weight<'_>,
        rows: Range<usize>,
        columns: Range<usize>,
        steps: usize,
    ) -> Self {
        let (row, stride, bytes) = matrix.memory(rows.start, columns);
        let unaligned = usize::from(!(row.addr() | stride as usize).is_multiple_of(64));
        Prefetcher {
            row,
            offset: -((row.addr() % 64) as isize),
            stride,
            bytes: bytes as isize,
            rows_left: if bytes == 0 { 0 } else { rows.len() },
            lines_per_step: (rows.len() * (bytes.div_ceil(64) + unaligned)).div_ceil(steps.max(1)),
        }
    }

    #[inline(always)]
    pub fn advance(&mut self) {
        for _ in 0..self.lines_per_step {
            if self.rows_left == 0 {
                return;
            }
            prefetch(self.row.wrapping_offset(self.offset));
            self.offset += 64;
            if self.offset >= self.bytes {
                self.row = self.row.wrapping_offset(self.stride);
                (self.offset, self.rows_left) =
                    (-((self.row.addr() % 64) as isize), self.rows_left - 1);
            }
        }
    }
}

/// Requests a cache line into the L2 cache.
#[inline(always)]
fn prefetch(address: *const u8) {
    // SAFETY: a prefetch may name any address.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T1 }>(address.cast());
        #[cfg(target_arch = "aarch64")]
        std::arch::asm!("prfm pldl2keep, [{}]", in(reg) address, options(readonly, nostack, preserves_flags));
    }
}

#[inline(always)]
fn transpose<L: Lanes>(lanes: L, from: &[[f32; PIECE]; LINES], to: &mut [[f32; LINES]; PIECE]) {
    for line in (0..LINES).step_by(LANES) {
        for k in (0..PIECE).step_by(4) {
            // SAFETY: `LANES` rows from `line` on, and four columns from `k` on, are inside `from`; likewise for `to`.
            unsafe {
                let columns =
                    lanes.load_columns(from.as_ptr().cast::<f32>().add(line * PIECE + k), PIECE);
                for (i, column) in columns.into_iter().enumerate() {
                    lanes.store(to[k + i].as_mut_ptr().add(line), column);
                }
            }
        }
    }
}
