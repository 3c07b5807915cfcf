//! The operands of the tests of the GEMMs for frozen weights.

use super::num::Stored;
use crate::tensor::{Mat, MatMut};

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
