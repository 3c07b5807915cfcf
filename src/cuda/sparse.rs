//! CUDA launchers of the variance trigger. Grids depend only on sizes, so no value is read back to the host.

use super::tile::{self, SPARSE_KEYS, SPARSE_THREADS};
use super::{Machine, launch};
use crate::error::Result;
use crate::ops::sync::sparse_format::{self as format, Layout};
use crate::ops::sync::{sparse_add, sparse_pack};
use crate::tensor::{TensorMut, TensorRef};
use std::ffi::c_void;

const _: () = {
    assert!(tile::SPARSE_BLOCK == format::BLOCK && tile::SPARSE_HEADER == format::HEADER);
    assert!(tile::SPARSE_FORMAT == format::FORMAT as usize);
    assert!(tile::SPARSE_CODE_BITS == format::CODE_BITS);
    assert!(tile::SPARSE_KEY_SHIFT == format::KEY_SHIFT as usize);
    assert!(tile::SPARSE_NONFINITE == format::NONFINITE as usize);
    assert!(tile::SPARSE_LEAD == format::LEAD as usize);
    assert!(SPARSE_KEYS == sparse_pack::KEYS && tile::SPARSE_RANGE == sparse_pack::RANGE);
    assert!(tile::SPARSE_SMALLEST == sparse_pack::SMALLEST);
};

const PACK: [&str; 5] = ["clear", "measure", "choose", "count", "emit"];
const ADD: [&str; 4] = ["marks", "decode", "verify", "add"];

/// Returns the number of thread blocks for one thread per item, limited to what fills the device.
fn groups(machine: &dyn Machine, items: usize) -> usize {
    let most = machine.processors() * 8;
    items.div_ceil(SPARSE_THREADS).clamp(1, most)
}

/// Returns how many consecutive items each thread block handles, in whole rounds.
fn each(items: usize, groups: usize) -> u32 {
    items.div_ceil(groups).next_multiple_of(SPARSE_THREADS) as u32
}

/// Allocates arrays of 32-bit words.
fn arrays<const N: usize>(
    machine: &dyn Machine,
    op: &'static str,
    lengths: [usize; N],
) -> Result<[*mut c_void; N]> {
    let mut next = machine.scratch(op, 4 * lengths.iter().sum::<usize>())?;
    Ok(lengths.map(|length| {
        let array = next;
        next = next.wrapping_byte_add(4 * length);
        array
    }))
}

/// As [`sparse_pack::run`]. `message` is aligned to 4 bytes.
pub fn pack(
    machine: &dyn Machine,
    layout: &Layout,
    values: &TensorRef<'_>,
    message: &TensorMut<'_>,
    statistics: &TensorMut<'_>,
) -> Result<()> {
    let (op, groups) = (sparse_pack::OP, groups(machine, layout.blocks));
    let lengths = [layout.blocks, SPARSE_KEYS, 3, groups, groups, groups];
    let [keys, histogram, plan, above, ties, squares] = arrays(machine, op, lengths)?;
    let p = SparsePackParams {
        layout: layout.into(),
        values: values.data().cast(),
        message: message.view().data().cast_mut().cast(),
        bytes: message.view().numel() as i64,
        statistics: statistics.view().data().cast_mut().cast(),
        keys,
        histogram,
        plan,
        above,
        ties,
        squares,
        groups: groups as u32,
        each: each(layout.blocks, groups),
    };
    for stem in PACK {
        let grid = [if stem == "choose" { 1 } else { groups }, 1, 1];
        let shared = 4 * SPARSE_KEYS * usize::from(stem == "measure");
        // SAFETY: these kernels take SparsePackParams, built from validated tensors and scratch memory of the stated sizes.
        unsafe { launch(machine, op, &name(stem), grid, SPARSE_THREADS, shared, &p)? };
    }
    Ok(())
}

/// As [`sparse_add::run`], but a malformed message fills `sum` with NaN.
pub fn add(
    machine: &dyn Machine,
    layout: &Layout,
    sum: &TensorMut<'_>,
    message: &TensorRef<'_>,
    factor: f32,
) -> Result<()> {
    let (op, groups) = (sparse_add::OP, groups(machine, layout.capacity));
    let [marks, faults, indices] = arrays(machine, op, [groups, groups, layout.capacity])?;
    let p = SparseAddParams {
        layout: layout.into(),
        message: message.data().cast(),
        sum: sum.view().data().cast_mut().cast(),
        marks,
        faults,
        indices,
        groups: groups as u32,
        each: each(layout.marks().len().div_ceil(32), groups),
        factor,
    };
    for stem in ADD {
        let grid = [groups, 1, 1];
        // SAFETY: these kernels take SparseAddParams. The layout fits the message, and indices are verified before use.
        unsafe { launch(machine, op, &name(stem), grid, SPARSE_THREADS, 0, &p)? };
    }
    Ok(())
}

// ---- kernel parameter structs, mirroring those in `kernels/` ----

#[repr(C)]
struct SparseLayout {
    numel: i64,
    first_mark: i64,
    marks: u32,
    blocks: u32,
    capacity: u32,
    low_bits: u32,
}

impl From<&Layout> for SparseLayout {
    fn from(layout: &Layout) -> Self {
        SparseLayout {
            numel: layout.numel as i64,
            first_mark: layout.marks().start as i64,
            marks: layout.marks().len() as u32,
            blocks: layout.blocks as u32,
            capacity: layout.capacity as u32,
            low_bits: layout.low_bits as u32,
        }
    }
}

#[repr(C)]
struct SparsePackParams {
    layout: SparseLayout,
    values: *const c_void,
    message: *mut c_void,
    bytes: i64,
    statistics: *mut c_void,
    keys: *mut c_void,
    histogram: *mut c_void,
    plan: *mut c_void,
    above: *mut c_void,
    ties: *mut c_void,
    squares: *mut c_void,
    groups: u32,
    each: u32,
}

#[repr(C)]
struct SparseAddParams {
    layout: SparseLayout,
    message: *const c_void,
    sum: *mut c_void,
    marks: *mut c_void,
    faults: *mut c_void,
    indices: *mut c_void,
    groups: u32,
    each: u32,
    factor: f32,
}

const _: () = {
    assert!(size_of::<SparsePackParams>() == 120);
    assert!(size_of::<SparseAddParams>() == 88);
};

fn name(stem: &str) -> String {
    format!("tsugi_sparse_{stem}")
}

pub(super) fn kernel_names() -> Vec<String> {
    PACK.into_iter().chain(ADD).map(name).collect()
}
