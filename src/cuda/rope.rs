//! The CUDA launcher of `_rope`, with one block for each token.

use super::tile::ROPE_THREADS;
use super::{Machine, launch, name};
use crate::cpu::rows::has_contiguous_rows;
use crate::error::Result;
use crate::ops::activations::check_like;
use crate::ops::layers::rope::{OP, Part, angle_sizes, parts};
use crate::refuse;
use crate::tensor::{TensorMut, TensorRef, shape};
use std::ffi::c_void;

/// The most elements of one token, whose indexes have 32 bits.
const MAX_FEATURES: i64 = 1 << 30;

/// As [`crate::ops::layers::rope::Rope::run`].
pub fn run(
    machine: &dyn Machine,
    [x, cos, sin]: &[TensorRef<'_>; 3],
    inverse: bool,
    out: &TensorMut<'_>,
) -> Result<()> {
    let angles = angle_sizes(x, cos)?;
    let tensor = |name, tensor, sizes| RopeTensor::checked(name, tensor, x, sizes);
    let [batch, heads, length, width] = [0, 1, 2, 3].map(|dimension| x.sizes()[dimension]);
    if heads.saturating_mul(width) > MAX_FEATURES {
        let found = shape(x.sizes());
        refuse!(
            OP,
            "x is {found}; a token may have at most {MAX_FEATURES} elements"
        );
    }

    let params = RopeParams {
        x: tensor("x", x, x.sizes())?,
        cos: tensor("cos", cos, &angles)?,
        sin: tensor("sin", sin, &angles)?,
        out: tensor("out", out.view(), x.sizes())?,
        parts: parts(width as usize, inverse).map(RopePart::of),
        heads: heads as i32,
        length: length as i32, // a longer one does not fit the grid
    };
    let kernel = format!("tsugi_rope_{}", name(OP, x.dtype())?);
    let tokens = if x.numel() == 0 { 0 } else { batch * length };
    let grid = [tokens as usize, 1, 1];
    // SAFETY: rope takes RopeParams, with the addresses and strides of checked tensors.
    unsafe { launch(machine, OP, &kernel, grid, ROPE_THREADS, 0, &params) }
}

// ---- kernel parameter structs, mirroring those in `kernels/rope.cu` ----

#[repr(C)]
struct RopePart {
    begin: i32,
    count: i32,
    other: i32,
    angle: i32,
    sign: f32,
}

impl RopePart {
    fn of(part: Part) -> Self {
        RopePart {
            begin: part.features.start as i32,
            count: part.features.len() as i32,
            other: part.other as i32,
            angle: part.angle as i32,
            sign: part.sign,
        }
    }
}

#[repr(C)]
struct RopeTensor {
    data: *const c_void,
    batch: i64,
    head: i64,
    position: i64,
}

impl RopeTensor {
    /// `sizes` is [batch, heads, length, head_dim], or for the angles [batch or 1, length, head_dim].
    fn checked(
        name: &str,
        tensor: &TensorRef<'_>,
        x: &TensorRef<'_>,
        sizes: &[i64],
    ) -> Result<Self> {
        check_like(OP, name, tensor, x, sizes)?;
        let strides = tensor.strides();
        if !has_contiguous_rows(tensor) {
            refuse!(
                OP,
                "{name} has strides {strides:?}; it must have contiguous rows"
            );
        }
        Ok(RopeTensor {
            data: tensor.data().cast(),
            batch: if sizes[0] == 1 { 0 } else { strides[0] },
            head: if sizes.len() == 4 { strides[1] } else { 0 },
            position: strides[sizes.len() - 2],
        })
    }
}

#[repr(C)]
struct RopeParams {
    x: RopeTensor,
    cos: RopeTensor,
    sin: RopeTensor,
    out: RopeTensor,
    parts: [RopePart; 2],
    heads: i32,
    length: i32,
}

const _: () = assert!(size_of::<RopeParams>() == 176);
