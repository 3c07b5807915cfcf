//! Packing: reads an operand in any supported format and quantizes it into the microkernel's layout.

use super::balance::Balanced;
#[cfg(target_arch = "x86_64")]
use super::pieces::Pieces;
use super::{Kernel, LINES, NC, PIECE, chunks};
use crate::cpu::num::Stored;
use crate::cpu::prefetcher::Prefetcher;
use crate::cpu::simd::{LANES, Lanes, on_lanes};
use crate::cpu::vectorized;
use crate::cpu::weight::Weight;
use crate::tensor::DType;
use half::bf16;
use pulp::Simd;
use std::mem::MaybeUninit;
use std::ops::Range;

/// Block maxima for which squares neither overflow nor underflow in float32.
pub(super) const ORDINARY: Range<f32> = 1e-15..1e15;
/// Larger values could overflow when an integer sum is multiplied by their scale.
pub(super) const TOO_LARGE: f32 = (1u128 << 100) as f32;

/// One block of each of `LINES` lines.
#[derive(Clone, Copy)]
#[repr(C, align(64))]
pub(super) struct Packed<const WORDS: usize> {
    /// Two int16 or four int8 values of each line, the first one in the lowest bits.
    pub words: [[i32; LINES]; WORDS],
    /// The value of one integer step in each line.
    pub scales: [f32; LINES],
    /// For x in int8, the word at which the sums of each line start.
    pub starts: [i32; LINES],
}

/// Which operand of the matmul a block belongs to.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Input,
    Weight,
}

/// Float32 values on their way into a [`Packed`]. At most half of a 32 KiB L1 cache is used for them.
#[repr(C, align(64))]
pub(super) struct Stage([f32; 4 * LINES * PIECE]);

impl Stage {
    pub fn new() -> Self {
        Stage([0.0; _])
    }
}

/// A matrix `[depth, lines]`, with the direction in which its memory is read fastest.
pub(super) struct Source<'a> {
    kernel: Kernel,
    side: Side,
    /// The matrix as it is stored: its rows are contiguous if any direction is.
    stored: Weight<'a>,
    rows_are_lines: bool,
    #[cfg(target_arch = "x86_64")]
    pieces: Option<Pieces<'a>>,
    balanced: Option<&'a Balanced>,
}

/// A rectangle of a [`Source`], and its blocks as `out[block][strip]`.
struct Target<'a, const WORDS: usize> {
    depth: Range<usize>,
    lines: Range<usize>,
    strips: usize,
    out: &'a mut [MaybeUninit<Packed<WORDS>>],
    exact_sums: &'a mut [[f32; NC]],
    /// Advances with each strip of lines that are stored as columns.
    next: &'a mut Prefetcher,
    /// Whether all values so far could be quantized.
    ok: bool,
}

impl<const WORDS: usize> Target<'_, WORDS> {
    /// Up to `count` lines from the start of a strip on.
    #[inline(always)]
    fn lines_from(&self, strip: usize, count: usize) -> Range<usize> {
        let first = self.lines.start + strip * LINES;
        self.lines.end.min(first)..self.lines.end.min(first + count)
    }
}

impl<'a> Source<'a> {
    pub fn new(
        kernel: Kernel,
        side: Side,
        matrix: Weight<'a>,
        balanced: Option<&'a Balanced>,
    ) -> Self {
        let rows_are_lines = matrix.is_column_major();
        let stored = if rows_are_lines { matrix.t() } else { matrix };
        Source {
            kernel,
            side,
            stored,
            #[cfg(target_arch = "x86_64")]
            pieces: Pieces::new(stored),
            rows_are_lines,
            balanced,
        }
    }

    pub fn exact_rows(&self) -> &[usize] {
        self.balanced.map_or(&[], |balanced| &balanced.exact_rows)
    }

    pub fn rows_are_lines(&self) -> bool {
        self.rows_are_lines
    }

    pub fn block_depth(&self) -> usize {
        self.kernel.depth()
    }

    pub fn blocks(&self, depth: usize) -> usize {
        depth.div_ceil(self.kernel.depth())
    }

    /// Initializes `out[block][strip]` from a rectangle, padded with zeros. Returns whether all values could be quantized.
    ///
    /// For the weight, it also adds the exact rows of x times the rectangle to `exact_sums`.
    pub fn pack<const WORDS: usize>(
        &self,
        depth: Range<usize>,
        lines: Range<usize>,
        stage: &mut Stage,
        out: &mut [MaybeUninit<Packed<WORDS>>],
        exact_sums: &mut [[f32; NC]],
        next: &mut Prefetcher,
    ) -> bool {
        let blocks = self.blocks(depth.len());
        assert!(out.len().is_multiple_of(blocks));
        let mut target = Target {
            depth,
            lines,
            strips: out.len() / blocks,
            out,
            exact_sums,
            next,
            ok: true,
        };
        self.fill(&mut stage.0, &mut target);
        target.ok
    }

    fn fill<const WORDS: usize>(&self, stage: &mut [f32], target: &mut Target<'_, WORDS>) {
        #[inline(always)]
        fn fill<L: Lanes, const WORDS: usize>(
            lanes: L,
            source: &Source<'_>,
            stage: &mut [f32],
            target: &mut Target<'_, WORDS>,
        ) {
            if source.rows_are_lines {
                source.pack_rows(lanes, stage, target);
            } else if source.kernel.depth() == PIECE {
                source.pack_columns(lanes, stage.as_chunks_mut::<{ 4 * LINES }>().0, target);
            } else {
                source.pack_columns(lanes, stage.as_chunks_mut::<{ 2 * LINES }>().0, target);
            }
        }
        on_lanes!(fill(self, stage, target))
    }

    /// Packs lines that are stored as rows, which have to be transposed.
    #[inline(always)]
    fn pack_rows<L: Lanes, const WORDS: usize>(
        &self,
        lanes: L,
        stage: &mut [f32],
        target: &mut Target<'_, WORDS>,
    ) {
        let (rows, stage) = stage.split_at_mut(LINES * PIECE);
        let (rows, stage) = (rows.as_chunks_mut().0, stage.as_chunks_mut::<LINES>().0);
        for strip in 0..target.strips {
            let lines = target.lines_from(strip, LINES);
            for (i, depth) in chunks(target.depth.clone(), self.kernel.depth()).enumerate() {
                let block = &mut stage[..depth.len().next_multiple_of(PIECE)];
                for (depth, piece) in chunks(depth, PIECE).zip(block.as_chunks_mut().0) {
                    self.load_transposed(lanes, lines.clone(), depth, rows, piece);
                }
                self.quantize(block, 0, [i, strip], target);
            }
        }
    }

    /// Converts stored rows to the columns of `piece`. Unless they can be transposed where they are, they pass through `rows`.
    #[inline(always)]
    fn load_transposed<L: Lanes>(
        &self,
        lanes: L,
        lines: Range<usize>,
        depth: Range<usize>,
        rows: &mut [[f32; PIECE]],
        piece: &mut [[f32; LINES]; PIECE],
    ) {
        #[cfg(target_arch = "x86_64")]
        if (lines.len(), depth.len()) == (LINES, PIECE)
            && let Some(pieces) = &self.pieces
        {
            return pieces.load_transposed(lines.start, depth.start, piece);
        }
        if let Weight::Dense(mat) = self.stored
            && (mat.cs, lines.len(), depth.len()) == (1, LINES, PIECE)
        {
            assert!(lines.end <= mat.rows && depth.end <= mat.cols);
            let (first, stride, _) = self.stored.memory(lines.start, depth.clone());
            // SAFETY: the rows are contiguous, have this dtype, and are inside the matrix (asserted above).
            match mat.dtype {
                DType::F32 => {
                    return unsafe { transpose::<L, f32>(lanes, first.cast(), stride, piece) };
                }
                DType::BF16 => {
                    return unsafe { transpose::<L, bf16>(lanes, first.cast(), stride, piece) };
                }
                _ => {}
            }
        }
        let rows = &mut rows[..LINES];
        self.stored.load_tile(lanes, lines, depth, rows);
        let stride = size_of::<[f32; PIECE]>() as isize;
        // SAFETY: `rows` has `LINES` rows.
        unsafe { transpose::<L, f32>(lanes, rows.as_ptr().cast(), stride, piece) };
    }

    /// Packs lines that are stored as columns, as many at a time as `stage` has.
    #[inline(always)]
    fn pack_columns<L: Lanes, const COLUMNS: usize, const WORDS: usize>(
        &self,
        lanes: L,
        stage: &mut [[f32; COLUMNS]],
        target: &mut Target<'_, WORDS>,
    ) {
        for (i, depth) in chunks(target.depth.clone(), self.kernel.depth()).enumerate() {
            let block = &mut stage[..depth.len().next_multiple_of(PIECE)];
            for strip in 0..target.strips {
                let first = strip * LINES % COLUMNS;
                if first == 0 {
                    self.load(
                        lanes,
                        depth.clone(),
                        target.lines_from(strip, COLUMNS),
                        block,
                    );
                }
                target.next.advance();
                self.quantize(block, first, [i, strip], target);
            }
        }
    }

    #[inline(always)]
    fn load<L: Lanes, const COLUMNS: usize>(
        &self,
        lanes: L,
        depth: Range<usize>,
        lines: Range<usize>,
        block: &mut [[f32; COLUMNS]],
    ) {
        #[cfg(target_arch = "x86_64")]
        if (depth.len(), lines.len()) == (block.len(), COLUMNS)
            && let Some(pieces) = &self.pieces
        {
            return pieces.load(depth.start, lines.start, block);
        }
        self.stored.load_tile(lanes, depth, lines, block);
    }

    /// Initializes `out[index][strip]` from the columns `first..first + LINES` of `block`.
    #[inline(always)]
    fn quantize<const COLUMNS: usize, const WORDS: usize>(
        &self,
        block: &mut [[f32; COLUMNS]],
        first: usize,
        [index, strip]: [usize; 2],
        target: &mut Target<'_, WORDS>,
    ) {
        let start = target.depth.start + index * self.kernel.depth();
        if let Some(balanced) = self.balanced {
            balanced.multiply((block, first), start, (target.exact_sums, strip));
        }

        let factors = self.balanced.map(|balanced| match self.side {
            Side::Input => &balanced.input_factors[start..],
            Side::Weight => &balanced.weight_factors[start..],
        });
        let out = &mut target.out[index * target.strips + strip];
        target.ok &= self.kernel.quantize(block, first, factors, self.side, out);
    }

    /// The stored rows and columns of a rectangle.
    fn stored(&self, depth: Range<usize>, lines: Range<usize>) -> [Range<usize>; 2] {
        match self.rows_are_lines {
            true => [lines, depth],
            false => [depth, lines],
        }
    }

    /// Prefetches the memory of a later [`Source::pack`] over `steps` calls of [`Prefetcher::advance`].
    pub fn prefetcher(&self, depth: Range<usize>, lines: Range<usize>, steps: usize) -> Prefetcher {
        let [rows, columns] = self.stored(depth, lines);
        Prefetcher::new(&self.stored, rows, columns, steps)
    }

    /// Hashes the bytes of a rectangle of a dense matrix whose stored rows are contiguous.
    pub fn checksum(&self, depth: Range<usize>, lines: Range<usize>) -> Checksum {
        let [rows, columns] = self.stored(depth, lines);
        assert!(matches!(self.stored, Weight::Dense(mat)
            if mat.cs == 1 && rows.end <= mat.rows && columns.end <= mat.cols));
        let (first, stride, length) = self.stored.memory(rows.start, columns);
        vectorized(
            #[inline(always)]
            || {
                let mut checksum = Checksum([1; _]);
                for row in 0..rows.len() as isize {
                    // SAFETY: these bytes are inside the matrix (asserted above).
                    checksum.add(unsafe {
                        std::slice::from_raw_parts(first.offset(row * stride), length)
                    });
                }
                checksum
            },
        )
    }
}

/// Independent 32-bit hashes of interleaved words. Each step is a bijection, so a change of one word always shows.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Checksum([u32; 32]);

impl Checksum {
    #[inline(always)]
    fn add(&mut self, bytes: &[u8]) {
        let (chunks, rest) = bytes.as_chunks();
        for chunk in chunks {
            self.add_chunk(chunk);
        }
        if !rest.is_empty() {
            let mut padded = [0; _];
            padded[..rest.len()].copy_from_slice(rest);
            self.add_chunk(&padded);
        }
    }

    #[inline(always)]
    fn add_chunk(&mut self, chunk: &[u8; size_of::<Self>()]) {
        let words: [u32; 32] = bytemuck::pod_read_unaligned(chunk);
        for (hash, word) in self.0.iter_mut().zip(words) {
            *hash = (*hash ^ word).wrapping_mul(0x9E37_79B1).rotate_left(15);
        }
    }
}

/// Transposes `LINES` rows of `PIECE` float32 or bfloat16 values. A pair of the latter is moved as one lane.
///
/// # Safety
/// `from` points to these rows, which are `stride` bytes apart.
#[inline(always)]
unsafe fn transpose<L: Lanes, E: Stored>(
    lanes: L,
    from: *const E,
    stride: isize,
    to: &mut [[f32; LINES]; PIECE],
) {
    let per_lane = size_of::<f32>() / size_of::<E>();
    for line in (0..LINES).step_by(LANES) {
        for k in (0..PIECE).step_by(4 * per_lane) {
            // SAFETY: `LANES` rows from `line` on, and four lanes from `k` on, are inside `from`; likewise for `to`.
            unsafe {
                let corner = from.byte_offset(line as isize * stride).add(k);
                for (i, column) in lanes
                    .load_columns(corner.cast(), stride)
                    .into_iter()
                    .enumerate()
                {
                    let rows = &mut to[k + i * per_lane..];
                    if E::DTYPE == DType::BF16 {
                        let [first, second] = lanes.split_bfloat16(column);
                        lanes.write(rows[0].as_mut_ptr().add(line), first);
                        lanes.write(rows[1].as_mut_ptr().add(line), second);
                    } else {
                        lanes.write(rows[0].as_mut_ptr().add(line), column);
                    }
                }
            }
        }
    }
}

#[inline(always)]
pub(super) fn shift_left<S: Simd>(simd: S, bits: S::u32s, count: u32) -> S::u32s {
    simd.wrapping_dyn_shl_u32s(bits, simd.splat_u32s(count))
}

/// # Safety
/// A whole vector may be written at `to`.
#[inline(always)]
pub(super) unsafe fn store<T, Vector>(to: *mut T, vector: Vector) {
    // SAFETY: guaranteed by the caller.
    unsafe { to.cast::<Vector>().write_unaligned(vector) }
}
