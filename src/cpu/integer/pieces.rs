//! Chooses the AVX-512 code that converts whole pieces of a stored matrix to float32.

use super::bfloat16::Bfloat16;
use super::k_quants::KQuants;
use super::nibbles::Nibbles;
use super::table_pieces::TablePieces;
use super::{LINES, PIECE};
use crate::cpu::features::features;
use crate::cpu::weight::Weight;

/// It exists only on a CPU with AVX-512.
pub(super) struct Pieces<'a>(Reader<'a>);

enum Reader<'a> {
    Bfloat16(Bfloat16),
    Nibbles(Nibbles<'a>),
    KQuants(KQuants<'a>),
    Table(TablePieces<'a>),
}

impl<'a> Pieces<'a> {
    pub fn new(stored: Weight<'a>) -> Option<Self> {
        let reader = Bfloat16::new(stored)
            .map(Reader::Bfloat16)
            .or_else(|| Nibbles::new(stored).map(Reader::Nibbles))
            .or_else(|| KQuants::new(stored).map(Reader::KQuants))
            .or_else(|| TablePieces::new(stored).map(Reader::Table));
        reader.filter(|_| features().avx512).map(Pieces)
    }

    /// Fills `out` from (`row`, `column`) on. `PIECE` divides its length. `WIDTH` is 32 or 64, and divides `column`.
    #[inline(always)]
    pub fn load<const WIDTH: usize>(&self, row: usize, column: usize, out: &mut [[f32; WIDTH]]) {
        // SAFETY: the CPU has AVX-512.
        unsafe {
            match &self.0 {
                Reader::Bfloat16(matrix) => matrix.load(row, column, out),
                Reader::Nibbles(matrix) => matrix.load(row, column, out),
                Reader::KQuants(matrix) => matrix.load(row, column, out),
                Reader::Table(matrix) => matrix.load(row, column, out),
            }
        }
    }

    /// Fills the columns of `out` with the rows from (`row`, `column`) on. `PIECE` divides `column`.
    #[inline(always)]
    pub fn load_transposed(&self, row: usize, column: usize, out: &mut [[f32; LINES]; PIECE]) {
        // SAFETY: the CPU has AVX-512.
        unsafe {
            match &self.0 {
                Reader::Bfloat16(matrix) => matrix.load_transposed(row, column, out),
                Reader::Nibbles(matrix) => matrix.load_transposed(row, column, out),
                Reader::KQuants(matrix) => matrix.load_transposed(row, column, out),
                Reader::Table(matrix) => matrix.load_transposed(row, column, out),
            }
        }
    }
}
