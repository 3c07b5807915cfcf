//! CUDA launchers for the LoRA matmuls: shrink, expand and the two backward passes.
//!
//! `lora_linear` first writes the LoRA output (and bias), then PyTorch's GEMM accumulates the base layer onto it. The dense
//! GEMM thus stays in cuBLAS, and Y is written once here and read only by the GEMM's epilogue.

use super::params::{Adapters, Dropout, MAX_ADAPTERS};
use super::row_weights::weigh;
use super::tile::*;
use super::{Machine, launch, name};
use crate::error::{Error, Result};
use crate::ops::arguments::Gradients;
use crate::ops::lora::lora_backward;
use crate::ops::lora::lora_linear::{self, Base};
use crate::ops::lora::row_weights::RowWeights;
use crate::ops::lora::{lora_expand, lora_shrink};
use crate::philox::threshold;
use crate::refuse;
use crate::tensor::{DType, DenseProduct, Mat, MatMut};
use std::ffi::c_void;
use std::ptr::{null, null_mut};

/// Dropout parameters of a call. The (seed, offset) pair stays in device memory.
#[derive(Clone, Copy)]
pub struct Mask {
    threshold: u32,
    rng: *const c_void,
}

impl Mask {
    /// `rng` points to two int64 values. It is unused if p drops nothing.
    pub fn new(p: f64, rng: *const u8) -> Self {
        Mask {
            threshold: if rng.is_null() { 0 } else { threshold(p) },
            rng: rng.cast(),
        }
    }

    pub(super) fn none() -> Self {
        Mask::new(0.0, null())
    }

    pub(super) fn params(self) -> Dropout {
        Dropout {
            rng: self.rng,
            factor: self.factor(),
            threshold: self.threshold,
        }
    }

    pub(super) fn drops(self) -> bool {
        self.threshold > 0
    }

    pub(super) fn factor(self) -> f64 {
        65536.0 / (65536.0 - f64::from(self.threshold))
    }
}

/// The dtypes of a call, which select the kernel instance.
#[derive(Clone, Copy)]
pub(super) struct Kind {
    x: &'static str,
    pub(super) adapter: &'static str,
    x_size: usize,
    pub(super) size: usize,
    /// Size of the accumulator type: fp64 for fp64, else fp32.
    acc: usize,
}

impl Kind {
    pub(super) fn of(op: &'static str, x: DType, adapter: DType) -> Result<Self> {
        let known = x == adapter || (adapter == DType::F32 && x != DType::F64);
        if !known {
            refuse!(
                op,
                "on a CUDA device {adapter} adapters under {x} are not supported; use adapters of {x} or float32"
            );
        }
        Ok(Kind {
            x: name(op, x)?,
            adapter: name(op, adapter)?,
            x_size: x.size(),
            size: adapter.size(),
            acc: if adapter == DType::F64 { 8 } else { 4 },
        })
    }

    /// Returns whether fp32 adapters are split into three bf16 terms, six bytes per element (`kernels/parts.cuh`).
    fn in_parts(self) -> bool {
        self.x == "bf16" && self.size == 4
    }

    /// Returns the bytes per adapter element in the shared-memory tiles of the passes over X and dY.
    fn staged(self) -> usize {
        if self.in_parts() { 6 } else { self.size }
    }

    /// Returns the tile width along R: the narrowest instance that covers `total`, or else the widest.
    fn tile(self, total: usize) -> usize {
        match self.size {
            8 => 16,
            _ if total <= 16 => 16,
            2 if total > 32 => 64,
            _ => 32,
        }
    }

    /// The same for the passes over X.
    fn tile_of_x(self, total: usize) -> usize {
        match self.size {
            2 if total > 64 => WIDE_RANKS,
            4 if self.in_parts() && total > 32 => 64,
            _ => self.tile(total),
        }
    }

    /// Returns the resource usage of a block of a pass over X.
    fn block(self, tile: usize, shared: usize) -> Block {
        let two = match self.size {
            2 => tile < WIDE_RANKS,
            _ => self.in_parts() && tile <= 32,
        };
        Block {
            by_registers: if two { 2 } else { 1 },
            shared,
        }
    }

    /// Returns the name of a kernel that has one instance per dtype pair.
    pub(super) fn whole(self, stem: &str) -> String {
        format!("tsugi_{stem}_{}_{}", self.x, self.adapter)
    }

    fn instance(self, stem: &str, tile: usize) -> String {
        format!("tsugi_{stem}_{}_{}_r{tile}", self.x, self.adapter)
    }
}

/// Bytes of a row of a padded shared tile.
fn pitch(columns: usize, size: usize) -> usize {
    columns * size + 16
}

fn by_size(size: usize, of_16: usize, of_32: usize, of_64: usize) -> usize {
    match size {
        2 => of_16,
        4 => of_32,
        _ => of_64,
    }
}

fn shrink_shared(kind: Kind, tile: usize) -> usize {
    let columns = if kind.x_size == 2 { 64 } else { 32 };
    let (x, a) = (
        TILE_ROWS * columns * kind.x_size,
        tile * columns * kind.staged(),
    );
    if kind.in_parts() {
        return SHRINK_STAGES_16 * x + a;
    }
    let stages = match tile {
        WIDE_RANKS => WIDE_STAGES,
        _ => by_size(
            kind.size,
            SHRINK_STAGES_16,
            SHRINK_STAGES_32,
            SHRINK_STAGES_64,
        ),
    };
    stages * (x + a)
}

/// Columns of R that lora_expand holds at once.
fn expand_inner(kind: Kind, r: usize) -> usize {
    r.next_multiple_of(16)
        .clamp(16, EXPAND_INNER_BYTES / kind.size)
}

fn expand_shared(kind: Kind, inner: usize, transposed: bool) -> usize {
    let weight = if transposed {
        inner * pitch(EXPAND_COLUMNS, kind.size)
    } else {
        EXPAND_COLUMNS * pitch(inner, kind.size)
    };
    TILE_ROWS * pitch(inner, kind.size) + weight
}

/// Returns the columns of dY per block.
fn dy_strip(kind: Kind, tile: usize) -> usize {
    DYPASS_WEIGHT_BYTES / (tile * kind.staged()) / DYPASS_COLUMNS * DYPASS_COLUMNS
}

fn dy_shared(kind: Kind, tile: usize) -> usize {
    let rows = DYPASS_ROW_BYTES / kind.x_size;
    let stage = rows * DYPASS_COLUMNS * kind.x_size;
    let tiles_of_h = if kind.in_parts() { 1 } else { 2 };
    let adapters = (dy_strip(kind, tile) + tiles_of_h * rows) * tile * kind.staged();
    adapters + DYPASS_STAGES * stage
}

fn x_shared(kind: Kind, tile: usize) -> usize {
    let rows = XPASS_ROW_BYTES / kind.x_size;
    let stages = if tile == WIDE_RANKS {
        WIDE_STAGES
    } else {
        XPASS_STAGES
    };
    let tiles_of_dh = if kind.in_parts() { 1 } else { stages };
    rows * (stages * XPASS_COLUMNS * kind.x_size + tiles_of_dh * tile * kind.staged())
}

/// A thread block's resource usage on an SM.
#[derive(Clone, Copy)]
struct Block {
    /// Blocks per SM as limited by registers, matching the kernel's `__launch_bounds__`.
    by_registers: usize,
    shared: usize,
}

impl Block {
    /// Returns the occupancy in blocks per SM.
    fn at_once(self, machine: &dyn Machine) -> usize {
        // Allow for static shared memory and the driver's per-block reservation.
        let by_memory = machine.shared_memory() / (self.shared + 2048);
        self.by_registers.min(by_memory).max(1)
    }
}

/// Fixed cost of a block in main-loop steps: the pipeline prologue, and writing and reducing its partial sums.
const BLOCK_OVERHEAD: usize = 4;

/// Chooses the split-K factor for a reduction of `steps` steps with `blocks` output tiles. Returns the number of splits and
/// the steps per split.
///
/// Accounts for wave quantization: one block more than the device can hold costs a whole extra wave.
fn splits(machine: &dyn Machine, block: Block, blocks: usize, steps: usize) -> (usize, usize) {
    let at_once = machine.processors() * block.at_once(machine);
    let time = |splits: usize| {
        (blocks * splits).div_ceil(at_once) * (steps.div_ceil(splits) + BLOCK_OVERHEAD)
    };
    let splits = (1..=steps.clamp(1, 64))
        .min_by_key(|&s| time(s))
        .unwrap_or(1);
    let each = steps.div_ceil(splits).max(1);
    (steps.div_ceil(each).max(1), each)
}

/// Like [`splits`], over rows. Returns the number of splits and the rows per split, a multiple of [`KEPT_ROWS`].
fn splits_of_rows(
    machine: &dyn Machine,
    block: Block,
    blocks: usize,
    rows: usize,
) -> (usize, usize) {
    let (splits, each) = splits(machine, block, blocks, rows.div_ceil(KEPT_ROWS));
    (splits.min(rows), each * KEPT_ROWS)
}

/// Returns the row stride. Every kernel requires contiguous rows.
pub(super) fn row_stride(op: &'static str, mat: &Mat) -> Result<i64> {
    if mat.cs == 1 || mat.cols <= 1 || mat.rows == 0 {
        return Ok(mat.rs as i64);
    }
    Err(Error::Internal {
        op,
        what: format!("a matrix with column stride {} reached the device", mat.cs),
    })
}

/// Builds the adapter table: pointers, column ranges within R, and scales.
fn table(
    op: &'static str,
    mats: impl ExactSizeIterator<Item = Mat>,
    rs: &[usize],
    scale: impl Fn(usize) -> f64,
) -> Result<Adapters> {
    if rs.len() > MAX_ADAPTERS {
        refuse!(
            op,
            "{} adapters in one call; at most {MAX_ADAPTERS} on a CUDA device",
            rs.len()
        );
    }
    let mut out = Adapters {
        count: rs.len() as i32,
        ..Adapters::default()
    };
    let mut begin = 0;
    for (k, (mat, &r)) in mats.zip(rs).enumerate() {
        out.ptr[k] = mat.data().cast_mut().cast();
        out.stride[k] = row_stride(op, &mat)?;
        out.scale[k] = scale(k);
        begin += r;
        out.begin[k + 1] = begin as i32;
    }
    Ok(out)
}

/// Describes H or dH as a reduction output in which each adapter has its own column range.
fn columns_of(
    op: &'static str,
    h: Mat,
    rs: &[usize],
    scale: impl Fn(usize) -> f64,
) -> Result<Adapters> {
    let mut begin = 0;
    let mats: Vec<Mat> = rs
        .iter()
        .map(|&r| {
            begin += r;
            h.columns(begin - r, r)
        })
        .collect();
    let mut out = table(op, mats.into_iter(), rs, scale)?;
    // Rows use H's stride even if an adapter has a single column.
    out.stride[..rs.len()].fill(h.rs as i64);
    Ok(out)
}

const NO_JOB: ReduceJob = ReduceJob {
    partial: null(),
    rows: 0,
    columns: 0,
    splits: 0,
    adapters_along_rows: 0,
};

fn reduce(
    machine: &dyn Machine,
    op: &'static str,
    kind: Kind,
    jobs: &[(ReduceJob, Adapters)],
) -> Result<()> {
    let mut p = ReduceParams {
        job: [NO_JOB; 2],
        out: [Adapters::default(); 2],
    };
    for (i, (job, out)) in jobs.iter().enumerate() {
        p.job[i] = *job;
        p.out[i] = *out;
    }
    let size = jobs.iter().map(|(j, _)| j.rows * j.columns).max();
    let blocks = (size.unwrap_or(0) as usize).div_ceil(REDUCE_THREADS);
    let kernel = format!("tsugi_lora_reduce_{}", kind.adapter);
    let grid = [blocks.min(machine.processors() * 32), jobs.len(), 1];
    // SAFETY: lora_reduce takes ReduceParams; every destination was checked against its job's shape.
    unsafe { launch(machine, op, &kernel, grid, REDUCE_THREADS, 0, &p) }
}

/// Device-side tables for rows sorted by expert, built by `lora_experts_plan`. An adapter's matrices are stacked by expert,
/// and a [`Mat`] refers to the first expert's.
#[derive(Clone, Copy)]
pub(super) struct Experts {
    pub tiles: *const c_void,
    /// Upper bound on the number of tiles.
    pub tile_count: usize,
    pub bounds: *const c_void,
    pub count: usize,
}

impl Experts {
    /// Blocks along the rows.
    fn row_tiles(experts: Option<&Self>, rows: usize) -> usize {
        experts.map_or(rows.div_ceil(TILE_ROWS), |experts| experts.tile_count)
    }

    fn tiles(experts: Option<&Self>) -> *const c_void {
        experts.map_or(null(), |experts| experts.tiles)
    }

    fn bounds(experts: Option<&Self>) -> *const c_void {
        experts.map_or(null(), |experts| experts.bounds)
    }

    /// Like [`splits_of_rows`], but splits each expert's rows. `blocks` counts the tiles along the other dimensions.
    fn splits(
        experts: Option<&Self>,
        machine: &dyn Machine,
        block: Block,
        blocks: usize,
        rows: usize,
    ) -> (usize, usize) {
        let Some(experts) = experts else {
            return splits_of_rows(machine, block, blocks, rows);
        };
        let own = rows / experts.count.max(1);
        let (splits, each) = splits_of_rows(machine, block, blocks * experts.count, own);
        (splits.max(1), each)
    }

    /// Returns the kernel name prefix.
    fn stem(experts: Option<&Self>) -> &'static str {
        match experts {
            Some(_) => "lora_experts",
            None => "lora",
        }
    }
}

/// H = drop(X) A^T.
pub(super) struct Shrink<'a> {
    pub x: Mat,
    pub a: &'a [Mat],
    pub mask: Mask,
    /// Output.
    pub h: Mat,
    pub experts: Option<&'a Experts>,
}

pub(super) fn shrink(machine: &dyn Machine, op: &'static str, call: &Shrink<'_>) -> Result<()> {
    let (x, a, mask, h) = (call.x, call.a, call.mask, call.h);
    let kind = Kind::of(op, x.dtype, h.dtype)?;
    let rs: Vec<usize> = a.iter().map(|a| a.rows).collect();
    if x.rows == 0 || h.cols == 0 {
        return Ok(());
    }
    let tile = kind.tile_of_x(h.cols);
    let row_tiles = Experts::row_tiles(call.experts, x.rows);
    let r_tiles = h.cols.div_ceil(tile);
    let chunks = x.cols.div_ceil(if kind.x_size == 2 { 64 } else { 32 });
    let block = kind.block(tile, shrink_shared(kind, tile));
    let (splits, _) = splits(machine, block, row_tiles * r_tiles, chunks);
    let partial = if splits == 1 {
        null_mut()
    } else {
        machine.scratch(op, splits * x.rows * h.cols * kind.acc)?
    };
    let p = ShrinkParams {
        x: x.data().cast(),
        rows: x.rows as i64,
        inner: x.cols as i64,
        x_stride: row_stride(op, &x)?,
        h: h.data().cast_mut().cast(),
        h_stride: h.rs as i64,
        partial,
        splits: splits as i32,
        a: table(op, a.iter().copied(), &rs, |_| 1.0)?,
        dropout: mask.params(),
        tiles: Experts::tiles(call.experts),
    };
    let kernel = kind.instance(&format!("{}_shrink", Experts::stem(call.experts)), tile);
    let grid = [row_tiles, r_tiles, splits];
    // SAFETY: lora_shrink takes ShrinkParams, built from validated matrices and scratch of the size it writes.
    unsafe { launch(machine, op, &kernel, grid, SHRINK_THREADS, block.shared, &p)? };
    if splits == 1 {
        return Ok(());
    }
    let job = ReduceJob {
        partial,
        rows: x.rows as i64,
        columns: h.cols as i64,
        splits: splits as i32,
        adapters_along_rows: 0,
    };
    let out = columns_of(op, h, &rs, |_| mask.factor())?;
    reduce(machine, op, kind, &[(job, out)])
}

/// out = src + H diag(s) B^T, or with the adapters' A as weights, out = src + mask(H A).
pub(super) struct Expand<'a> {
    pub h: Mat,
    pub weights: &'a [Mat],
    pub out: MatMut,
    pub with: With<'a>,
    pub experts: Option<&'a Experts>,
}

pub(super) enum With<'a> {
    /// The scales, and src: a matrix or a broadcast row.
    B(&'a [f64], Option<Mat>),
    /// The dropout mask, its bits if lora_x_pass saved them, and the matrix src.
    A(Mask, *const c_void, Option<Mat>),
}

pub(super) fn expand(machine: &dyn Machine, op: &'static str, call: &Expand<'_>) -> Result<()> {
    let (h, weights, out) = (call.h, call.weights, *call.out.mat());
    let transposed = matches!(call.with, With::A(..));
    let kind = Kind::of(op, out.dtype, weights.first().map_or(h.dtype, |w| w.dtype))?;
    if h.dtype != weights.first().map_or(h.dtype, |w| w.dtype) {
        refuse!(
            op,
            "h is {} but the adapters are {}; on a CUDA device they must have one dtype",
            h.dtype,
            weights[0].dtype
        );
    }
    let rs: Vec<usize> = weights
        .iter()
        .map(|w| if transposed { w.rows } else { w.cols })
        .collect();
    let (scaling, src, mask, kept) = match call.with {
        With::B(scaling, src) => (scaling, src, Mask::none(), null()),
        With::A(mask, kept, src) => (&[][..], src, mask, kept),
    };
    // s H could overflow float16, so the kernel gets scales of at most 1 and rescales its accumulators, including src, in the
    // epilogue. The dropout factor is applied there too.
    let mut reach = 1.0;
    while kind.adapter == "f16" && scaling.iter().any(|s| s.abs() > reach) {
        reach *= 2.0;
    }
    let p = ExpandParams {
        h: h.data().cast(),
        rows: out.rows as i64,
        columns: out.cols as i64,
        h_stride: row_stride(op, &h)?,
        src: src.map_or(null(), |m| m.data().cast()),
        src_stride: match src {
            Some(src) if src.rows > 1 || out.rows == 1 => row_stride(op, &src)?,
            _ => 0,
        },
        out: out.data().cast_mut().cast(),
        out_stride: row_stride(op, &out)?,
        kept,
        w: table(op, weights.iter().copied(), &rs, |k| {
            scaling.get(k).copied().unwrap_or(1.0) / reach
        })?,
        dropout: mask.params(),
        tiles: Experts::tiles(call.experts),
        reach: reach as f32,
        share: (1.0 / reach / mask.factor()) as f32,
    };
    let stem = Experts::stem(call.experts);
    let kernel = kind.whole(&match call.with {
        With::B(..) => format!("{stem}_expand"),
        With::A(..) => {
            let masked = if mask.drops() { "_masked" } else { "" };
            format!("{stem}_dx{masked}{}", src.map_or("", |_| "_onto"))
        }
    });
    let blocks = Experts::row_tiles(call.experts, out.rows) * out.cols.div_ceil(EXPAND_COLUMNS);
    let shared = expand_shared(kind, expand_inner(kind, h.cols), transposed);
    // SAFETY: lora_expand and lora_dx take ExpandParams, built from validated matrices.
    unsafe {
        launch(
            machine,
            op,
            &kernel,
            [blocks, 1, 1],
            EXPAND_THREADS,
            shared,
            &p,
        )
    }
}

/// `lora_linear` and `lora_delta`.
pub fn lora_apply(
    machine: &dyn Machine,
    op: &'static str,
    call: &lora_linear::Call<'_>,
    mask: Mask,
    y: MatMut,
    h: MatMut,
) -> Result<()> {
    let (adapters, x) = (&call.adapters, call.x);
    let product = Shrink {
        x,
        a: &adapters.a,
        mask,
        h: *h.mat(),
        experts: None,
    };
    shrink(machine, op, &product)?;
    let of_rows = weighted(machine, op, call.row_weights.as_ref(), adapters, *h.mat())?;
    let src = match &call.base {
        Base::Weight(_, bias) => *bias,
        Base::Quantized(..) => refuse!(op, "quantized is given, which needs x on the CPU"),
        Base::Output(base) => Some(*base),
    };
    let added = Expand {
        h: of_rows,
        weights: &adapters.b,
        out: y,
        with: With::B(&adapters.scaling, src),
        experts: None,
    };
    expand(machine, op, &added)?;
    if let Base::Weight(weight, _) = &call.base
        && x.cols > 0
        && y.mat().rows * y.mat().cols > 0
    {
        machine.dense_product(op, &DenseProduct::new(y, x, weight.t()).onto(true))?;
    }
    Ok(())
}

pub fn lora_shrink(
    machine: &dyn Machine,
    call: &lora_shrink::Call,
    mask: Mask,
    h: MatMut,
) -> Result<()> {
    let product = Shrink {
        x: call.x,
        a: &call.adapters.a,
        mask,
        h: *h.mat(),
        experts: None,
    };
    shrink(machine, lora_shrink::OP, &product)
}

/// Y += H diag(s) B^T.
pub fn lora_expand(machine: &dyn Machine, call: &lora_expand::Call, y: MatMut) -> Result<()> {
    let sum = Expand {
        h: call.h,
        weights: &call.adapters.b,
        out: y,
        with: With::B(&call.adapters.scaling, Some(*y.mat())),
        experts: None,
    };
    expand(machine, call.op, &sum)
}

/// Checks that H has the adapters' dtype, which the CUDA kernels require.
pub(super) fn check_h(op: &'static str, h: Option<Mat>, adapters: DType) -> Result<()> {
    match h {
        Some(h) if h.dtype != adapters => Err(Error::argument(
            op,
            format!(
                "h is {} but the adapters are {adapters}; on a CUDA device h is what the forward pass returned",
                h.dtype
            ),
        )),
        _ => Ok(()),
    }
}

pub fn lora_backward(
    machine: &dyn Machine,
    call: &lora_backward::Call<'_>,
    mask: Mask,
    out: &Gradients,
) -> Result<()> {
    let op = lora_backward::OP;
    let (dy, adapters) = (call.grad, &call.adapters);
    let kind = Kind::of(op, dy.dtype, adapters.dtype)?;
    check_h(op, call.h, adapters.dtype)?;
    let r = adapters.total_r();
    let weights = call.row_weights.as_ref();
    let need_dh = out.x.is_some() || out.a.is_some() || out.weights.is_some();
    let need_db = out.b.is_some();
    let dh_data = if need_dh {
        machine.scratch(op, dy.rows * r * kind.size)?
    } else {
        null_mut()
    };
    let dh = scratch_matrix(dh_data, adapters.dtype, dy.rows, r);
    if (need_dh || need_db) && r > 0 {
        let h = match call.h.filter(|_| need_db) {
            Some(h) => Some(weighted(machine, op, weights, adapters, h)?),
            None => None,
        };
        let pass = DyPass {
            dy,
            h,
            b: &adapters.b,
            scaling: &adapters.scaling,
            dh: need_dh.then_some(dh),
            db: out.b.as_deref(),
            experts: None,
        };
        dy_pass(machine, op, &pass)?;
    }
    if let Some(weights) = weights.filter(|_| need_dh) {
        let gradient = call.h.zip(out.weights);
        weigh(machine, op, weights, adapters, dh, gradient, dh)?;
    }
    let x = call.x.zip(out.a.as_deref());
    let into = out.x.map(|dx| (dx, out.onto_x));
    shrink_backward(machine, op, (dh, &adapters.a), mask, x, into)?;
    if let (Some(dx), Some(weight)) = (out.x, call.weight)
        && dy.cols > 0
        && dx.mat().rows * dx.mat().cols > 0
    {
        machine.dense_product(op, &DenseProduct::new(dx, dy, weight).onto(true))?;
    }
    Ok(())
}

/// Computes dA = dH^T drop(X) if X is given, and dX = mask(dH A) if dX is given. dX comes with a flag that selects
/// accumulating or overwriting.
fn shrink_backward(
    machine: &dyn Machine,
    op: &'static str,
    (dh, a): (Mat, &[Mat]),
    mask: Mask,
    x: Option<(Mat, &[MatMut])>,
    dx: Option<(MatMut, bool)>,
) -> Result<()> {
    let rs: Vec<usize> = a.iter().map(|a| a.rows).collect();
    let mut kept = null_mut();
    if let Some((x, da)) = x
        && dh.cols > 0
    {
        let kind = Kind::of(op, x.dtype, dh.dtype)?;
        if dx.is_some() && mask.drops() {
            let blocks = x.cols.div_ceil(XPASS_COLUMNS) * x.rows.div_ceil(KEPT_ROWS);
            let bytes = rs.len() * blocks * XPASS_COLUMNS / 16 * KEPT_BYTES;
            kept = machine.scratch(op, bytes)?;
        }
        let pass = XPass {
            x,
            dh,
            rs: &rs,
            mask,
            kept,
            experts: None,
        };
        let (partial, splits) = x_pass(machine, op, &pass)?;
        let job = ReduceJob {
            partial,
            rows: dh.cols as i64,
            columns: x.cols as i64,
            splits: splits as i32,
            adapters_along_rows: 1,
        };
        let out = table(op, da.iter().map(|m| *m.mat()), &rs, |_| mask.factor())?;
        reduce(machine, op, kind, &[(job, out)])?;
    }
    let Some((dx, onto)) = dx else {
        return Ok(());
    };
    let adapters_part = Expand {
        h: dh,
        weights: a,
        out: dx,
        with: With::A(mask, kept, onto.then_some(*dx.mat())),
        experts: None,
    };
    expand(machine, op, &adapters_part)
}

pub(super) fn scratch_matrix(data: *mut c_void, dtype: DType, rows: usize, cols: usize) -> Mat {
    let (rs, cs) = (cols as isize, 1);
    // SAFETY: the caller allocated scratch memory for rows x cols elements of this dtype, or else the view is never used.
    unsafe {
        match dtype {
            DType::F64 => Mat::from_raw(data.cast::<f64>(), rows, cols, rs, cs),
            DType::BF16 => Mat::from_raw(data.cast::<half::bf16>(), rows, cols, rs, cs),
            DType::F16 => Mat::from_raw(data.cast::<half::f16>(), rows, cols, rs, cs),
            _ => Mat::from_raw(data.cast::<f32>(), rows, cols, rs, cs),
        }
    }
}

/// H times the weights in scratch memory, or H itself where there are none.
pub(super) fn weighted(
    machine: &dyn Machine,
    op: &'static str,
    weights: Option<&RowWeights>,
    adapters: &crate::ops::arguments::Adapters,
    h: Mat,
) -> Result<Mat> {
    let Some(weights) = weights else {
        return Ok(h);
    };
    let memory = machine.scratch(op, h.rows * h.cols * h.dtype.size())?;
    let out = scratch_matrix(memory, h.dtype, h.rows, h.cols);
    weigh(machine, op, weights, adapters, h, None, out)?;
    Ok(out)
}

/// dH = dY diag(s) B and dB = s dY^T H.
pub(super) struct DyPass<'a> {
    pub dy: Mat,
    /// Required only for dB.
    pub h: Option<Mat>,
    pub b: &'a [Mat],
    pub scaling: &'a [f64],
    /// Optional output.
    pub dh: Option<Mat>,
    /// Output. For experts, dB is left as partial sums.
    pub db: Option<&'a [MatMut]>,
    pub experts: Option<&'a Experts>,
}

/// Returns the unscaled partial sums of dB, `[splits][O][R]` in the accumulator type (per expert, if any), and the number of
/// splits.
pub(super) fn dy_pass(
    machine: &dyn Machine,
    op: &'static str,
    call: &DyPass<'_>,
) -> Result<(*mut c_void, usize)> {
    let (dy, h) = (call.dy, call.h);
    let rs: Vec<usize> = call.b.iter().map(|b| b.cols).collect();
    let r: usize = rs.iter().sum();
    let kind = Kind::of(op, dy.dtype, call.b.first().map_or(dy.dtype, |b| b.dtype))?;
    let tile = kind.tile(r);
    let (strips, r_tiles) = (dy.cols.div_ceil(dy_strip(kind, tile)), r.div_ceil(tile));
    let shared = dy_shared(kind, tile);
    let block = Block {
        by_registers: 1,
        shared,
    };
    let (splits, rows_per_split) =
        Experts::splits(call.experts, machine, block, strips * r_tiles, dy.rows);
    let experts = call.experts.map_or(1, |experts| experts.count);
    // The kernel skips an output whose pointer is null.
    let scratch_if = |is_wanted: bool, elements: usize| match is_wanted {
        true => machine.scratch(op, elements * kind.acc),
        false => Ok(null_mut()),
    };
    let dh_partial = scratch_if(call.dh.is_some(), strips * dy.rows * r)?;
    let db_partial = scratch_if(h.is_some(), experts * splits * dy.cols * r)?;
    let scale = |k: usize| call.scaling[k];
    let p = DyPassParams {
        dy: dy.data().cast(),
        rows: dy.rows as i64,
        columns: dy.cols as i64,
        dy_stride: row_stride(op, &dy)?,
        h: h.map_or(null(), |h| h.data().cast()),
        h_stride: h.map_or(Ok(0), |h| row_stride(op, &h))?,
        dh_partial,
        db_partial,
        rows_per_split: rows_per_split as i64,
        b: table(op, call.b.iter().copied(), &rs, scale)?,
        bounds: Experts::bounds(call.experts),
        pieces: splits as i32,
    };
    let kernel = kind.instance(&format!("{}_dy_pass", Experts::stem(call.experts)), tile);
    // Unrouted rows follow the last expert's.
    let grid = [
        strips,
        r_tiles,
        (experts + usize::from(call.experts.is_some())) * splits,
    ];
    // SAFETY: lora_dy_pass takes DyPassParams, built from validated matrices and scratch of the sizes it writes.
    unsafe { launch(machine, op, &kernel, grid, DYPASS_THREADS, shared, &p)? };
    let mut jobs = Vec::with_capacity(2);
    // With zero strips or splits, the reduction writes zeros.
    if let Some(dh) = call.dh {
        let job = ReduceJob {
            partial: dh_partial,
            rows: dy.rows as i64,
            columns: r as i64,
            splits: strips as i32,
            adapters_along_rows: 0,
        };
        jobs.push((job, columns_of(op, dh, &rs, scale)?));
    }
    if let Some(db) = call.db {
        let job = ReduceJob {
            partial: db_partial,
            rows: dy.cols as i64,
            columns: r as i64,
            splits: splits as i32,
            adapters_along_rows: 0,
        };
        jobs.push((job, table(op, db.iter().map(|m| *m.mat()), &rs, scale)?));
    }
    if !jobs.is_empty() {
        reduce(machine, op, kind, &jobs)?;
    }
    Ok((db_partial, splits))
}

/// The partial sums of dA = dH^T drop(X).
pub(super) struct XPass<'a> {
    pub x: Mat,
    pub dh: Mat,
    /// The adapters' ranks: their columns of dH.
    pub rs: &'a [usize],
    pub mask: Mask,
    /// Optional output for the dropout mask bits; may be null.
    pub kept: *mut c_void,
    pub experts: Option<&'a Experts>,
}

/// Returns the partial sums, `[splits][R][I]` in the accumulator type (per expert, if any), and the number of splits.
pub(super) fn x_pass(
    machine: &dyn Machine,
    op: &'static str,
    call: &XPass<'_>,
) -> Result<(*mut c_void, usize)> {
    let (x, dh) = (call.x, call.dh);
    let kind = Kind::of(op, x.dtype, dh.dtype)?;
    let tile = kind.tile_of_x(dh.cols);
    let (strips, r_tiles) = (x.cols.div_ceil(XPASS_COLUMNS), dh.cols.div_ceil(tile));
    let block = kind.block(tile, x_shared(kind, tile));
    let (splits, rows_per_split) =
        Experts::splits(call.experts, machine, block, strips * r_tiles, x.rows);
    let experts = call.experts.map_or(1, |experts| experts.count);
    let partial = machine.scratch(op, experts * splits * dh.cols * x.cols * kind.acc)?;
    let p = XPassParams {
        x: x.data().cast(),
        rows: x.rows as i64,
        columns: x.cols as i64,
        x_stride: row_stride(op, &x)?,
        dh: dh.data().cast(),
        dh_stride: dh.rs as i64,
        partial,
        kept: call.kept,
        rows_per_split: rows_per_split as i64,
        a: columns_of(op, dh, call.rs, |_| 1.0)?,
        dropout: call.mask.params(),
        bounds: Experts::bounds(call.experts),
        pieces: splits as i32,
    };
    let kernel = kind.instance(&format!("{}_x_pass", Experts::stem(call.experts)), tile);
    let grid = [strips, r_tiles, experts * splits];
    // SAFETY: lora_x_pass takes XPassParams, built from validated matrices and scratch of the size it writes.
    unsafe { launch(machine, op, &kernel, grid, XPASS_THREADS, block.shared, &p)? };
    Ok((partial, splits))
}

/// The dtypes of activations and adapters that kernels are built for.
const PAIRS: [(DType, DType); 6] = [
    (DType::BF16, DType::BF16),
    (DType::F16, DType::F16),
    (DType::BF16, DType::F32),
    (DType::F16, DType::F32),
    (DType::F32, DType::F32),
    (DType::F64, DType::F64),
];

// ---- kernel parameter structs, mirroring those in `kernels/` ----

#[repr(C)]
struct ShrinkParams {
    x: *const c_void,
    rows: i64,
    inner: i64,
    x_stride: i64,
    h: *mut c_void,
    h_stride: i64,
    partial: *mut c_void,
    splits: i32,
    a: Adapters,
    dropout: Dropout,
    tiles: *const c_void,
}

#[repr(C)]
struct ExpandParams {
    h: *const c_void,
    rows: i64,
    columns: i64,
    h_stride: i64,
    src: *const c_void,
    src_stride: i64,
    out: *mut c_void,
    out_stride: i64,
    kept: *const c_void,
    w: Adapters,
    dropout: Dropout,
    tiles: *const c_void,
    reach: f32,
    share: f32,
}

#[repr(C)]
struct DyPassParams {
    dy: *const c_void,
    rows: i64,
    columns: i64,
    dy_stride: i64,
    h: *const c_void,
    h_stride: i64,
    dh_partial: *mut c_void,
    db_partial: *mut c_void,
    rows_per_split: i64,
    b: Adapters,
    bounds: *const c_void,
    pieces: i32,
}

#[repr(C)]
struct XPassParams {
    x: *const c_void,
    rows: i64,
    columns: i64,
    x_stride: i64,
    dh: *const c_void,
    dh_stride: i64,
    partial: *mut c_void,
    kept: *mut c_void,
    rows_per_split: i64,
    a: Adapters,
    dropout: Dropout,
    bounds: *const c_void,
    pieces: i32,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct ReduceJob {
    partial: *const c_void,
    rows: i64,
    columns: i64,
    splits: i32,
    adapters_along_rows: i32,
}

#[repr(C)]
struct ReduceParams {
    job: [ReduceJob; 2],
    out: [Adapters; 2],
}

const _: () = {
    assert!(size_of::<ShrinkParams>() == 1896);
    assert!(size_of::<ExpandParams>() == 1912);
    assert!(size_of::<DyPassParams>() == 1888);
    assert!(size_of::<XPassParams>() == 1912);
    assert!(size_of::<ReduceParams>() == 3664);
};

pub(super) fn kernel_names() -> Vec<String> {
    let mut names = Vec::new();
    for (x, adapter) in PAIRS {
        let Ok(kind) = Kind::of("names", x, adapter) else {
            continue;
        };
        for rows in ["lora", "lora_experts"] {
            for r in [16, 32, 64, 128] {
                names.push(kind.instance(&format!("{rows}_dy_pass"), kind.tile(r)));
                for stem in ["shrink", "x_pass"] {
                    names.push(kind.instance(&format!("{rows}_{stem}"), kind.tile_of_x(r)));
                }
            }
            for stem in ["expand", "dx_masked"] {
                names.push(kind.whole(&format!("{rows}_{stem}")));
            }
        }
        for stem in ["dx", "dx_onto", "dx_masked_onto"] {
            names.push(kind.whole(&format!("lora_{stem}")));
        }
        names.push(format!("tsugi_lora_reduce_{}", kind.adapter));
    }
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every instance must fit in the 99 KB per block of the smaller compute capability 8.x devices.
    #[test]
    fn shared_memory_fits_every_device() {
        let mut largest = 0;
        for (x, adapter) in PAIRS {
            let kind = Kind::of("test", x, adapter).unwrap();
            for r in [1, 16, 17, 32, 33, 64, 256] {
                let inner = expand_inner(kind, r);
                for bytes in [
                    shrink_shared(kind, kind.tile_of_x(r)),
                    dy_shared(kind, kind.tile(r)),
                    x_shared(kind, kind.tile_of_x(r)),
                    expand_shared(kind, inner, false),
                    expand_shared(kind, inner, true),
                ] {
                    largest = largest.max(bytes);
                }
            }
        }
        // Static shared memory comes on top: at most 1 KB.
        assert!(largest + 1024 <= 99 * 1024, "{largest}");
    }

    /// (SMs, KB of shared memory per SM) for H20, A100, H100 PCIe, H100, L40S and B200.
    const DEVICES: [(usize, usize); 6] = [
        (78, 228),
        (108, 164),
        (114, 228),
        (132, 228),
        (142, 100),
        (148, 228),
    ];
    /// Inputs and outputs of the linear layers of Llama-3-8B, Qwen3-8B and Qwen3-30B-A3B.
    const LAYERS: [(usize, usize); 9] = [
        (4096, 4096),
        (4096, 1024),
        (4096, 14336),
        (14336, 4096),
        (4096, 12288),
        (12288, 4096),
        (2048, 4096),
        (2048, 512),
        (4096, 2048),
    ];

    struct Limits(usize, usize);
    impl Machine for Limits {
        unsafe fn launch(&self, _: &'static str, _: &super::super::Launch<'_>) -> Result<()> {
            unreachable!("nothing is launched here")
        }
        fn scratch(&self, _: &'static str, _: usize) -> Result<*mut c_void> {
            unreachable!("nothing is computed here")
        }
        fn processors(&self) -> usize {
            self.0
        }
        fn shared_memory(&self) -> usize {
            self.1 * 1024
        }
        fn dense_product(&self, _: &'static str, _: &DenseProduct) -> Result<()> {
            unreachable!("nothing is computed here")
        }
    }

    /// Returns the wave efficiency: the time with perfectly balanced work divided by the time in whole waves.
    fn used(at_once: usize, blocks: usize, steps: usize, (splits, each): (usize, usize)) -> f64 {
        let waves = (blocks * splits).div_ceil(at_once);
        let even = blocks as f64 * steps as f64 / at_once as f64 + BLOCK_OVERHEAD as f64;
        even / (waves * (each + BLOCK_OVERHEAD)) as f64
    }

    /// Llama-3-8B's gradients on an H100, split naively to fill the SMs: the last few blocks need an extra wave.
    #[test]
    fn efficiency_reflects_a_partial_wave() {
        let (processors, strips, steps): (usize, usize, usize) = (132, 8, 8192 / KEPT_ROWS);
        let splits = processors.div_ceil(strips);
        let share = used(processors, strips, steps, (splits, steps.div_ceil(splits)));
        assert!(share < 0.75, "{share}");
    }

    #[test]
    fn waves_are_full() {
        let kind = Kind::of("test", DType::BF16, DType::BF16).unwrap();
        let (mut sum, mut count) = (0.0, 0);
        for (processors, kilobytes) in DEVICES {
            for (inputs, outputs) in LAYERS {
                for r in [16, 32, 64] {
                    let tile = kind.tile(r);
                    let rows: usize = 8192;
                    let dy = Block {
                        by_registers: 1,
                        shared: dy_shared(kind, tile),
                    };
                    for (kernel, block, blocks, steps) in [
                        (
                            "shrink",
                            kind.block(tile, shrink_shared(kind, tile)),
                            rows / TILE_ROWS,
                            inputs / 64,
                        ),
                        (
                            "dy_pass",
                            dy,
                            outputs.div_ceil(dy_strip(kind, tile)),
                            rows / KEPT_ROWS,
                        ),
                        (
                            "x_pass",
                            kind.block(tile, x_shared(kind, tile)),
                            inputs / XPASS_COLUMNS,
                            rows / KEPT_ROWS,
                        ),
                    ] {
                        let machine = Limits(processors, kilobytes);
                        let at_once = processors * block.at_once(&machine);
                        let (splits, each) = splits(&machine, block, blocks, steps);
                        assert!(splits * each >= steps && (splits - 1) * each < steps);
                        let share = used(at_once, blocks, steps, (splits, each));
                        assert!(
                            share >= 0.75,
                            "{kernel} {inputs} -> {outputs}, R = {r}, {processors} processors: {blocks} x {splits} blocks on {at_once}, {share:.2}"
                        );
                        sum += share;
                        count += 1;
                    }
                }
            }
        }
        assert!(sum / f64::from(count) >= 0.85, "{}", sum / f64::from(count));
    }

    #[test]
    fn unsupported_dtypes_are_named() {
        let text = Kind::of("lora_linear", DType::F32, DType::F64)
            .err()
            .unwrap()
            .to_string();
        assert!(text.contains("float64 adapters under float32"), "{text}");
    }
}
