//! Temporary matrices, and copies between the rows of matrices.

use crate::cpu::num::Stored;
use crate::error::{Error, Result};
use crate::host::parallel_for;
use crate::tensor::{DType, Mat, MatMut};
use crate::with_float;

/// A temporary row-major matrix, initially zero.
pub(crate) struct Scratch {
    /// Words of eight bytes, aligned for every element type.
    data: Vec<u64>,
    dtype: DType,
    rows: usize,
    cols: usize,
}

impl Scratch {
    pub fn new(op: &'static str, dtype: DType, rows: usize, cols: usize) -> Result<Self> {
        let bytes = rows.saturating_mul(cols).saturating_mul(dtype.size());
        // New pages are zero already. The threads that use them then fault them in, instead of this one.
        let data = bytemuck::try_zeroed_vec(bytes.div_ceil(8)).map_err(|()| Error::Internal {
            op,
            what: format!("no memory for {bytes} bytes of an intermediate result"),
        })?;
        #[cfg(feature = "extension")]
        crate::system::advise_huge_pages(<*const u64>::cast(data.as_ptr()), bytes);

        Ok(Scratch {
            data,
            dtype,
            rows,
            cols,
        })
    }

    pub fn fill(&mut self, value: f32) {
        with_float!(self.dtype, E => bytemuck::cast_slice_mut(&mut self.data).fill(E::narrow(value)));
    }

    pub fn mat(&mut self) -> MatMut {
        self.reshaped(self.rows, self.cols)
    }

    /// The start of the memory as a matrix of another shape.
    pub fn reshaped(&mut self, rows: usize, cols: usize) -> MatMut {
        assert!(rows * cols <= self.rows * self.cols);
        with_float!(self.dtype, E => {
            // SAFETY: `data` has room for rows x cols elements, and every bit pattern is a value of E. Callers use the view
            // only while `self` lives and is not otherwise accessed.
            unsafe { MatMut::from_raw(self.data.as_mut_ptr().cast::<E>(), rows, cols, cols as isize, 1) }
        })
    }
}

/// Copies `source(i)`, a single row of the same dtype and length, into each row `i` of `y`.
pub(crate) fn copy_rows(
    op: &'static str,
    y: MatMut,
    source: impl Fn(usize) -> Mat + Sync,
) -> Result<()> {
    let (m, n) = (y.mat().rows, y.mat().cols);
    if n == 0 {
        return Ok(());
    }
    with_float!(y.mat().dtype, E => parallel_for(op, m, (1 << 15) / n + 1, &|rows| {
        for row in rows {
            copy_row::<E>(y, row, source(row));
        }
    }))
}

pub(crate) fn copy_row<E: Stored>(y: MatMut, row: usize, source: Mat) {
    let count = y.mat().cols;
    if y.mat().cs == 1 && source.cs == 1 {
        // SAFETY: both rows are contiguous and `count` long, they do not overlap, and only this task writes the row of y.
        unsafe {
            std::ptr::copy_nonoverlapping(source.at::<E>(0, 0), y.at::<E>(row, 0), count);
        }
        return;
    }
    for column in 0..count {
        // SAFETY: (row, column) is inside both, as above.
        unsafe { *y.at::<E>(row, column) = *source.at::<E>(0, column) };
    }
}
