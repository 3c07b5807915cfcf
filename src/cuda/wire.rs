//! CUDA launchers that quantize and dequantize the messages between ranks, in one launch each.

use super::tile::{WIRE_BLOCK, WIRE_GROUP, WIRE_THREADS};
use super::{Machine, launch};
use crate::error::Result;
use crate::ops::sync::wire_pack::{self, Bits};
use crate::ops::sync::wire_unpack;
use crate::tensor::{TensorMut, TensorRef};
use std::ffi::c_void;

const _: () = assert!(WIRE_BLOCK == wire_pack::BLOCK && WIRE_GROUP == wire_pack::GROUP);

/// Returns a grid size that fills the device. Each thread handles 8 elements at a time.
fn blocks(machine: &dyn Machine, numel: usize) -> usize {
    let threads = numel.div_ceil(WIRE_GROUP) * WIRE_GROUP / 8;
    threads.div_ceil(WIRE_THREADS).min(machine.processors() * 8)
}

/// As [`wire_pack::run`].
pub fn pack(
    machine: &dyn Machine,
    sum: &TensorRef<'_>,
    rest: &TensorRef<'_>,
    bits: Bits,
    message: &TensorMut<'_>,
    left: &TensorMut<'_>,
) -> Result<()> {
    let p = WirePackParams {
        sum: sum.data().cast(),
        rest: rest.data().cast(),
        numel: sum.numel() as i64,
        message: message.view().data().cast_mut().cast(),
        left: left.view().data().cast_mut().cast(),
    };
    let kernel = format!("tsugi_wire_pack_{}", bits.count());
    let grid = [blocks(machine, sum.numel()), 1, 1];
    // SAFETY: wire_pack takes WirePackParams, built from validated tensors and new ones of their sizes.
    unsafe { launch(machine, wire_pack::OP, &kernel, grid, WIRE_THREADS, 0, &p) }
}

/// As [`wire_unpack::run`].
pub fn unpack(
    machine: &dyn Machine,
    codes: &TensorRef<'_>,
    bits: Bits,
    sum: &TensorMut<'_>,
) -> Result<()> {
    let numel = sum.view().numel();
    let p = WireUnpackParams {
        codes: codes.data().cast(),
        ranks: codes.sizes().first().copied().unwrap_or(0),
        row_bytes: codes.last() as i64,
        numel: numel as i64,
        sum: sum.view().data().cast_mut().cast(),
    };
    let kernel = format!("tsugi_wire_unpack_{}", bits.count());
    let grid = [blocks(machine, numel), 1, 1];
    // SAFETY: wire_unpack takes WireUnpackParams; each row of the checked codes holds a message of `numel` elements.
    unsafe { launch(machine, wire_unpack::OP, &kernel, grid, WIRE_THREADS, 0, &p) }
}

// ---- kernel parameter structs, mirroring those in `kernels/` ----

#[repr(C)]
struct WirePackParams {
    sum: *const c_void,
    rest: *const c_void,
    numel: i64,
    message: *mut c_void,
    left: *mut c_void,
}

#[repr(C)]
struct WireUnpackParams {
    codes: *const c_void,
    ranks: i64,
    row_bytes: i64,
    numel: i64,
    sum: *mut c_void,
}

const _: () = {
    assert!(size_of::<WirePackParams>() == 40);
    assert!(size_of::<WireUnpackParams>() == 40);
};

pub(super) fn kernel_names() -> Vec<String> {
    ["pack", "unpack"]
        .into_iter()
        .flat_map(|stem| [4, 8].map(|bits| format!("tsugi_wire_{stem}_{bits}")))
        .collect()
}
