//! The matmul of two matrices of bfloat16 words, on the microkernel of the AMX GEMM.

use super::instructions::{Bfloat16, Words};
use super::microkernel::Product;
use crate::cpu::amx::Amx;
use crate::cpu::amx::tiles::{ROWS, Registers, SIDE, Square, Sums};
use crate::cpu::matrix::{Matrix, View};
use crate::cpu::segments::chunks;
use crate::cpu::simd::{Avx512, Simd, transpose_words};
use bytemuck::{Zeroable, cast};
use std::arch::x86_64::__m512i;
use std::cell::RefCell;

/// The matrix units.
#[derive(Clone, Copy)]
pub enum Tiles {
    Real(Amx),
    /// Lets the tests check the code around the microkernel on a CPU without AMX.
    #[cfg(test)]
    Emulated,
}

thread_local! {
    /// All of the right operand as `[SIDE columns][ROWS words]`, and `SIDE` rows of the left one.
    static SQUARES: RefCell<[Vec<Square>; 2]> = const { RefCell::new([Vec::new(), Vec::new()]) };
}

impl Tiles {
    pub(super) fn get() -> Option<Tiles> {
        let real = Amx::get().map(Tiles::Real);
        #[cfg(test)]
        let real = real.or(Some(Tiles::Emulated));
        real
    }

    /// Writes the product to the rows of `out` from `first_row` on.
    pub(super) fn multiply<const T: bool>(
        self,
        words: Bfloat16,
        product: &Product<'_, T>,
        out: &mut Matrix,
        first_row: usize,
    ) {
        match self {
            Tiles::Real(amx) => {
                let mut registers = Registers::configure(amx);
                by_squares(words, product, (out, first_row), |left, right, sums| {
                    registers.multiply(left, right, sums, false);
                });
            }
            #[cfg(test)]
            Tiles::Emulated => by_squares(words, product, (out, first_row), emulated),
        }
    }
}

/// `multiply` sets its last argument to the product of the others.
fn by_squares<const T: bool>(
    words: Bfloat16,
    product: &Product<'_, T>,
    (out, first_row): (&mut Matrix, usize),
    mut multiply: impl FnMut(&[Square], &[Square], &mut Sums),
) {
    let (simd, Product { left, right, .. }) = (words.simd(), product);
    let (depth, columns) = (right.rows(), right.columns().next_multiple_of(ROWS));
    assert!(product.row_factors.is_none());
    assert!(
        product
            .column_factors
            .is_none_or(|all| all.len() >= columns)
    );

    let [mut of_left, mut of_right] = SQUARES.take();
    let mut sums = Sums([[0.0; SIDE]; SIDE]);
    words.run(
        #[inline(always)]
        || {
            of_right.clear();
            for column in (0..columns).step_by(SIDE) {
                for word in (0..depth).step_by(ROWS) {
                    of_right.push([
                        tile_of(simd, right, [word, column]),
                        tile_of(simd, right, [word, column + ROWS]),
                    ]);
                }
            }

            for rows in chunks(0..left.rows(), SIDE) {
                of_left.clear();
                for word in (0..depth).step_by(ROWS) {
                    of_left.push([
                        tile_of(simd, left, [rows.start, word]),
                        tile_of(simd, left, [rows.start + ROWS, word]),
                    ]);
                }

                for (columns, of_right) in
                    chunks(0..columns, SIDE).zip(of_right.chunks(of_left.len()))
                {
                    multiply(&of_left, of_right, &mut sums);
                    for (row, sums) in rows.clone().zip(&sums.0) {
                        let to = &mut out.row_mut(first_row + row)[columns.clone()];
                        for (index, to) in to.as_chunks_mut::<ROWS>().0.iter_mut().enumerate() {
                            let sums = [simd.load(&sums[index * ROWS..]).register()];
                            // SAFETY: `to` is one vector, whose factors exist (asserted above).
                            unsafe {
                                product.store(
                                    words,
                                    sums,
                                    [row, columns.start + index * ROWS],
                                    to.as_mut_ptr(),
                                )
                            };
                        }
                    }
                }
            }
        },
    );
    SQUARES.set([of_left, of_right]);
}

/// `ROWS` rows of `ROWS` words from this corner on, padded with zeros.
#[inline(always)]
fn tile_of<const T: bool>(
    simd: Avx512,
    matrix: &View<'_, T>,
    [row, column]: [usize; 2],
) -> [__m512i; ROWS] {
    let [row, column] = if T { [column, row] } else { [row, column] };
    let mut tile = <[__m512i; ROWS]>::zeroed();
    for (values, vector) in matrix.stored_rows().skip(row).zip(&mut tile) {
        if column < values.len() {
            *vector = cast(simd.load(&values[column..]).register());
        }
    }
    // SAFETY: `simd` exists, so the processor has AVX-512.
    if T {
        unsafe { transpose_words(tile) }
    } else {
        tile
    }
}

/// What `tdpbf16ps` computes, up to rounding, in the layout of [`Registers::multiply`].
#[cfg(test)]
fn emulated(left: &[Square], right: &[Square], sums: &mut Sums) {
    let values = |vector: __m512i| cast::<_, [[half::bf16; 2]; ROWS]>(vector);
    sums.0 = [[0.0; SIDE]; SIDE];
    for (left, right) in left.iter().zip(right) {
        for (row, column) in (0..SIDE).flat_map(|row| (0..SIDE).map(move |column| (row, column))) {
            for (word, a) in values(left[row / ROWS][row % ROWS]).into_iter().enumerate() {
                let b = values(right[column / ROWS][word])[column % ROWS];
                sums.0[row][column] +=
                    a[0].to_f32() * b[0].to_f32() + a[1].to_f32() * b[1].to_f32();
            }
        }
    }
}
