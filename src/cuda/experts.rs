//! CUDA launchers for `lora_experts`: the dense-layer kernels, applied to row tiles that each belong to one expert.
//!
//! The expert offsets stay on the device. A planning kernel builds the tile table there, and grids are sized for the maximum
//! possible number of tiles.

use super::lora::{
    DyPass, Expand, Experts, Kind, Mask, Shrink, With, XPass, check_h, dy_pass, expand,
    scratch_matrix, shrink, weighted, x_pass,
};
use super::params::{Adapters, MAX_ADAPTERS};
use super::row_weights::weigh;
use super::tile::*;
use super::{Machine, launch};
use crate::error::Result;
use crate::ops::lora::lora_experts::{Call, Gradients, OP};
use crate::refuse;
use crate::tensor::{Mat, MatMut, Stack};
use std::ffi::c_void;
use std::ptr::{null, null_mut};

/// Launches the kernel that builds the tile table and the experts' row ranges.
fn plan(device: &dyn Machine, call: &Call) -> Result<Experts> {
    let count = call.a.first().map_or(0, |stack| stack.count);
    // Each expert, and the unrouted rows, may end in one partial tile.
    let tile_count = (call.rows + (TILE_ROWS - 1) * (count + 1)) / TILE_ROWS;
    let tiles = device.scratch(OP, tile_count * 16)?;
    let bounds = device.scratch(OP, (count + 2) * 8)?;
    let p = PlanParams {
        ends: call.ends.address as *const c_void,
        ends_stride: call.ends.step,
        ends_bytes: call.ends.dtype.size() as i32,
        experts: count as i32,
        rows: call.rows as i64,
        tiles,
        tile_count: tile_count as i64,
        bounds,
    };
    // SAFETY: lora_experts_plan takes PlanParams: `ends` was checked, and the tables are as large as it says.
    unsafe { launch(device, OP, "tsugi_lora_experts_plan", [1, 1, 1], 32, 0, &p)? };
    Ok(Experts {
        tiles,
        tile_count,
        bounds,
        count,
    })
}

/// Builds the pack and unpack kernels' parameters for `stacks`, each [experts, r_k, features].
fn factors(stacks: &[Stack], scale: impl Fn(usize) -> f64) -> Result<FactorsParams> {
    if stacks.len() > MAX_ADAPTERS {
        refuse!(
            OP,
            "{} adapters in one call; at most {MAX_ADAPTERS} on a CUDA device",
            stacks.len()
        );
    }
    let first = stacks.first();
    let mut p = FactorsParams {
        f: Adapters::default(),
        column: [0; MAX_ADAPTERS],
        expert: [0; MAX_ADAPTERS],
        experts: first.map_or(0, |stack| stack.count) as i32,
        ranks_inside: 0,
        features: first.map_or(0, |stack| stack.first.cols) as i64,
        packed: null_mut(),
        partial: null(),
        pieces: 0,
    };
    p.f.count = stacks.len() as i32;
    for (k, stack) in stacks.iter().enumerate() {
        p.f.ptr[k] = stack.first.data().cast_mut().cast();
        p.f.stride[k] = stack.first.rs as i64;
        p.column[k] = stack.first.cs as i64;
        p.expert[k] = stack.step as i64;
        p.f.scale[k] = scale(k);
        p.f.begin[k + 1] = p.f.begin[k] + stack.first.rows as i32;
    }
    Ok(p)
}

/// Returns the grid that covers every adapter's experts, and the shared memory per block.
fn factors_blocks(stacks: &[Stack], kind: Kind) -> ([usize; 3], usize) {
    let elements = stacks.iter().map(|s| s.first.rows * s.first.cols).max();
    let experts = stacks.first().map_or(0, |s| s.count);
    let grid = [
        elements.unwrap_or(0).div_ceil(FACTORS_SIDE),
        experts.div_ceil(FACTORS_SIDE),
        stacks.len(),
    ];
    (grid, FACTORS_SIDE * (FACTORS_SIDE + 1) * kind.size)
}

/// Returns the factors in kernel layout, stacked by expert with contiguous rows: [experts, r_k, features], or [experts, features,
/// r_k] with `ranks_inside`. PEFT's B needs a copy; its A does not.
fn stacked(
    device: &dyn Machine,
    kind: Kind,
    stacks: &[Stack],
    ranks_inside: bool,
) -> Result<Vec<Mat>> {
    let turned = |mat: Mat| if ranks_inside { mat.t() } else { mat };
    let fits = |stack: &Stack| {
        let mat = turned(stack.first);
        let below = stack.count <= 1 || stack.step == mat.rows as isize * mat.rs;
        mat.rows * mat.cols == 0 || below && (mat.cs == 1 || mat.cols == 1)
    };
    if stacks.iter().all(fits) {
        return Ok(stacks.iter().map(|stack| turned(stack.first)).collect());
    }
    let mut p = factors(stacks, |_| 1.0)?;
    let of_all = |ranks: i32| p.experts as usize * p.features as usize * ranks as usize;
    let packed = device.scratch(OP, of_all(p.f.begin[stacks.len()]) * kind.size)?;
    let mats = stacks.iter().enumerate().map(|(k, stack)| {
        let mat = turned(stack.first);
        let data = packed.wrapping_byte_add(of_all(p.f.begin[k]) * kind.size);
        scratch_matrix(data, mat.dtype, mat.rows, mat.cols)
    });
    let mats = mats.collect();
    (p.packed, p.ranks_inside) = (packed, ranks_inside.into());
    let kernel = format!("tsugi_lora_experts_pack_{}", kind.adapter);
    let (grid, shared) = factors_blocks(stacks, kind);
    // SAFETY: lora_experts_pack takes FactorsParams, built from validated factors; `packed` has room for all of them.
    unsafe { launch(device, OP, &kernel, grid, FACTORS_THREADS, shared, &p)? };
    Ok(mats)
}

/// Reduces partial sums into the factor gradients `out`, each [experts, r_k, features]. The partials are
/// `[experts][pieces][R][features]`, or `[..][features][R]` with `ranks_inside`.
fn unpack(
    device: &dyn Machine,
    kind: Kind,
    (partial, pieces): (*mut c_void, usize),
    out: &[Stack],
    ranks_inside: bool,
    scale: impl Fn(usize) -> f64,
) -> Result<()> {
    let mut p = factors(out, scale)?;
    (p.partial, p.pieces, p.ranks_inside) = (partial, pieces as i32, ranks_inside.into());
    let kernel = format!("tsugi_lora_experts_unpack_{}", kind.adapter);
    let (grid, shared) = factors_blocks(out, kind);
    // SAFETY: lora_experts_unpack takes FactorsParams; `partial` comes from a pass, and access to `out` is exclusive.
    unsafe { launch(device, OP, &kernel, grid, FACTORS_THREADS, shared, &p) }
}

pub fn lora_experts(
    device: &dyn Machine,
    call: &Call,
    mask: Mask,
    y: MatMut,
    h: MatMut,
) -> Result<()> {
    let (base, x) = (call.given(call.base, "base")?, call.given(call.x, "x")?);
    let (adapters, weights) = (&call.adapters, call.row_weights.as_ref());
    let kind = Kind::of(OP, x.dtype, adapters.dtype)?;
    let experts = plan(device, call)?;
    let down = Shrink {
        x,
        a: &stacked(device, kind, &call.a, false)?,
        mask,
        h: *h.mat(),
        experts: Some(&experts),
    };
    shrink(device, OP, &down)?;
    let up = Expand {
        h: weighted(device, OP, weights, adapters, *h.mat())?,
        weights: &stacked(device, kind, &call.b, true)?,
        out: y,
        with: With::B(&adapters.scaling, Some(base)),
        experts: Some(&experts),
    };
    expand(device, OP, &up)
}

/// With `onto_x`, dX is added to the contents of `out.x`. No kernel does that with dropout.
pub fn lora_experts_backward(
    device: &dyn Machine,
    call: &Call,
    mask: Mask,
    out: &Gradients,
    onto_x: bool,
) -> Result<()> {
    if onto_x && mask.drops() {
        refuse!(OP, "dx cannot be accumulated with dropout");
    }
    let grad = call.given(call.grad, "grad")?;
    let (adapters, weights) = (&call.adapters, call.row_weights.as_ref());
    let kind = Kind::of(OP, grad.dtype, adapters.dtype)?;
    let experts = plan(device, call)?;
    let read = out.b.is_some() || out.weights.is_some();
    check_h(OP, call.h.filter(|_| read), adapters.dtype)?;
    let h = call.h.filter(|_| out.b.is_some());
    let need_dh = out.x.is_some() || out.a.is_some() || out.weights.is_some();
    if !need_dh && h.is_none() {
        return Ok(());
    }
    let r = adapters.total_r();
    let data = device.scratch(OP, call.rows * r * kind.size)?;
    let dh = scratch_matrix(data, adapters.dtype, call.rows, r);
    let pass = DyPass {
        dy: grad,
        h: match h {
            Some(h) => Some(weighted(device, OP, weights, adapters, h)?),
            None => None,
        },
        b: &stacked(device, kind, &call.b, true)?,
        scaling: &adapters.scaling,
        dh: need_dh.then_some(dh),
        db: None,
        experts: Some(&experts),
    };
    let sums = dy_pass(device, OP, &pass)?;
    if let Some(db) = &out.b {
        let db: Vec<Stack> = db.iter().map(|b| *b.t().stack()).collect();
        unpack(device, kind, sums, &db, true, |k| adapters.scaling[k])?;
    }
    if let Some(weights) = weights.filter(|_| need_dh) {
        let gradient = call.h.zip(out.weights);
        weigh(device, OP, weights, adapters, dh, gradient, dh)?;
    }
    if let (Some(da), Some(x)) = (&out.a, call.x) {
        let da: Vec<Stack> = da.iter().map(|a| *a.stack()).collect();
        let pass = XPass {
            x,
            dh,
            rs: &da.iter().map(|a| a.first.rows).collect::<Vec<_>>(),
            mask,
            kept: null_mut(),
            experts: Some(&experts),
        };
        let sums = x_pass(device, OP, &pass)?;
        unpack(device, kind, sums, &da, false, |_| mask.factor())?;
    }
    if let Some(dx) = out.x {
        // Without a mask, this is the forward pass's second product, with A^T in place of B.
        let with = match mask.drops() {
            true => With::A(mask, null(), None),
            false => With::B(&[], onto_x.then_some(*dx.mat())),
        };
        let up = Expand {
            h: dh,
            weights: &stacked(device, kind, &call.a, !mask.drops())?,
            out: dx,
            with,
            experts: Some(&experts),
        };
        expand(device, OP, &up)?;
    }
    Ok(())
}

// ---- kernel parameter structs, mirroring those in `kernels/` ----

#[repr(C)]
struct PlanParams {
    ends: *const c_void,
    ends_stride: i64,
    ends_bytes: i32,
    experts: i32,
    rows: i64,
    tiles: *mut c_void,
    tile_count: i64,
    bounds: *mut c_void,
}

#[repr(C)]
struct FactorsParams {
    f: Adapters,
    column: [i64; MAX_ADAPTERS],
    expert: [i64; MAX_ADAPTERS],
    experts: i32,
    ranks_inside: i32,
    features: i64,
    packed: *mut c_void,
    partial: *const c_void,
    pieces: i32,
}

const _: () = {
    assert!(size_of::<PlanParams>() == 56);
    assert!(size_of::<FactorsParams>() == 2864);
};

pub(super) fn kernel_names() -> Vec<String> {
    let mut names = vec!["tsugi_lora_experts_plan".into()];
    for adapter in ["bf16", "f16", "f32", "f64"] {
        names.extend(["pack", "unpack"].map(|stem| format!("tsugi_lora_experts_{stem}_{adapter}")));
    }
    names
}
