//! CUDA launcher for row weights. Every adapter runs on every row, and H and dH are scaled between the two matmuls.
//!
//! Rows of weight 0 are not skipped, because finding them would require a host-device synchronization.

use super::params::MAX_ADAPTERS;
use super::tile::WEIGH_THREADS;
use super::{Machine, launch, name};
use crate::error::Result;
use crate::ops::arguments::Adapters;
use crate::ops::lora::row_weights::RowWeights;
use crate::refuse;
use crate::tensor::{DType, Mat, MatMut};
use std::ffi::c_void;
use std::ptr::{null, null_mut};

/// The unweighted H, and the output for the weights' gradient.
pub(super) type Gradient = Option<(Mat, MatMut)>;

/// Computes `out` = `from` times the weights. If requested, first computes the weights' gradient, with `from` as dH.
pub(super) fn weigh(
    machine: &dyn Machine,
    op: &'static str,
    weights: &RowWeights,
    adapters: &Adapters,
    from: Mat,
    gradient: Gradient,
    out: Mat,
) -> Result<()> {
    let columns = adapters.columns();
    if columns.len() > MAX_ADAPTERS {
        refuse!(
            op,
            "{} adapters in one call; at most {MAX_ADAPTERS} on a CUDA device",
            columns.len()
        );
    }
    let mut begin = [0; MAX_ADAPTERS + 1];
    for (k, columns) in columns.iter().enumerate() {
        begin[k + 1] = columns.end as i32;
    }
    let p = WeighParams {
        input: from.data().cast(),
        out: out.data().cast_mut().cast(),
        rows: from.rows as i64,
        in_stride: from.rs as i64,
        out_stride: out.rs as i64,
        weights: weights.mat.data().cast(),
        weight_stride: weights.mat.rs as i64,
        h: gradient.map_or(null(), |(h, _)| h.data().cast()),
        h_stride: gradient.map_or(0, |(h, _)| h.rs as i64),
        gradient: gradient.map_or(null_mut(), |(_, to)| to.mat().data().cast_mut().cast()),
        weight_type: match weights.mat.dtype {
            DType::F32 => 0,
            DType::F64 => 1,
            DType::BF16 => 2,
            _ => 3,
        },
        count: columns.len() as i32,
        begin,
    };
    let kernel = format!("tsugi_lora_row_weights_{}", name(op, from.dtype)?);
    let cells = from.rows * columns.len();
    let blocks = cells.div_ceil(WEIGH_THREADS).min(machine.processors() * 32);
    // SAFETY: lora_row_weights takes WeighParams, made of checked tensors and of matrices of their rows.
    unsafe { launch(machine, op, &kernel, [blocks, 1, 1], WEIGH_THREADS, 0, &p) }
}

// ---- kernel parameter structs, mirroring those in `kernels/` ----

#[repr(C)]
struct WeighParams {
    input: *const c_void,
    out: *mut c_void,
    rows: i64,
    in_stride: i64,
    out_stride: i64,
    weights: *const c_void,
    weight_stride: i64,
    h: *const c_void,
    h_stride: i64,
    gradient: *mut c_void,
    weight_type: i32,
    count: i32,
    begin: [i32; MAX_ADAPTERS + 1],
}

const _: () = {
    assert!(size_of::<WeighParams>() == 352);
};

pub(super) fn kernel_names() -> Vec<String> {
    ["bf16", "f16", "f32", "f64"]
        .map(|dtype| format!("tsugi_lora_row_weights_{dtype}"))
        .to_vec()
}
