//! The right-hand operands of up to `NC` output columns, packed.

use super::bound::squared_scales;
use super::pack::{Checksum, Packed, Source, Stage};
use super::{NC, STRIPS, chunks};
use crate::cpu::aligned::Aligned;
use crate::cpu::prefetcher::Prefetcher;
use crate::cpu::weight::LowRank;
use std::ops::Range;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

#[derive(Default)]
pub(super) struct Columns<const WORDS: usize> {
    pub range: Range<usize>,
    /// Indexed by `[block][strip]`.
    pub weight: Vec<Packed<WORDS>>,
    /// For each block, the sum of the squared scales of all columns.
    pub squared_scales: Vec<f64>,
    /// The right factor of the low-rank term, as `[r][NC]` float32 values.
    pub low_rank: Aligned<f32>,
    /// The exact rows of x times the part of the weight that was packed.
    pub exact_sums: Vec<[f32; NC]>,
    /// Of the values that `weight` was packed from, if it is kept between calls.
    checksum: Option<Checksum>,
}

impl<const WORDS: usize> Columns<WORDS> {
    pub fn pack_low_rank(&mut self, term: &LowRank<'_>) {
        let r = term.left.cols;
        if self.low_rank.len() != r * NC {
            self.low_rank = Aligned::small(r * NC);
        }
        let right = term.right(self.range.clone());
        right.pack(0..r, 0..self.range.len(), NC, &mut self.low_rank);
    }

    /// Packs the weight, unless it `is_kept` and its values are those of the last call. Returns whether it could be quantized.
    pub fn pack_weight(
        &mut self,
        source: &Source<'_>,
        depth: Range<usize>,
        stage: &mut Stage,
        is_kept: bool,
    ) -> bool {
        let checksum = is_kept.then(|| source.checksum(depth.clone(), self.range.clone()));
        if is_kept && checksum == self.checksum {
            return true;
        }

        let ok = self.clear(source, depth.len())
            && self.append(source, depth, stage, &mut Prefetcher::default());
        self.checksum = checksum.filter(|_| ok);
        ok
    }

    /// Packs the weight of adjacent columns one block of each at a time, and calls `fail` with those that cannot be quantized.
    ///
    /// In the backward pass, `NC` columns are only two cache lines from each page of the weight. Those compete for the same few
    /// cache sets, and each needs an address translation. A band uses more of a page while it is at hand.
    pub fn pack_band(
        band: &mut [Self],
        source: &Source<'_>,
        depth: Range<usize>,
        stage: &mut Stage,
        fail: impl Fn(&Self),
    ) {
        if !band.iter_mut().all(|each| each.clear(source, depth.len())) {
            return band.iter().for_each(fail);
        }

        let lines = band[0].range.start..band[band.len() - 1].range.end;
        for block in chunks(depth.clone(), source.block_depth()) {
            let next = block.end..depth.end.min(block.end + block.len());
            let mut next = source.prefetcher(next, lines.clone(), band.len() * STRIPS);
            for each in band.iter_mut() {
                if !each.append(source, block.clone(), stage, &mut next) {
                    fail(each);
                }
            }
        }
    }

    /// Makes room for a weight of this depth. Returns whether there is enough memory.
    fn clear(&mut self, source: &Source<'_>, depth: usize) -> bool {
        self.checksum = None;
        self.exact_sums.clear();
        self.exact_sums.resize(source.exact_rows().len(), [0.0; NC]);
        self.squared_scales.clear();
        self.weight.clear();
        self.weight
            .try_reserve_exact(source.blocks(depth) * STRIPS)
            .is_ok()
    }

    /// Packs the next blocks. Returns whether they could be quantized.
    fn append(
        &mut self,
        source: &Source<'_>,
        depth: Range<usize>,
        stage: &mut Stage,
        next: &mut Prefetcher,
    ) -> bool {
        let count = source.blocks(depth.len()) * STRIPS;
        let target = &mut self.weight.spare_capacity_mut()[..count];
        let ok = source.pack(
            depth,
            self.range.clone(),
            stage,
            target,
            &mut self.exact_sums,
            next,
        );
        // SAFETY: `pack` initializes its whole target.
        unsafe { self.weight.set_len(self.weight.len() + count) };

        let blocks = self.weight[self.weight.len() - count..].chunks(STRIPS);
        let columns = self.range.len();
        self.squared_scales
            .extend(blocks.map(|strips| squared_scales(strips, columns)));
        ok
    }
}

/// [`Columns`] that several threads, or several calls, share.
#[derive(Default)]
pub(super) struct Slot<const WORDS: usize>(RwLock<Columns<WORDS>>);

// A panic leaves the columns without a checksum, so they are packed again.
impl<const WORDS: usize> Slot<WORDS> {
    pub fn read(&self) -> RwLockReadGuard<'_, Columns<WORDS>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, Columns<WORDS>> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}
