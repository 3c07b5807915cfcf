//! Block-scaled integer GEMMs for frozen weights: `out = x W`, faster than the float32 peak.
//!
//! An instruction executes twice as many int16 multiply-adds as float32 ones, and four times as many int8 ones. Both operands
//! are quantized while they are packed, on every call unless the caller has asked to keep a weight's packed copy (`kept.rs`).
//! A *block* is 64 or 128 consecutive values along the reduction dimension that share a scale. `int16.rs` and `int8.rs` define
//! the formats, whose integer sums cannot overflow. Block results are rescaled and accumulated in float32.
//!
//! Integer sums are exact and blocks are accumulated in index order, so results are bitwise identical for every thread count.
//! They are also identical for all kernels of a format, except that x86 without VNNI has shorter int8 blocks.
//!
//! The bias and the adapters' low-rank term are added in float32 before the result is rounded, once, to the output dtype.
//!
//! Blocks that hold a NaN, an infinity or a value near 2^100 or above cannot be quantized. [`gemm`] leaves the affected outputs
//! untouched and returns them, so that the caller computes them in floating point. [`bounded_gemm`] does the same with tiles whose
//! products cancel so much that their error would be large (`bound.rs`).

#[cfg(target_arch = "aarch64")]
mod arm;
mod balance;
#[cfg(target_arch = "x86_64")]
mod bfloat16;
mod bound;
mod columns;
#[cfg(target_arch = "x86_64")]
mod int16;
mod int8;
#[cfg(target_arch = "x86_64")]
mod k_quants;
pub mod kept;
mod kernel;
#[cfg(target_arch = "x86_64")]
mod nibbles;
mod pack;
#[cfg(target_arch = "x86_64")]
mod pieces;
#[cfg(target_arch = "x86_64")]
mod table_pieces;
#[cfg(target_arch = "x86_64")]
mod x86;

pub use kernel::Kernel;

use super::gemm::{GRAIN, Out, Plain, Shared, Tiles, load_line, panel_width};
use super::prefetcher::Prefetcher;
use super::weight::{Matmul, Weight};
use super::{arch, room};
use crate::error::Result;
use crate::host::{parallel_queue, threads};
use balance::Balanced;
use columns::{Columns, Slot};
use pack::{Packed, Side, Source, Stage};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Rows of x, or output columns of the weight, that are packed together.
const LINES: usize = 16;
/// A block is converted to float32 in pieces of this depth, and padded with zeros to whole pieces.
const PIECE: usize = 64;
/// Most rows of x that are packed at once.
const MC: usize = 1024;
/// Output columns of a task.
const NC: usize = 64;
/// Words per line that are packed at once: `KC x NC` words fill half of a 512 KiB L2 cache.
const KC: usize = 1024;
/// Packed blocks across `NC` columns.
const STRIPS: usize = NC / LINES;
/// Tasks whose columns are packed together if the weight's rows run across them. See [`Columns::pack_band`].
const BAND: usize = 4;
/// The most depth for which the next group's weight is prefetched. More would leave the L2 cache before it is used, and on Skylake
/// costs 4% of a forward pass. Most CPUs with VNNI have a larger cache, and gain 3% at the second depth.
const PREFETCHED_DEPTH: usize = 1536;
const PREFETCHED_DEPTH_WITH_VNNI: usize = 2048;

/// The integer type that both operands are quantized to.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Format {
    Int16,
    Int8,
}

/// The instruction set of a microkernel.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Instructions {
    Avx2,
    AvxVnni,
    Avx512,
    Avx512Vnni,
    NeonDot,
}

/// Float32 accumulators of one output tile.
#[derive(Clone, Copy)]
#[repr(C, align(64))]
struct Tile([[f32; NC]; LINES]);

/// What is known of the error of one output tile.
#[derive(Clone, Copy, Default)]
struct Estimate {
    /// The sum over all blocks so far, and all values, of the squared products of both scales.
    squared_scales: f64,
    is_rejected: bool,
}

/// The part of a tile and of a pair of blocks that holds data.
#[derive(Clone, Copy)]
struct Shape {
    rows: usize,
    columns: usize,
    words: usize,
}

/// A rectangle of the output.
#[derive(Debug, Clone, PartialEq)]
pub struct Region {
    pub rows: Range<usize>,
    pub columns: Range<usize>,
}

/// Computes `matmul`, in which no operand is float64 and x has at least one column.
///
/// Returns the regions of the output that were left untouched because an operand could not be quantized. They depend only on
/// the operands.
pub fn gemm(kernel: Kernel, matmul: &Matmul<'_>) -> Result<Vec<Region>> {
    gemm_within(kernel, matmul, f64::INFINITY)
}

/// Like [`gemm`], but also leaves the tiles untouched whose estimated error exceeds the bound of the format.
pub fn bounded_gemm(kernel: Kernel, matmul: &Matmul<'_>) -> Result<Vec<Region>> {
    gemm_within(kernel, matmul, kernel.max_error())
}

fn gemm_within(kernel: Kernel, matmul: &Matmul<'_>, max_error: f64) -> Result<Vec<Region>> {
    match kernel.is_narrow() {
        true => by_rows::<{ int8::NARROW }>(kernel, matmul, max_error),
        false => by_rows::<{ kernel::WIDE }>(kernel, matmul, max_error),
    }
}

/// [`gemm`] for a kernel whose blocks have `WORDS` words per line.
fn by_rows<const WORDS: usize>(
    kernel: Kernel,
    matmul: &Matmul<'_>,
    max_error: f64,
) -> Result<Vec<Region>> {
    let m = matmul.x.rows;
    let step = m.div_ceil(m.div_ceil(MC).max(1));
    let balance = matmul.balance.filter(|_| kernel.format() == Format::Int8);
    let mut kept = match balance {
        Some(_) => None, // the exact rows need the weight itself
        None => kept::take::<Vec<Slot<WORDS>>>(kernel, &matmul.weight),
    };
    let mut skipped = Vec::new();
    for rows in chunks(0..m, step.max(1).next_multiple_of(LINES)) {
        let balanced =
            balance.map(|balance| Balanced::new(matmul.op, balance, &matmul.x, rows.clone()));
        let matmul = matmul.rows(rows.clone());
        let problem = Problem::<WORDS> {
            kernel,
            matmul,
            balanced: balanced.transpose()?,
            out: Out::one(matmul.out, matmul.accumulate),
            n: matmul.out.mat().cols,
            max_error,
        };
        let untouched = problem.run(kept.as_mut().map(kept::Taken::get))?;
        skipped.extend(untouched.into_iter().map(|region| Region {
            rows: rows.start + region.rows.start..rows.start + region.rows.end,
            ..region
        }));
    }
    Ok(skipped)
}

/// Splits `range` into pieces of `step`; the last one may be shorter.
fn chunks(range: Range<usize>, step: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(step).map(move |i| i..end.min(i + step))
}

/// A GEMM with at most `MC` rows.
struct Problem<'a, const WORDS: usize> {
    kernel: Kernel,
    matmul: Matmul<'a>,
    balanced: Option<Balanced>,
    out: Out,
    n: usize,
    /// Relative to the norm of a tile.
    max_error: f64,
}

/// One pass over a range of the reduction dimension. A *group* is `NC` columns of the output.
struct Pass<'a, const WORDS: usize> {
    depth: Range<usize>,
    source: Source<'a>,
    /// Accumulators between passes, one per tile. Unused if there is a single pass.
    partial: &'a Shared<Tile>,
    /// One for each tile.
    estimates: &'a Shared<Estimate>,
    /// For each group, whether the weight could not be quantized.
    failed: &'a [AtomicBool],
    /// For each group, the operands that threads share, and whether this pass has packed them.
    slots: &'a [Slot<WORDS>],
    packed: Vec<OnceLock<()>>,
    /// Whether the slots outlive the call.
    is_kept: bool,
}

/// One pass's part of x. Both fields are indexed by `[panel][block]`.
struct Input<'a, const WORDS: usize> {
    blocks: &'a [Packed<WORDS>],
    squared_scales: Vec<f64>,
}

impl<const WORDS: usize> Problem<'_, WORDS> {
    fn panels(&self) -> usize {
        self.matmul.x.rows.div_ceil(LINES)
    }

    fn rows(&self, panel: usize) -> Range<usize> {
        panel * LINES..self.matmul.x.rows.min((panel + 1) * LINES)
    }

    fn columns(&self, group: usize) -> Range<usize> {
        self.n.min(group * NC)..self.n.min((group + 1) * NC)
    }

    fn source<'a>(&'a self, side: Side, matrix: Weight<'a>) -> Source<'a> {
        Source::new(self.kernel, side, matrix, self.balanced.as_ref())
    }

    /// Computes the output and returns the regions that were left untouched. `kept` has a slot for each pass and group.
    fn run(&self, kept: Option<&mut Vec<Slot<WORDS>>>) -> Result<Vec<Region>> {
        let (op, k) = (self.matmul.op, self.matmul.x.cols);
        let (panels, groups) = (self.panels(), self.n.div_ceil(NC));
        let passes = k.div_ceil(KC * self.kernel.values_per_word());
        let step = k.div_ceil(passes).next_multiple_of(self.kernel.depth());

        let (is_kept, mut temporary) = (kept.is_some(), Vec::new());
        let slots = kept.unwrap_or(&mut temporary);
        slots.resize_with(groups * if is_kept { passes } else { 1 }, Slot::default);
        let failed = Vec::from_fn(groups, |_| false.into());
        let mut partial = room::<Tile>(op, if k > step { groups * panels } else { 0 })?;
        let mut estimates = room(op, groups * panels)?;
        estimates.resize(groups * panels, Estimate::default());
        let mut x = room::<Packed<WORDS>>(op, panels * step / self.kernel.depth())?;

        for (index, depth) in chunks(0..k, step).enumerate() {
            let grain = (2 * GRAIN).div_ceil(LINES * NC * depth.len());
            let pass = Pass {
                depth,
                source: self.source(Side::Weight, self.matmul.weight),
                partial: &Shared(partial.as_mut_ptr()),
                estimates: &Shared(estimates.as_mut_ptr()),
                failed: &failed,
                slots: &slots[if is_kept { index * groups } else { 0 }..][..groups],
                packed: vec![OnceLock::new(); groups],
                is_kept,
            };
            if !self.pack_operands(&pass, &mut x)? {
                return Ok(vec![Region {
                    rows: 0..self.matmul.x.rows,
                    columns: 0..self.n,
                }]);
            }
            let x = self.with_scales(&x)?;
            parallel_queue(op, groups * panels, grain, panels, &|tiles| {
                self.multiply(&pass, &x, tiles);
            })?;
        }

        let is_untouched =
            |tile: &usize| estimates[*tile].is_rejected || failed[tile / panels].load(Relaxed);
        let untouched = (0..groups * panels)
            .filter(is_untouched)
            .map(|tile| Region {
                rows: self.rows(tile % panels),
                columns: self.columns(tile / panels),
            });
        Ok(bound::joined(untouched.collect()))
    }

    fn with_scales<'x>(&self, blocks: &'x [Packed<WORDS>]) -> Result<Input<'x, WORDS>> {
        let mut squared_scales = room(self.matmul.op, blocks.len())?;
        for (panel, blocks) in blocks.chunks(blocks.len() / self.panels()).enumerate() {
            let rows = self.rows(panel).len();
            squared_scales.extend(
                blocks
                    .chunks(1)
                    .map(|block| bound::squared_scales(block, rows)),
            );
        }
        Ok(Input {
            blocks,
            squared_scales,
        })
    }

    /// Packs this pass's part of x into the capacity of `x`, as `[panel of LINES rows][block]`. Returns whether all values could
    /// be quantized.
    ///
    /// If there are so few groups that threads would wait for each other to pack them, they are packed here too.
    fn pack_operands(&self, pass: &Pass<'_, WORDS>, x: &mut Vec<Packed<WORDS>>) -> Result<bool> {
        let (depth, panels) = (&pass.depth, self.panels());
        let blocks = depth.len().div_ceil(self.kernel.depth());
        x.clear();
        let target = Shared(x.spare_capacity_mut()[..panels * blocks].as_mut_ptr());
        let source = self.source(Side::Input, Weight::Dense(self.matmul.x.t()));
        let ok = AtomicBool::new(true);

        // A group has `STRIPS` times the lines of a panel, so it takes as many places in the queue.
        let are_few = threads() > 1 && pass.slots.len() < 2 * threads();
        let ahead = if are_few {
            STRIPS * pass.slots.len()
        } else {
            0
        };
        let grain = (GRAIN / 32).div_ceil(LINES * depth.len());
        parallel_queue(self.matmul.op, ahead + panels, grain, 1, &|places| {
            let stage = &mut Stage::new();
            for place in places {
                let Some(panel) = place.checked_sub(ahead) else {
                    if place.is_multiple_of(STRIPS) {
                        self.pack_slot(pass, place / STRIPS, stage);
                    }
                    continue;
                };
                // SAFETY: the slice is inside the capacity (checked above), and each panel belongs to one thread.
                let target = unsafe {
                    std::slice::from_raw_parts_mut(target.get().add(panel * blocks), blocks)
                };
                let rows = self.rows(panel);
                if !source.pack(
                    depth.clone(),
                    rows,
                    stage,
                    target,
                    &mut [],
                    &mut Prefetcher::default(),
                ) {
                    ok.store(false, Relaxed);
                }
            }
        })?;
        // SAFETY: `pack` initializes its whole target, and the queue has covered every panel.
        unsafe { x.set_len(panels * blocks) };

        // The integer sums of the exact rows do not count.
        for row in source.exact_rows() {
            for block in &mut x[row / LINES * blocks..][..blocks] {
                block.scales[row % LINES] = 0.0;
            }
        }
        Ok(ok.into_inner())
    }

    /// Packs a group's slot, or waits for the thread that does.
    fn pack_slot(&self, pass: &Pass<'_, WORDS>, group: usize, stage: &mut Stage) {
        pass.packed[group].get_or_init(|| {
            self.pack_group(pass, group, stage, &mut pass.slots[group].write());
        });
    }

    fn begin_group(&self, pass: &Pass<'_, WORDS>, group: usize, right: &mut Columns<WORDS>) {
        right.range = self.columns(group);
        if let Some(term) = self.matmul.low_rank.filter(|_| pass.depth.start == 0) {
            right.pack_low_rank(&term);
        }
    }

    fn pack_group(
        &self,
        pass: &Pass<'_, WORDS>,
        group: usize,
        stage: &mut Stage,
        right: &mut Columns<WORDS>,
    ) {
        self.begin_group(pass, group, right);
        if !right.pack_weight(&pass.source, pass.depth.clone(), stage, pass.is_kept) {
            pass.failed[group].store(true, Relaxed);
        }
    }

    /// Computes output tiles, which are numbered by rows first so that consecutive ones share the packed weight.
    fn multiply(&self, pass: &Pass<'_, WORDS>, x: &Input<'_, WORDS>, tiles: Range<usize>) {
        let panels = self.panels();
        let stage = &mut Stage::new();
        let mut private: [Columns<WORDS>; BAND] = Default::default();
        let widest = if pass.source.rows_are_lines() {
            1
        } else {
            BAND
        };
        let own =
            |group: usize| tiles.start.max(group * panels)..tiles.end.min((group + 1) * panels);
        // A thread that has whole groups reuses its buffers, which stay in its cache.
        let is_private = |group: &usize| {
            own(*group).len() == panels && !pass.is_kept && pass.packed[*group].get().is_none()
        };

        let mut group = tiles.start / panels;
        while !own(group).is_empty() {
            let count = (group..group + widest).take_while(is_private).count();
            match &mut private[..count] {
                [] => {
                    self.pack_slot(pass, group, stage);
                    self.multiply_group(pass, x, own(group), &pass.slots[group].read());
                }
                [right] => {
                    self.pack_group(pass, group, stage, right);
                    self.multiply_group(pass, x, own(group), right);
                }
                band => self.multiply_band(pass, x, group, band, stage),
            }
            group += count.max(1);
        }
    }

    /// Computes tiles of one group, and meanwhile prefetches the weight of the next.
    fn multiply_group(
        &self,
        pass: &Pass<'_, WORDS>,
        x: &Input<'_, WORDS>,
        tiles: Range<usize>,
        right: &Columns<WORDS>,
    ) {
        let group = tiles.start / self.panels();
        if pass.failed[group].load(Relaxed) {
            return;
        }

        let steps = tiles.len() * x.blocks.len() / self.panels();
        let (source, depth) = (&pass.source, pass.depth.clone());
        let most = match self.kernel.instructions() {
            Instructions::AvxVnni | Instructions::Avx512Vnni => PREFETCHED_DEPTH_WITH_VNNI,
            _ => PREFETCHED_DEPTH,
        };
        let mut next = match source.rows_are_lines() && depth.len() > most {
            true => Prefetcher::default(),
            false => source.prefetcher(depth, self.columns(group + 1), steps),
        };
        for tile in tiles {
            self.tile(pass, x, tile, right, &mut next);
        }
    }

    /// Packs the groups from `first` on together, and computes all of their tiles.
    fn multiply_band(
        &self,
        pass: &Pass<'_, WORDS>,
        x: &Input<'_, WORDS>,
        first: usize,
        band: &mut [Columns<WORDS>],
        stage: &mut Stage,
    ) {
        for (group, right) in (first..).zip(band.iter_mut()) {
            self.begin_group(pass, group, right);
        }
        let failed = |right: &Columns<WORDS>| &pass.failed[right.range.start / NC];
        Columns::pack_band(band, &pass.source, pass.depth.clone(), stage, |right| {
            failed(right).store(true, Relaxed)
        });

        let nothing = &mut Prefetcher::default();
        for (group, right) in (first..)
            .zip(band)
            .filter(|(_, right)| !failed(right).load(Relaxed))
        {
            for tile in group * self.panels()..(group + 1) * self.panels() {
                self.tile(pass, x, tile, right, nothing);
            }
        }
    }

    /// Initializes a whole tile with the bias and the low-rank term, both in float32.
    #[inline(always)]
    fn initialize(&self, rows: Range<usize>, right: &Columns<WORDS>, tile: &mut MaybeUninit<Tile>) {
        let width = right.range.len();
        let is_overwritten = self.matmul.low_rank.is_some() && (rows.len(), width) == (LINES, NC);
        if let Some(bias) = &self.matmul.bias {
            let mut row = [0.0; NC];
            load_line(bias, 0, right.range.start, 1.0, &mut row[..width]);
            tile.write(Tile([row; LINES]));
        } else if !is_overwritten {
            *tile = MaybeUninit::zeroed();
        }
        if let Some(term) = self.matmul.low_rank {
            let (r, mut converted) = (term.left.cols, Vec::new());
            arch().dispatch(Tiles {
                rows: rows.len(),
                left: Plain::new(term.left).block(rows, 0..r, &mut converted),
                panels: right.low_rank.as_ptr(),
                panel_stride: panel_width::<f32>(),
                row_stride: NC as isize,
                k: r,
                cols: width,
                c: tile.as_mut_ptr().cast(),
                ldc: NC as isize,
                accumulate: self.matmul.bias.is_some(),
            });
        }
    }

    /// Advances one output tile by one pass, and stores it after the last one.
    fn tile(
        &self,
        pass: &Pass<'_, WORDS>,
        x: &Input<'_, WORDS>,
        task: usize,
        right: &Columns<WORDS>,
        next: &mut Prefetcher,
    ) {
        let (columns, weight) = (right.range.clone(), &right.weight);
        let (panel, width) = (task % self.panels(), columns.len());
        let rows = self.rows(panel);
        let mut own = MaybeUninit::uninit();
        // SAFETY: with several passes there is one accumulator per task, which no other thread has. The first pass initializes it.
        let tile = unsafe {
            let tile = match pass.depth.len() == self.matmul.x.cols {
                true => own.as_mut_ptr(),
                false => pass.partial.get().add(task),
            };
            if pass.depth.start == 0 {
                self.initialize(rows.clone(), right, &mut *tile.cast());
            }
            &mut *tile
        };
        let (blocks, is_last) = (weight.len() / STRIPS, pass.depth.end == self.matmul.x.cols);
        let out = Weight::Dense(*self.matmul.out.mat());
        let mut out = Prefetcher::new(
            &out,
            if is_last { rows.clone() } else { 0..0 },
            columns.clone(),
            blocks,
        );
        let operands = x.blocks[panel * blocks..].iter().zip(weight.as_chunks().0);
        for ((x, weight), depth) in operands.zip(chunks(pass.depth.clone(), self.kernel.depth())) {
            next.advance();
            out.advance();
            let shape = Shape {
                rows: rows.len(),
                columns: width,
                words: self.kernel.words(depth.len()),
            };
            self.kernel.multiply(x, weight, shape, tile);
        }
        if let Some(balanced) = &self.balanced {
            balanced.add(&right.exact_sums, rows.clone(), tile);
        }

        // SAFETY: there is one estimate per task, which no other thread has.
        let estimate = unsafe { &mut *pass.estimates.get().add(task) };
        let squares = x.squared_scales[panel * blocks..]
            .iter()
            .zip(&right.squared_scales);
        estimate.squared_scales += squares.map(|(x, weight)| x * weight).sum::<f64>();
        if !is_last {
            return;
        }
        let error = (estimate.squared_scales * self.kernel.variance()).sqrt();
        if !bound::reaches(tile, [rows.len(), width], error / self.max_error) {
            estimate.is_rejected = true;
            return;
        }
        self.out
            .store_padded(rows, columns, tile.0.as_flattened_mut(), NC);
    }
}

#[cfg(test)]
mod tests;
