//! The right-hand operands of up to `NC` output columns, packed.

use super::pack::{Checksum, Packed, Source, Stage};
use super::{NC, STRIPS};
use crate::cpu::aligned::Aligned;
use crate::cpu::weight::LowRank;
use std::ops::Range;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

#[derive(Default)]
pub(super) struct Columns<const WORDS: usize> {
    pub range: Range<usize>,
    /// Indexed by `[block][strip]`.
    pub weight: Vec<Packed<WORDS>>,
    /// The right factor of the low-rank term, as `[r][NC]` float32 values.
    pub low_rank: Aligned<f32>,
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

        let count = source.blocks(depth.len()) * STRIPS;
        self.checksum = None;
        self.weight.clear();
        if self.weight.try_reserve_exact(count).is_err() {
            return false;
        }
        let target = &mut self.weight.spare_capacity_mut()[..count];
        let ok = source.pack(depth, self.range.clone(), stage, target);
        // SAFETY: `pack` initializes its whole target.
        unsafe { self.weight.set_len(count) };
        self.checksum = checksum.filter(|_| ok);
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
