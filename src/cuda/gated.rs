//! CUDA launchers of `_gated` and `_gated_backward`, in one launch each. All tensors are contiguous.

use super::tile::GATED_THREADS;
use super::{Machine, launch, name};
use crate::error::Result;
use crate::ops::activations::{check_first, check_like};
use crate::ops::layers::gated::{Activation, BACKWARD, LAYOUT, OP};
use crate::refuse;
use crate::tensor::{TensorMut, TensorRef};
use std::ffi::c_void;
use std::ptr::{null, null_mut};

/// As [`crate::ops::layers::gated::Gated::forward`].
pub fn forward(
    machine: &dyn Machine,
    [gate, up]: &[TensorRef<'_>; 2],
    kind: i64,
    out: &TensorMut<'_>,
) -> Result<()> {
    let address = |name, tensor| checked_address(OP, name, tensor, gate);
    let params = GatedParams {
        gate: address("gate", gate)?,
        up: address("up", up)?,
        grad: null(),
        out: address("out", out.view())?.cast_mut(),
        d_up: null_mut(),
        numel: gate.numel() as i64,
        is_gelu: (Activation::checked(OP, kind)? == Activation::Gelu).into(),
    };
    // SAFETY: the forward kernel uses three addresses, which are those of checked tensors.
    unsafe { run(machine, OP, gate, &params) }
}

/// As [`crate::ops::layers::gated::Gated::backward`].
pub fn backward(
    machine: &dyn Machine,
    [gate, up, grad]: &[TensorRef<'_>; 3],
    kind: i64,
    [d_gate, d_up]: &[TensorMut<'_>; 2],
) -> Result<()> {
    let address = |name, tensor| checked_address(BACKWARD, name, tensor, gate);
    let params = GatedParams {
        gate: address("gate", gate)?,
        up: address("up", up)?,
        grad: address("grad", grad)?,
        out: address("d_gate", d_gate.view())?.cast_mut(),
        d_up: address("d_up", d_up.view())?.cast_mut(),
        numel: gate.numel() as i64,
        is_gelu: (Activation::checked(BACKWARD, kind)? == Activation::Gelu).into(),
    };
    // SAFETY: all addresses are those of checked tensors.
    unsafe { run(machine, BACKWARD, gate, &params) }
}

/// Returns the address of a contiguous tensor with the dtype, sizes and device of `gate`.
fn checked_address(
    op: &'static str,
    name: &str,
    tensor: &TensorRef<'_>,
    gate: &TensorRef<'_>,
) -> Result<*const c_void> {
    check_first(op, "gate", gate, 1, LAYOUT)?;
    check_like(op, name, tensor, gate, gate.sizes())?;
    if !tensor.is_contiguous() {
        let strides = tensor.strides();
        refuse!(op, "{name} has strides {strides:?}; it must be contiguous");
    }
    Ok(tensor.data().cast())
}

/// Launches the kernel that is named after `op`.
///
/// # Safety
/// Each address that the kernel uses has as many elements as `gate`, of its dtype.
unsafe fn run(
    machine: &dyn Machine,
    op: &'static str,
    gate: &TensorRef<'_>,
    params: &GatedParams,
) -> Result<()> {
    let kernel = format!("tsugi{op}_{}", name(op, gate.dtype())?);
    let grid = [gate.numel().div_ceil(8 * GATED_THREADS), 1, 1];
    // SAFETY: both kernels take GatedParams, and the caller guarantees its addresses.
    unsafe { launch(machine, op, &kernel, grid, GATED_THREADS, 0, params) }
}

/// Mirrors the struct in `kernels/gated.cu`.
#[repr(C)]
struct GatedParams {
    gate: *const c_void,
    up: *const c_void,
    grad: *const c_void,
    out: *mut c_void,
    d_up: *mut c_void,
    numel: i64,
    is_gelu: i32,
}

const _: () = assert!(size_of::<GatedParams>() == 56);
