//! The GEMM behind the low-rank operators: C[m, n] = sum over k of L[m, k] R[k, n].
//!
//! Unlike torch's matmul, it converts, scales and masks operands while packing them, and R and C may each span several
//! adapters' matrices, so nothing is concatenated, cast or masked in memory. Blocking follows Goto and van de Geijn,
//! "Anatomy of high-performance matrix multiplication", ACM TOMS 34(3), 2008.
//!
//! Where one dimension is a rank, the matmul mostly waits for memory. `narrow` and `shallow` are the kernels for those shapes.
//!
//! A sum over k runs in one fixed order for every thread count, so results are reproducible bitwise.

mod lines;
mod low_rank;
mod multiplier;
mod narrow;
mod operands;
mod out;
#[cfg(target_arch = "x86_64")]
mod pairs;
mod shallow;
mod tiles;

pub(crate) use lines::{load_line, mask_line};
pub(super) use operands::Block;
pub use operands::{Axis, Parts, Plain};
pub use out::Out;
pub(super) use tiles::Tiles;
pub(crate) use tiles::{MR, panel_width};

use crate::cpu::aligned::Aligned;
use crate::cpu::num::Real;
use crate::cpu::{arch, vectorized, zeros};
use crate::error::Result;
use crate::host::{parallel_for, parallel_queue, threads};
use crate::tensor::{DType, Mat};
use std::ops::Range;

/// Rows up to which packing R would cost more than multiplying with it.
const FEW: usize = 4;
/// Columns per task when there are few rows.
const NC_FEW: usize = 256;
/// Rows up to which a wide matmul reads R in place. Packing pays off from the fourth tile.
const UNPACKED_ROWS: usize = 3 * MR;
/// Depth of a block: an R panel of KC x 16 float32 is half of a 32 KiB first-level cache.
pub(crate) const KC: usize = 256;
/// Rows of an L block: MC x KC float32 stays in a 512 KiB second-level cache beside the results.
const MC: usize = 96;
/// Most columns per task in a wide matmul.
const NC_WIDE: usize = 64;
/// Row stride of `NC_WIDE` packed columns. An odd number of cache lines spreads a panel over all cache sets.
const ROW_STRIDE: usize = NC_WIDE + 16;
/// Columns per inner block when k is small, so that the results stay in L2.
const NC_SHALLOW: usize = 256;
/// Bytes of packed R that are shared between threads at once.
const SHARED_BYTES: usize = 8 << 20;
/// Multiply-adds below which another thread costs more than it saves.
pub(crate) const GRAIN: usize = 1 << 18;

/// Computes C[m, n] = L[m, k] R[k, n] into `out`. m and k come from L, and n from `out`.
pub fn gemm<T: Real>(op: &'static str, left: &Plain, right: &Parts, out: &Out) -> Result<()> {
    let product = Product {
        op,
        m: left.mat.rows,
        n: out.parts.first().map_or(0, |(mat, _, _)| mat.mat().cols),
        k: left.mat.cols,
        left,
        right,
        out,
    };
    product.run::<T>()
}

/// Depth blocks 0..KC, KC..2KC, ...; one empty block where k is zero, so that results are still written.
fn depth_blocks(k: usize) -> impl Iterator<Item = Range<usize>> {
    (0..k.max(1))
        .step_by(KC)
        .map(move |start| start..(start + KC).min(k))
}

/// A raw pointer that tasks share; each writes its own part.
pub(crate) struct Shared<T>(pub(crate) *mut T);
// SAFETY: users of `Shared` write disjoint ranges from different threads.
unsafe impl<T> Sync for Shared<T> {}
impl<T> Shared<T> {
    pub(crate) fn get(&self) -> *mut T {
        self.0
    }
}

/// Per-task buffers: L in the compute type, and staged results.
#[derive(Default)]
struct Scratch<T> {
    stage: Vec<T>,
    results: Vec<T>,
}

/// One call of [`gemm`].
#[derive(Clone, Copy)]
struct Product<'a> {
    op: &'static str,
    m: usize,
    n: usize,
    k: usize,
    left: &'a Plain,
    right: &'a Parts,
    out: &'a Out,
}

impl Product<'_> {
    fn run<T: Real>(&self) -> Result<()> {
        let Self { m, n, .. } = *self;
        if m == 0 || n == 0 {
            return Ok(());
        }
        if m <= FEW && self.right.dropout.is_none() {
            self.few_rows::<T>()
        } else if T::DTYPE == DType::F32
            && let Some(result) = low_rank::multiply(self)
        {
            result
        } else if m >= n || (m >= MC && m * 8 >= n) {
            self.tall::<T>()
        } else {
            self.wide::<T>()
        }
    }

    /// Packs these columns of R, as one panel of `nr` columns after another.
    fn pack_panels<T: Real>(
        &self,
        columns: Range<usize>,
        nr: usize,
        packed: &mut [T],
    ) -> Result<()> {
        let k = self.k;
        let (panels, blocks) = (columns.len().div_ceil(nr), k.div_ceil(KC));
        let shared = Shared(packed[..panels * k * nr].as_mut_ptr());

        // From 8 threads on, one thread would pack an adapter for about as long as all take to multiply by it.
        let elements = if threads() >= 8 { GRAIN / 64 } else { GRAIN };
        let grain = elements.div_ceil(k.clamp(1, KC) * nr);
        parallel_for(self.op, panels * blocks, grain, &|tasks| {
            for (panel, block) in tasks.map(|task| (task / blocks, task % blocks)) {
                let depth = block * KC..k.min((block + 1) * KC);
                let first = columns.start + panel * nr;
                // SAFETY: this block of this panel is inside `packed` (checked above), and belongs to one task.
                let target = unsafe {
                    let start = shared.get().add((panel * k + depth.start) * nr);
                    std::slice::from_raw_parts_mut(start, depth.len() * nr)
                };
                self.right
                    .pack(depth, first..columns.end.min(first + nr), nr, target);
            }
        })
    }

    /// Split between threads by rows, against a packed R that they share.
    fn tall<T: Real>(&self) -> Result<()> {
        let Self { op, m, n, k, .. } = *self;
        let nr = panel_width::<T>();
        let panel = k * nr;
        let per_pass = (SHARED_BYTES / (panel.max(1) * size_of::<T>())).clamp(1, n.div_ceil(nr));
        let mut packed = Aligned::<T>::new(op, panel.saturating_mul(per_pass))?;
        let mut block_start = 0;
        while block_start < n {
            let block_cols = (per_pass * nr).min(n - block_start);
            self.pack_panels(block_start..block_start + block_cols, nr, &mut packed)?;
            let packed = &*packed;
            let inner = if k <= KC { NC_SHALLOW } else { block_cols };
            let grain = (GRAIN / 4 / (block_cols * k.max(1))).max(MR);
            parallel_queue(op, m, grain, 2 * MR, &|rows| {
                let mut scratch = Scratch::default();
                for first in rows.clone().step_by(MC) {
                    let rows = first..(first + MC).min(rows.end);
                    for sub in (0..block_cols).step_by(inner) {
                        let width = inner.min(block_cols - sub);
                        let cols = block_start + sub..block_start + sub + width;
                        let source = |_: &Range<usize>, ks: &Range<usize>| {
                            let first = packed[(sub / nr) * panel + ks.start * nr..].as_ptr();
                            (first, panel, nr as isize)
                        };
                        self.block(rows.clone(), cols, &mut scratch, source);
                    }
                }
            })?;
            block_start += block_cols;
        }
        Ok(())
    }

    /// Split between threads by columns, each packing its own part of R.
    fn wide<T: Real>(&self) -> Result<()> {
        let Self { op, m, n, k, .. } = *self;
        let nr = panel_width::<T>();
        // Every task reads all of L, so convert it once up front.
        let direct = self.left.is_direct::<T>();
        let mut elements = zeros::<T>(op, if direct { 0 } else { m.saturating_mul(k) })?;
        let whole = self.left.block::<T>(0..m, 0..k, &mut elements);
        // SAFETY: the block covers [m, k] of L or of `elements`, which outlives it.
        let left = Plain::new(unsafe { Mat::from_raw(whole.data, m, k, whole.rs, whole.cs) });
        let converted = Product {
            left: &left,
            ..*self
        };
        // Narrower tasks let more threads take part. A column's sum is the same in a task of any width.
        let width = n.div_ceil(2 * threads()).next_multiple_of(nr).min(NC_WIDE);
        // Packing an element costs about as much as eight rows' multiply-adds with it.
        let grain = (GRAIN / (width * k.max(1) * (m + 8))).max(1);
        parallel_queue(op, n.div_ceil(width), grain, 1, &|tasks| {
            let mut scratch = Scratch::default();
            let mut packed = Aligned::<T>::small(KC.min(k) * ROW_STRIDE);
            for task in tasks {
                let cols = task * width..((task + 1) * width).min(n);
                let source = |cols: &Range<usize>, ks: &Range<usize>| {
                    let panel = ks.len() * nr;
                    if m <= UNPACKED_ROWS
                        && cols.len().is_multiple_of(nr)
                        && let Some((data, row_stride)) = self.right.direct::<T>(ks, cols)
                    {
                        return (data, nr, row_stride);
                    }
                    if let Some(part) = self.right.by_rows() {
                        self.right
                            .pack_rows(part, ks.clone(), cols.clone(), &mut packed);
                        return (packed.as_ptr(), nr, ROW_STRIDE as isize);
                    }
                    for (p, first) in cols.clone().step_by(nr).enumerate() {
                        let part = first..(first + nr).min(cols.end);
                        self.right.pack(
                            ks.clone(),
                            part,
                            nr,
                            &mut packed[p * panel..(p + 1) * panel],
                        );
                    }
                    (packed.as_ptr(), panel, nr as isize)
                };
                converted.block(0..m, cols, &mut scratch, source);
            }
        })
    }

    /// For at most `FEW` rows: reads R once, without packing.
    fn few_rows<T: Real>(&self) -> Result<()> {
        let Self { op, m, n, k, .. } = *self;
        let mut lines = zeros::<T>(op, m.saturating_mul(k))?;
        for (row, line) in lines.chunks_exact_mut(k.max(1)).enumerate() {
            load_line(&self.left.mat, row, 0, 1.0, line);
            if let Some(dropout) = &self.left.dropout {
                mask_line(dropout, row, 0, line);
            }
        }
        let lines = lines.as_slice();
        let grain = (GRAIN / 2 / (NC_FEW * k.max(1))).max(1);
        parallel_for(op, n.div_ceil(NC_FEW), grain, &|tasks| {
            for task in tasks {
                let cols = task * NC_FEW..((task + 1) * NC_FEW).min(n);
                let mut results = [T::default(); FEW * NC_FEW];
                let results = &mut results[..m * cols.len()];
                vectorized(
                    #[inline(always)]
                    || self.right.add_products(lines, k, cols.clone(), results),
                );
                self.out.store(0..m, cols, results);
            }
        })
    }

    /// C[rows, cols], with R's panels for a depth block coming from `source`.
    fn block<T: Real>(
        &self,
        rows: Range<usize>,
        cols: Range<usize>,
        scratch: &mut Scratch<T>,
        mut source: impl FnMut(&Range<usize>, &Range<usize>) -> (*const T, usize, isize),
    ) {
        let Scratch { stage, results } = scratch;
        let direct = self.out.direct::<T>();
        let (c, ldc, mut accumulate) = match &direct {
            Some((mat, accumulate)) => (
                mat.at::<T>(rows.start, cols.start),
                mat.mat().rs,
                *accumulate,
            ),
            None => {
                results.resize(rows.len() * cols.len(), T::default());
                (results.as_mut_ptr(), cols.len() as isize, false)
            }
        };
        for ks in depth_blocks(self.k) {
            let (panels, panel_stride, row_stride) = source(&cols, &ks);
            let tiles = Tiles {
                left: self.left.block(rows.clone(), ks.clone(), stage),
                rows: rows.len(),
                panels,
                panel_stride,
                row_stride,
                k: ks.len(),
                cols: cols.len(),
                c,
                ldc,
                accumulate,
            };
            arch().dispatch(tiles);
            accumulate = true;
        }
        if direct.is_none() {
            self.out.store(rows, cols, results);
        }
    }
}

#[cfg(test)]
mod tests;
