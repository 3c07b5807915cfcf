//! Multiplies a row of probabilities by a matrix, and reads only a few of the matrix's rows.
//!
//! The row is measured in units of a threshold. An entry of at least one unit is kept as it is. Smaller ones are added to a carry,
//! and the entry at which that passes half a unit gets a whole one. This is systematic sampling: no mass is lost, the result is
//! unbiased, and a row with `n` units of mass has at most about `n` entries, whatever its length.

use super::aligned::Aligned;
use super::num::Stored;
use super::panels::{Panel, RowSource};
use super::prefetch;
use super::segments::chunks;
use super::simd::{Simd, Vector, for_vectors};
use crate::host::threads;
use std::ops::Range;

/// The units into which the probability of all wrong classes is divided. The relative error of a row is about
/// `sqrt(share / UNITS)`, where `share` is the part of that probability in small entries.
pub(crate) const UNITS: f32 = 8192.0;
/// Entries that are multiplied together.
pub(crate) const GROUP: usize = 4;
/// Each column modulo this has a carry of its own, so that vectors do not wait for each other.
const CARRIES: usize = 64;
/// Bytes of the matrix that all rows of a task use before they go on, which stay in the L2 cache.
const BLOCK_BYTES: usize = 1 << 18;

#[derive(Clone, Copy)]
pub(crate) struct Entry {
    pub column: u32,
    pub value: f32,
}

/// The entries of one row, and the sum of their products so far.
pub(crate) struct Sample {
    entries: Vec<Entry>,
    done: usize,
    pub sum: Aligned<f32>,
}

/// Splits rows into tasks. Larger ones read the matrix less often, and no result depends on them.
pub(crate) fn tasks(rows: usize, matrix: &RowSource<'_>) -> Vec<Range<usize>> {
    let most = match matrix {
        RowSource::Dense(_) => 128,
        RowSource::Quantized(_) => 256, // which each task decodes
    };
    let count = rows.div_ceil(most).next_multiple_of(threads()).min(rows);
    (0..count)
        .map(|task| task * rows / count..(task + 1) * rows / count)
        .collect()
}

/// Splits the rows of a panel into blocks, and yields their ends.
pub(crate) fn block_ends(panel: &Panel<'_>) -> impl Iterator<Item = usize> {
    let step = BLOCK_BYTES.div_ceil(panel.bytes_per_row().max(1));
    chunks(panel.range.clone(), step).map(|block| block.end)
}

/// Samples `values / unit`, which are finite. Returns the entries and the mass that is left in the carries, or `None` if there
/// are more than `most` entries. Rows with different indexes get different entries, so that their errors cancel.
#[inline(always)]
pub(crate) fn sample<S: Simd, E: Stored>(
    simd: S,
    values: &[E],
    unit: f32,
    index: usize,
    most: usize,
) -> Option<(Vec<Entry>, f32)> {
    let initial: [f32; CARRIES] = std::array::from_fn(|lane| {
        let hash = ((index * CARRIES + lane + 1) as u32).wrapping_mul(0x9e37_79b9);
        hash as i32 as f32 / 2f32.powi(32)
    });
    let (mut carries, mut emitted) = (initial, [0.0; CARRIES]);

    let (whole, rest) = values.as_chunks::<CARRIES>();
    let mut last = [E::narrow(0.0f32); CARRIES];
    last[..rest.len()].copy_from_slice(rest);

    let mut entries = Vec::new();
    for number in 0..=whole.len() {
        let chunk = whole.get(number).unwrap_or(&last);
        let mut lanes = carry(simd, chunk, unit.recip(), &mut carries, &mut emitted);
        while lanes != 0 {
            let lane = lanes.trailing_zeros() as usize;
            entries.push(Entry {
                column: (number * CARRIES + lane) as u32,
                value: emitted[lane],
            });
            lanes &= lanes - 1;
        }
        if entries.len() > most {
            return None;
        }
    }
    let left = carries.iter().zip(initial).map(|(end, start)| end - start);
    Some((entries, left.sum()))
}

/// Advances the carries by one chunk, and returns the lanes of `emitted` that are not zero. A zero never emits.
#[inline(always)]
fn carry<S: Simd, E: Stored>(
    simd: S,
    chunk: &[E; CARRIES],
    factor: f32,
    carries: &mut [f32; CARRIES],
    emitted: &mut [f32; CARRIES],
) -> u64 {
    /// Adding and subtracting 1.5 * 2^23 rounds to an integer.
    const ROUNDER: f32 = 12_582_912.0;
    let mut lanes = 0;
    for lane in simd.offsets(CARRIES) {
        let value = simd.load(&chunk[lane..]) * factor;
        let is_small = value.mul_add(value, simd.splat(-1.0));
        let total = simd.load(&carries[lane..]) + is_small.if_negative(value, simd.splat(0.0));
        let rounded = total + ROUNDER - ROUNDER;
        (total - rounded).store(&mut carries[lane..]);

        let entry = is_small.if_negative(rounded, value);
        entry.store(&mut emitted[lane..]);
        lanes |= u64::from(entry.nonzero_lanes()) << lane;
    }
    lanes
}

impl Sample {
    /// Fills the last group of each of the matrix's panels with entries whose value is `neutral`.
    pub fn new(entries: &[Entry], neutral: f32, matrix: &RowSource<'_>) -> Self {
        let (mut padded, mut rest) = (Vec::with_capacity(entries.len() + GROUP), entries);
        for panel in matrix.panels() {
            let count = rest.partition_point(|entry| (entry.column as usize) < panel.end);
            let (own, later) = rest.split_at(count);
            padded.extend_from_slice(own);
            if let Some(&Entry { column, .. }) = own.last() {
                let padding = Entry {
                    column,
                    value: neutral,
                };
                padded.resize(padded.len().next_multiple_of(GROUP), padding);
            }
            rest = later;
        }
        Sample {
            entries: padded,
            done: 0,
            sum: Aligned::small(matrix.width()),
        }
    }

    /// The columns before `end` that are still to be multiplied.
    pub fn columns_before(&self, end: usize) -> impl Iterator<Item = usize> {
        let columns = self.entries[self.done..]
            .iter()
            .map(|entry| entry.column as usize);
        columns.take_while(move |column| *column < end)
    }

    /// Takes the next entries, unless they begin at the column `end` or later.
    #[inline(always)]
    pub fn next_group<'a, E: Stored>(
        &mut self,
        panel: &Panel<'a>,
        end: usize,
    ) -> Option<Group<'a, E>> {
        let (entries, later) = self.entries[self.done..].split_first_chunk::<GROUP>()?;
        if entries[0].column as usize >= end {
            return None;
        }

        self.done += GROUP;
        let row = |entry: Entry| panel.row::<E>(entry.column as usize);
        let next = later.first_chunk::<GROUP>();
        let next = next.filter(|next| (next[0].column as usize) < panel.range.end);
        Some(Group {
            entries: *entries,
            rows: entries.map(row),
            ahead: next.unwrap_or(entries).map(row),
        })
    }
}

/// Entries with their rows of the matrix.
pub(crate) struct Group<'a, E> {
    pub entries: [Entry; GROUP],
    rows: [&'a [E]; GROUP],
    /// The rows of the next group.
    ahead: [&'a [E]; GROUP],
}

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#[allow(clippy::needless_range_loop)]
impl<E: Stored> Group<'_, E> {
    /// The dot product of each row with `x`.
    #[inline(always)]
    pub fn dots<S: Simd>(&self, simd: S, x: &[f32]) -> [f32; GROUP] {
        let rows = self.rows.map(|row| &row[..x.len()]);
        let mut sums = [simd.splat(0.0); GROUP];
        for_vectors!(simd, at in x.len() => {
            let x = simd.load(&x[at]);
            for i in 0..GROUP {
                sums[i] = simd.load(&rows[i][at]).mul_add(x, sums[i]);
            }
        });
        Vector::sums_of_lanes(sums)
    }

    /// Adds each row times its factor to `sum`.
    #[inline(always)]
    pub fn add_to<S: Simd>(&self, simd: S, factors: [f32; GROUP], sum: &mut [f32]) {
        let rows = self.rows.map(|row| &row[..sum.len()]);
        for_vectors!(simd, at in sum.len() => {
            let mut total = simd.load(&sum[at]);
            for i in 0..GROUP {
                total = simd.load(&rows[i][at]).mul_add(simd.splat(factors[i]), total);
                prefetch(self.ahead[i].as_ptr().wrapping_add(at.start).cast());
            }
            total.store(&mut sum[at]);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::simd::{Isa, with_simd};
    use crate::ops::testing::noise;

    #[test]
    fn sampling_keeps_the_mass_and_is_unbiased() {
        const ROWS: usize = 2000;
        let value = |i: usize| {
            if i.is_multiple_of(7) {
                0.0
            } else {
                3.0 * noise(1)(i).powi(9) as f32
            }
        };
        let values: Vec<f32> = (0..333).map(value).collect();

        for isa in Isa::supported() {
            let mut means = vec![0.0; values.len()];
            with_simd!(isa, simd => for row in 0..ROWS {
                let (entries, left) = sample(simd, &values, 1.0, row, usize::MAX).unwrap();
                let mass = entries.iter().map(|entry| entry.value).sum::<f32>() + left;
                assert!((mass - values.iter().sum::<f32>()).abs() < 1e-3);
                assert!(sample(simd, &values, 1.0, row, entries.len() - 1).is_none());

                for Entry { column, value } in entries {
                    let exact = values[column as usize];
                    assert!(exact != 0.0 && value == exact.abs().max(1.0).copysign(exact));
                    means[column as usize] += value / ROWS as f32;
                }
            });
            for (mean, value) in means.iter().zip(&values) {
                assert!((mean - value).abs() < 0.01, "{mean} for {value}");
            }
        }
    }
}
