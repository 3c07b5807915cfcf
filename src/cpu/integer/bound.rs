//! Estimates the rounding error of an output tile from the scales of its operands, and compares it with the tile.
//!
//! A block's error is proportional to the norms of both operands, however much their products cancel. Each value is off by a
//! uniform fraction of its step, so a dot product of two blocks has the variance `(|x|^2 + |w|^2) / 12`, counted in steps.

use super::pack::Packed;
use super::{Format, Kernel, LINES, Region, Tile};
use std::ops::{Add, AddAssign};

/// Sums of squares that the compiler keeps in vectors.
const LANES: usize = 8;

impl Kernel {
    /// The relative error above which a tile is computed in floating point. Without cancellation, int8 has 0.8% to 1.4%.
    pub(super) fn max_error(self) -> f64 {
        match self.format() {
            Format::Int16 => 0.005,
            Format::Int8 => 0.04,
        }
    }

    /// The variance of the integer dot product of two blocks. The squared norms in int8 are those of normal values, which the
    /// rotation makes.
    pub(super) fn variance(self) -> f64 {
        let squared_norm = match self.format() {
            Format::Int16 => f64::from(i32::MAX),
            Format::Int8 if self.is_narrow() => 52_000.0,
            Format::Int8 => 300_000.0,
        };
        2.0 * squared_norm / 12.0
    }
}

/// The sum of the squared scales of the first `lines` lines of adjacent blocks.
pub(super) fn squared_scales<const WORDS: usize>(blocks: &[Packed<WORDS>], lines: usize) -> f64 {
    let mut sums = [0.0; LANES];
    for (block, first) in blocks.iter().zip((0..lines).step_by(LINES)) {
        add_terms(
            &mut sums,
            &block.scales[..LINES.min(lines - first)],
            |scale| {
                // A block of zeros has the least scale, and no error.
                let scale = f64::from(if scale > f32::MIN_POSITIVE {
                    scale
                } else {
                    0.0
                });
                scale * scale
            },
        );
    }
    total(sums)
}

/// Whether the first `rows` by `columns` values of a tile have at least this norm. A row or two usually suffice to tell.
pub(super) fn reaches(tile: &Tile, [rows, columns]: [usize; 2], norm: f64) -> bool {
    if norm < f64::from(f32::MIN_POSITIVE) {
        return true;
    }

    let (inverse, mut sums) = (norm.recip() as f32, [0.0f32; LANES]);
    tile.0[..rows].iter().any(|row| {
        add_terms(&mut sums, &row[..columns], |value| {
            (value * inverse) * (value * inverse)
        });
        total(sums) >= 1.0
    })
}

#[inline(always)]
fn add_terms<T: AddAssign>(sums: &mut [T; LANES], values: &[f32], term: impl Fn(f32) -> T) {
    let (vectors, rest) = values.as_chunks::<LANES>();
    for vector in vectors {
        for (sum, value) in sums.iter_mut().zip(vector) {
            *sum += term(*value);
        }
    }
    for value in rest {
        sums[0] += term(*value);
    }
}

#[inline(always)]
fn total<T: Add<Output = T>>([a, b, c, d, e, f, g, h]: [T; LANES]) -> T {
    ((a + e) + (c + g)) + ((b + f) + (d + h))
}

/// Joins regions that continue each other's rows, and then those that continue each other's columns. They come by columns.
pub(super) fn joined(mut regions: Vec<Region>) -> Vec<Region> {
    regions.dedup_by(|next, last| {
        let continues = last.columns == next.columns && last.rows.end == next.rows.start;
        if continues {
            last.rows.end = next.rows.end;
        }
        continues
    });
    regions.dedup_by(|next, last| {
        let continues = last.rows == next.rows && last.columns.end == next.columns.start;
        if continues {
            last.columns.end = next.columns.end;
        }
        continues
    });
    regions
}
