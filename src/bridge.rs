//! Entry points from torch's dispatcher into the operators.
//!
//! They take borrowed tensors and return new tensors or an error message. Each runs under `guard`, so no panic crosses
//! the FFI boundary. Calls in the other direction are in `torch.rs`.
//!
//! The views of `tensor.rs` rely on these invariants: C++ keeps each tensor alive for the whole call; every view lies
//! within its storage (`memory.rs`); views are aligned, except frozen CPU weights, which are read as `Loose` elements;
//! and a mutating operator calls `check_written` first.

#![deny(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod decoder;
mod recurrence;

use crate::cuda::{self, lora::Mask};
use crate::error::{Error, Result};
use crate::memory::{self, Facts};
use crate::ops::arguments::{self, Gradients};
use crate::ops::sideband_accumulate::field;
use crate::ops::wire_pack::Bits;
use crate::ops::{
    buffer_variance, lora_backward, lora_expand, lora_experts, lora_linear, lora_shrink,
    quantized_linear, sideband_accumulate, sideband_drain, sideband_stats, sparse_add, sparse_pack,
    wire_pack, wire_unpack,
};
use crate::statistics::measured;
use crate::tensor::{DType, DenseProduct, Device, Mat, MatMut, StackMut, TensorMut, TensorRef};
use crate::torch::{self, Tensor, Tensors};
use cxx::{CxxVector, UniquePtr};
use std::cell::{Cell, RefCell};
use std::ffi::c_void;
use std::panic::{AssertUnwindSafe, catch_unwind};

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
#[cxx::bridge(namespace = "tsugi::bridge")]
mod ffi {
    /// Arguments of `lora_linear` and `lora_delta`. An optional tensor is a list of at most one element.
    struct Apply<'a> {
        base: &'a CxxVector<Tensor>,
        x: &'a Tensor,
        weight: &'a CxxVector<Tensor>,
        bias: &'a CxxVector<Tensor>,
        a: &'a CxxVector<Tensor>,
        b: &'a CxxVector<Tensor>,
        scaling: &'a [f64],
        dropout_p: f64,
        rng: &'a CxxVector<Tensor>,
        row_weights: &'a CxxVector<Tensor>,
        every_row: bool,
        allow_int8: bool,
    }

    /// Arguments of `lora_backward`.
    struct Backward<'a> {
        /// The tensor to accumulate dX into. If empty, dX is allocated and returned first.
        onto: &'a CxxVector<Tensor>,
        grad: &'a Tensor,
        x: &'a CxxVector<Tensor>,
        h: &'a CxxVector<Tensor>,
        weight: &'a CxxVector<Tensor>,
        a: &'a CxxVector<Tensor>,
        b: &'a CxxVector<Tensor>,
        scaling: &'a [f64],
        dropout_p: f64,
        rng: &'a CxxVector<Tensor>,
        row_weights: &'a CxxVector<Tensor>,
        need_x: bool,
        need_a: bool,
        need_b: bool,
        need_weights: bool,
        allow_int8: bool,
    }

    /// Arguments of `lora_experts`.
    struct Experts<'a> {
        base: &'a Tensor,
        x: &'a Tensor,
        ends: &'a Tensor,
        a: &'a CxxVector<Tensor>,
        b: &'a CxxVector<Tensor>,
        scaling: &'a [f64],
        dropout_p: f64,
        rng: &'a CxxVector<Tensor>,
        row_weights: &'a CxxVector<Tensor>,
        every_row: bool,
        /// Whether to update `base` in place.
        in_place: bool,
    }

    /// Arguments of the gradients of `lora_experts`.
    struct ExpertsBackward<'a> {
        grad: &'a Tensor,
        x: &'a CxxVector<Tensor>,
        h: &'a CxxVector<Tensor>,
        ends: &'a Tensor,
        a: &'a CxxVector<Tensor>,
        b: &'a CxxVector<Tensor>,
        scaling: &'a [f64],
        dropout_p: f64,
        rng: &'a CxxVector<Tensor>,
        row_weights: &'a CxxVector<Tensor>,
        need_x: bool,
        need_a: bool,
        need_b: bool,
        need_weights: bool,
    }

    /// Arguments of `_quantized_linear`.
    struct QuantizedLinear<'a> {
        x: &'a Tensor,
        weight: &'a CxxVector<Tensor>,
        bias: &'a CxxVector<Tensor>,
        out_features: i64,
        in_features: i64,
        block_size: i64,
        backward: bool,
        allow_int16: bool,
        allow_int8: bool,
    }

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        #[namespace = "tsugi"]
        type Tensor = crate::torch::Tensor;
    }

    extern "Rust" {
        fn lora_apply(args: &Apply<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn lora_shrink(
            x: &Tensor,
            a: &CxxVector<Tensor>,
            dropout_p: f64,
            rng: &CxxVector<Tensor>,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn lora_expand_(
            y: &Tensor,
            h: &Tensor,
            b: &CxxVector<Tensor>,
            scaling: &[f64],
        ) -> Result<()>;
        fn lora_backward(args: &Backward<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn lora_experts_apply(args: &Experts<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn lora_experts_backward(
            args: &ExpertsBackward<'_>,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn quantized_linear(args: &QuantizedLinear<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn sideband_accumulate_(
            sum: &CxxVector<Tensor>,
            stats: &Tensor,
            grad: &CxxVector<Tensor>,
            weight: f64,
            zero_grad: bool,
        ) -> Result<()>;
        fn sideband_stats(
            sum: &CxxVector<Tensor>,
            stats: &Tensor,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn sideband_drain_(
            sum: &CxxVector<Tensor>,
            stats: &Tensor,
            grad: &CxxVector<Tensor>,
            scale: f64,
        ) -> Result<()>;
        fn buffer_variance(ring: &Tensor, filled: i64) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn wire_pack(
            sum: &Tensor,
            rest: &Tensor,
            bits: i64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn wire_unpack(
            codes: &Tensor,
            numel: i64,
            bits: i64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn sparse_pack(values: &Tensor, nbytes: i64) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn sparse_add_(sum: &Tensor, message: &Tensor, factor: f64) -> Result<()>;
    }
}

// ---- views and outputs ----

/// Fails if a mutated argument overlaps itself or another argument.
fn check_written(op: &'static str, written: &[&Tensor], read: &[&Tensor]) -> Result<()> {
    memory::check_written(op, &checked_facts(op, written)?, &checked_facts(op, read)?)
}

fn checked_facts<'a>(op: &'static str, tensors: &[&'a Tensor]) -> Result<Vec<Facts<'a>>> {
    let checked = tensors.iter().map(|tensor| {
        let facts = tensor.facts();
        facts.check(op).map(|()| facts)
    });
    checked.collect()
}

/// An argument in a supported layout: the tensor itself, or a contiguous, aligned copy.
enum Rows<'a> {
    Same(&'a Tensor),
    Copy(UniquePtr<Tensor>),
}

impl Rows<'_> {
    fn get(&self) -> &Tensor {
        match self {
            Rows::Same(tensor) => tensor,
            Rows::Copy(tensor) => tensor,
        }
    }
    fn view(&self, op: &'static str) -> Result<TensorRef<'_>> {
        self.get().view_anywhere(op)
    }
}

/// Borrows the tensor if it is aligned and `fits` accepts its layout, and copies it otherwise. An unsupported dtype is
/// passed through for the operator to report.
fn addressable<'a>(
    op: &'static str,
    tensor: &'a Tensor,
    fits: impl Fn(&TensorRef<'_>) -> bool,
) -> Result<Rows<'a>> {
    let is_aligned = tensor.facts().is_aligned();
    addressable_anywhere(op, tensor, |view| is_aligned && fits(view))
}

/// Like the above, but a frozen CPU weight may be unaligned. It can be part of a large memory-mapped checkpoint, and
/// copying it on every call would cost more than the matmul.
fn frozen<'a>(
    op: &'static str,
    weight: &'a Tensor,
    fits: impl Fn(&TensorRef<'_>) -> bool,
) -> Result<Rows<'a>> {
    if weight.device() == Device::Cpu {
        return addressable_anywhere(op, weight, fits);
    }
    addressable(op, weight, fits)
}

fn addressable_anywhere<'a>(
    op: &'static str,
    tensor: &'a Tensor,
    fits: impl Fn(&TensorRef<'_>) -> bool,
) -> Result<Rows<'a>> {
    let dtype = tensor.dtype();
    if fits(&tensor.view_anywhere(op)?) || !dtype.is_float() {
        return Ok(Rows::Same(tensor));
    }
    let copy = torch::empty(op, tensor.sizes(), dtype, tensor)?;
    torch::copy_(op, &copy, tensor)?;
    Ok(Rows::Copy(copy))
}

/// Whether a view flattens to a matrix. On a GPU, its rows must also be contiguous.
fn has_rows(view: &TensorRef<'_>) -> bool {
    has_whole_rows(view) || view.device() == Device::Cpu && view.rows().is_some()
}

/// Whether a view flattens to a matrix with contiguous rows, as outputs require.
fn has_whole_rows(view: &TensorRef<'_>) -> bool {
    let fits = |mat: Mat| mat.cs == 1 || mat.cols <= 1;
    view.sizes().is_empty() || view.rows().is_some_and(fits)
}

/// A tensor that flattens to a matrix.
fn with_rows<'a>(op: &'static str, tensor: &'a Tensor) -> Result<Rows<'a>> {
    addressable(op, tensor, has_rows)
}

fn contiguous<'a>(op: &'static str, tensor: &'a Tensor) -> Result<Rows<'a>> {
    addressable(op, tensor, |view| view.is_contiguous())
}

fn all_contiguous<'a>(op: &'static str, tensors: &'a CxxVector<Tensor>) -> Result<Vec<Rows<'a>>> {
    tensors.iter().map(|t| contiguous(op, t)).collect()
}

/// A tensor of any layout.
fn aligned<'a>(op: &'static str, tensor: &'a Tensor) -> Result<Rows<'a>> {
    addressable(op, tensor, |_| true)
}

fn all_aligned<'a>(op: &'static str, tensors: &'a CxxVector<Tensor>) -> Result<Vec<Rows<'a>>> {
    tensors.iter().map(|t| aligned(op, t)).collect()
}

/// An optional argument, passed as an empty list if absent.
fn optional<'a>(
    tensors: &'a CxxVector<Tensor>,
    make: impl Fn(&'a Tensor) -> Result<Rows<'a>>,
) -> Result<Option<Rows<'a>>> {
    tensors.iter().next().map(make).transpose()
}

fn optional_view<'a>(
    op: &'static str,
    rows: &'a Option<Rows<'a>>,
) -> Result<Option<TensorRef<'a>>> {
    rows.as_ref().map(|rows| rows.view(op)).transpose()
}

fn all_with_rows<'a>(op: &'static str, tensors: &'a CxxVector<Tensor>) -> Result<Vec<Rows<'a>>> {
    tensors.iter().map(|t| with_rows(op, t)).collect()
}

fn row_views<'a>(op: &'static str, rows: &'a [Rows<'a>]) -> Result<Vec<TensorRef<'a>>> {
    rows.iter().map(|rows| rows.view(op)).collect()
}

fn views<'a>(op: &'static str, tensors: &'a CxxVector<Tensor>) -> Result<Vec<TensorRef<'a>>> {
    tensors.iter().map(|t| t.view(op)).collect()
}

fn views_mut<'a>(op: &'static str, tensors: &'a CxxVector<Tensor>) -> Result<Vec<TensorMut<'a>>> {
    tensors.iter().map(|t| t.view_mut(op)).collect()
}

/// A tensor from `new` as a matrix, which always succeeds.
fn out_rows(op: &'static str, tensor: &Tensor) -> Result<MatMut> {
    tensor.view_mut(op)?.rows().ok_or_else(|| Error::Internal {
        op,
        what: "a new tensor has no rows".into(),
    })
}

/// The matrices of a new tensor [count, rows, cols].
fn out_stack(op: &'static str, tensor: &Tensor) -> Result<StackMut> {
    tensor.view_mut(op)?.stack().ok_or_else(|| Error::Internal {
        op,
        what: "a new tensor has no matrices".into(),
    })
}

/// `sizes` with its last entry replaced.
fn with_last(sizes: &[i64], last: usize) -> Vec<i64> {
    let mut sizes = sizes.to_vec();
    if let Some(size) = sizes.last_mut() {
        *size = last as i64;
    }
    sizes
}

/// Runs an operator and converts a panic into an error.
fn guard<R>(op: &'static str, body: impl FnOnce() -> Result<R>) -> Result<R> {
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|panic| {
        let what = panic
            .downcast_ref::<&str>()
            .map(|text| (*text).to_owned())
            .or_else(|| panic.downcast_ref::<String>().cloned())
            .unwrap_or_else(|| "a panic".to_owned());
        Err(Error::Internal { op, what })
    })
}

// ---- a CUDA device ----

/// A call's device, torch's current stream on it, and the workspace allocated for the call.
struct OnDevice<'a> {
    like: &'a Tensor,
    #[cfg_attr(not(feature = "cuda"), allow(dead_code))]
    index: i32,
    #[cfg_attr(not(feature = "cuda"), allow(dead_code))]
    stream: usize,
    /// The number of multiprocessors, and the shared memory of each.
    processors: (usize, usize),
    /// The operands and outputs of the vendor GEMM.
    multiplied: Vec<&'a Tensor>,
    held: RefCell<Vec<UniquePtr<Tensor>>>,
    /// The unused part of the current arena: address and size in bytes.
    left: Cell<(*mut u8, usize)>,
}

/// Arena size for small requests. A torch allocation costs as much as a launch, and a small call needs five.
const BORROWED: usize = 1 << 20;

/// The device that a call runs on; `None` is the CPU.
fn device<'a>(op: &'static str, like: &'a Tensor) -> Result<Option<OnDevice<'a>>> {
    match like.device() {
        Device::Cpu => Ok(None),
        #[cfg(feature = "cuda")]
        Device::Cuda(index) => Ok(Some(OnDevice {
            like,
            index,
            stream: torch::stream(op, index)?,
            processors: cuda::driver::processors(op, index)?,
            multiplied: vec![],
            held: RefCell::default(),
            left: Cell::new((std::ptr::null_mut(), 0)),
        })),
        other => Err(arguments::unsupported(op, other)),
    }
}

impl<'a> OnDevice<'a> {
    fn multiplying(mut self, tensors: impl IntoIterator<Item = &'a Tensor>) -> Self {
        self.multiplied.extend(tensors);
        self
    }
}

impl cuda::Machine for OnDevice<'_> {
    #[cfg(feature = "cuda")]
    unsafe fn launch(&self, op: &'static str, launch: &cuda::Launch<'_>) -> Result<()> {
        let stream = self.stream as *mut c_void;
        // SAFETY: guaranteed by the caller; torch returned this stream for this device.
        unsafe { cuda::driver::launch(op, self.index, stream, launch) }
    }

    #[cfg(not(feature = "cuda"))]
    unsafe fn launch(&self, op: &'static str, launch: &cuda::Launch<'_>) -> Result<()> {
        Err(Error::Internal {
            op,
            what: format!("this build has no kernel {}", launch.kernel),
        })
    }

    /// Allocates from torch's stream-ordered caching allocator. The memory may be reused once the call returns, since
    /// later users run after this call's kernels.
    fn scratch(&self, op: &'static str, bytes: usize) -> Result<*mut c_void> {
        let bytes = bytes.next_multiple_of(256);
        let (mut address, mut left) = self.left.get();
        if bytes > left {
            left = bytes.max(BORROWED);
            let tensor = torch::empty(op, &[left as i64], DType::U8, self.like)?;
            address = tensor.data().cast_mut();
            self.held.borrow_mut().push(tensor);
            if bytes >= BORROWED {
                return Ok(address.cast());
            }
        }
        self.left.set((address.wrapping_add(bytes), left - bytes));
        Ok(address.cast())
    }

    fn processors(&self) -> usize {
        self.processors.0
    }

    fn shared_memory(&self) -> usize {
        self.processors.1
    }

    fn dense_product(&self, op: &'static str, product: &DenseProduct) -> Result<()> {
        let of = |mat: &Mat| {
            let mut there = self.multiplied.iter();
            let found = there.find(|tensor| tensor.data() == mat.data());
            found.copied().ok_or_else(|| Error::Internal {
                op,
                what: "a product of a matrix that is no tensor's".into(),
            })
        };
        let tensors = [of(product.out.mat())?, of(&product.a)?, of(&product.b)?];
        torch::product_on_cuda(op, tensors, product)
    }
}

/// The dropout of a call on a device.
fn mask(dropout_p: f64, rng: Option<&Tensor>) -> Mask {
    Mask::new(dropout_p, rng.map_or(std::ptr::null(), |rng| rng.data()))
}

// ---- the operators ----

fn lora_apply(args: &ffi::Apply<'_>) -> Result<Tensors> {
    let op = if args.weight.is_empty() {
        lora_linear::DELTA
    } else {
        lora_linear::LINEAR
    };
    guard(op, || {
        let x = with_rows(op, args.x)?;
        let base = optional(args.base, |base| with_rows(op, base))?;
        let weight = optional(args.weight, |weight| frozen(op, weight, |_| true))?;
        let bias = optional(args.bias, |bias| with_rows(op, bias))?;
        let (a, b) = (all_with_rows(op, args.a)?, all_with_rows(op, args.b)?);
        let rng = args.rng.iter().next();
        let row_weights = optional(args.row_weights, |weights| with_rows(op, weights))?;
        let call = lora_linear::check(&lora_linear::Args {
            base: optional_view(op, &base)?,
            x: x.view(op)?,
            weight: optional_view(op, &weight)?,
            bias: optional_view(op, &bias)?,
            a: &row_views(op, &a)?,
            b: &row_views(op, &b)?,
            scaling: args.scaling,
            dropout_p: args.dropout_p,
            rng: rng.map(|rng| rng.view(op)).transpose()?,
            row_weights: optional_view(op, &row_weights)?,
            every_row: args.every_row,
            allow_int8: args.allow_int8,
        })?;
        let sizes = x.get().sizes();
        let y = torch::empty(
            op,
            &with_last(sizes, call.out_features),
            call.x.dtype,
            x.get(),
        )?;
        let h = torch::empty(
            op,
            &with_last(sizes, call.adapters.total_r()),
            call.h_dtype,
            x.get(),
        )?;
        let (y_rows, h_rows) = (out_rows(op, &y)?, out_rows(op, &h)?);
        match device(op, x.get())? {
            None => call.run(y_rows, h_rows)?,
            Some(device) => {
                let factors = [&*y, x.get()].into_iter();
                let device = device.multiplying(factors.chain(weight.as_ref().map(Rows::get)));
                let mask = mask(args.dropout_p, rng);
                cuda::lora::lora_apply(&device, op, &call, mask, y_rows, h_rows)?;
            }
        }
        Ok(torch::list([y, h]))
    })
}

fn lora_shrink(
    x: &Tensor,
    a: &CxxVector<Tensor>,
    dropout_p: f64,
    rng: &CxxVector<Tensor>,
) -> Result<Tensors> {
    let op = lora_shrink::OP;
    guard(op, || {
        // DoRA's norms need W A^T, so x may be a frozen weight.
        let x = frozen(op, x, has_rows)?;
        let a = all_with_rows(op, a)?;
        let rng = rng.iter().next();
        let rng_view = rng.map(|rng| rng.view(op)).transpose()?;
        let call = lora_shrink::check(
            &x.view(op)?,
            &row_views(op, &a)?,
            dropout_p,
            rng_view.as_ref(),
        )?;
        let device = device(op, x.get())?;
        let sizes = with_last(x.get().sizes(), call.adapters.total_r());
        let h = torch::empty(op, &sizes, call.h_dtype, x.get())?;
        let rows = out_rows(op, &h)?;
        match &device {
            None => call.run(rows)?,
            Some(device) => {
                cuda::lora::lora_shrink(device, &call, mask(dropout_p, rng), rows)?;
            }
        }
        Ok(torch::list([h]))
    })
}

fn lora_expand_(y: &Tensor, h: &Tensor, b: &CxxVector<Tensor>, scaling: &[f64]) -> Result<()> {
    let op = lora_expand::OP;
    guard(op, || {
        let rows_of_h = with_rows(op, h)?;
        let target = with_rows(op, y)?;
        let rows_of_b = all_with_rows(op, b)?;
        let b_views = row_views(op, &rows_of_b)?;
        let call = lora_expand::check(
            op,
            &target.view(op)?,
            &rows_of_h.view(op)?,
            &b_views,
            scaling,
        )?;
        let read: Vec<&Tensor> = b.iter().chain([h]).collect();
        check_written(op, &[y], &read)?;
        let rows = out_rows(op, target.get())?;
        match &device(op, target.get())? {
            None => call.run(rows)?,
            Some(device) => cuda::lora::lora_expand(device, &call, rows)?,
        }
        if let Rows::Copy(copy) = &target {
            torch::copy_(op, y, copy)?;
        }
        Ok(())
    })
}

/// New tensors and their matrix views, if any.
type Made = (Vec<UniquePtr<Tensor>>, Option<Vec<MatMut>>);

/// Allocates gradients for these matrices, or nothing if they are not needed.
fn gradients_of(op: &'static str, tensors: &CxxVector<Tensor>, are_wanted: bool) -> Result<Made> {
    if !are_wanted {
        return Ok((vec![], None));
    }
    let made = tensors.iter();
    let made = made.map(|t| torch::empty(op, t.sizes(), t.dtype(), t));
    let made = made.collect::<Result<Vec<_>>>()?;
    let rows = made
        .iter()
        .map(|t| out_rows(op, t))
        .collect::<Result<_>>()?;
    Ok((made, Some(rows)))
}

/// Allocates the gradient of the row weights if it is needed.
fn weights_gradient(
    op: &'static str,
    weights: &CxxVector<Tensor>,
    is_wanted: bool,
) -> Result<Option<UniquePtr<Tensor>>> {
    let weights = weights.iter().filter(|_| is_wanted);
    let mut made = weights.map(|t| torch::empty(op, t.sizes(), t.dtype(), t));
    made.next().transpose()
}

fn lora_backward(args: &ffi::Backward<'_>) -> Result<Tensors> {
    let op = lora_backward::OP;
    guard(op, || {
        let grad = with_rows(op, args.grad)?;
        let x = optional(args.x, |x| with_rows(op, x))?;
        let h = optional(args.h, |h| with_rows(op, h))?;
        let weight = optional(args.weight, |weight| frozen(op, weight, |_| true))?;
        let (a_rows, b_rows) = (all_with_rows(op, args.a)?, all_with_rows(op, args.b)?);
        let rng = args.rng.iter().next();
        let row_weights = optional(args.row_weights, |weights| with_rows(op, weights))?;
        let call = lora_backward::check(&lora_backward::Args {
            grad: grad.view(op)?,
            x: optional_view(op, &x)?,
            h: optional_view(op, &h)?,
            weight: optional_view(op, &weight)?,
            a: &row_views(op, &a_rows)?,
            b: &row_views(op, &b_rows)?,
            scaling: args.scaling,
            dropout_p: args.dropout_p,
            rng: rng.map(|rng| rng.view(op)).transpose()?,
            row_weights: optional_view(op, &row_weights)?,
            need_a: args.need_a,
            need_b: args.need_b,
            need_weights: args.need_weights,
            allow_int8: args.allow_int8,
        })?;
        let sizes = if args.need_x {
            with_last(grad.get().sizes(), call.in_features)
        } else {
            vec![0]
        };
        let onto = optional(args.onto, |onto| with_rows(op, onto))?;
        if let Some(onto) = &onto {
            lora_backward::check_onto(&onto.view(op)?, &grad.view(op)?, &sizes)?;
            let read = [
                args.a,
                args.b,
                args.x,
                args.h,
                args.weight,
                args.row_weights,
            ];
            let read = read.iter().flat_map(|list| list.iter());
            let read: Vec<&Tensor> = read.chain([args.grad]).collect();
            check_written(op, &args.onto.iter().collect::<Vec<_>>(), &read)?;
        }
        let dx = match &onto {
            None => Some(torch::empty(op, &sizes, call.grad.dtype, grad.get())?),
            Some(_) => None,
        };
        let target = onto.as_ref().map(Rows::get).or(dx.as_deref());
        let (da, rows_of_da) = gradients_of(op, args.a, args.need_a)?;
        let (db, rows_of_db) = gradients_of(op, args.b, args.need_b)?;
        let dw = weights_gradient(op, args.row_weights, args.need_weights)?;
        let gradients = Gradients {
            x: target
                .filter(|_| args.need_x)
                .map(|dx| out_rows(op, dx))
                .transpose()?,
            onto_x: onto.is_some(),
            a: rows_of_da,
            b: rows_of_db,
            weights: dw.as_ref().map(|dw| out_rows(op, dw)).transpose()?,
        };
        match device(op, grad.get())? {
            None => call.run(&gradients)?,
            Some(device) => {
                let factors = target.into_iter().chain([grad.get()]);
                let device = device.multiplying(factors.chain(weight.as_ref().map(Rows::get)));
                cuda::lora::lora_backward(&device, &call, mask(args.dropout_p, rng), &gradients)?;
            }
        }
        if let (Some(Rows::Copy(copy)), Some(onto)) = (&onto, args.onto.iter().next()) {
            torch::copy_(op, onto, copy)?;
        }
        Ok(torch::list(dx.into_iter().chain(da).chain(db).chain(dw)))
    })
}

fn quantized_linear(args: &ffi::QuantizedLinear<'_>) -> Result<Tensors> {
    let op = quantized_linear::OP;
    guard(op, || {
        let x = with_rows(op, args.x)?;
        let weight = all_contiguous(op, args.weight)?;
        let bias = optional(args.bias, |bias| with_rows(op, bias))?;
        let weight = row_views(op, &weight)?;
        let call = quantized_linear::check(&quantized_linear::Args {
            x: x.view(op)?,
            weight: &weight,
            bias: optional_view(op, &bias)?,
            out_features: args.out_features,
            in_features: args.in_features,
            block_size: args.block_size,
            backward: args.backward,
            allow_int16: args.allow_int16,
            allow_int8: args.allow_int8,
        })?;
        let sizes = with_last(x.get().sizes(), call.columns);
        let y = torch::empty(op, &sizes, x.get().dtype(), x.get())?;
        call.run(out_rows(op, &y)?)?;
        Ok(torch::list([y]))
    })
}

fn lora_experts_apply(args: &ffi::Experts<'_>) -> Result<Tensors> {
    let op = lora_experts::OP;
    guard(op, || {
        let base = if args.in_place {
            addressable(op, args.base, has_whole_rows)?
        } else {
            with_rows(op, args.base)?
        };
        let x = with_rows(op, args.x)?;
        let (a, b) = (all_aligned(op, args.a)?, all_aligned(op, args.b)?);
        let rng = args.rng.iter().next();
        let row_weights = optional(args.row_weights, |weights| with_rows(op, weights))?;
        let call = lora_experts::check_forward(
            &base.view(op)?,
            &x.view(op)?,
            &lora_experts::Args {
                ends: args.ends.view(op)?,
                a: &row_views(op, &a)?,
                b: &row_views(op, &b)?,
                scaling: args.scaling,
                dropout_p: args.dropout_p,
                rng: rng.map(|rng| rng.view(op)).transpose()?,
                row_weights: optional_view(op, &row_weights)?,
                every_row: args.every_row,
            },
        )?;
        let device = device(op, x.get())?;
        let rows = |columns: usize| [call.rows as i64, columns as i64];
        let r = call.adapters.total_r();
        let h = torch::empty(op, &rows(r), call.h_dtype, x.get())?;
        let y = if args.in_place {
            let factors = args.a.iter().chain(args.b);
            let read: Vec<&Tensor> = factors.chain([args.x, args.ends]).collect();
            check_written(op, &[args.base], &read)?;
            None
        } else {
            let sizes = rows(call.out_features);
            Some(torch::empty(op, &sizes, x.get().dtype(), x.get())?)
        };
        let h_rows = out_rows(op, &h)?;
        let y_rows = out_rows(op, y.as_ref().map_or(base.get(), |y| y))?;
        match &device {
            None => call.run(y_rows, h_rows)?,
            Some(device) => {
                let mask = mask(args.dropout_p, rng);
                cuda::experts::lora_experts(device, &call, mask, y_rows, h_rows)?;
            }
        }
        if let (true, Rows::Copy(copy)) = (args.in_place, &base) {
            torch::copy_(op, args.base, copy)?;
        }
        Ok(torch::list([h].into_iter().chain(y)))
    })
}

fn lora_experts_backward(args: &ffi::ExpertsBackward<'_>) -> Result<Tensors> {
    let op = lora_experts::OP;
    guard(op, || {
        let grad = with_rows(op, args.grad)?;
        let x = optional(args.x, |x| with_rows(op, x))?;
        let h = optional(args.h, |h| with_rows(op, h))?;
        let (a, b) = (all_aligned(op, args.a)?, all_aligned(op, args.b)?);
        let rng = args.rng.iter().next();
        let row_weights = optional(args.row_weights, |weights| with_rows(op, weights))?;
        let call = lora_experts::check_backward(
            &grad.view(op)?,
            optional_view(op, &x)?.as_ref(),
            optional_view(op, &h)?.as_ref(),
            &lora_experts::Args {
                ends: args.ends.view(op)?,
                a: &row_views(op, &a)?,
                b: &row_views(op, &b)?,
                scaling: args.scaling,
                dropout_p: args.dropout_p,
                rng: rng.map(|rng| rng.view(op)).transpose()?,
                row_weights: optional_view(op, &row_weights)?,
                every_row: args.need_weights,
            },
        )?;
        call.check_wanted(args.need_a, args.need_b, args.need_weights)?;
        let device = device(op, grad.get())?;
        let like = |tensors: &CxxVector<Tensor>, wanted: bool| -> Result<Vec<UniquePtr<Tensor>>> {
            let wanted = tensors.iter().filter(|_| wanted);
            wanted.map(|tensor| torch::empty_like(op, tensor)).collect()
        };
        let sizes = if args.need_x {
            vec![call.rows as i64, call.in_features as i64]
        } else {
            vec![0]
        };
        let dx = torch::empty(op, &sizes, grad.get().dtype(), grad.get())?;
        let (da, db) = (like(args.a, args.need_a)?, like(args.b, args.need_b)?);
        let dw = weights_gradient(op, args.row_weights, args.need_weights)?;
        let stacks = |tensors: &[UniquePtr<Tensor>]| -> Result<Vec<StackMut>> {
            tensors.iter().map(|t| out_stack(op, t)).collect()
        };
        let gradients = lora_experts::Gradients {
            x: args.need_x.then(|| out_rows(op, &dx)).transpose()?,
            a: args.need_a.then(|| stacks(&da)).transpose()?,
            b: args.need_b.then(|| stacks(&db)).transpose()?,
            weights: dw.as_ref().map(|dw| out_rows(op, dw)).transpose()?,
        };
        match &device {
            None => call.run_backward(&gradients)?,
            Some(device) => {
                let mask = mask(args.dropout_p, rng);
                cuda::experts::lora_experts_backward(device, &call, mask, &gradients)?;
            }
        }
        Ok(torch::list([dx].into_iter().chain(da).chain(db).chain(dw)))
    })
}

fn sideband_accumulate_(
    sum: &CxxVector<Tensor>,
    stats: &Tensor,
    grad: &CxxVector<Tensor>,
    weight: f64,
    zero_grad: bool,
) -> Result<()> {
    let op = sideband_accumulate::OP;
    guard(op, || {
        let held = all_contiguous(op, grad)?;
        let snapshot = row_views(op, &held)?;
        sideband_accumulate::check(op, &views(op, sum)?, &stats.view(op)?, Some(&snapshot))?;
        sideband_accumulate::check_weight(weight)?;
        let kept: Vec<&Tensor> = sum.iter().chain([stats]).collect();
        let grads: Vec<&Tensor> = grad.iter().collect();
        if zero_grad {
            check_written(op, &[kept, grads].concat(), &[])?;
        } else {
            check_written(op, &kept, &grads)?;
        }
        let device = device(op, stats)?;
        let mut sums = views_mut(op, sum)?;
        let mut stats = stats.view_mut(op)?;
        if let Some(device) = &device {
            cuda::buffer::accumulate(device, &sums, &stats, &snapshot, weight, zero_grad)?;
        } else {
            sideband_accumulate::run(&mut sums, &mut stats, &snapshot, weight)?;
        }
        if zero_grad {
            for (g, held) in grad.iter().zip(&held) {
                // The kernel zeroed its input, which is the original gradient unless that had to be copied.
                if device.is_none() || matches!(held, Rows::Copy(_)) {
                    torch::zero_(op, g)?;
                }
            }
        }
        Ok(())
    })
}

/// The fields of a checked `stats` tensor.
fn fields(op: &'static str, stats: &Tensor) -> Result<[f64; field::COUNT]> {
    let view = stats.view(op)?;
    let slice = view
        .as_slice::<f64>()
        .and_then(|s| <[f64; field::COUNT]>::try_from(s).ok());
    slice.ok_or_else(|| Error::Internal {
        op,
        what: "stats changed after it was checked".into(),
    })
}

fn sideband_stats(sum: &CxxVector<Tensor>, stats: &Tensor) -> Result<Tensors> {
    let op = sideband_stats::OP;
    guard(op, || {
        let sums = views(op, sum)?;
        sideband_accumulate::check(op, &sums, &stats.view(op)?, None)?;
        let device = device(op, stats)?;
        let out = torch::empty(op, &[measured::COUNT as i64], DType::F64, stats)?;
        if let Some(device) = &device {
            cuda::buffer::statistics(device, &sums, &stats.view(op)?, &out.view_mut(op)?)?;
            return Ok(torch::list([out]));
        }
        let values = sideband_stats::run(&sums, &fields(op, stats)?)?;
        if let Some(slice) = out.view_mut(op)?.as_mut_slice::<f64>() {
            slice.copy_from_slice(&values);
        }
        Ok(torch::list([out]))
    })
}

fn sideband_drain_(
    sum: &CxxVector<Tensor>,
    stats: &Tensor,
    grad: &CxxVector<Tensor>,
    scale: f64,
) -> Result<()> {
    let op = sideband_drain::OP;
    guard(op, || {
        let targets = all_contiguous(op, grad)?;
        let snapshot = row_views(op, &targets)?;
        sideband_accumulate::check(op, &views(op, sum)?, &stats.view(op)?, Some(&snapshot))?;
        sideband_drain::check_scale(scale)?;
        let written: Vec<&Tensor> = sum.iter().chain([stats]).chain(grad.iter()).collect();
        check_written(op, &written, &[])?;
        let device = device(op, stats)?;
        let mut sums = views_mut(op, sum)?;
        let mut out = targets
            .iter()
            .map(|target| target.get().view_mut(op))
            .collect::<Result<Vec<_>>>()?;
        let mut stats = stats.view_mut(op)?;
        match &device {
            None => sideband_drain::run(&mut sums, &mut stats, &mut out, scale)?,
            Some(device) => cuda::buffer::drain(device, &sums, &stats, &out, scale)?,
        }
        for (g, target) in grad.iter().zip(&targets) {
            if let Rows::Copy(copy) = target {
                torch::copy_(op, g, copy)?;
            }
        }
        Ok(())
    })
}

fn buffer_variance(ring: &Tensor, filled: i64) -> Result<Tensors> {
    let op = buffer_variance::OP;
    guard(op, || {
        let rows = with_rows(op, ring)?;
        let mat = buffer_variance::check(&rows.view(op)?, filled)?;
        let device = device(op, ring)?;
        let out = torch::empty(op, &[], DType::F64, ring)?;
        if let Some(device) = &device {
            let slot = out.data().cast_mut().cast();
            cuda::buffer::variance(device, mat, filled as usize, slot)?;
            return Ok(torch::list([out]));
        }
        let value = buffer_variance::run(mat, filled as usize)?;
        if let Some(slot) = out
            .view_mut(op)?
            .as_mut_slice::<f64>()
            .and_then(<[f64]>::first_mut)
        {
            *slot = value;
        }
        Ok(torch::list([out]))
    })
}

fn wire_pack(sum: &Tensor, rest: &Tensor, bits: i64) -> Result<Tensors> {
    let op = wire_pack::OP;
    guard(op, || {
        let bits = Bits::checked(op, bits)?;
        let (sum, rest) = (contiguous(op, sum)?, contiguous(op, rest)?);
        let (sum_view, rest_view) = (sum.view(op)?, rest.view(op)?);
        wire_pack::check(&sum_view, &rest_view)?;
        let device = device(op, sum.get())?;
        let bytes = bits.message_bytes(sum_view.numel()) as i64;
        let message = torch::empty(op, &[bytes], DType::U8, sum.get())?;
        let left = torch::empty(op, sum_view.sizes(), DType::F32, sum.get())?;
        let (mut to_message, mut to_left) = (message.view_mut(op)?, left.view_mut(op)?);
        match &device {
            None => wire_pack::run(&sum_view, &rest_view, bits, &mut to_message, &mut to_left)?,
            Some(device) => {
                cuda::wire::pack(device, &sum_view, &rest_view, bits, &to_message, &to_left)?;
            }
        }
        Ok(torch::list([message, left]))
    })
}

fn wire_unpack(codes: &Tensor, numel: i64, bits: i64) -> Result<Tensors> {
    let op = wire_unpack::OP;
    guard(op, || {
        let bits = Bits::checked(op, bits)?;
        let view = codes.view(op)?;
        wire_unpack::check(&view, numel, bits)?;
        let device = device(op, codes)?;
        let sum = torch::empty(op, &[numel], DType::F32, codes)?;
        let mut to_sum = sum.view_mut(op)?;
        match &device {
            None => wire_unpack::run(&view, bits, &mut to_sum)?,
            Some(device) => cuda::wire::unpack(device, &view, bits, &to_sum)?,
        }
        Ok(torch::list([sum]))
    })
}

fn sparse_pack(values: &Tensor, nbytes: i64) -> Result<Tensors> {
    let op = sparse_pack::OP;
    guard(op, || {
        let layout = sparse_pack::check(&values.view_anywhere(op)?, nbytes)?;
        let device = device(op, values)?;
        let message = torch::empty(op, &[nbytes], DType::U8, values)?;
        let stats = torch::empty(op, &[sparse_pack::STATISTICS as i64], DType::F32, values)?;
        let values = contiguous(op, values)?;
        let view = values.view(op)?;
        let (mut to_message, mut to_stats) = (message.view_mut(op)?, stats.view_mut(op)?);
        match &device {
            None => sparse_pack::run(&view, &mut to_message, &mut to_stats)?,
            Some(device) => cuda::sparse::pack(device, &layout, &view, &to_message, &to_stats)?,
        }
        Ok(torch::list([message, stats]))
    })
}

fn sparse_add_(sum: &Tensor, message: &Tensor, factor: f64) -> Result<()> {
    let op = sparse_add::OP;
    guard(op, || {
        let view = message.view(op)?;
        let layout = sparse_add::check(&sum.view(op)?, &view, factor)?;
        check_written(op, &[sum], &[message])?;
        let device = device(op, sum)?;
        let target = contiguous(op, sum)?;
        let mut to_sum = target.get().view_mut(op)?;
        match &device {
            None => sparse_add::run(&mut to_sum, &view, factor as f32)?,
            Some(device) => cuda::sparse::add(device, &layout, &to_sum, &view, factor as f32)?,
        }
        if let Rows::Copy(copy) = &target {
            torch::copy_(op, sum, copy)?;
        }
        Ok(())
    })
}
