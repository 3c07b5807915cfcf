//! Borrowed tensor views.
//!
//! Safety contract of this module, upheld by `torch.rs` (torch's tensors) and by tests (vectors):
//! the memory behind a view stays allocated for the view's lifetime, every index inside `sizes` maps
//! through `strides` into that allocation, and nothing else writes to it while an operator runs.
//! This crate never frees tensor memory. `memory.rs` checks as much of the contract as possible.

use crate::error::Result;
use crate::refuse;
use half::{bf16, f16};
use std::fmt;
use std::marker::PhantomData;

/// Tensor element types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DType {
    F32,
    F64,
    BF16,
    F16,
    I32,
    I64,
    U8,
    /// Anything else; the number is torch's scalar type code.
    Other(i32),
}

impl DType {
    pub fn size(self) -> usize {
        match self {
            DType::F64 | DType::I64 => 8,
            DType::F32 | DType::I32 => 4,
            DType::BF16 | DType::F16 => 2,
            DType::U8 | DType::Other(_) => 1,
        }
    }

    pub fn is_float(self) -> bool {
        matches!(self, DType::F32 | DType::F64 | DType::BF16 | DType::F16)
    }

    /// The common type of two floating types, as torch promotes them.
    pub fn promote(self, other: DType) -> DType {
        match (self, other) {
            (a, b) if a == b => a,
            (DType::F64, _) | (_, DType::F64) => DType::F64,
            _ => DType::F32,
        }
    }
}

/// Names of torch's scalar types in the order of their codes, which are append-only.
const NAMES: &str = "uint8 int8 int16 int32 int64 float16 float32 float64 complex32 complex64 complex128 bool qint8 quint8 qint32 \
    bfloat16 quint4x2 quint2x4 bits1x8 bits2x4 bits4x2 bits8 bits16 float8_e5m2 float8_e4m3fn float8_e5m2fnuz \
    float8_e4m3fnuz uint16 uint32 uint64 uint1 uint2 uint3 uint4 uint5 uint6 uint7 int1 int2 int3 int4 int5 int6 \
    int7 float8_e8m0fnu float4_e2m1fn_x2";

impl fmt::Display for DType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DType::F32 => "float32",
            DType::F64 => "float64",
            DType::BF16 => "bfloat16",
            DType::F16 => "float16",
            DType::I32 => "int32",
            DType::I64 => "int64",
            DType::U8 => "uint8",
            DType::Other(code) => {
                return match usize::try_from(*code)
                    .ok()
                    .and_then(|i| NAMES.split(' ').nth(i))
                {
                    Some(name) => f.write_str(name),
                    None => write!(f, "torch scalar type {code}"),
                };
            }
        })
    }
}

/// A tensor's device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Device {
    Cpu,
    Cuda(i32),
    /// Torch's device type code.
    Other(i32),
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Device::Cpu => f.write_str("cpu"),
            Device::Cuda(index) => write!(f, "cuda:{index}"),
            Device::Other(kind) => write!(f, "torch device type {kind}"),
        }
    }
}

/// A Rust type that is the element of a tensor.
pub trait Element: Copy + Send + Sync + 'static {
    const DTYPE: DType;
}
macro_rules! elements {
    ($($rust:ty => $dtype:ident),*) => {
        $(impl Element for $rust {
            const DTYPE: DType = DType::$dtype;
        })*
    };
}
elements!(f32 => F32, f64 => F64, bf16 => BF16, f16 => F16, i32 => I32, i64 => I64, u8 => U8);

/// A read-only view: base pointer, sizes and strides in elements.
#[derive(Clone, Copy)]
pub struct TensorRef<'a> {
    data: *const u8,
    sizes: &'a [i64],
    strides: &'a [i64],
    dtype: DType,
    device: Device,
}

// SAFETY: by the module's contract, the memory outlives the view and is not written while it is read.
unsafe impl Send for TensorRef<'_> {}
// SAFETY: as above.
unsafe impl Sync for TensorRef<'_> {}

impl<'a> TensorRef<'a> {
    /// # Safety
    /// The module's contract holds for `data`, `sizes` and `strides`. `data` is aligned for `dtype`, unless it is a
    /// frozen weight, which is read as [`Loose`] elements.
    pub unsafe fn new(
        data: *const u8,
        sizes: &'a [i64],
        strides: &'a [i64],
        dtype: DType,
        device: Device,
    ) -> Self {
        Self {
            data,
            sizes,
            strides,
            dtype,
            device,
        }
    }

    pub fn sizes(&self) -> &'a [i64] {
        self.sizes
    }
    pub fn strides(&self) -> &'a [i64] {
        self.strides
    }
    pub fn dtype(&self) -> DType {
        self.dtype
    }
    pub fn device(&self) -> Device {
        self.device
    }
    pub fn data(&self) -> *const u8 {
        self.data
    }
    pub fn numel(&self) -> usize {
        self.sizes.iter().map(|&s| s.max(0) as usize).product()
    }

    /// The last size, or 1 for a scalar.
    pub fn last(&self) -> usize {
        self.sizes.last().map_or(1, |&s| s.max(0) as usize)
    }

    pub fn is_contiguous(&self) -> bool {
        is_contiguous(self.sizes, self.strides)
    }

    /// The view as a matrix [product of the leading sizes, last size], if the strides allow that
    /// without a copy.
    pub fn rows(&self) -> Option<Mat> {
        let (&cols, lead) = self.sizes.split_last()?;
        let (&cs, lead_strides) = self.strides.split_last()?;
        let rows: i64 = lead.iter().try_fold(1i64, |rows, &n| rows.checked_mul(n))?;
        let mut rs = cols;
        let mut span: Option<i64> = None;
        if self.numel() != 0 {
            for (&size, &stride) in lead.iter().zip(lead_strides).rev() {
                if size == 1 {
                    continue;
                }
                match span {
                    None => rs = stride,
                    Some(next) if next != stride => return None,
                    Some(_) => {}
                }
                span = Some(stride * size);
            }
        }
        Some(Mat {
            data: self.data,
            dtype: self.dtype,
            rows: rows.max(0) as usize,
            cols: cols.max(0) as usize,
            rs: rs as isize,
            cs: cs as isize,
        })
    }

    /// A view [count, rows, cols] as `count` matrices.
    pub fn stack(&self) -> Option<Stack> {
        let (&[count, rows, cols], &[step, rs, cs]) = (self.sizes, self.strides) else {
            return None;
        };
        Some(Stack {
            first: Mat {
                data: self.data,
                dtype: self.dtype,
                rows: rows.max(0) as usize,
                cols: cols.max(0) as usize,
                rs: rs as isize,
                cs: cs as isize,
            },
            count: count.max(0) as usize,
            step: step as isize,
        })
    }

    /// The elements as a slice, if the view is contiguous, aligned and of type `E`.
    pub fn as_slice<E: Element>(&self) -> Option<&'a [E]> {
        if self.dtype != E::DTYPE || !self.is_contiguous() {
            return None;
        }
        if self.numel() == 0 {
            return Some(&[]);
        }
        let data = self.data.cast::<E>();
        // SAFETY: contiguous, of this element type, aligned, and alive for 'a by the module's contract.
        data.is_aligned()
            .then(|| unsafe { std::slice::from_raw_parts(data, self.numel()) })
    }
}

/// A mutable view.
pub struct TensorMut<'a> {
    view: TensorRef<'a>,
    exclusive: PhantomData<&'a mut u8>,
}

impl<'a> TensorMut<'a> {
    /// # Safety
    /// As [`TensorRef::new`], and no other view of the same memory is used while this one lives.
    pub unsafe fn new(
        data: *mut u8,
        sizes: &'a [i64],
        strides: &'a [i64],
        dtype: DType,
        device: Device,
    ) -> Self {
        Self {
            // SAFETY: the caller upholds the same contract.
            view: unsafe { TensorRef::new(data, sizes, strides, dtype, device) },
            exclusive: PhantomData,
        }
    }

    pub fn view(&self) -> &TensorRef<'a> {
        &self.view
    }

    pub fn rows(&mut self) -> Option<MatMut> {
        self.view.rows().map(|mat| MatMut { mat })
    }

    pub fn stack(&mut self) -> Option<StackMut> {
        self.view.stack().map(|stack| StackMut { stack })
    }

    pub fn as_mut_slice<E: Element>(&mut self) -> Option<&mut [E]> {
        let slice = self.view.as_slice::<E>()?;
        // SAFETY: this view is the only one of its memory (contract of `TensorMut::new`), and the
        // borrow of self keeps it so.
        Some(unsafe { std::slice::from_raw_parts_mut(slice.as_ptr().cast_mut(), slice.len()) })
    }
}

/// A matrix inside a tensor: pointer, shape and strides, all in elements of `dtype`.
#[derive(Clone, Copy, Debug)]
pub struct Mat {
    data: *const u8,
    pub dtype: DType,
    pub rows: usize,
    pub cols: usize,
    /// Row stride in elements.
    pub rs: isize,
    /// Column stride in elements.
    pub cs: isize,
}

// SAFETY: see `TensorRef`.
unsafe impl Send for Mat {}
// SAFETY: see `TensorRef`.
unsafe impl Sync for Mat {}

impl Mat {
    /// # Safety
    /// Every (row, col) inside the shape maps into live memory of type `E`.
    pub unsafe fn from_raw<E: Element>(
        data: *const E,
        rows: usize,
        cols: usize,
        rs: isize,
        cs: isize,
    ) -> Self {
        Mat {
            data: data.cast(),
            dtype: E::DTYPE,
            rows,
            cols,
            rs,
            cs,
        }
    }

    /// The transposed view.
    pub fn t(self) -> Mat {
        Mat {
            rows: self.cols,
            cols: self.rows,
            rs: self.cs,
            cs: self.rs,
            ..self
        }
    }

    /// The columns `start .. start + count`.
    pub fn columns(self, start: usize, count: usize) -> Mat {
        assert!(start + count <= self.cols);
        Mat {
            data: self
                .data
                .wrapping_offset(start as isize * self.cs * self.dtype.size() as isize),
            cols: count,
            ..self
        }
    }

    /// A range of rows.
    pub fn row_range(self, rows: std::ops::Range<usize>) -> Mat {
        self.t().columns(rows.start, rows.len()).t()
    }

    /// One row as a matrix [1, cols].
    pub fn at_row(&self, row: usize) -> Mat {
        assert!(row < self.rows);
        Mat {
            data: self
                .data
                .wrapping_offset(row as isize * self.rs * self.dtype.size() as isize),
            rows: 1,
            ..*self
        }
    }

    /// The address of an element. Dereference it only within the shape, and with `read_unaligned` for a frozen weight.
    #[inline(always)]
    pub fn at<E: Element>(&self, row: usize, col: usize) -> *const E {
        debug_assert!(E::DTYPE == self.dtype && row < self.rows && col < self.cols);
        self.data
            .cast::<E>()
            .wrapping_offset(row as isize * self.rs + col as isize * self.cs)
    }

    /// `count` consecutive elements of a row, starting at (row, col).
    ///
    /// # Safety
    /// The elements lie within the matrix and are contiguous, and the memory outlives 'a.
    #[inline(always)]
    pub unsafe fn run<'a, E: Element>(
        &self,
        row: usize,
        col: usize,
        count: usize,
    ) -> &'a [Loose<E>] {
        // SAFETY: guaranteed by the caller; these elements need no alignment.
        unsafe { std::slice::from_raw_parts(self.at::<E>(row, col).cast(), count) }
    }

    pub fn data(&self) -> *const u8 {
        self.data
    }
}

/// A possibly unaligned element. Weights in memory-mapped checkpoints have no alignment guarantee.
#[derive(Clone, Copy)]
#[repr(C, packed)]
pub struct Loose<E>(E);

impl<E: Copy> Loose<E> {
    #[inline(always)]
    pub fn get(self) -> E {
        self.0
    }

    #[inline(always)]
    pub fn of(slice: &[E]) -> &[Loose<E>] {
        // SAFETY: the same elements, with a weaker alignment requirement.
        unsafe { std::slice::from_raw_parts(slice.as_ptr().cast(), slice.len()) }
    }

    /// The elements as a plain slice, if they are aligned.
    #[inline(always)]
    pub fn aligned(slice: &[Loose<E>]) -> Option<&[E]> {
        let data = slice.as_ptr().cast::<E>();
        // SAFETY: the same elements; alignment was checked above.
        data.is_aligned()
            .then(|| unsafe { std::slice::from_raw_parts(data, slice.len()) })
    }
}

/// A [`Mat`] with exclusive write access.
#[derive(Clone, Copy, Debug)]
pub struct MatMut {
    mat: Mat,
}

impl MatMut {
    /// # Safety
    /// As [`Mat::from_raw`], and the memory is not read or written through another path while this
    /// view is used.
    pub unsafe fn from_raw<E: Element>(
        data: *mut E,
        rows: usize,
        cols: usize,
        rs: isize,
        cs: isize,
    ) -> Self {
        MatMut {
            // SAFETY: the caller upholds the contract.
            mat: unsafe { Mat::from_raw(data, rows, cols, rs, cs) },
        }
    }

    pub fn mat(&self) -> &Mat {
        &self.mat
    }

    pub fn t(self) -> MatMut {
        MatMut { mat: self.mat.t() }
    }

    pub fn row_range(self, rows: std::ops::Range<usize>) -> MatMut {
        MatMut {
            mat: self.mat.row_range(rows),
        }
    }
    pub fn columns(self, start: usize, count: usize) -> MatMut {
        MatMut {
            mat: self.mat.columns(start, count),
        }
    }

    #[inline(always)]
    pub fn at<E: Element>(&self, row: usize, col: usize) -> *mut E {
        self.mat.at::<E>(row, col).cast_mut()
    }
}

/// out = beta out + alpha a b, all of one dtype; out [m, n], a [m, k], b [k, n]; beta is 0 or 1.
#[derive(Clone, Copy, Debug)]
pub struct DenseProduct {
    pub out: MatMut,
    pub beta: f64,
    pub alpha: f64,
    pub a: Mat,
    pub b: Mat,
}

impl DenseProduct {
    /// out = a b.
    pub fn new(out: MatMut, a: Mat, b: Mat) -> Self {
        DenseProduct {
            out,
            beta: 0.0,
            alpha: 1.0,
            a,
            b,
        }
    }

    /// Scales the result by `alpha`.
    pub fn times(self, alpha: f64) -> Self {
        DenseProduct { alpha, ..self }
    }

    /// Sets whether to accumulate into `out`.
    pub fn onto(self, accumulate: bool) -> Self {
        let beta = if accumulate { 1.0 } else { 0.0 };
        DenseProduct { beta, ..self }
    }
}

/// A strided batch of matrices.
#[derive(Clone, Copy, Debug)]
pub struct Stack {
    pub first: Mat,
    pub count: usize,
    /// Batch stride in elements.
    pub step: isize,
}

impl Stack {
    pub fn at(&self, index: usize) -> Mat {
        debug_assert!(index < self.count);
        let bytes = index as isize * self.step * self.first.dtype.size() as isize;
        Mat {
            data: self.first.data.wrapping_offset(bytes),
            ..self.first
        }
    }

    /// Transposes every matrix, as a view.
    pub fn t(self) -> Stack {
        Stack {
            first: self.first.t(),
            ..self
        }
    }
}

/// A [`Stack`] with exclusive write access.
#[derive(Clone, Copy, Debug)]
pub struct StackMut {
    stack: Stack,
}

impl StackMut {
    pub fn stack(&self) -> &Stack {
        &self.stack
    }

    pub fn at(&self, index: usize) -> MatMut {
        MatMut {
            mat: self.stack.at(index),
        }
    }

    pub fn t(self) -> StackMut {
        StackMut {
            stack: self.stack.t(),
        }
    }
}

/// `[2, 3]` for messages.
pub fn shape(sizes: &[i64]) -> String {
    format!("{sizes:?}")
}

/// Fails unless the tensor has one of the four supported floating dtypes.
pub fn require_float(
    op: &'static str,
    name: impl std::fmt::Display,
    tensor: &TensorRef<'_>,
) -> Result<()> {
    if tensor.dtype().is_float() {
        return Ok(());
    }
    refuse!(
        op,
        "{name} is {}; it must be float32, float64, bfloat16 or float16",
        tensor.dtype()
    );
}

/// The lowest precision that the caller of a matmul accepts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Precision {
    /// TF32-class, which is finer than a 16-bit dtype.
    High,
    /// About 1%, which is enough for input gradients.
    Low,
}

/// Whether the elements follow each other in row-major order, as those of an empty view do.
pub fn is_contiguous(sizes: &[i64], strides: &[i64]) -> bool {
    let next = |step: i64, (&size, &stride): (&i64, &i64)| {
        (size == 1 || stride == step).then_some(step * size)
    };
    sizes.contains(&0) || sizes.iter().zip(strides).try_rfold(1, next).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view<'a, E: Element>(data: &'a [E], sizes: &'a [i64], strides: &'a [i64]) -> TensorRef<'a> {
        let data = data.as_ptr().cast();
        // SAFETY: the tests below index inside `data`, which lives as long as the view.
        unsafe { TensorRef::new(data, sizes, strides, E::DTYPE, Device::Cpu) }
    }

    /// (rows, columns, row stride, column stride)
    fn layout(m: Mat) -> (usize, usize, isize, isize) {
        (m.rows, m.cols, m.rs, m.cs)
    }

    #[test]
    fn dtype_and_device_names() {
        use DType::*;
        for (dtype, size, float, name) in [
            (F32, 4, true, "float32"),
            (F64, 8, true, "float64"),
            (BF16, 2, true, "bfloat16"),
            (F16, 2, true, "float16"),
            (I32, 4, false, "int32"),
            (I64, 8, false, "int64"),
            (Other(11), 1, false, "bool"),
            (Other(99), 1, false, "torch scalar type 99"),
            (Other(-1), 1, false, "torch scalar type -1"),
        ] {
            assert_eq!((dtype.size(), dtype.is_float()), (size, float), "{dtype}");
            assert_eq!(dtype.to_string(), name);
        }
        for (a, b, both) in [
            (BF16, BF16, BF16),
            (BF16, F16, F32),
            (F16, F32, F32),
            (F32, F64, F64),
            (F64, BF16, F64),
        ] {
            assert_eq!((a.promote(b), b.promote(a)), (both, both));
        }
        let names = [Device::Cpu, Device::Cuda(1), Device::Other(9)].map(|d| d.to_string());
        assert_eq!(names, ["cpu", "cuda:1", "torch device type 9"]);
    }

    #[test]
    fn flattening_depends_on_strides() {
        let data = [0f32; 24];
        for (sizes, strides, contiguous, rows) in [
            (
                &[2i64, 3, 4][..],
                &[12i64, 4, 1][..],
                true,
                Some((6, 4, 4, 1)),
            ),
            (&[2, 3, 4], &[1, 8, 2], false, None), // leading dimensions that cannot be flattened
            (&[3, 2, 4], &[8, 4, 1], true, Some((6, 4, 4, 1))),
            (&[2, 3, 2], &[12, 4, 1], false, Some((6, 2, 4, 1))),
            (&[2, 1, 4], &[4, 99, 1], true, Some((2, 4, 4, 1))), // the stride of a size-1 dimension is irrelevant
            (&[1, 1], &[7, 7], true, Some((1, 1, 1, 7))),
            (&[4, 6], &[1, 4], false, Some((4, 6, 1, 4))),
            (&[5], &[2], false, Some((1, 5, 5, 2))),
            (&[0, 4], &[9, 9], true, Some((0, 4, 4, 9))),
            (&[2, 0], &[9, 9], true, Some((2, 0, 0, 9))),
            (&[], &[], true, None),
        ] {
            let view = view(&data, sizes, strides);
            assert_eq!(view.is_contiguous(), contiguous, "{sizes:?} {strides:?}");
            assert_eq!(view.rows().map(layout), rows, "{sizes:?} {strides:?}");
            let elements: i64 = sizes.iter().product();
            assert_eq!(view.numel(), elements as usize);
            assert_eq!(view.last(), sizes.last().map_or(1, |&s| s as usize));
            assert_eq!(
                view.as_slice::<f32>().map(<[f32]>::len),
                contiguous.then_some(elements as usize)
            );
            assert!(view.as_slice::<f64>().is_none() && view.as_slice::<i32>().is_none());
            assert_eq!((view.sizes(), view.strides()), (sizes, strides));
            assert_eq!((view.dtype(), view.device()), (DType::F32, Device::Cpu));
        }
    }

    #[test]
    fn submatrix_addresses() {
        let data: Vec<f64> = (0..24).map(f64::from).collect();
        let view = view(&data, &[2, 3, 4], &[12, 4, 1]);
        // SAFETY: every index that is asked for lies inside the shape.
        let value = |m: Mat, row, col| unsafe { *m.at::<f64>(row, col) };
        let m = view.rows().unwrap();
        assert_eq!(
            (m.data(), view.data()),
            (data.as_ptr().cast(), data.as_ptr().cast())
        );
        assert_eq!((value(m, 5, 3), value(m.t(), 3, 5)), (23.0, 23.0));
        assert_eq!(layout(m.t()), (4, 6, 1, 4));
        assert_eq!(layout(m.columns(1, 3)), (6, 3, 4, 1));
        assert_eq!(value(m.columns(1, 3), 2, 2), 11.0);
        assert_eq!(value(m.t().columns(2, 2), 1, 1), 13.0);
        assert_eq!(layout(m.at_row(4)), (1, 4, 4, 1));
        assert_eq!(value(m.at_row(4), 0, 1), 17.0);
        assert_eq!(value(m.t().at_row(1), 0, 2), 9.0);
        let stack = view.stack().unwrap();
        assert_eq!(
            (stack.count, stack.step, layout(stack.first)),
            (2, 12, (3, 4, 4, 1))
        );
        assert_eq!(
            (value(stack.at(1), 2, 1), value(stack.t().at(1), 1, 2)),
            (21.0, 21.0)
        );
        assert!(self::view(&data, &[6, 4], &[4, 1]).stack().is_none());
    }

    #[test]
    fn submatrix_stays_in_bounds() {
        let data = [0f32; 6];
        let m = view(&data, &[2, 3], &[3, 1]).rows().unwrap();
        assert_eq!((m.columns(3, 0).cols, m.columns(0, 3).cols), (0, 3));
        for outside in [|m: Mat| m.columns(2, 2), |m: Mat| m.at_row(2)] {
            assert!(std::panic::catch_unwind(|| outside(m)).is_err());
        }
    }

    #[test]
    fn mutable_view_writes_through() {
        let mut data = [0i64; 12];
        let (sizes, strides) = ([2, 2, 3], [6, 3, 1]);
        // SAFETY: `data` outlives the view, and is not used while it lives.
        let mut view = unsafe {
            TensorMut::new(
                data.as_mut_ptr().cast(),
                &sizes,
                &strides,
                DType::I64,
                Device::Cpu,
            )
        };
        assert_eq!(view.view().sizes(), sizes);
        assert!(view.as_mut_slice::<i32>().is_none());
        view.as_mut_slice::<i64>().unwrap()[0] = 1;
        let (rows, stack) = (view.rows().unwrap(), view.stack().unwrap());
        assert_eq!(
            (layout(*rows.mat()), stack.stack().count),
            ((4, 3, 3, 1), 2)
        );
        // SAFETY: each index lies inside the shape.
        unsafe {
            *rows.at::<i64>(3, 2) = 2;
            *rows.t().at::<i64>(1, 0) = 3;
            *rows.columns(2, 1).at::<i64>(1, 0) = 4;
            *stack.at(1).at::<i64>(0, 1) = 5;
            *stack.t().at(1).at::<i64>(2, 0) = 6;
        }
        assert_eq!(data, [1, 3, 0, 0, 0, 4, 0, 5, 6, 0, 0, 2]);
    }

    #[test]
    fn matmul_alpha_and_beta() {
        let mut data = [0f32; 4];
        // SAFETY: within `data`, and read-only.
        let out = unsafe { MatMut::from_raw(data.as_mut_ptr(), 2, 2, 2, 1) };
        let product = DenseProduct::new(out, *out.mat(), out.t().mat().to_owned());
        assert_eq!(
            (product.alpha, product.beta, layout(product.b)),
            (1.0, 0.0, (2, 2, 1, 2))
        );
        let scaled = product.times(3.0).onto(true);
        assert_eq!(
            (scaled.alpha, scaled.beta, layout(scaled.a)),
            (3.0, 1.0, (2, 2, 2, 1))
        );
        assert_eq!(scaled.onto(false).beta, 0.0);
    }

    #[test]
    fn non_float_dtype_error() {
        assert_eq!(require_float("op", "x", &view(&[0f32], &[1], &[1])), Ok(()));
        let wrong = require_float("op", "x", &view(&[0i32], &[1], &[1])).unwrap_err();
        assert_eq!(
            wrong.to_string(),
            "op: x is int32; it must be float32, float64, bfloat16 or float16"
        );
        assert_eq!(shape(&[2, 3]), "[2, 3]");
    }
}
