//! Memory-bound matmuls with few tokens, as in decoding.
//!
//! Each matrix is read once, in place and in its own dtype, for all tokens. Sums accumulate in float32 in an order that
//! depends only on the shapes, not on the thread count.

// Plain loops: iterator adapters and `map` may not be inlined, and would then use the baseline instruction set and
// spill vectors to memory.
#![allow(clippy::needless_range_loop)]

use super::aligned::Aligned;
use super::gemm::{load_line, mask_line};
use super::num::Stored;
use super::prefetch;
use super::simd::{Isa, LANES, Lanes, MAX_WIDTH, Simd, copy_start, on_lanes, with_simd};
use crate::error::Result;
use crate::philox::Dropout;
use crate::tensor::{DType, Mat, MatMut};
use std::ops::Range;

/// Matrix rows processed together.
const ROWS: usize = 4;

/// Calls `$body` with `$E` bound to the Rust type of a `$dtype` that is no wider than float32.
macro_rules! with_narrow {
    ($dtype:expr, $E:ident => $body:expr) => {
        match $dtype {
            DType::BF16 => {
                type $E = half::bf16;
                $body
            }
            DType::F16 => {
                type $E = half::f16;
                $body
            }
            _ => {
                type $E = f32;
                $body
            }
        }
    };
}

/// Whether these kernels support the matrix: contiguous rows, and a dtype no wider than float32.
pub(crate) fn reads(mat: &Mat) -> bool {
    (mat.cs == 1 || mat.cols <= 1) && mat.dtype.is_float() && mat.dtype != DType::F64
}

/// One float32 line per token, zero-padded to a whole vector.
pub(crate) struct Lines {
    data: Aligned<f32>,
    count: usize,
    length: usize,
    stride: usize,
}

impl Lines {
    pub fn new(op: &'static str, count: usize, length: usize) -> Result<Self> {
        let stride = length.next_multiple_of(MAX_WIDTH).max(MAX_WIDTH);
        let data = Aligned::new(op, count.saturating_mul(stride))?;
        Ok(Lines {
            data,
            count,
            length,
            stride,
        })
    }

    /// Allocates the small buffer of one task.
    pub fn piece(count: usize, length: usize) -> Self {
        let stride = length.next_multiple_of(MAX_WIDTH).max(MAX_WIDTH);
        Lines {
            data: Aligned::small(count * stride),
            count,
            length,
            stride,
        }
    }

    /// `scale` times the rows of a matrix, under dropout.
    pub fn of(op: &'static str, mat: &Mat, scale: f64, dropout: Option<&Dropout>) -> Result<Self> {
        let mut lines = Lines::new(op, mat.rows, mat.cols)?;
        for (row, line) in lines.iter_mut().enumerate() {
            load_line(mat, row, 0, scale, line);
            if let Some(dropout) = dropout {
                mask_line(dropout, row, 0, line);
            }
        }
        Ok(lines)
    }

    pub fn line(&self, token: usize) -> &[f32] {
        &self.data[token * self.stride..][..self.length]
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut [f32]> {
        let length = self.length;
        self.data
            .chunks_exact_mut(self.stride)
            .map(move |line| &mut line[..length])
    }

    /// Adds the elements of `mat` from column `start` on; a single row is added to every line.
    pub fn add(&mut self, mat: &Mat, start: usize) {
        let mut buffer = vec![0.0f32; self.length];
        for (row, line) in self.iter_mut().enumerate() {
            load_line(mat, row.min(mat.rows - 1), start, 1.0, &mut buffer);
            line.iter_mut().zip(&buffer).for_each(|(a, b)| *a += b);
        }
    }

    /// Copies the selected lines.
    pub fn select(&self, op: &'static str, chosen: &[usize]) -> Result<Self> {
        let mut lines = Lines::new(op, chosen.len(), self.length)?;
        for (line, &from) in lines.data.chunks_exact_mut(self.stride).zip(chosen) {
            line.copy_from_slice(&self.data[from * self.stride..][..self.stride]);
        }
        Ok(lines)
    }

    /// Adds each line of `part` to the line that `chosen` gives.
    pub fn add_lines(&mut self, chosen: &[usize], part: &Lines) {
        let parts = part.data.chunks_exact(self.stride);
        for (&to, part) in chosen.iter().zip(parts) {
            let line = &mut self.data[to * self.stride..][..self.stride];
            line.iter_mut().zip(part).for_each(|(a, b)| *a += b);
        }
    }

    pub fn scale(&mut self, factor: f32) {
        self.data.iter_mut().for_each(|value| *value *= factor);
    }

    /// Rounds the lines into rows of contiguous elements, from column `start` on.
    pub fn write(&self, to: &MatMut, start: usize) {
        on_lanes!(write_in(self, to, start))
    }

    /// A view that is valid while the lines live.
    pub fn mat(&self) -> Mat {
        let stride = self.stride as isize;
        // SAFETY: `data` has `count` lines of `stride` elements.
        unsafe { Mat::from_raw(self.data.as_ptr(), self.count(), self.length, stride, 1) }
    }

    /// A view that is valid while the lines live and are not otherwise accessed.
    pub fn mat_mut(&mut self) -> MatMut {
        let (count, stride) = (self.count(), self.stride as isize);
        // SAFETY: as in `mat`.
        unsafe { MatMut::from_raw(self.data.as_mut_ptr(), count, self.length, stride, 1) }
    }

    #[inline(always)]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The address of a token's element `start`. The caller must keep reads in bounds.
    #[inline(always)]
    fn at(&self, token: usize, start: usize) -> *const f32 {
        self.data[token * self.stride + start..].as_ptr()
    }
}

/// `out[t][j] = sum over factors (M, X) and over i of M[rows.start + j, i] X[t][i]`.
///
/// Every matrix has these rows and passes [`reads`]; its lines have its columns.
pub(crate) fn dots(factors: &[(Mat, &Lines)], rows: Range<usize>, out: &mut Lines) {
    dots_at(factors, rows, out, 0);
}

/// [`dots`], written to the lines of `out` from position `offset` on.
pub(crate) fn dots_at(
    factors: &[(Mat, &Lines)],
    rows: Range<usize>,
    out: &mut Lines,
    offset: usize,
) {
    with_simd!(Isa::fastest(), simd => dots_in(simd, factors, rows, out, offset));
}

/// `out[t][j] += sum over i of C[t][i] M[i, columns.start + j]`, for one matrix that passes [`reads`].
pub(crate) fn sums(mat: &Mat, coefficients: &Lines, columns: Range<usize>, out: &mut Lines) {
    on_lanes!(sums_in(mat, coefficients, columns.clone(), out))
}

/// `out[i, j] = sum over t of C[t][i] X[t][j]` for these rows of a matrix that passes [`reads`].
pub(crate) fn outer(coefficients: &Lines, lines: &Lines, rows: Range<usize>, out: &MatMut) {
    on_lanes!(outer_in(coefficients, lines, rows.clone(), out))
}

#[inline(always)]
fn dots_in<S: Simd>(
    simd: S,
    factors: &[(Mat, &Lines)],
    rows: Range<usize>,
    out: &mut Lines,
    offset: usize,
) {
    let tokens = out.count();
    for first in rows.clone().step_by(ROWS) {
        let count = ROWS.min(rows.end - first);
        // In a partial block, repeat the first row instead of reading out of bounds.
        let mut group = [first; ROWS];
        for j in 0..count {
            group[j] = first + j;
        }
        let at = offset + first - rows.start;
        let at = at..at + count;
        let mut token = 0;
        while token < tokens {
            // No tile leaves a single token, which could not hide the latency of an FMA.
            token += match tokens - token {
                1 => dot_tile::<S, 1>(simd, factors, group, token, at.clone(), out),
                // Four tokens need 21 registers, which only AVX-512 has.
                4 | 7.. if S::WIDTH == MAX_WIDTH => {
                    dot_tile::<S, 4>(simd, factors, group, token, at.clone(), out)
                }
                2 | 4 => dot_tile::<S, 2>(simd, factors, group, token, at.clone(), out),
                _ => dot_tile::<S, 3>(simd, factors, group, token, at.clone(), out),
            };
        }
    }
}

/// Computes `TOKENS` tokens from `token` on, and returns their number.
#[inline(always)]
fn dot_tile<S: Simd, const TOKENS: usize>(
    simd: S,
    factors: &[(Mat, &Lines)],
    rows: [usize; ROWS],
    token: usize,
    at: Range<usize>,
    out: &mut Lines,
) -> usize {
    let mut totals = [[simd.broadcast(0.0); ROWS]; TOKENS];
    for (mat, lines) in factors {
        if mat.cols == 0 {
            continue;
        }
        let mut tokens = [std::ptr::null(); TOKENS];
        for t in 0..TOKENS {
            tokens[t] = lines.at(token + t, 0);
        }
        with_narrow!(mat.dtype, E => {
            let mut starts = [std::ptr::null(); ROWS];
            for j in 0..ROWS {
                starts[j] = mat.at::<E>(rows[j], 0);
            }
            let ahead = Ahead::of::<S, E>(starts[0], mat.cols, token..token + TOKENS, out.count());
            // SAFETY: the rows are contiguous and `cols` long, and the lines as long, padded to whole vectors.
            unsafe { add_dots(simd, starts, tokens, mat.cols, ahead, &mut totals) }
        });
    }
    for t in 0..TOKENS {
        let sums = simd.sums(totals[t]);
        // A copy of unknown length would call `memcpy`.
        match &mut out.data[(token + t) * out.stride..][at.clone()] {
            line if line.len() == ROWS => line.copy_from_slice(&sums),
            line => copy_start(&sums, line),
        }
    }
    TOKENS
}

/// The memory that a tile prefetches. Rows are too short for the hardware prefetcher to follow several at once.
#[derive(Clone, Copy)]
struct Ahead {
    start: *const u8,
    /// Bytes per vector of the tile's rows.
    step: usize,
}

impl Ahead {
    /// Bytes between the rows that are read and those that are requested, unless the rows are longer.
    const DISTANCE: usize = 4096;

    /// Gives each tile of the rows from `first` on its tokens' share of later rows, assuming that they follow in memory.
    #[inline(always)]
    fn of<S: Simd, E>(first: *const E, length: usize, own: Range<usize>, tokens: usize) -> Self {
        let bytes = ROWS * length * size_of::<E>();
        let share = 1.0 / tokens as f32;
        let offset = bytes.max(Self::DISTANCE) + ((bytes * own.start) as f32 * share) as usize;
        Ahead {
            start: first.cast::<u8>().wrapping_add(offset),
            step: ((ROWS * S::WIDTH * size_of::<E>() * own.len()) as f32 * share) as usize,
        }
    }
}

/// # Safety
/// `rows` point to `length` elements each, `tokens` to as many and zeros up to a whole vector.
#[inline(always)]
unsafe fn add_dots<S: Simd, E: Stored, const TOKENS: usize>(
    simd: S,
    rows: [*const E; ROWS],
    tokens: [*const f32; TOKENS],
    length: usize,
    ahead: Ahead,
    totals: &mut [[S::Register; ROWS]; TOKENS],
) {
    let whole = length - length % S::WIDTH;
    let (mut i, mut later) = (0, ahead.start);
    while i < whole {
        // A tile that has all the tokens advances by this many cache lines.
        for line in 0..ROWS * S::WIDTH * size_of::<E>() / 64 {
            prefetch(later.wrapping_add(line * 64));
        }
        later = later.wrapping_add(ahead.step);
        // SAFETY: a vector from `i` on lies inside each row and each token.
        unsafe {
            let x = load_each(simd, &tokens, i);
            for j in 0..ROWS {
                meet(simd, simd.read(rows[j].add(i)), j, x, totals);
            }
        }
        i += S::WIDTH;
    }
    if whole < length {
        // SAFETY: `length - whole` elements from `whole` on lie inside each row, and the tokens end in zeros.
        unsafe {
            let x = load_each(simd, &tokens, whole);
            let rests = load_rests(simd, &rows, whole, length - whole);
            for j in 0..ROWS {
                meet(simd, rests[j], j, x, totals);
            }
        }
    }
}

/// Multiplies a vector of row `j` by that of every token.
#[inline(always)]
fn meet<S: Simd, const TOKENS: usize>(
    simd: S,
    weights: S::Register,
    j: usize,
    tokens: [S::Register; TOKENS],
    totals: &mut [[S::Register; ROWS]; TOKENS],
) {
    for t in 0..TOKENS {
        totals[t][j] = simd.fma(weights, tokens[t], totals[t][j]);
    }
}

/// A vector of each row, from `i` on.
///
/// # Safety
/// Each row has that many elements.
#[inline(always)]
unsafe fn load_each<S: Simd, E: Stored, const COUNT: usize>(
    simd: S,
    rows: &[*const E; COUNT],
    i: usize,
) -> [S::Register; COUNT] {
    let mut out = [simd.broadcast(0.0); COUNT];
    for j in 0..COUNT {
        // SAFETY: guaranteed by the caller.
        out[j] = unsafe { simd.read(rows[j].add(i)) };
    }
    out
}

/// Loads less than a vector of each row, zero-padded.
///
/// # Safety
/// Each row has `i + count` elements.
#[inline(always)]
unsafe fn load_rests<S: Simd, E: Stored, const COUNT: usize>(
    simd: S,
    rows: &[*const E; COUNT],
    i: usize,
    count: usize,
) -> [S::Register; COUNT] {
    let mut out = [simd.broadcast(0.0); COUNT];
    for j in 0..COUNT {
        // SAFETY: guaranteed by the caller.
        out[j] = unsafe { load_rest(simd, rows[j].add(i), count) };
    }
    out
}

/// Loads a partial vector, zero-padded.
///
/// # Safety
/// `from` points to `count` elements, at most a vector, at any address.
#[inline(always)]
unsafe fn load_rest<S: Simd, E: Stored>(simd: S, from: *const E, count: usize) -> S::Register {
    let mut rest = [E::narrow(0.0f32); MAX_WIDTH];
    // SAFETY: guaranteed by the caller.
    unsafe {
        let bytes = count * size_of::<E>();
        std::ptr::copy_nonoverlapping(from.cast::<u8>(), rest.as_mut_ptr().cast(), bytes);
        simd.read(rest.as_ptr())
    }
}

#[inline(always)]
fn sums_in<L: Lanes>(
    lanes: L,
    mat: &Mat,
    coefficients: &Lines,
    columns: Range<usize>,
    out: &mut Lines,
) {
    if columns.is_empty() {
        return;
    }
    let tokens = out.count();
    with_narrow!(mat.dtype, E => {
        let mut row = 0;
        while row < mat.rows {
            let count = if row + ROWS <= mat.rows { ROWS } else { 1 };
            for token in (0..tokens).step_by(2) {
                let both = token + 1 < tokens;
                // SAFETY: these rows and columns lie inside the matrix, whose rows are contiguous; there are as
                // many coefficients as rows, and the lines of `out` are as long as the columns, padded.
                unsafe {
                    match (count, both) {
                        (1, false) => add_rows::<L, E, 1, 1>(lanes, mat, coefficients, row, &columns, token, out),
                        (1, true) => add_rows::<L, E, 1, 2>(lanes, mat, coefficients, row, &columns, token, out),
                        (_, false) => add_rows::<L, E, ROWS, 1>(lanes, mat, coefficients, row, &columns, token, out),
                        (_, true) => add_rows::<L, E, ROWS, 2>(lanes, mat, coefficients, row, &columns, token, out),
                    }
                }
            }
            row += count;
        }
    });
}

/// Adds `COUNT` rows of the matrix, each times its coefficient, to the lines of `TOKENS` tokens.
///
/// # Safety
/// Rows `row .. row + COUNT` and `columns` lie inside the matrix, whose rows are contiguous; each line of
/// `coefficients` has one for every row, and each line of `out` is as long as the columns, padded to a whole vector.
#[inline(always)]
unsafe fn add_rows<L: Lanes, E: Stored, const COUNT: usize, const TOKENS: usize>(
    lanes: L,
    mat: &Mat,
    coefficients: &Lines,
    row: usize,
    columns: &Range<usize>,
    token: usize,
    out: &mut Lines,
) {
    let length = columns.len();
    let whole = length - length % LANES;
    let mut rows = [std::ptr::null::<E>(); COUNT];
    for i in 0..COUNT {
        rows[i] = mat.at(row + i, columns.start);
    }
    let mut factors = [[lanes.broadcast(0.0); COUNT]; TOKENS];
    for t in 0..TOKENS {
        let values = coefficients.at(token + t, row);
        for i in 0..COUNT {
            // SAFETY: guaranteed by the caller.
            factors[t][i] = lanes.broadcast(unsafe { *values.add(i) });
        }
    }
    let stride = out.stride;
    let line = out.data[token * stride..].as_mut_ptr();
    let mut j = 0;
    while j < whole {
        // A strip of a row is too short for the hardware prefetcher.
        if token == 0 && (j * size_of::<E>()).is_multiple_of(64) {
            for i in 0..COUNT {
                prefetch(
                    rows[i]
                        .wrapping_offset(ROWS as isize * mat.rs + j as isize)
                        .cast(),
                );
            }
        }
        // SAFETY: eight elements from `j` on lie inside each row.
        unsafe {
            add_vectors(
                lanes,
                load_each(lanes, &rows, j),
                &factors,
                line.add(j),
                stride,
            )
        };
        j += LANES;
    }
    if whole < length {
        // SAFETY: `length - whole` elements from `whole` on lie inside each row.
        let rest = unsafe { load_rests(lanes, &rows, whole, length - whole) };
        // SAFETY: lines are padded to a whole vector.
        unsafe { add_vectors(lanes, rest, &factors, line.add(whole), stride) };
    }
}

/// Adds the loaded row vectors, times their factors, to eight elements of each token.
///
/// # Safety
/// For each token t, `to + t * stride` points to eight elements.
#[inline(always)]
unsafe fn add_vectors<L: Lanes, const COUNT: usize, const TOKENS: usize>(
    lanes: L,
    weights: [L::Register; COUNT],
    factors: &[[L::Register; COUNT]; TOKENS],
    to: *mut f32,
    stride: usize,
) {
    for t in 0..TOKENS {
        // SAFETY: guaranteed by the caller.
        unsafe {
            let cell = to.add(t * stride);
            let mut total = lanes.read(cell.cast_const());
            for i in 0..COUNT {
                total = lanes.fma(factors[t][i], weights[i], total);
            }
            lanes.write(cell, total);
        }
    }
}

#[inline(always)]
fn outer_in<L: Lanes>(
    lanes: L,
    coefficients: &Lines,
    lines: &Lines,
    rows: Range<usize>,
    out: &MatMut,
) {
    let columns = out.mat().cols;
    if columns == 0 {
        return;
    }
    let whole = columns - columns % LANES;
    with_narrow!(out.mat().dtype, E => {
        for row in rows {
            let target = out.at::<E>(row, 0);
            for j in (0..whole).step_by(LANES) {
                // SAFETY: eight elements from `j` on lie inside the row, which is contiguous and this task's own.
                unsafe { lanes.write(target.add(j), sum_of_tokens(lanes, coefficients, row, lines, j)) };
            }
            if whole < columns {
                // SAFETY: as above, for the elements that are left.
                unsafe {
                    let rest = sum_of_tokens(lanes, coefficients, row, lines, whole);
                    store_rest(lanes, target.add(whole), rest, columns - whole);
                }
            }
        }
    });
}

/// The sum over tokens of coefficient number `row` times eight values of the line, from `j` on.
///
/// # Safety
/// `j` is a whole number of vectors below the lines' length.
#[inline(always)]
unsafe fn sum_of_tokens<L: Lanes>(
    lanes: L,
    coefficients: &Lines,
    row: usize,
    lines: &Lines,
    j: usize,
) -> L::Register {
    let mut total = lanes.broadcast(0.0);
    for token in 0..lines.count() {
        // SAFETY: guaranteed by the caller; lines are padded to a whole vector.
        let (factor, x) = unsafe { (*coefficients.at(token, row), lanes.read(lines.at(token, j))) };
        total = lanes.fma(lanes.broadcast(factor), x, total);
    }
    total
}

#[inline(always)]
fn write_in<L: Lanes>(lanes: L, lines: &Lines, to: &MatMut, start: usize) {
    let whole = lines.length - lines.length % LANES;
    with_narrow!(to.mat().dtype, E => {
        for row in 0..lines.count() {
            let source = lines.at(row, 0);
            let target = to.at::<E>(row, start);
            for j in (0..whole).step_by(LANES) {
                // SAFETY: eight elements from `j` on lie inside the line and the row, which this task alone writes.
                unsafe { lanes.write(target.add(j), lanes.read(source.add(j))) };
            }
            let rest = lines.length - whole;
            if rest > 0 {
                // SAFETY: as above; lines are padded to a whole vector.
                unsafe { store_rest(lanes, target.add(whole), lanes.read(source.add(whole)), rest) };
            }
        }
    });
}

/// Stores a partial vector.
///
/// # Safety
/// `to` points to `count` elements, at most eight, that this thread may write.
#[inline(always)]
unsafe fn store_rest<L: Lanes, E: Stored>(lanes: L, to: *mut E, value: L::Register, count: usize) {
    let mut rest = [E::narrow(0.0f32); LANES];
    // SAFETY: guaranteed by the caller.
    unsafe {
        lanes.write(rest.as_mut_ptr(), value);
        std::ptr::copy_nonoverlapping(rest.as_ptr(), to, count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::simd::Portable;
    use half::{bf16, f16};

    fn values<E: Stored>(count: usize, seed: usize) -> Vec<E> {
        (0..count)
            .map(|i| E::narrow((((i + seed) * 7919 % 251) as f32 - 125.0) / 64.0))
            .collect()
    }

    fn lines(count: usize, length: usize, seed: usize) -> Lines {
        let mut lines = Lines::piece(count, length);
        for (i, line) in lines.iter_mut().enumerate() {
            line.copy_from_slice(&values(length, seed + i));
        }
        lines
    }

    /// The concatenated results of every kernel for an [n, k] matrix and this many tokens.
    fn products<L: Lanes, E: Stored>(lanes: L, tokens: usize, n: usize, k: usize) -> Vec<f32> {
        let matrix = values::<E>(n * k, 1);
        // SAFETY: the vectors outlive the views, and `written` is not touched while its view is used.
        let mat = unsafe { Mat::from_raw(matrix.as_ptr(), n, k, k as isize, 1) };
        let (x, dy) = (lines(tokens, k, 2), lines(tokens, n, 3));
        let mut y = Lines::piece(tokens, n);
        dots_in(lanes, &[(mat, &x), (mat, &x)], 0..n, &mut y, 0);
        let mut dx = lines(tokens, k, 4);
        sums_in(lanes, &mat, &dy, 0..k, &mut dx);
        let mut written = vec![E::narrow(f32::NAN); n * k + tokens * n];
        // SAFETY: as above.
        let (outer, rows) = unsafe {
            let at = written.as_mut_ptr();
            (
                MatMut::from_raw(at, n, k, k as isize, 1),
                MatMut::from_raw(at.add(n * k), tokens, n, n as isize, 1),
            )
        };
        outer_in(lanes, &dy, &x, 0..n, &outer);
        write_in(lanes, &y, &rows, 0);
        let written = written.into_iter().map(E::widen);
        let lines = y.iter_mut().chain(dx.iter_mut()).flatten().map(|v| *v);
        lines.chain(written).collect()
    }

    fn agree<E: Stored>(tolerance: f32) {
        for (tokens, n, k) in [(1, 1, 1), (1, 9, 70), (2, 4, 8), (3, 7, 33), (16, 21, 40)] {
            let plain = products::<_, E>(Portable, tokens, n, k);
            let weight = |i: usize, j: usize| values::<E>(1, 1 + i * k + j)[0].widen::<f32>();
            let first: f32 = (0..k)
                .map(|j| 2.0 * weight(0, j) * values::<f32>(k, 2)[j])
                .sum();
            assert!(
                (plain[0] - first).abs() <= 1e-4 * k as f32,
                "{} {first}",
                plain[0]
            );
            #[cfg(target_arch = "x86_64")]
            let lanes = crate::cpu::simd::Avx2::new();
            #[cfg(target_arch = "aarch64")]
            let lanes = crate::cpu::simd::Neon::new();
            #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
            if let Some(lanes) = lanes {
                let fast = products::<_, E>(lanes, tokens, n, k);
                for (a, b) in fast.iter().zip(&plain) {
                    assert!((a - b).abs() <= tolerance * (1.0 + b.abs()), "{a} {b}");
                }
            }
        }
    }

    #[test]
    fn instruction_sets_agree() {
        agree::<f32>(1e-5);
        agree::<bf16>(1e-2);
        agree::<f16>(2e-3);
    }
}
