//! Tensors as slices along their last dimension, which must be contiguous. All other strides are arbitrary.

use super::prefetch;
use crate::tensor::{DType, Device, Element, Mat, MatMut, TensorMut, TensorRef};
use std::marker::PhantomData;
use std::ops::Range;

/// Calls `$body` with `$E` bound to the Rust type of `$dtype`, which is float32, bfloat16 or float16.
macro_rules! with_element {
    ($dtype:expr, $E:ident => $body:expr) => {
        match $dtype {
            $crate::tensor::DType::BF16 => {
                type $E = half::bf16;
                $body
            }
            $crate::tensor::DType::F16 => {
                type $E = half::f16;
                $body
            }
            // `Rows::get` asserts the dtype.
            _ => {
                type $E = f32;
                $body
            }
        }
    };
}
pub(crate) use with_element;

/// The rows of a CPU tensor with `N` leading dimensions.
#[derive(Clone, Copy)]
pub struct Rows<'a, const N: usize> {
    data: *const u8,
    dtype: DType,
    sizes: [usize; N],
    strides: [isize; N],
    width: usize,
    tensor: PhantomData<TensorRef<'a>>,
}

// SAFETY: see `TensorRef`.
unsafe impl<const N: usize> Sync for Rows<'_, N> {}

/// Whether the last dimension is contiguous.
pub fn has_contiguous_rows(tensor: &TensorRef<'_>) -> bool {
    tensor.strides().last() == Some(&1) || tensor.last() == 1 || tensor.numel() == 0
}

impl<'a, const N: usize> Rows<'a, N> {
    /// Views a tensor of `N + 1` dimensions. With `N = 1`, any number of leading dimensions is flattened.
    ///
    /// Returns `None` if the tensor's layout, alignment or device does not allow that.
    pub fn new(tensor: &TensorRef<'a>) -> Option<Self> {
        let (sizes, strides) = if N == 1 {
            let matrix = tensor.rows()?;
            ([matrix.rows; N], [matrix.rs; N])
        } else {
            let sizes: [i64; N] = tensor.sizes().split_last()?.1.try_into().ok()?;
            let strides: [i64; N] = tensor.strides().split_last()?.1.try_into().ok()?;
            (sizes.map(|n| n as usize), strides.map(|n| n as isize))
        };
        let is_aligned = tensor.data().addr().is_multiple_of(tensor.dtype().size());
        let is_readable = tensor.device() == Device::Cpu && (is_aligned || tensor.numel() == 0);
        (is_readable && has_contiguous_rows(tensor)).then_some(Rows {
            data: tensor.data(),
            dtype: tensor.dtype(),
            sizes,
            strides,
            width: tensor.last(),
            tensor: PhantomData,
        })
    }

    pub fn dtype(&self) -> DType {
        self.dtype
    }

    /// The leading sizes.
    pub fn sizes(&self) -> [usize; N] {
        self.sizes
    }

    /// The length of a row.
    pub fn width(&self) -> usize {
        self.width
    }

    #[inline(always)]
    fn start<E: Element>(&self, index: [usize; N]) -> *mut E {
        assert!(E::DTYPE == self.dtype);
        let mut offset = 0;
        for (dimension, index) in index.into_iter().enumerate() {
            assert!(index < self.sizes[dimension]);
            offset += index as isize * self.strides[dimension];
        }
        if self.width == 0 {
            // An empty tensor's pointer may be null.
            return std::ptr::dangling_mut();
        }
        self.data.cast::<E>().cast_mut().wrapping_offset(offset)
    }

    #[inline(always)]
    pub fn get<E: Element>(&self, index: [usize; N]) -> &'a [E] {
        // SAFETY: the row is inside the tensor, of this type, contiguous and aligned, and the tensor lives for 'a.
        unsafe { std::slice::from_raw_parts(self.start(index), self.width) }
    }
}

impl Rows<'_, 1> {
    /// Views a matrix whose rows are contiguous and aligned.
    pub(crate) fn of(mat: Mat) -> Self {
        assert!(mat.cs == 1 && mat.data().addr().is_multiple_of(mat.dtype.size()));
        Rows {
            data: mat.data(),
            dtype: mat.dtype,
            sizes: [mat.rows],
            strides: [mat.rs],
            width: mat.cols,
            tensor: PhantomData,
        }
    }

    pub fn mat(&self) -> Mat {
        let ([rows], [stride]) = (self.sizes, self.strides);
        // SAFETY: these are the tensor's own dtype, sizes and strides.
        crate::with_float!(self.dtype, E => unsafe { Mat::from_raw(self.data.cast::<E>(), rows, self.width, stride, 1) })
    }
}

#[cfg(target_arch = "x86_64")]
impl<'a> Rows<'a, 1> {
    /// Views [tokens, width] as [tokens, 1, width].
    pub(crate) fn with_one_head(self) -> Rows<'a, 2> {
        Rows {
            data: self.data,
            dtype: self.dtype,
            sizes: [self.sizes[0], 1],
            strides: [self.strides[0], 0],
            width: self.width,
            tensor: PhantomData,
        }
    }
}

impl Rows<'_, 2> {
    /// Asks the CPU to fetch these rows into the cache. `outer` may extend beyond the tensor.
    #[inline(always)]
    pub fn prefetch(&self, [outer, inner]: &[Range<usize>; 2]) {
        const CACHE_LINE: usize = 64;
        let size = self.dtype.size();
        for i in outer.start..outer.end.min(self.sizes[0]) {
            for j in inner.clone() {
                let offset = i as isize * self.strides[0] + j as isize * self.strides[1];
                let row = self.data.wrapping_offset(offset * size as isize);
                for line in 0..(self.width * size).div_ceil(CACHE_LINE) {
                    prefetch(row.wrapping_add(line * CACHE_LINE));
                }
            }
        }
    }
}

/// [`Rows`] that several threads write.
pub struct RowsMut<'a, const N: usize>(Rows<'a, N>);

impl<'a, const N: usize> RowsMut<'a, N> {
    /// See [`Rows::new`].
    pub fn new(tensor: TensorMut<'a>) -> Option<Self> {
        Rows::new(tensor.view()).map(RowsMut)
    }

    pub fn dtype(&self) -> DType {
        self.0.dtype
    }

    pub fn as_rows(&mut self) -> Rows<'_, N> {
        self.0
    }

    pub fn row<E: Element>(&mut self, index: [usize; N]) -> &mut [E] {
        // SAFETY: the borrow is exclusive.
        unsafe { self.get(index) }
    }

    /// # Safety
    /// No other reference to this row exists while the result lives.
    #[inline(always)]
    #[allow(clippy::mut_from_ref)]
    pub unsafe fn get<E: Element>(&self, index: [usize; N]) -> &mut [E] {
        // SAFETY: as in `Rows::get`. The tensor is borrowed exclusively, and the caller has the only reference to the row.
        unsafe { std::slice::from_raw_parts_mut(self.0.start(index), self.0.width) }
    }

    /// # Safety
    /// No other reference to these elements exists while the result lives.
    #[inline(always)]
    #[allow(clippy::mut_from_ref)]
    pub unsafe fn part<E: Element>(&self, index: [usize; N], columns: Range<usize>) -> &mut [E] {
        assert!(columns.start <= columns.end && columns.end <= self.0.width);
        // SAFETY: as in `get`, for a part of the row.
        unsafe {
            std::slice::from_raw_parts_mut(
                self.0.start::<E>(index).add(columns.start),
                columns.len(),
            )
        }
    }

    /// # Safety
    /// No other reference to this element exists while the result lives.
    #[inline(always)]
    #[allow(clippy::mut_from_ref)]
    pub unsafe fn element<E: Element>(&self, index: [usize; N], column: usize) -> &mut E {
        assert!(column < self.0.width);
        // SAFETY: as in `get`, for one element of the row.
        unsafe { &mut *self.0.start::<E>(index).add(column) }
    }
}

impl RowsMut<'_, 1> {
    /// See [`Rows::of`].
    pub(crate) fn of(mat: MatMut) -> Self {
        RowsMut(Rows::of(*mat.mat()))
    }

    pub fn mat(&mut self) -> MatMut {
        let (data, [rows], [stride]) = (self.0.data.cast_mut(), self.0.sizes, self.0.strides);
        // SAFETY: as in `Rows::mat`, and the tensor is borrowed exclusively.
        crate::with_float!(self.0.dtype, E => unsafe { MatMut::from_raw(data.cast::<E>(), rows, self.0.width, stride, 1) })
    }
}

#[cfg(target_arch = "x86_64")]
impl<'a> RowsMut<'a, 1> {
    /// See [`Rows::with_one_head`].
    pub(crate) fn with_one_head(self) -> RowsMut<'a, 2> {
        RowsMut(self.0.with_one_head())
    }
}

impl RowsMut<'_, 2> {
    /// See [`Rows::prefetch`].
    #[inline(always)]
    pub fn prefetch(&self, indices: &[Range<usize>; 2]) {
        self.0.prefetch(indices);
    }
}
