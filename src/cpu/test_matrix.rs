//! The operands of the tests of the GEMMs for frozen weights.

use super::gguf::Format;
use super::num::Stored;
use crate::tensor::{Mat, MatMut};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// A matrix in one of three layouts: row-major, column-major, or strided in both directions.
pub struct Matrix<E> {
    pub data: Vec<E>,
    pub shape: (usize, usize),
    pub strides: (usize, usize),
}

impl<E: Stored> Matrix<E> {
    pub fn new(
        shape: (usize, usize),
        layout: u32,
        mut value: impl FnMut(usize, usize) -> E,
    ) -> Self {
        let strides = [(shape.1, 1), (1, shape.0), (2 * shape.1 + 1, 2)][layout as usize];
        let mut data = vec![E::narrow(f32::NAN); shape.0 * strides.0 + shape.1 * strides.1];
        for i in 0..shape.0 {
            (0..shape.1).for_each(|j| data[i * strides.0 + j * strides.1] = value(i, j));
        }
        Matrix {
            data,
            shape,
            strides,
        }
    }

    pub fn get(&self, i: usize, j: usize) -> f64 {
        self.data[i * self.strides.0 + j * self.strides.1].widen()
    }

    pub fn view(&self) -> Mat {
        let ((rows, cols), (rs, cs)) = (self.shape, self.strides);
        // SAFETY: `new` allocated every element, and the tests use a view only while its matrix lives.
        unsafe { Mat::from_raw(self.data.as_ptr(), rows, cols, rs as isize, cs as isize) }
    }

    pub fn view_mut(&mut self) -> MatMut {
        let ((rows, cols), (rs, cs)) = (self.shape, self.strides);
        // SAFETY: as above, and the borrow is exclusive.
        unsafe { MatMut::from_raw(self.data.as_mut_ptr(), rows, cols, rs as isize, cs as isize) }
    }
}

/// The blocks of `count` values, with random codes, and scales that are finite and far from the limits of float32.
pub fn random_blocks(format: Format, count: usize) -> Vec<u8> {
    let rng = &mut StdRng::seed_from_u64(0);
    let length = count / format.values() * format.bytes();
    let mut blocks: Vec<u8> = (0..length).map(|_| rng.random()).collect();
    for block in blocks.chunks_mut(format.bytes()) {
        match format {
            Format::Mxfp4 => block[0] = rng.random_range(116..132),
            Format::Nf4 => block[..4].copy_from_slice(&rng.random::<f32>().to_le_bytes()),
            // Without this bit, every float16 is finite.
            _ => [1, 3, format.bytes() - 1]
                .into_iter()
                .for_each(|at| block[at] &= !0x40),
        }
    }
    blocks
}
