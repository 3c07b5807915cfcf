//! Widens whole pieces of a bfloat16 matrix with AVX-512.
//!
//! The rows of a large weight are a multiple of 4 KiB apart, so they compete for one set of the L1 cache. Narrower loads would
//! fetch each cache line several times.

// Indexed loops over registers: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::{LINES, PIECE};
use crate::cpu::simd::transpose_words;
use crate::cpu::weight::Weight;
use crate::tensor::{DType, Mat};
use bytemuck::cast;
use half::bf16;
use std::arch::x86_64::*;

/// A bfloat16 matrix with contiguous rows.
pub(super) struct Bfloat16(Mat);

impl Bfloat16 {
    pub fn new(stored: Weight<'_>) -> Option<Self> {
        let Weight::Dense(mat) = stored else {
            return None;
        };
        (mat.dtype == DType::BF16 && mat.cs == 1).then_some(Bfloat16(mat))
    }

    /// Fills `out` from (`row`, `column`) on. `LINES` divides `WIDTH`.
    #[target_feature(enable = "avx512f")]
    pub fn load<const WIDTH: usize>(&self, row: usize, column: usize, out: &mut [[f32; WIDTH]]) {
        assert!(row + out.len() <= self.0.rows && column + WIDTH <= self.0.cols);
        // SAFETY: the rectangle is inside the matrix.
        unsafe { widen(self.0.at(row, column), self.0.rs, out) }
    }

    /// Fills the columns of `out` with the rows from (`row`, `column`) on.
    #[target_feature(enable = "avx512f")]
    pub fn load_transposed(&self, row: usize, column: usize, out: &mut [[f32; LINES]; PIECE]) {
        assert!(row + LINES <= self.0.rows && column + PIECE <= self.0.cols);
        // SAFETY: the rectangle is inside the matrix.
        unsafe { widen_transposed(self.0.at(row, column), self.0.rs, out) }
    }
}

/// # Safety
/// `out.len()` rows of `WIDTH` values, `stride` values apart from `first` on, may be read.
#[target_feature(enable = "avx512f")]
unsafe fn widen<const WIDTH: usize>(first: *const bf16, stride: isize, out: &mut [[f32; WIDTH]]) {
    for i in 0..out.len() {
        let row = first.wrapping_offset(i as isize * stride);
        for j in 0..WIDTH / LINES {
            // SAFETY: guaranteed by the caller.
            let bits = unsafe { _mm256_loadu_si256(row.add(j * LINES).cast()) };
            let values = _mm512_slli_epi32::<16>(_mm512_cvtepu16_epi32(bits));
            out[i].as_chunks_mut::<LINES>().0[j] = cast(values);
        }
    }
}

/// Transposes pairs of values as words.
///
/// # Safety
/// `LINES` rows of `PIECE` values, `stride` values apart from `first` on, may be read.
#[target_feature(enable = "avx512f")]
unsafe fn widen_transposed(first: *const bf16, stride: isize, out: &mut [[f32; LINES]; PIECE]) {
    for start in (0..PIECE).step_by(2 * LINES) {
        let mut words = [_mm512_setzero_si512(); LINES];
        for i in 0..LINES {
            // SAFETY: guaranteed by the caller.
            words[i] =
                unsafe { _mm512_loadu_si512(first.offset(i as isize * stride).add(start).cast()) };
        }

        let words = transpose_words(words);
        for i in 0..LINES {
            out[start + 2 * i] = cast(_mm512_slli_epi32::<16>(words[i]));
            out[start + 2 * i + 1] = cast(_mm512_and_si512(words[i], _mm512_set1_epi32(-1 << 16)));
        }
    }
}
