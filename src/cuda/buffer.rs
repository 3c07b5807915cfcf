//! CUDA launchers for the gradient buffer: accumulate, statistics, drain and ring variance.
//!
//! These are multi-tensor kernels: one launch handles up to [`TABLE_TENSORS`] tensors of the same dtype.

use super::params::TensorTable;
use super::tile::*;
use super::{Machine, launch, name};
use crate::error::{Error, Result};
use crate::ops::sync::{buffer_variance, sideband_accumulate, sideband_drain, sideband_stats};
use crate::tensor::{DType, Mat, TensorMut, TensorRef};
use std::ffi::c_void;
use std::ptr::null_mut;

const DTYPES: [DType; 4] = [DType::BF16, DType::F16, DType::F32, DType::F64];

/// Tensors of one dtype that share a launch.
struct Group {
    dtype: DType,
    table: TensorTable,
}

impl Group {
    fn chunks(&self) -> usize {
        self.table.first_chunk[self.table.count as usize] as usize
    }

    /// Returns a grid size that fills the device. Blocks loop over any remaining chunks.
    fn blocks(&self, machine: &dyn Machine) -> usize {
        self.chunks().clamp(1, machine.processors() * 4)
    }
}

/// Splits the tensors into tables by the dtype of `grad`, or fp32 without gradients.
fn groups(
    op: &'static str,
    sum: &[TensorRef<'_>],
    grad: Option<&[TensorRef<'_>]>,
) -> Result<Vec<Group>> {
    let mut groups: Vec<Group> = Vec::new();
    for (i, s) in sum.iter().enumerate() {
        let g = grad.map(|grad| &grad[i]);
        if !s.is_contiguous() || g.is_some_and(|g| !g.is_contiguous()) {
            return Err(Error::Internal {
                op,
                what: format!("tensor {i} reached the device without being made contiguous"),
            });
        }
        let dtype = g.map_or(DType::F32, TensorRef::dtype);
        let room =
            |group: &Group| group.dtype == dtype && (group.table.count as usize) < TABLE_TENSORS;
        let at = match groups.iter().position(room) {
            Some(at) => at,
            None => {
                groups.push(Group {
                    dtype,
                    table: TensorTable::default(),
                });
                groups.len() - 1
            }
        };
        let table = &mut groups[at].table;
        let k = table.count as usize;
        table.sum[k] = s.data().cast_mut().cast();
        table.grad[k] = g.map_or(null_mut(), |g| g.data().cast_mut().cast());
        table.numel[k] = s.numel() as i64;
        table.first_chunk[k + 1] = table.first_chunk[k] + s.numel().div_ceil(TABLE_CHUNK) as i64;
        table.count += 1;
    }
    Ok(groups)
}

/// Adds w g to S and updates the scalars, unless a value is non-finite. Needs no host synchronization.
pub fn accumulate(
    machine: &dyn Machine,
    sum: &[TensorMut<'_>],
    stats: &TensorMut<'_>,
    grad: &[TensorRef<'_>],
    weight: f64,
    zero_grad: bool,
) -> Result<()> {
    let op = sideband_accumulate::OP;
    let sums: Vec<TensorRef<'_>> = sum.iter().map(|s| *s.view()).collect();
    let groups = groups(op, &sums, Some(grad))?;
    let blocks: Vec<usize> = groups.iter().map(|g| g.blocks(machine)).collect();
    let total: usize = blocks.iter().sum();
    let squares = machine.scratch(op, total * size_of::<f64>())?;
    let flags = machine.scratch(op, total * size_of::<i32>())?;
    let mut first = 0;
    let launches: Vec<(String, usize, AccumulateParams)> = groups
        .iter()
        .zip(&blocks)
        .enumerate()
        .map(|(i, (group, &blocks))| {
            let p = AccumulateParams {
                table: group.table.clone(),
                stats: stats.view().data().cast_mut().cast(),
                squares,
                flags,
                blocks: total as i32,
                first_block: first,
                weight,
                zero_grad: zero_grad.into(),
                update_stats: i32::from(i + 1 == groups.len()),
            };
            first += blocks as i32;
            Ok((name(op, group.dtype)?.to_owned(), blocks, p))
        })
        .collect::<Result<_>>()?;
    // Check every gradient before modifying any sum.
    for stem in ["inspect", "accumulate"] {
        for (dtype, blocks, p) in &launches {
            let kernel = format!("tsugi_sideband_{stem}_{dtype}");
            // SAFETY: both kernels take AccumulateParams, built from validated tensors and scratch for every block.
            unsafe { launch(machine, op, &kernel, [*blocks, 1, 1], TABLE_THREADS, 0, p)? };
        }
    }
    Ok(())
}

/// Writes (m, n, Q, ||S||^2, V, P, numel, non-finite snapshots) to `out`, eight fp64 values on the device.
pub fn statistics(
    machine: &dyn Machine,
    sum: &[TensorRef<'_>],
    stats: &TensorRef<'_>,
    out: &TensorMut<'_>,
) -> Result<()> {
    let op = sideband_stats::OP;
    let groups = groups(op, sum, None)?;
    let total: usize = groups.iter().map(|g| g.blocks(machine)).sum();
    let norms = machine.scratch(op, total * size_of::<f64>())?;
    let mut first = 0;
    for group in groups {
        let blocks = group.blocks(machine);
        let p = StatsParams {
            table: group.table,
            norms,
            first_block: first,
        };
        first += blocks as i32;
        let grid = [blocks, 1, 1];
        // SAFETY: sideband_norm takes StatsParams, built from validated tensors and scratch for every block.
        unsafe {
            launch(
                machine,
                op,
                "tsugi_sideband_norm",
                grid,
                TABLE_THREADS,
                0,
                &p,
            )?
        };
    }
    let p = StatsFinishParams {
        stats: stats.data().cast(),
        norms,
        blocks: total as i32,
        numel: sum.iter().map(TensorRef::numel).sum::<usize>() as f64,
        out: out.view().data().cast_mut().cast(),
    };
    // SAFETY: sideband_finish takes StatsFinishParams; stats and out have eight elements (checked, or just made).
    unsafe {
        launch(
            machine,
            op,
            "tsugi_sideband_finish",
            [1, 1, 1],
            STATS_THREADS,
            0,
            &p,
        )
    }
}

/// grad = scale S, S = 0, stats = 0.
pub fn drain(
    machine: &dyn Machine,
    sum: &[TensorMut<'_>],
    stats: &TensorMut<'_>,
    grad: &[TensorMut<'_>],
    scale: f64,
) -> Result<()> {
    let op = sideband_drain::OP;
    let sums: Vec<TensorRef<'_>> = sum.iter().map(|s| *s.view()).collect();
    let grads: Vec<TensorRef<'_>> = grad.iter().map(|g| *g.view()).collect();
    for group in groups(op, &sums, Some(&grads))? {
        let kernel = format!("tsugi_sideband_drain_{}", name(op, group.dtype)?);
        let grid = [group.blocks(machine), 1, 1];
        let p = DrainParams {
            table: group.table,
            stats: stats.view().data().cast_mut().cast(),
            scale,
        };
        // SAFETY: sideband_drain takes DrainParams, built from validated tensors.
        unsafe { launch(machine, op, &kernel, grid, TABLE_THREADS, 0, &p)? };
    }
    Ok(())
}

/// The mean over elements of the unbiased variance over the first `filled` slots, into one fp64 on the device.
pub fn variance(machine: &dyn Machine, ring: Mat, filled: usize, out: *mut c_void) -> Result<()> {
    let op = buffer_variance::OP;
    if ring.cs != 1 && ring.cols > 1 {
        return Err(Error::Internal {
            op,
            what: format!("a ring with column stride {} reached the device", ring.cs),
        });
    }
    // Each thread handles eight columns at a time. An empty input still launches one block, which writes 0.
    let groups = if filled < 2 { 0 } else { ring.cols.div_ceil(8) };
    // An SM holds two or three blocks, so six make whole waves.
    let blocks = groups
        .div_ceil(VARIANCE_THREADS)
        .clamp(1, machine.processors() * 6);
    let partial = machine.scratch(op, blocks * size_of::<f64>())?;
    let p = VarianceParams {
        ring: ring.data().cast(),
        numel: if filled < 2 { 0 } else { ring.cols as i64 },
        slot_stride: ring.rs as i64,
        filled: filled as i32,
        partial,
    };
    let kernel = format!("tsugi_buffer_variance_{}", name(op, ring.dtype)?);
    // SAFETY: buffer_variance takes VarianceParams: the ring was checked, scratch has room for every block.
    unsafe {
        launch(
            machine,
            op,
            &kernel,
            [blocks, 1, 1],
            VARIANCE_THREADS,
            0,
            &p,
        )?
    };
    let p = VarianceFinishParams {
        partial,
        blocks: blocks as i32,
        filled: filled as i32,
        numel: ring.cols as f64,
        out,
    };
    let kernel = "tsugi_buffer_variance_finish";
    // SAFETY: buffer_variance_finish takes VarianceFinishParams; `out` is one fp64 (the caller's new tensor).
    unsafe { launch(machine, op, kernel, [1, 1, 1], VARIANCE_THREADS, 0, &p) }
}

// ---- kernel parameter structs, mirroring those in `kernels/` ----

#[repr(C)]
struct AccumulateParams {
    table: TensorTable,
    stats: *mut c_void,
    squares: *mut c_void,
    flags: *mut c_void,
    blocks: i32,
    first_block: i32,
    weight: f64,
    zero_grad: i32,
    update_stats: i32,
}

#[repr(C)]
struct DrainParams {
    table: TensorTable,
    stats: *mut c_void,
    scale: f64,
}

#[repr(C)]
struct StatsParams {
    table: TensorTable,
    norms: *mut c_void,
    first_block: i32,
}

#[repr(C)]
struct StatsFinishParams {
    stats: *const c_void,
    norms: *const c_void,
    blocks: i32,
    numel: f64,
    out: *mut c_void,
}

#[repr(C)]
struct VarianceParams {
    ring: *const c_void,
    numel: i64,
    slot_stride: i64,
    filled: i32,
    partial: *mut c_void,
}

#[repr(C)]
struct VarianceFinishParams {
    partial: *const c_void,
    blocks: i32,
    filled: i32,
    numel: f64,
    out: *mut c_void,
}

const _: () = {
    assert!(size_of::<AccumulateParams>() == 16448);
    assert!(size_of::<DrainParams>() == 16416);
    assert!(size_of::<StatsParams>() == 16416);
    assert!(size_of::<StatsFinishParams>() == 40);
    assert!(size_of::<VarianceParams>() == 40);
    assert!(size_of::<VarianceFinishParams>() == 32);
};

pub(super) fn kernel_names() -> Vec<String> {
    let mut names: Vec<String> = [
        "tsugi_sideband_norm",
        "tsugi_sideband_finish",
        "tsugi_buffer_variance_finish",
    ]
    .map(String::from)
    .to_vec();
    for dtype in DTYPES {
        let Ok(dtype) = name("names", dtype) else {
            continue;
        };
        for stem in [
            "sideband_inspect",
            "sideband_accumulate",
            "sideband_drain",
            "buffer_variance",
        ] {
            names.push(format!("tsugi_{stem}_{dtype}"));
        }
    }
    names
}
