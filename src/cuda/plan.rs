//! Dry run: records the kernel launches of a layer without a GPU.

use super::experts::{lora_experts, lora_experts_backward};
use super::lora::{Mask, lora_apply, lora_backward};
use super::{Launch, Machine};
use crate::error::{Error, Result};
use crate::ops::arguments::Gradients;
use crate::ops::lora::{lora_backward as backward, lora_experts as experts, lora_linear as linear};
use crate::tensor::{DType, DenseProduct, Device, MatMut, StackMut, TensorMut, TensorRef};
use std::cell::RefCell;
use std::ffi::c_void;

/// A launch: the kernel, its grid, and the bytes of dynamic shared memory of a block.
pub type Planned = (String, [usize; 3], usize);

/// A layer to plan: bfloat16 activations [rows, inputs] and a frozen weight [outputs, inputs].
pub struct Layer<'a> {
    pub rows: usize,
    pub inputs: usize,
    pub outputs: usize,
    pub ranks: &'a [usize],
    pub adapters: DType,
    pub dropout_p: f64,
    /// The number of experts, or 0 for a linear layer.
    pub experts: usize,
}

struct Recorder {
    processors: usize,
    shared_memory: usize,
    launches: RefCell<Vec<Planned>>,
}

/// Returns a non-null placeholder address that is never dereferenced.
fn nowhere() -> *mut u8 {
    std::ptr::without_provenance_mut(4096)
}

impl Machine for Recorder {
    unsafe fn launch(&self, _op: &'static str, launch: &Launch<'_>) -> Result<()> {
        let planned = (launch.kernel.to_owned(), launch.grid, launch.shared);
        self.launches.borrow_mut().push(planned);
        Ok(())
    }
    fn scratch(&self, _op: &'static str, _bytes: usize) -> Result<*mut c_void> {
        Ok(nowhere().cast())
    }
    fn processors(&self) -> usize {
        self.processors
    }
    fn shared_memory(&self) -> usize {
        self.shared_memory
    }
    fn dense_product(&self, _op: &'static str, _product: &DenseProduct) -> Result<()> {
        Ok(())
    }
}

/// Sizes and strides.
struct Shape(Vec<i64>, Vec<i64>);

impl Shape {
    fn contiguous(sizes: &[usize]) -> Self {
        let mut strides = vec![1i64; sizes.len()];
        for i in (1..sizes.len()).rev() {
            strides[i - 1] = strides[i] * sizes[i] as i64;
        }
        Shape(sizes.iter().map(|&n| n as i64).collect(), strides)
    }

    /// [experts, rows, columns] whose expert index runs fastest, as in PEFT's B.
    fn of_peft([experts, rows, columns]: [usize; 3]) -> Self {
        let strides = [1, columns * experts, experts].map(|n| n as i64);
        Shape(
            [experts, rows, columns].map(|n| n as i64).to_vec(),
            strides.to_vec(),
        )
    }

    fn read(&self, dtype: DType) -> TensorRef<'_> {
        // SAFETY: the recorder runs no kernels, so the elements are never read.
        unsafe { TensorRef::new(nowhere(), &self.0, &self.1, dtype, Device::Cpu) }
    }

    fn write(&self, dtype: DType) -> TensorMut<'_> {
        // SAFETY: as above; they are never written either.
        unsafe { TensorMut::new(nowhere(), &self.0, &self.1, dtype, Device::Cpu) }
    }

    fn rows(&self, dtype: DType) -> Result<MatMut> {
        self.write(dtype).rows().ok_or(NO_ROWS)
    }

    fn stack(&self, dtype: DType) -> Result<StackMut> {
        self.write(dtype).stack().ok_or(NO_ROWS)
    }
}

const NO_ROWS: Error = Error::Internal {
    op: "a planned layer",
    what: String::new(),
};

/// Returns the forward and backward launches of `lora_linear` (or `lora_experts` for an MoE layer) in order, for a device with
/// the given SM count and bytes of shared memory per SM.
pub fn launches(
    layer: &Layer<'_>,
    processors: usize,
    shared_memory: usize,
) -> Result<Vec<Planned>> {
    let machine = Recorder {
        processors,
        shared_memory,
        launches: RefCell::default(),
    };
    // Argument validation reads this tensor, as on CPU.
    let seed = [0i64; 2];
    // SAFETY: two numbers that live as long as the view.
    let rng = (layer.dropout_p > 0.0).then(|| unsafe {
        TensorRef::new(seed.as_ptr().cast(), &[2], &[1], DType::I64, Device::Cpu)
    });
    if layer.experts > 0 {
        of_experts(&machine, layer, rng)?;
    } else {
        of_linear(&machine, layer, rng)?;
    }
    Ok(machine.launches.into_inner())
}

fn read_all(shapes: &[Shape], dtype: DType) -> Vec<TensorRef<'_>> {
    shapes.iter().map(|shape| shape.read(dtype)).collect()
}

const X: DType = DType::BF16;

fn mask(layer: &Layer<'_>, rng: Option<&TensorRef<'_>>) -> Mask {
    Mask::new(
        layer.dropout_p,
        rng.map_or(std::ptr::null(), |rng| rng.data()),
    )
}

fn of_linear(machine: &Recorder, layer: &Layer<'_>, rng: Option<TensorRef<'_>>) -> Result<()> {
    let total = layer.ranks.iter().sum();
    let [x, y, h] =
        [layer.inputs, layer.outputs, total].map(|n| Shape::contiguous(&[layer.rows, n]));
    let weight = Shape::contiguous(&[layer.outputs, layer.inputs]);
    let ranks = || layer.ranks.iter();
    let a: Vec<_> = ranks()
        .map(|&r| Shape::contiguous(&[r, layer.inputs]))
        .collect();
    let b: Vec<_> = ranks()
        .map(|&r| Shape::contiguous(&[layer.outputs, r]))
        .collect();
    let (a_views, b_views) = (read_all(&a, layer.adapters), read_all(&b, layer.adapters));
    let scaling = vec![1.0; layer.ranks.len()];
    let call = linear::check(&linear::Args {
        base: None,
        x: x.read(X),
        weight: Some(weight.read(X)),
        quantized: None,
        bias: None,
        a: &a_views,
        b: &b_views,
        scaling: &scaling,
        dropout_p: layer.dropout_p,
        rng,
        row_weights: None,
        every_row: false,
        allow_int8: false,
        balance: Default::default(),
    })?;
    let mask = mask(layer, rng.as_ref());
    let (y_rows, h_rows) = (y.rows(X)?, h.rows(call.h_dtype)?);
    lora_apply(machine, linear::LINEAR, &call, mask, y_rows, h_rows)?;
    let call = backward::check(&backward::Args {
        grad: y.read(X),
        x: Some(x.read(X)),
        h: Some(h.read(call.h_dtype)),
        weight: Some(weight.read(X)),
        quantized: None,
        a: &a_views,
        b: &b_views,
        scaling: &scaling,
        dropout_p: layer.dropout_p,
        rng,
        need_a: true,
        need_b: true,
        row_weights: None,
        need_weights: false,
        allow_int8: false,
    })?;
    let gradients = |shapes: &[Shape]| -> Result<Vec<_>> {
        shapes.iter().map(|s| s.rows(layer.adapters)).collect()
    };
    let out = Gradients {
        x: Some(x.rows(X)?),
        onto_x: false,
        a: Some(gradients(&a)?),
        b: Some(gradients(&b)?),
        weights: None,
    };
    lora_backward(machine, &call, mask, &out)
}

/// Plans an MoE layer with equal rows per expert and B in PEFT's layout.
fn of_experts(machine: &Recorder, layer: &Layer<'_>, rng: Option<TensorRef<'_>>) -> Result<()> {
    let (count, total) = (layer.experts, layer.ranks.iter().sum());
    let [x, y, h] =
        [layer.inputs, layer.outputs, total].map(|n| Shape::contiguous(&[layer.rows, n]));
    let ranks = || layer.ranks.iter();
    let a: Vec<_> = ranks()
        .map(|&r| Shape::contiguous(&[count, r, layer.inputs]))
        .collect();
    let b: Vec<_> = ranks()
        .map(|&r| Shape::of_peft([count, layer.outputs, r]))
        .collect();
    let (a_views, b_views) = (read_all(&a, layer.adapters), read_all(&b, layer.adapters));
    let scaling = vec![1.0; layer.ranks.len()];
    let ends: Vec<i64> = (1..=count)
        .map(|e| (layer.rows * e / count) as i64)
        .collect();
    let sizes = [count as i64];
    let args = experts::Args {
        // SAFETY: `ends` has this many elements and outlives the view.
        ends: unsafe {
            TensorRef::new(ends.as_ptr().cast(), &sizes, &[1], DType::I64, Device::Cpu)
        },
        a: &a_views,
        b: &b_views,
        scaling: &scaling,
        dropout_p: layer.dropout_p,
        rng,
        row_weights: None,
        every_row: false,
    };
    let mask = mask(layer, rng.as_ref());
    let call = experts::check_forward(&y.read(X), &x.read(X), &args)?;
    let h_dtype = call.h_dtype;
    lora_experts(machine, &call, mask, y.rows(X)?, h.rows(h_dtype)?)?;
    let (x_view, h_view) = (x.read(X), h.read(h_dtype));
    let call = experts::check_backward(&y.read(X), Some(&x_view), Some(&h_view), &args)?;
    let gradients = |shapes: &[Shape]| -> Result<Vec<_>> {
        shapes.iter().map(|s| s.stack(layer.adapters)).collect()
    };
    let out = experts::Gradients {
        x: Some(x.rows(X)?),
        a: Some(gradients(&a)?),
        b: Some(gradients(&b)?),
        weights: None,
    };
    lora_experts_backward(machine, &call, mask, &out, !mask.drops())
}
