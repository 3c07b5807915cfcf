//! Reads rows and columns of a matrix into the compute type, and applies dropout to them.

use crate::cpu::convert::{typed_mut, widen_slice};
use crate::cpu::num::{Real, Stored};
use crate::cpu::simd::{LANES, Lanes, on_lanes};
use crate::philox::{DRAWS, Dropout};
use crate::tensor::{DType, Loose, Mat};
use crate::with_float;
use std::ops::Range;

/// `out[j] = scale * mat[row, start + j]`.
#[inline(always)]
pub(crate) fn load_line<T: Real>(mat: &Mat, row: usize, start: usize, scale: f64, out: &mut [T]) {
    if out.is_empty() {
        return;
    }
    with_float!(mat.dtype, E => {
        debug_assert!(start + out.len() <= mat.cols);
        if mat.cs == 1 {
            // SAFETY: `out.len()` elements from (row, start) on lie inside the row.
            widen_slice(unsafe { mat.run::<E>(row, start, out.len()) }, out);
        } else {
            let first = mat.at::<E>(row, start);
            for (j, value) in out.iter_mut().enumerate() {
                // SAFETY: (row, start + j) lies inside the matrix.
                *value = unsafe { first.wrapping_offset(j as isize * mat.cs).read_unaligned() }.widen();
            }
        }
    });
    if scale != 1.0 {
        let scale = T::from_f64(scale);
        out.iter_mut().for_each(|value| *value = *value * scale);
    }
}

/// Prefetches part of a row. The hardware prefetcher follows long rows, but not the jumps between them.
#[inline(always)]
#[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
pub(super) fn prefetch(mat: &Mat, row: usize, columns: Range<usize>) {
    #[cfg(target_arch = "x86_64")]
    if mat.cs == 1 && row < mat.rows {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        with_float!(mat.dtype, E => {
            for column in columns.step_by(64 / size_of::<E>()) {
                // SAFETY: a prefetch may name any address.
                unsafe { _mm_prefetch::<_MM_HINT_T0>(mat.at::<E>(row, column).cast()) };
            }
        });
    }
}

/// `dst[i * ld + j] = scale * mat[rows.start + i, columns.start + j]`, reading along the rows.
#[inline(always)]
pub(super) fn load_rows<T: Real>(
    mat: &Mat,
    rows: Range<usize>,
    columns: Range<usize>,
    scale: f64,
    dst: &mut [T],
    ld: usize,
) {
    let width = columns.len();
    if mat.cs != 1 {
        for (i, row) in rows.enumerate() {
            load_line(mat, row, columns.start, scale, &mut dst[i * ld..][..width]);
        }
        return;
    }
    let factor = T::from_f64(scale);
    with_float!(mat.dtype, E => {
        for (row, out) in rows.zip(dst.chunks_mut(ld)) {
            let out = &mut out[..width];
            // SAFETY: columns.start .. columns.end lie inside the row, whose elements are contiguous.
            let source = unsafe { mat.run::<E>(row, columns.start, width) };
            widen_slice(source, out);
            if scale != 1.0 {
                out.iter_mut().for_each(|value| *value = *value * factor);
            }
        }
    });
}

/// `dst[i * ld + j] = scale * mat[rows.start + i, columns.start + j]`, reading down the columns, for a
/// matrix whose columns are contiguous.
#[inline(always)]
pub(super) fn load_transposed<T: Real>(
    mat: &Mat,
    rows: Range<usize>,
    columns: Range<usize>,
    scale: f64,
    dst: &mut [T],
    ld: usize,
) {
    let is_whole = rows.len().is_multiple_of(4) && columns.len().is_multiple_of(LANES);
    if is_whole
        && mat.dtype == DType::F32
        && let Some(dst) = typed_mut::<T, f32>(dst)
    {
        let part = mat.row_range(rows).columns(columns.start, columns.len());
        return transpose_float32(&part, scale as f32, dst, ld);
    }
    with_float!(mat.dtype, E => {
        for (group, first) in columns.clone().step_by(LINES).enumerate() {
            let count = LINES.min(columns.end - first);
            for start in rows.clone().step_by(CHUNK) {
                let length = CHUNK.min(rows.end - start);
                let dst = &mut dst[(start - rows.start) * ld + group * LINES..];
                // SAFETY: each column's elements start .. start + length lie inside the matrix and are
                // contiguous, since its row stride is 1 (checked by the caller's choice of this path).
                let column = |j: usize| unsafe { mat.run::<E>(start, first + j, length) };
                transpose_into::<E, T>(count, column, T::from_f64(scale), scale != 1.0, dst, ld);
            }
        }
    });
}

/// [`load_transposed`] for a whole float32 matrix of 4 x [`LANES`] pieces. With a scale of 1, it keeps every bit.
fn transpose_float32(mat: &Mat, scale: f32, dst: &mut [f32], ld: usize) {
    #[inline(always)]
    fn transpose<L: Lanes>(lanes: L, mat: &Mat, scale: f32, dst: &mut [f32], ld: usize) {
        let stride = mat.cs * size_of::<f32>() as isize;
        for column in (0..mat.cols).step_by(LANES) {
            for row in (0..mat.rows).step_by(4) {
                // SAFETY: the piece lies inside the matrix, whose columns are contiguous.
                let piece = unsafe { lanes.load_columns(mat.at(row, column), stride) };
                for (i, mut line) in piece.into_iter().enumerate() {
                    if scale != 1.0 {
                        line = lanes.mul(line, lanes.broadcast(scale));
                    }
                    let out = &mut dst[(row + i) * ld + column..][..LANES];
                    // SAFETY: the slice has a whole vector.
                    unsafe { lanes.write(out.as_mut_ptr(), line) };
                }
            }
        }
    }
    on_lanes!(transpose(mat, scale, dst, ld))
}

/// Columns that are interleaved at once.
pub(super) const LINES: usize = 8;
/// Elements of a column that are converted at once.
const CHUNK: usize = 64;

/// `dst[i * ld + j] = factor * column(j)[i]` for up to eight columns of up to `CHUNK` elements.
#[inline(always)]
fn transpose_into<'a, E: Stored, T: Real>(
    count: usize,
    column: impl Fn(usize) -> &'a [Loose<E>],
    factor: T,
    scaled: bool,
    dst: &mut [T],
    ld: usize,
) {
    let mut lines = [[T::default(); CHUNK]; LINES];
    let mut length = 0;
    for (j, line) in lines.iter_mut().enumerate().take(count) {
        let source = column(j);
        length = source.len();
        widen_slice(source, &mut line[..length]);
        if scaled {
            line[..length]
                .iter_mut()
                .for_each(|value| *value = *value * factor);
        }
    }
    for i in 0..length.min(CHUNK) {
        let out = &mut dst[i * ld..][..count];
        if let Ok(out) = <&mut [T; LINES]>::try_from(&mut *out) {
            for j in 0..LINES {
                out[j] = lines[j][i];
            }
        } else {
            for (value, line) in out.iter_mut().zip(&lines) {
                *value = line[i];
            }
        }
    }
}

/// Groups of columns whose bits are drawn at once.
const GROUPS: usize = 32;

/// Multiplies a piece of a row by its dropout factors.
#[inline(always)]
pub(crate) fn mask_line<T: Real>(dropout: &Dropout, row: usize, start: usize, line: &mut [T]) {
    let scale = T::from_f64(dropout.scale);
    let (mut keep, mut masks) = ([0; GROUPS], [[0; DRAWS]; GROUPS]);
    let mut done = 0;
    while done < line.len() {
        let (group, skip) = ((start + done) / DRAWS, (start + done) % DRAWS);
        let count = (GROUPS * DRAWS - skip).min(line.len() - done);
        let keep = &mut keep[..(skip + count).div_ceil(DRAWS)];
        dropout.keep(row, group as u32, keep);
        for (masks, bits) in masks.iter_mut().zip(keep) {
            *masks = MASKS[*bits as usize % MASKS.len()];
        }
        // One long loop: the compiler does not vectorize short ones.
        let masks = &masks.as_flattened()[skip..];
        for (value, mask) in line[done..done + count].iter_mut().zip(masks) {
            *value = value.masked(*mask) * scale;
        }
        done += count;
    }
}

/// Expands eight bits to eight words, all ones where the bit is set.
static MASKS: [[u32; DRAWS]; 256] = {
    let mut masks = [[0; DRAWS]; 256];
    let mut i = 0;
    while i < 256 * DRAWS {
        if (i / DRAWS) >> (i % DRAWS) & 1 == 1 {
            masks[i / DRAWS][i % DRAWS] = u32::MAX;
        }
        i += 1;
    }
    masks
};
