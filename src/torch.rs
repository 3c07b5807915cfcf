//! Calls into torch: tensor metadata, allocation, copies, dense matmuls and threads.
//!
//! Only torch's stable ABI is used (cpp/torch.cpp). No C++ exception unwinds into Rust: functions that may throw return
//! `Result`, and a tensor's metadata is read when C++ constructs it.

#![deny(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

use crate::error::{Error, Result};
use crate::memory::{self, Facts};
use crate::system;
use crate::tensor::{DType, DenseProduct, Device, Mat, Precision, TensorMut, TensorRef};
use cxx::{CxxVector, UniquePtr};
use std::ops::Range;

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
// The stream getter is unused without CUDA kernels.
#[cfg_attr(not(feature = "cuda"), allow(dead_code))]
#[cxx::bridge(namespace = "tsugi")]
pub mod ffi {
    /// A borrowed matrix, with strides in elements and torch's scalar type code.
    struct Matrix {
        data: usize,
        rows: i64,
        cols: i64,
        row_stride: i64,
        col_stride: i64,
        dtype: i32,
    }

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        type Tensor;
        fn name(self: &Tensor) -> &CxxString;
        fn data(self: &Tensor) -> *const u8;
        fn sizes(self: &Tensor) -> &[i64];
        fn strides(self: &Tensor) -> &[i64];
        #[rust_name = "dtype_code"]
        fn dtype(self: &Tensor) -> i32;
        fn device_type(self: &Tensor) -> i32;
        fn device_index(self: &Tensor) -> i32;
        fn storage_offset(self: &Tensor) -> i64;
        fn storage_bytes(self: &Tensor) -> i64;

        fn empty(sizes: &[i64], dtype: i32, like: &Tensor) -> Result<UniquePtr<Tensor>>;
        fn empty_strided(
            sizes: &[i64],
            strides: &[i64],
            dtype: i32,
            like: &Tensor,
        ) -> Result<UniquePtr<Tensor>>;
        fn copy_(destination: &Tensor, source: &Tensor) -> Result<()>;
        fn zero_(tensor: &Tensor) -> Result<()>;
        fn list() -> UniquePtr<CxxVector<Tensor>>;
        fn push(list: Pin<&mut CxxVector<Tensor>>, tensor: UniquePtr<Tensor>);

        fn dense_product(out: &Matrix, beta: f64, alpha: f64, a: &Matrix, b: &Matrix)
        -> Result<()>;
        #[allow(clippy::too_many_arguments)]
        fn product_on_cuda(
            out: &Tensor,
            out_shape: &Matrix,
            beta: f64,
            alpha: f64,
            a: &Tensor,
            a_shape: &Matrix,
            b: &Tensor,
            b_shape: &Matrix,
        ) -> Result<()>;
        fn parallel_for(
            n: i64,
            grain: i64,
            context: usize,
            body: fn(i64, i64, usize),
        ) -> Result<()>;
        fn num_threads() -> u32;
        fn forked() -> bool;
        fn cuda_stream(device: i32) -> Result<usize>;
    }

    impl CxxVector<Tensor> {}
}

pub use ffi::Tensor;

/// An operator's outputs, in schema order.
pub type Tensors = UniquePtr<CxxVector<Tensor>>;

// ---- torch's codes ----

// SAFETY: the signatures match torch's shim.h, and the functions only return a constant.
unsafe extern "C" {
    safe fn aoti_torch_dtype_uint8() -> i32;
    safe fn aoti_torch_dtype_int32() -> i32;
    safe fn aoti_torch_dtype_int64() -> i32;
    safe fn aoti_torch_dtype_float16() -> i32;
    safe fn aoti_torch_dtype_float32() -> i32;
    safe fn aoti_torch_dtype_float64() -> i32;
    safe fn aoti_torch_dtype_bfloat16() -> i32;
    safe fn aoti_torch_device_type_cpu() -> i32;
    safe fn aoti_torch_device_type_cuda() -> i32;
}

/// Torch's code for a dtype, queried at run time because the ABI does not fix the values.
fn code_of(dtype: DType) -> i32 {
    match dtype {
        DType::U8 => aoti_torch_dtype_uint8(),
        DType::I32 => aoti_torch_dtype_int32(),
        DType::I64 => aoti_torch_dtype_int64(),
        DType::F16 => aoti_torch_dtype_float16(),
        DType::F32 => aoti_torch_dtype_float32(),
        DType::F64 => aoti_torch_dtype_float64(),
        DType::BF16 => aoti_torch_dtype_bfloat16(),
        DType::Other(code) => code,
    }
}

fn dtype_of(code: i32) -> DType {
    use DType::{BF16, F16, F32, F64, I32, I64, U8};
    let known = [F32, BF16, F16, F64, I64, I32, U8];
    let dtype = known.into_iter().find(|&dtype| code_of(dtype) == code);
    dtype.unwrap_or(DType::Other(code))
}

fn failed(op: &'static str) -> impl Fn(cxx::Exception) -> Error {
    move |error| Error::Torch {
        op,
        what: error.what().to_owned(),
    }
}

// ---- tensors ----

impl Tensor {
    pub fn dtype(&self) -> DType {
        dtype_of(self.dtype_code())
    }

    pub fn device(&self) -> Device {
        match self.device_type() {
            kind if kind == aoti_torch_device_type_cpu() => Device::Cpu,
            kind if kind == aoti_torch_device_type_cuda() => Device::Cuda(self.device_index()),
            other => Device::Other(other),
        }
    }

    pub fn facts(&self) -> Facts<'_> {
        Facts {
            name: self.name().to_str().unwrap_or("an argument"),
            data: self.data(),
            sizes: self.sizes(),
            strides: self.strides(),
            element_bytes: self.dtype().size(),
            storage_offset: self.storage_offset(),
            storage_bytes: self.storage_bytes(),
        }
    }

    pub fn view(&self, op: &'static str) -> Result<TensorRef<'_>> {
        let facts = self.facts();
        facts.check(op)?;
        facts.check_alignment(op)?;
        Ok(self.seen_as(&facts))
    }

    /// A view that may be unaligned.
    pub fn view_anywhere(&self, op: &'static str) -> Result<TensorRef<'_>> {
        let facts = self.facts();
        facts.check(op)?;
        Ok(self.seen_as(&facts))
    }

    /// The caller must have validated this tensor's metadata.
    fn seen_as<'a>(&'a self, facts: &Facts<'a>) -> TensorRef<'a> {
        // SAFETY: C++ holds a reference to the tensor for the whole call, and the callers checked that all elements lie
        // within its storage. For `DType::Other` that check assumed one byte per element, but nothing is read.
        unsafe {
            TensorRef::new(
                facts.data,
                facts.sizes,
                facts.strides,
                self.dtype(),
                self.device(),
            )
        }
    }

    /// The caller must ensure exclusive access: the tensor is new, or `check_written` checked it as a mutated argument.
    pub fn view_mut(&self, op: &'static str) -> Result<TensorMut<'_>> {
        let view = self.view(op)?;
        // SAFETY: as in `view`, and this function's own contract.
        Ok(unsafe {
            TensorMut::new(
                view.data().cast_mut(),
                view.sizes(),
                view.strides(),
                view.dtype(),
                view.device(),
            )
        })
    }
}

/// Allocates an uninitialized contiguous tensor on `like`'s device.
pub fn empty(
    op: &'static str,
    sizes: &[i64],
    dtype: DType,
    like: &Tensor,
) -> Result<UniquePtr<Tensor>> {
    let tensor = ffi::empty(sizes, code_of(dtype), like)
        .map_err(|_| no_memory(op, sizes, dtype.size(), like))?;
    if like.device() == Device::Cpu {
        system::advise_huge_pages(tensor.data(), tensor.storage_bytes() as usize);
    }
    Ok(tensor)
}

/// The error for a failed allocation. The sizes and the device are valid, so the cause is lack of memory. The stable
/// ABI drops torch's own error; `native` in ops/autograd.py parses this message and repeats the allocation to recover
/// it.
fn no_memory(op: &'static str, sizes: &[i64], element: usize, like: &Tensor) -> Error {
    let bytes = sizes
        .iter()
        .fold(element as i64, |bytes, size| bytes.saturating_mul(*size));
    Error::Torch {
        op,
        what: format!("could not allocate {bytes} bytes on {}", like.device()),
    }
}

/// Allocates an uninitialized tensor with another's sizes and dtype, and its strides if it is dense.
pub fn empty_like(op: &'static str, like: &Tensor) -> Result<UniquePtr<Tensor>> {
    let strides = memory::dense_strides(like.sizes(), like.strides());
    empty_strided(op, like, &strides)
}

/// Allocates an uninitialized tensor with another's sizes and dtype, and these dense strides.
pub fn empty_strided(
    op: &'static str,
    like: &Tensor,
    strides: &[i64],
) -> Result<UniquePtr<Tensor>> {
    ffi::empty_strided(like.sizes(), strides, like.dtype_code(), like)
        .map_err(|_| no_memory(op, like.sizes(), like.dtype().size(), like))
}

pub fn list(tensors: impl IntoIterator<Item = UniquePtr<Tensor>>) -> Tensors {
    let mut list = ffi::list();
    for tensor in tensors {
        ffi::push(list.pin_mut(), tensor);
    }
    list
}

/// Whether torch's own kernels are unsafe for this tensor: after a fork they wait for missing threads, and they may use
/// aligned instructions on unaligned data.
fn not_for_torch(tensor: &Tensor) -> bool {
    tensor.device() == Device::Cpu && (forked() || !tensor.facts().is_aligned())
}

/// Copies between tensors of one shape and dtype that share no memory.
pub fn copy_(op: &'static str, to: &Tensor, from: &Tensor) -> Result<()> {
    if !not_for_torch(to) && !not_for_torch(from) {
        return ffi::copy_(to, from).map_err(failed(op));
    }
    let (target, source) = (to.facts(), from.facts());
    target.check(op)?;
    source.check(op)?;
    if target.sizes != source.sizes || to.dtype_code() != from.dtype_code() {
        return Err(Error::Internal {
            op,
            what: "a copy of another shape or dtype".into(),
        });
    }
    let width = target.element_bytes as i64;
    let strides = (target.strides, source.strides);
    memory::each_offset(target.sizes, strides, (0, 0), &mut |to, from| {
        // SAFETY: both `width`-byte elements lie within their storages (checked above). One tensor is new, so they do
        // not overlap.
        unsafe {
            let target = target
                .data
                .cast_mut()
                .wrapping_offset((to * width) as isize);
            let source = source.data.wrapping_offset((from * width) as isize);
            std::ptr::copy_nonoverlapping(source, target, width as usize);
        }
    });
    Ok(())
}

/// Zeroes a mutated argument.
pub fn zero_(op: &'static str, tensor: &Tensor) -> Result<()> {
    if !not_for_torch(tensor) {
        return ffi::zero_(tensor).map_err(failed(op));
    }
    let facts = tensor.facts();
    facts.check(op)?;
    let width = facts.element_bytes as i64;
    let strides = (facts.strides, facts.strides);
    memory::each_offset(facts.sizes, strides, (0, 0), &mut |at, _| {
        // SAFETY: the element lies within the storage (checked above), and access is exclusive (`check_written`).
        unsafe {
            let target = facts.data.cast_mut().wrapping_offset((at * width) as isize);
            std::ptr::write_bytes(target, 0, width as usize);
        }
    });
    Ok(())
}

// ---- matmuls and threads ----

fn matrix(mat: &Mat) -> ffi::Matrix {
    ffi::Matrix {
        data: mat.data() as usize,
        rows: mat.rows as i64,
        cols: mat.cols as i64,
        row_stride: mat.rs as i64,
        col_stride: mat.cs as i64,
        dtype: code_of(mat.dtype),
    }
}

/// Runs torch's CPU matmul on borrowed memory.
pub fn dense_product(op: &'static str, product: &DenseProduct) -> Result<()> {
    let out = product.out.mat();
    if out.rows == 0 || out.cols == 0 {
        return Ok(());
    }
    ffi::dense_product(
        &matrix(out),
        product.beta,
        product.alpha,
        &matrix(&product.a),
        &matrix(&product.b),
    )
    .map_err(failed(op))
}

/// Runs torch's CUDA matmul. The output, a and b start at the data pointers of these tensors.
pub fn product_on_cuda(
    op: &'static str,
    [out, a, b]: [&Tensor; 3],
    product: &DenseProduct,
) -> Result<()> {
    ffi::product_on_cuda(
        out,
        &matrix(product.out.mat()),
        product.beta,
        product.alpha,
        a,
        &matrix(&product.a),
        b,
        &matrix(&product.b),
    )
    .map_err(failed(op))
}

pub fn threads() -> usize {
    ffi::num_threads() as usize
}

/// The reduced precision that `torch.set_float32_matmul_precision` allows on the CPU, if any.
///
/// The stable ABI has no getter, so this asks Python, which takes about 1 us. Reading the setting when the kernel runs keeps it
/// right in compiled graphs and in inference mode, where no Python kernel is called.
pub fn float32_precision() -> Option<Precision> {
    use pyo3::prelude::*;
    static GETTER: pyo3::sync::PyOnceLock<Py<PyAny>> = pyo3::sync::PyOnceLock::new();
    let ask = |py: Python<'_>| -> PyResult<Option<Precision>> {
        let getter = GETTER.import(py, "torch._C", "_get_fp32_precision_getter")?;
        let precision: String = getter.call1(("mkldnn", "matmul"))?.extract()?;
        Ok(match precision.as_str() {
            "tf32" => Some(Precision::High),
            "bf16" => Some(Precision::Low),
            _ => None,
        })
    };
    Python::try_attach(ask)?.ok()?
}

/// Whether this process is a forked child, in which torch's threads do not exist.
pub fn forked() -> bool {
    ffi::forked()
}

/// Torch's current stream on a CUDA device.
#[cfg(feature = "cuda")]
pub fn stream(op: &'static str, device: i32) -> Result<usize> {
    ffi::cuda_stream(device).map_err(failed(op))
}

/// Runs `body` over chunks of `0..n` on torch's threads. `host::parallel_for` ensures that `body` does not panic.
pub fn run(
    op: &'static str,
    n: usize,
    grain: usize,
    body: &(dyn Fn(Range<usize>) + Sync),
) -> Result<()> {
    fn call(begin: i64, end: i64, context: usize) {
        // SAFETY: `context` is the address of the `body` reference of the enclosing call of `run`,
        // which waits for all chunks.
        let body = unsafe { *(context as *const &(dyn Fn(Range<usize>) + Sync)) };
        body(begin as usize..end as usize);
    }
    let context = std::ptr::from_ref(&body) as usize;
    ffi::parallel_for(n as i64, grain as i64, context, call).map_err(failed(op))
}
