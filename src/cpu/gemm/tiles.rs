//! The microkernel, which multiplies packed operands in register tiles.

use super::{Block, KC};
use crate::cpu::num::Real;
use crate::cpu::{arch, prefetch};
use pulp::{Simd, WithSimd};

/// Rows of a register tile.
pub(crate) const MR: usize = 6;
/// Rows of a tile of one vector, for results no wider than that: r = 8 with AVX2, r = 16 with AVX-512.
const MR_NARROW: usize = 12;
/// Vectors of a register tile's row; 6 x 2 accumulators leave room for operands in 16 registers.
const VECTORS: usize = 2;
/// Steps along k in one iteration of a register tile's loop.
const UNROLL: usize = 4;
/// Widest register tile in elements: two AVX-512 vectors of float32.
const MAX_NR: usize = 32;
/// Bytes by which a tile prefetches to its right. Tiles run down the columns, which the hardware prefetcher does not follow.
const AHEAD: usize = 128;

/// One L block times consecutive R panels, into C.
pub(in crate::cpu) struct Tiles<T> {
    pub(in crate::cpu) left: Block<T>,
    pub(in crate::cpu) rows: usize,
    pub(in crate::cpu) panels: *const T,
    /// Panel stride in elements.
    pub(in crate::cpu) panel_stride: usize,
    /// Row stride within a panel, in elements.
    pub(in crate::cpu) row_stride: isize,
    pub(in crate::cpu) k: usize,
    pub(in crate::cpu) cols: usize,
    pub(in crate::cpu) c: *mut T,
    pub(in crate::cpu) ldc: isize,
    pub(in crate::cpu) accumulate: bool,
}

impl<T: Real> WithSimd for Tiles<T> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) {
        let nr = VECTORS * size_of::<T::Vector<S>>() / size_of::<T>();
        for (panel, col) in (0..self.cols).step_by(nr).enumerate() {
            // SAFETY: the caller's panels cover ceil(cols / nr) times k x nr elements.
            let right = unsafe { self.panels.add(panel * self.panel_stride) };
            let width = nr.min(self.cols - col);
            let mut row = 0;
            while width <= nr / VECTORS && self.rows - row >= MR_NARROW {
                // SAFETY: as below.
                unsafe { self.tile::<S, MR_NARROW, 1>(simd, right, row, col, width, nr / VECTORS) };
                row += MR_NARROW;
            }
            while row < self.rows {
                let count = MR.min(self.rows - row);
                // SAFETY: rows row .. row + count and columns col .. col + width lie inside L and C
                // (contract of `Tiles`), and C's tile belongs to this task alone.
                unsafe {
                    match count {
                        6 => self.tile::<S, 6, VECTORS>(simd, right, row, col, width, nr),
                        5 => self.tile::<S, 5, VECTORS>(simd, right, row, col, width, nr),
                        4 => self.tile::<S, 4, VECTORS>(simd, right, row, col, width, nr),
                        3 => self.tile::<S, 3, VECTORS>(simd, right, row, col, width, nr),
                        2 => self.tile::<S, 2, VECTORS>(simd, right, row, col, width, nr),
                        _ => self.tile::<S, 1, VECTORS>(simd, right, row, col, width, nr),
                    }
                }
                row += count;
            }
        }
    }
}

impl<T: Real> Tiles<T> {
    /// # Safety
    /// `right` holds k rows of at least nr elements, nr being WIDE vectors; rows `row .. row + ROWS` of L and the C tile
    /// [ROWS, width] at (row, col) are inside their memory.
    #[inline(always)]
    #[allow(clippy::needless_range_loop)]
    unsafe fn tile<S: Simd, const ROWS: usize, const WIDE: usize>(
        &self,
        simd: S,
        right: *const T,
        row: usize,
        col: usize,
        width: usize,
        nr: usize,
    ) {
        // SAFETY: every access below stays inside what the function's contract names: L at
        // (row + i, 0 .. k), the panel's k x nr elements, C at (row + i, col .. col + width).
        unsafe {
            let lanes = nr / WIDE;
            let mut acc = [[T::splat(simd, T::default()); WIDE]; ROWS];
            let left = self.left.data.wrapping_offset(row as isize * self.left.rs);
            // Unrolling shares the address arithmetic, and constant strides remove most of it.
            macro_rules! add_all {
                ($rs:expr, $cs:expr, $prefetches:literal) => {{
                    let strides = [$rs, $cs, self.row_stride];
                    for group in 0..self.k / UNROLL {
                        for k in 0..UNROLL {
                            let k = group * UNROLL + k;
                            if $prefetches {
                                prefetch_ahead(
                                    right.wrapping_offset(k as isize * self.row_stride),
                                    nr,
                                );
                            }
                            add_outer_product(simd, &mut acc, left, right, strides, k);
                        }
                    }
                    for k in self.k - self.k % UNROLL..self.k {
                        add_outer_product(simd, &mut acc, left, right, strides, k);
                    }
                }};
            }
            // The last tile of a panel prefetches an R that is read in place, as for dA and dB.
            let is_last = row + ROWS == self.rows;
            match (self.left.rs, self.left.cs) {
                (rs, 1) if WIDE == 1 && rs == KC as isize => add_all!(KC as isize, 1, false),
                (rs, 1) => add_all!(rs, 1, false),
                (1, cs) if is_last => add_all!(1, cs, true),
                (1, cs) => add_all!(1, cs, false),
                (rs, cs) => add_all!(rs, cs, false),
            }
            let c = self
                .c
                .wrapping_offset(row as isize * self.ldc)
                .wrapping_add(col);
            // Branch outside the tile loops, so that they unroll and the sums stay in registers.
            if width == nr && self.accumulate {
                for (i, sums) in acc.iter().enumerate() {
                    let line = c.wrapping_offset(i as isize * self.ldc);
                    prefetch_ahead(line, nr);
                    for (v, sum) in sums.iter().enumerate() {
                        let cell = line.add(v * lanes).cast::<T::Vector<S>>();
                        cell.write_unaligned(T::sum(simd, cell.read_unaligned(), *sum));
                    }
                }
            } else if width == nr {
                for (i, sums) in acc.iter().enumerate() {
                    let line = c.wrapping_offset(i as isize * self.ldc);
                    for (v, sum) in sums.iter().enumerate() {
                        let cell = line.add(v * lanes).cast::<T::Vector<S>>();
                        cell.write_unaligned(*sum);
                    }
                }
            } else {
                let mut buffers = [[T::default(); MAX_NR]; ROWS];
                for i in 0..ROWS {
                    for v in 0..WIDE {
                        let cell = buffers[i].as_mut_ptr().add(v * lanes);
                        cell.cast::<T::Vector<S>>().write_unaligned(acc[i][v]);
                    }
                }
                for (i, buffer) in buffers.iter().enumerate() {
                    let line = c.wrapping_offset(i as isize * self.ldc);
                    for (j, value) in buffer.iter().enumerate().take(width) {
                        let cell = line.add(j);
                        *cell = if self.accumulate {
                            *cell + *value
                        } else {
                            *value
                        };
                    }
                }
            }
        }
    }
}

/// Prefetches `count` elements, from [`AHEAD`] bytes after `first`.
#[inline(always)]
fn prefetch_ahead<T>(first: *const T, count: usize) {
    for line in 0..(count * size_of::<T>()).div_ceil(64) {
        prefetch(first.cast::<u8>().wrapping_add(AHEAD + 64 * line));
    }
}

/// Adds column `k` of L times row `k` of R. `strides` are those of L's rows, L's columns and R's rows.
///
/// # Safety
/// L has `ROWS` rows and R has `WIDE` vectors of columns, both for this `k`.
#[inline(always)]
#[allow(clippy::needless_range_loop)]
unsafe fn add_outer_product<T: Real, S: Simd, const ROWS: usize, const WIDE: usize>(
    simd: S,
    sums: &mut [[T::Vector<S>; WIDE]; ROWS],
    left: *const T,
    right: *const T,
    [rs, cs, right_stride]: [isize; 3],
    k: usize,
) {
    let right = right.wrapping_offset(k as isize * right_stride);
    // SAFETY: guaranteed by the caller.
    let b = unsafe { right.cast::<[T::Vector<S>; WIDE]>().read_unaligned() };
    // Indexing instead of `zip`, which may not be inlined.
    for i in 0..ROWS {
        let a = left.wrapping_offset(i as isize * rs + k as isize * cs);
        // SAFETY: guaranteed by the caller.
        let a = T::splat(simd, unsafe { a.read_unaligned() });
        for v in 0..WIDE {
            sums[i][v] = T::fma(simd, a, b[v], sums[i][v]);
        }
    }
}

/// Columns of a packed panel for the instruction set in use.
pub(crate) fn panel_width<T: Real>() -> usize {
    struct Width<T>(std::marker::PhantomData<T>);
    impl<T: Real> WithSimd for Width<T> {
        type Output = usize;
        #[inline(always)]
        fn with_simd<S: Simd>(self, _: S) -> usize {
            VECTORS * size_of::<T::Vector<S>>() / size_of::<T>()
        }
    }
    arch().dispatch(Width::<T>(std::marker::PhantomData))
}
