//! Requests a part of a matrix from memory, a few cache lines at a time.

use super::prefetch;
use super::weight::Weight;
use std::ops::Range;

/// Spreads the cache misses of a rectangle of a row-major matrix over the multiplications that precede its use.
#[derive(Default)]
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
