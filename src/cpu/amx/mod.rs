//! The bfloat16 GEMM for frozen weights on Intel's matrix units (AMX).
//!
//! It computes what torch's matmul does: products of bfloat16 values, summed in float32, with subnormal numbers taken as zero.
//! But it packs the weight in the cache, where it also decodes a quantized one, and adds the bias and the adapters
//! before the result is rounded. An element's sum has one order, whatever the other rows and the number of threads.
//!
//! There is no int8 version: for a few hundred tokens, quantizing a weight takes longer than multiplying by it here.
//! Nor is a dense weight prefetched, which delays the loads of the tiles by as much as it saves.

mod pack;
pub(super) mod tiles;

use super::aligned::Aligned;
use super::features::features;
use super::gemm::{GRAIN, Out, Plain, Shared, Tiles};
use super::prefetcher::Prefetcher;
use super::segments::chunks;
use super::weight::{Matmul, Weight};
use super::{arch, room};
use crate::error::Result;
use crate::host::{parallel_queue, threads};
use crate::tensor::{Mat, MatMut};
use pack::{Block, Stage, Strip};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::OnceLock;
use tiles::{Registers, SIDE, Sums};

/// The depth and the most columns of the part of the weight that is multiplied at once. A strip stays in the L1 cache.
const BLOCK: usize = 512;
const STEPS: usize = BLOCK / SIDE;
/// Most rows of x that are multiplied at once. Their sums stay in the L2 cache.
const MC: usize = 704;
/// The most memory for x that is kept for the next call.
const KEPT_BYTES: usize = 12 << 20;

/// Proof that this process can use AMX, and AVX-512 with its bfloat16 conversions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Amx(());

impl Amx {
    /// Returns the kernel if it can run and passes its self-test. It has been tested only on Linux.
    pub fn get() -> Option<Amx> {
        static KERNEL: OnceLock<Option<Amx>> = OnceLock::new();
        *KERNEL.get_or_init(|| {
            let runs = cfg!(target_os = "linux") && features().amx && features().avx512_bf16;
            runs.then_some(Amx(())).filter(|amx| amx.passes_self_test())
        })
    }

    /// Computes `matmul` with x and the weight rounded to bfloat16. No operand is float64, and x has at least one column.
    pub fn gemm(self, matmul: &Matmul<'_>) -> Result<()> {
        let (m, n) = (matmul.x.rows, matmul.out.mat().cols);
        if m == 0 || n == 0 {
            return Ok(());
        }
        let height = m.div_ceil(m.div_ceil(MC)).next_multiple_of(SIDE);
        let tasks = n.div_ceil(BLOCK).next_multiple_of(threads());
        let width = n.div_ceil(tasks).next_multiple_of(SIDE);
        let grain = (16 * GRAIN).div_ceil(height * width * matmul.x.cols);

        let (mut input, strips) = (INPUT.take(), height / SIDE * matmul.x.cols.div_ceil(BLOCK));
        if input.len() < strips {
            input = room(matmul.op, strips)?;
            input.resize(strips, Strip::zeroed());
        }

        for rows in chunks(0..m, height) {
            let problem = Problem::new(self, matmul.rows(rows), &mut input)?;
            parallel_queue(matmul.op, n.div_ceil(width), grain, 1, &|tasks| {
                WORKSPACE.with_borrow_mut(|workspace| {
                    for columns in chunks(tasks.start * width..n.min(tasks.end * width), width) {
                        problem.multiply(columns.clone(), workspace);
                        problem.store(columns, &mut workspace.sums);
                    }
                });
            })?;
        }

        if size_of_val(&input[..]) <= KEPT_BYTES {
            INPUT.set(input);
        }
        Ok(())
    }

    /// Squares a matrix of small integers, whose sums are exact.
    fn passes_self_test(self) -> bool {
        let value = |i: usize, j: usize| ((i * i + 3 * j + i * j) % 17) as f32 - 8.0;
        let cells = || (0..SIDE).flat_map(|i| (0..SIDE).map(move |j| (i, j)));
        let matrix: Vec<_> = cells().map(|(i, j)| value(i, j)).collect();
        let mut square = vec![f32::NAN; matrix.len()];

        // SAFETY: both vectors have `SIDE x SIDE` values, and are not otherwise used during the call.
        let matmul = unsafe {
            let x = Mat::from_raw(matrix.as_ptr(), SIDE, SIDE, SIDE as isize, 1);
            let out = MatMut::from_raw(square.as_mut_ptr(), SIDE, SIDE, SIDE as isize, 1);
            Matmul::new("self-test", x, Weight::Dense(x), out)
        };
        let expected =
            cells().map(|(i, j)| (0..SIDE).map(|k| value(i, k) * value(k, j)).sum::<f32>());
        self.gemm(&matmul).is_ok() && expected.eq(square)
    }
}

/// A thread's buffers, of 2 MB. They outlive a call, because new pages would take longer than a small GEMM.
struct Workspace {
    stage: Box<Stage>,
    weight: Vec<Strip>,
    /// Indexed by `[strip of columns][strip of rows]`.
    sums: Vec<Sums>,
}

thread_local! {
    /// The memory for x, of the thread that calls.
    static INPUT: Cell<Vec<Strip>> = const { Cell::new(Vec::new()) };
    static WORKSPACE: RefCell<Workspace> = RefCell::new(Workspace {
        stage: Box::new(bytemuck::Zeroable::zeroed()),
        weight: vec![Strip::zeroed(); STEPS],
        sums: vec![Sums([[0.0; _]; _]); STEPS * MC / SIDE],
    });
}

/// A GEMM with at most `MC` rows.
struct Problem<'a> {
    amx: Amx,
    matmul: Matmul<'a>,
    /// Indexed by `[block of the depth][strip of rows]`.
    x: &'a [Strip],
    row_strips: usize,
}

impl<'a> Problem<'a> {
    fn new(amx: Amx, matmul: Matmul<'a>, memory: &'a mut [Strip]) -> Result<Self> {
        let Mat {
            rows: m, cols: k, ..
        } = matmul.x;
        let (row_strips, blocks) = (m.div_ceil(SIDE), k.div_ceil(BLOCK));
        let x = &mut memory[..blocks * row_strips];

        let target = Shared(x.as_mut_ptr());
        parallel_queue(matmul.op, row_strips * blocks, 8, 1, &|tasks| {
            let stage = &mut bytemuck::Zeroable::zeroed();
            for (strip, block) in tasks.map(|task| (task / blocks, task % blocks)) {
                let rows = strip * SIDE..m.min((strip + 1) * SIDE);
                let depth = block * BLOCK..k.min((block + 1) * BLOCK);
                // SAFETY: the strip is inside `x` and belongs to one task, and `amx` vouches for the instructions.
                unsafe {
                    let out = &mut *target.get().add(block * row_strips + strip);
                    Block::new(Weight::Dense(matmul.x), rows, depth).copy(stage, out);
                }
            }
        })?;

        Ok(Problem {
            amx,
            matmul,
            x,
            row_strips,
        })
    }

    /// Computes the sums of up to `BLOCK` columns.
    fn multiply(&self, columns: Range<usize>, workspace: &mut Workspace) {
        let Workspace {
            stage,
            weight: packed,
            sums,
        } = workspace;
        let weight = self.matmul.weight;
        let mut registers = Registers::configure(self.amx);

        for (depth, x) in chunks(0..self.matmul.x.cols, BLOCK).zip(self.x.chunks(self.row_strips)) {
            if !weight.is_column_major() {
                // SAFETY: `self.amx` vouches for the instructions.
                unsafe {
                    Block::new(weight, depth.clone(), columns.clone()).interleave(stage, packed)
                };
            }

            let steps = depth.len().div_ceil(SIDE);
            for (index, own) in chunks(columns.clone(), SIDE).enumerate() {
                let strip = if weight.is_column_major() {
                    // SAFETY: as above.
                    unsafe {
                        Block::new(weight.t(), own, depth.clone()).transpose(stage, &mut packed[0])
                    };
                    &packed[0]
                } else {
                    &packed[index]
                };

                for (x, sums) in x.iter().zip(&mut sums[index * self.row_strips..]) {
                    registers.multiply(&x.squares[..steps], &strip.squares, sums, depth.start > 0);
                }
            }
        }
    }

    /// Adds the low-rank term and the bias to the sums of these columns in float32, and rounds them into the output.
    fn store(&self, columns: Range<usize>, sums: &mut [Sums]) {
        let Matmul {
            out,
            bias,
            low_rank,
            accumulate,
            ..
        } = self.matmul;
        let sink = Out::one(out, accumulate).with_bias(bias);

        let rank = low_rank.map_or(0, |term| term.left.cols);
        let mut right = Aligned::<f32>::small(rank * BLOCK);
        let mut converted = Vec::new();
        if let Some(term) = low_rank {
            for (own, panel) in
                chunks(columns.clone(), SIDE).zip(right.chunks_mut(rank.max(1) * SIDE))
            {
                term.right(own.clone())
                    .pack(0..rank, 0..own.len(), SIDE, panel);
            }
        }

        for (i, rows) in chunks(0..out.mat().rows, SIDE).enumerate() {
            let later = rows.end..out.mat().rows.min(rows.end + SIDE);
            let mut next = Prefetcher::new(
                &Weight::Dense(*out.mat()),
                later,
                columns.clone(),
                columns.len().div_ceil(SIDE),
            );
            for (j, own) in chunks(columns.clone(), SIDE).enumerate() {
                next.advance();
                let values = sums[j * self.row_strips + i].0.as_flattened_mut();
                if let Some(term) = low_rank {
                    arch().dispatch(Tiles {
                        rows: rows.len(),
                        left: Plain::new(term.left).block(rows.clone(), 0..rank, &mut converted),
                        panels: right[j * rank * SIDE..].as_ptr(),
                        panel_stride: SIDE,
                        row_stride: SIDE as isize,
                        k: rank,
                        cols: SIDE,
                        c: values.as_mut_ptr(),
                        ldc: SIDE as isize,
                        accumulate: true,
                    });
                }
                sink.store_padded(rows.clone(), own, values, SIDE);
            }
        }
    }
}

#[cfg(test)]
mod tests;
