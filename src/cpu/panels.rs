//! Reads single rows of a dense or a quantized matrix. A quantized one is decoded a *panel* of consecutive rows at a time.

use super::aligned::Aligned;
use super::num::Stored;
use super::quantized::Quantized;
use super::rows::Rows;
use super::segments::chunks;
use super::simd::{Simd, for_vectors};
use super::weight::Weight;
use super::zeros;
use crate::error::Result;
use crate::tensor::Mat;
use std::ops::Range;

/// The values in a panel of a quantized matrix, which stays in the L3 cache.
const PANEL_VALUES: usize = 1 << 21;

#[derive(Clone, Copy)]
pub enum RowSource<'a> {
    Dense(Rows<'a, 1>),
    Quantized(&'a Quantized<'a>),
}

impl<'a> RowSource<'a> {
    pub fn rows(&self) -> usize {
        match self {
            RowSource::Dense(rows) => rows.sizes()[0],
            RowSource::Quantized(matrix) => matrix.rows,
        }
    }

    pub fn width(&self) -> usize {
        match self {
            RowSource::Dense(rows) => rows.width(),
            RowSource::Quantized(matrix) => matrix.cols,
        }
    }

    pub fn weight(&self) -> Weight<'a> {
        match self {
            RowSource::Dense(rows) => Weight::Dense(rows.mat()),
            RowSource::Quantized(matrix) => Weight::Quantized(matrix),
        }
    }

    /// A dense matrix is one panel.
    pub fn panel_rows(&self) -> usize {
        match self {
            RowSource::Dense(_) => self.rows(),
            RowSource::Quantized(_) => PANEL_VALUES.div_ceil(self.width()).min(self.rows()),
        }
    }

    pub fn panels(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        chunks(0..self.rows(), self.panel_rows())
    }
}

/// Some consecutive rows of a matrix. Only those that were asked for are valid.
pub(crate) struct Panel<'a> {
    pub range: Range<usize>,
    rows: Rows<'a, 1>,
}

impl<'a> Panel<'a> {
    /// `index` counts from the start of the matrix.
    #[inline(always)]
    pub fn row<E: Stored>(&self, index: usize) -> &'a [E] {
        self.rows.get([index - self.range.start])
    }

    pub fn bytes_per_row(&self) -> usize {
        self.rows.width() * self.rows.dtype().size()
    }
}

/// One thread's access to a matrix. `E` is the type of a dense one, and that to which a quantized one is rounded.
pub(crate) struct Reader<'a, E> {
    source: RowSource<'a>,
    line: Vec<f32>,
    decoded: Aligned<E>,
    is_wanted: Vec<bool>,
}

impl<'a, E: Stored + Default> Reader<'a, E> {
    /// Makes room for panels of this many rows.
    pub fn new(op: &'static str, source: RowSource<'a>, rows: usize) -> Result<Self> {
        let rows = match source {
            RowSource::Dense(_) => 0,
            RowSource::Quantized(_) => rows,
        };
        Ok(Reader {
            source,
            line: zeros(op, source.width())?,
            decoded: Aligned::new(op, rows * source.width())?,
            is_wanted: zeros(op, rows)?,
        })
    }

    #[inline(always)]
    pub fn row<S: Simd>(&mut self, simd: S, index: usize) -> &[E] {
        match self.source {
            RowSource::Dense(rows) => rows.get([index]),
            RowSource::Quantized(_) => self.panel(simd, index..index + 1, [index]).row(index),
        }
    }

    /// Returns one of the source's panels, in which the `wanted` rows are valid. Each is decoded once.
    #[inline(always)]
    pub fn panel<S: Simd>(
        &mut self,
        simd: S,
        range: Range<usize>,
        wanted: impl IntoIterator<Item = usize>,
    ) -> Panel<'_> {
        let matrix = match self.source {
            RowSource::Dense(rows) => return Panel { range, rows },
            RowSource::Quantized(matrix) => matrix,
        };

        let is_wanted = &mut self.is_wanted[..range.len()];
        is_wanted.fill(false);
        for index in wanted {
            is_wanted[index - range.start] = true;
        }

        let width = matrix.cols;
        let decoded = &mut self.decoded[..range.len() * width];
        for (offset, row) in decoded.chunks_exact_mut(width).enumerate() {
            if is_wanted[offset] {
                matrix.decode_fast(range.start + offset, 0, &mut self.line);
                for_vectors!(simd, at in width => {
                    simd.load(&self.line.as_slice()[at]).store(&mut row[at]);
                });
            }
        }

        // SAFETY: `decoded` has this shape, and the result borrows it.
        let mat = unsafe { Mat::from_raw(decoded.as_ptr(), range.len(), width, width as isize, 1) };
        Panel {
            range,
            rows: Rows::of(mat),
        }
    }
}
