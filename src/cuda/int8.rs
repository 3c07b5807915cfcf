//! CUDA launchers of a frozen matmul in int8. `kernels/int8_operand.cu` describes its arithmetic.
//!
//! The kernels handle no partial vector, so every tensor is contiguous and aligned, and a depth is a multiple of 64.

use super::decode_blocks::{BlockFormat, Format};
use super::params::{TensorMap, Tiled};
use super::tile::{
    DECODE_TABLE, HOPPER_CLUSTER, HOPPER_COLUMNS, HOPPER_EPILOGUE, HOPPER_ROWS, HOPPER_STAGE,
    HOPPER_STAGES, HOPPER_STEP, HOPPER_THREADS, INT8_OUTPUTS, INT8_ROTATED, INT8_ROW_ROUNDS,
    INT8_ROW_THREADS, INT8_SCALE_THREADS, INT8_STAGES, INT8_STEP, INT8_STRIP, INT8_STRIP_PITCH,
    INT8_TILE_ROWS,
};
use super::{Machine, launch, name};
use crate::error::Result;
use crate::ops::layers::gated::Activation;
use crate::refuse;
use crate::tensor::{DType, Device, TensorMut, TensorRef, shape};
use std::ffi::c_void;
use std::ptr::null;

pub const OPERAND: &str = "_int8_operand_";
pub const GATED: &str = "_int8_gated_";
pub const MATMUL: &str = "_int8_matmul_";
pub const SCALE: &str = "_int8_scale_";

/// The columns of the result that a block of the matmul may compute.
pub const TILES: [usize; 2] = [128, 256];
/// In place of a tile, this selects the kernel for sm_90.
pub const HOPPER: i64 = 90;
/// A block keeps a row of this length in its registers. Sums of so many products also fit into int32.
const LONGEST: usize = 8 * INT8_ROW_ROUNDS * INT8_ROW_THREADS;
/// The scales of bitsandbytes that share a scale of their own, and the entries of their table.
const NESTED: usize = 256;

pub fn kernel_names() -> Vec<String> {
    let mut names = Vec::new();
    for stored in ["bf16", "f16", "4bit", "blocks"] {
        names.extend(["rows", "columns"].map(|lines| format!("tsugi_int8_{lines}_{stored}")));
    }
    for dtype in ["bf16", "f16"] {
        names.extend(["gated", "scale", "hopper"].map(|stem| format!("tsugi_int8_{stem}_{dtype}")));
        names.extend(TILES.map(|tile| format!("tsugi_int8_matmul_{dtype}_n{tile}")));
    }
    names
}

/// Checks the tensors of one call.
#[derive(Clone, Copy)]
struct Checker {
    op: &'static str,
    device: Device,
}

impl Checker {
    /// Returns the address of a tensor with this dtype and this many elements, at a multiple of `alignment` bytes.
    fn address(
        self,
        name: &str,
        tensor: &TensorRef<'_>,
        dtype: DType,
        numel: usize,
        alignment: usize,
    ) -> Result<*const c_void> {
        let Checker { op, device } = self;
        if (tensor.dtype(), tensor.numel(), tensor.device()) != (dtype, numel, device) {
            let (found, sizes, on) = (tensor.dtype(), shape(tensor.sizes()), tensor.device());
            refuse!(
                op,
                "{name} is {sizes} of {found} on {on}; it must have {numel} elements of {dtype} on {device}"
            );
        }
        let (strides, data) = (tensor.strides(), tensor.data());
        if !(tensor.is_contiguous() && (data as usize).is_multiple_of(alignment)) {
            refuse!(
                op,
                "{name} has strides {strides:?} at {data:?}; it must be contiguous, at a multiple of {alignment} bytes"
            );
        }
        Ok(data.cast())
    }

    /// The same for a tensor that is accessed 16 bytes at a time.
    fn vectors(
        self,
        name: &str,
        tensor: &TensorRef<'_>,
        dtype: DType,
        numel: usize,
    ) -> Result<*const c_void> {
        self.address(name, tensor, dtype, numel, 16)
    }

    /// The same for one that is read by elements.
    fn elements(
        self,
        name: &str,
        tensor: &TensorRef<'_>,
        dtype: DType,
        numel: usize,
    ) -> Result<*const c_void> {
        self.address(name, tensor, dtype, numel, dtype.size())
    }

    /// Returns the rows and the columns of a matrix whose rows are rotated or multiplied.
    fn matrix(self, name: &str, tensor: &TensorRef<'_>) -> Result<(usize, usize)> {
        let columns = tensor.last();
        match tensor.sizes() {
            &[rows, _]
                if columns > 0
                    && columns.is_multiple_of(INT8_ROTATED)
                    && u32::try_from(tensor.numel()).is_ok() =>
            {
                Ok((rows as usize, columns))
            }
            sizes => refuse!(
                self.op,
                "{name} is {}; it must be a matrix of fewer than 2^32 elements, whose columns are a positive multiple of {INT8_ROTATED}",
                shape(sizes)
            ),
        }
    }

    /// The same for an operand.
    fn operand(self, name: &str, tensor: &TensorRef<'_>) -> Result<(usize, usize)> {
        let (lines, depth) = self.matrix(name, tensor)?;
        if depth > LONGEST {
            refuse!(
                self.op,
                "{name} has {depth} columns; it must have at most {LONGEST}"
            );
        }
        Ok((lines, depth))
    }

    fn half(self, name: &str, tensor: &TensorRef<'_>) -> Result<DType> {
        match tensor.dtype() {
            dtype @ (DType::BF16 | DType::F16) => Ok(dtype),
            other => refuse!(self.op, "{name} is {other}; it must be bfloat16 or float16"),
        }
    }
}

/// The matrix from which an operand is made.
pub struct Source<'a> {
    /// A 16-bit matrix, or blocks of GGUF as [n, bytes]. Or else bitsandbytes' codes, scales and table, which the
    /// table, the scales and the offset of nested scales may follow.
    pub stored: &'a [TensorRef<'a>],
    /// Of the blocks of GGUF. It has no codes for any other matrix.
    pub format: Format<'a>,
    /// Whether the operand has the matrix's columns as its rows.
    pub transposed: bool,
    pub column_scales: Option<TensorRef<'a>>,
    /// Whether the matrix is divided by its column scales, and not multiplied.
    pub divides: bool,
}

/// Writes the codes and the largest magnitude of each line. For a transposed operand, `largest` must begin as zeros.
pub fn operand(
    machine: &dyn Machine,
    source: &Source<'_>,
    rounded: &TensorMut<'_>,
    largest: &TensorMut<'_>,
) -> Result<()> {
    let check = Checker {
        op: OPERAND,
        device: rounded.view().device(),
    };
    let (lines, depth) = check.operand("rounded", rounded.view())?;
    let (rows, columns) = if source.transposed {
        (depth, lines)
    } else {
        (lines, depth)
    };
    if !columns.is_multiple_of(INT8_ROTATED) {
        refuse!(
            OPERAND,
            "rounded has {lines} rows; if transposed, they must be a multiple of {INT8_ROTATED}"
        );
    }
    if source.transposed && source.column_scales.is_some() {
        refuse!(
            OPERAND,
            "column_scales is given; a transposed operand has none"
        );
    }

    let mut params = OperandParams {
        rows: rows as i32,
        columns: columns as i32,
        divides: source.divides.into(),
        ..OperandParams::of(check, rounded, largest, source.column_scales.as_ref())?
    };
    let reader = describe_stored(check, source, &mut params)?;
    if !source.transposed {
        // SAFETY: the addresses are those of checked tensors.
        return unsafe {
            round_rows(
                machine,
                OPERAND,
                &format!("tsugi_int8_rows_{reader}"),
                &params,
            )
        };
    }

    let kernel = format!("tsugi_int8_columns_{reader}");
    let grid = [rows / INT8_ROTATED, columns.div_ceil(INT8_STRIP), 1];
    let shared = INT8_ROTATED * INT8_STRIP_PITCH * size_of::<f32>();
    for measures in [1, 0] {
        params.measures = measures;
        // SAFETY: the kernel takes OperandParams, whose addresses are those of checked tensors.
        unsafe { launch(machine, OPERAND, &kernel, grid, INT8_STRIP, shared, &params)? };
    }
    Ok(())
}

/// The inputs of an MLP's gated activation, or with `grad` of its gradients.
pub struct Gated<'a> {
    pub gate: TensorRef<'a>,
    pub up: TensorRef<'a>,
    pub grad: Option<TensorRef<'a>>,
    /// As for `_gated`.
    pub kind: i64,
    /// The result is divided by them before it is rounded.
    pub column_scales: Option<TensorRef<'a>>,
}

/// Writes the result of `_gated` and its operand. With `grad`, they have the rows of `d_gate`, and then those of `d_up`.
pub fn gated(
    machine: &dyn Machine,
    source: &Gated<'_>,
    out: &TensorMut<'_>,
    rounded: &TensorMut<'_>,
    largest: &TensorMut<'_>,
) -> Result<()> {
    let check = Checker {
        op: GATED,
        device: rounded.view().device(),
    };
    let (rows, columns) = check.operand("gate", &source.gate)?;
    let dtype = check.half("gate", &source.gate)?;
    let lines = rows * (1 + usize::from(source.grad.is_some()));
    if check.operand("rounded", rounded.view())? != (lines, columns) {
        let sizes = shape(rounded.view().sizes());
        refuse!(GATED, "rounded is {sizes}; it must be [{lines}, {columns}]");
    }

    let input = |name, tensor| check.vectors(name, tensor, dtype, rows * columns);
    let gated = GatedSource {
        up: input("up", &source.up)?,
        grad: source
            .grad
            .as_ref()
            .map_or(Ok(null()), |grad| input("grad", grad))?,
        out: check.vectors("out", out.view(), dtype, lines * columns)?,
        is_gelu: (Activation::checked(GATED, source.kind)? == Activation::Gelu).into(),
    };
    let params = OperandParams {
        stored: input("gate", &source.gate)?,
        divides: 1,
        gated,
        ..OperandParams::of(check, rounded, largest, source.column_scales.as_ref())?
    };

    let kernel = format!("tsugi_int8_gated_{}", name(GATED, dtype)?);
    // SAFETY: the addresses are those of checked tensors.
    unsafe { round_rows(machine, GATED, &kernel, &params) }
}

/// Launches a block for each row.
///
/// # Safety
/// The kernel takes these parameters, and their addresses have the sizes that it reads and writes.
unsafe fn round_rows(
    machine: &dyn Machine,
    op: &'static str,
    kernel: &str,
    params: &OperandParams,
) -> Result<()> {
    let grid = [params.rows as usize, 1, 1];
    let threads = (params.columns as usize)
        .div_ceil(8 * INT8_ROW_ROUNDS)
        .next_multiple_of(32);
    // SAFETY: guaranteed by the caller.
    unsafe { launch(machine, op, kernel, grid, threads, 0, params) }
}

/// Checks the stored matrix and puts it into the parameters. Returns the name of the kernels that read it.
fn describe_stored(
    check: Checker,
    source: &Source<'_>,
    params: &mut OperandParams,
) -> Result<&'static str> {
    let (rows, columns) = (params.rows as usize, params.columns as usize);
    let numel = rows * columns;
    match source.stored {
        [matrix] if source.format.codes.is_empty() => {
            let dtype = check.half("stored", matrix)?;
            params.stored = check.vectors("stored", matrix, dtype, numel)?;
            name(OPERAND, dtype)
        }
        [blocks] => {
            let count = blocks.numel() / blocks.last().max(1);
            let size = numel / count.max(1);
            params.format = source.format.checked(OPERAND, blocks, size as i64)?;
            if count * size != numel || !columns.is_multiple_of(size) {
                refuse!(
                    OPERAND,
                    "stored has {count} blocks; they must fill each of {rows} rows of {columns}"
                );
            }
            params.stored = check.elements("stored", blocks, DType::U8, blocks.numel())?;
            Ok("blocks")
        }
        [codes, scales, table, nested @ ..] if matches!(nested.len(), 0 | 3) => {
            params.stored = check.address("stored[0]", codes, DType::U8, numel / 2, 4)?;
            params.four_bits = four_bits(check, numel, scales, table, nested)?;
            Ok("4bit")
        }
        other => refuse!(
            OPERAND,
            "stored has {} tensors; it must have 1, 3 or 6",
            other.len()
        ),
    }
}

fn four_bits(
    check: Checker,
    numel: usize,
    scales: &TensorRef<'_>,
    table: &TensorRef<'_>,
    nested: &[TensorRef<'_>],
) -> Result<FourBits> {
    let blocks = scales.numel();
    let Some(block_shift) = (3..=12).find(|shift| numel.div_ceil(1 << shift) == blocks) else {
        refuse!(
            OPERAND,
            "stored[1] has {blocks} scales for {numel} values; a block must have 8 to 4096, a power of 2"
        );
    };

    let floats = |name, tensor, numel| check.elements(name, tensor, DType::F32, numel);
    let of_scales = if nested.is_empty() {
        DType::F32
    } else {
        DType::U8
    };
    let mut described = FourBits {
        scales: check.elements("stored[1]", scales, of_scales, blocks)?,
        table: floats("stored[2]", table, DECODE_TABLE)?,
        block_shift,
        ..FourBits::default()
    };
    if let [table, scales, offset] = nested {
        described.nested_table = floats("stored[3]", table, NESTED)?;
        described.nested_scales = floats("stored[4]", scales, blocks.div_ceil(NESTED))?;
        described.offset = floats("stored[5]", offset, 1)?;
    }
    Ok(described)
}

/// The outputs of the layers that share a matmul, and the largest magnitudes of its operands.
pub struct Target<'a> {
    pub out: &'a [TensorMut<'a>],
    /// One for each output, or none.
    pub bias: &'a [TensorRef<'a>],
    /// Whether the product is added to the outputs. They then have no bias.
    pub accumulates: bool,
    pub x_largest: TensorRef<'a>,
    pub w_largest: TensorRef<'a>,
}

impl Target<'_> {
    /// Returns the checker for the other tensors, the parameters, and the outputs' dtype.
    fn checked(&self, op: &'static str) -> Result<(Checker, ResultParams, DType)> {
        let (count, biases) = (self.out.len(), self.bias.len());
        let Some(leading) = self.out.first().filter(|_| count <= INT8_OUTPUTS) else {
            refuse!(
                op,
                "out has {count} tensors; it must have 1 to {INT8_OUTPUTS}"
            );
        };
        if biases != 0 && (biases != count || self.accumulates) {
            refuse!(
                op,
                "bias has {biases} tensors; it must have none, or {count} unless the call accumulates"
            );
        }
        let check = Checker {
            op,
            device: leading.view().device(),
        };
        let (rows, _) = check.matrix("out", leading.view())?;
        let dtype = check.half("out", leading.view())?;

        let mut outputs = [OutputParams::default(); INT8_OUTPUTS];
        let mut total = 0;
        for (index, (output, out)) in outputs.iter_mut().zip(self.out).enumerate() {
            let (_, columns) = check.matrix("out", out.view())?;
            output.out = check.vectors("out", out.view(), dtype, rows * columns)?;
            (output.first, output.columns) = (total as i32, columns as i32);
            if self.accumulates {
                (output.base, output.base_pitch) = (output.out, output.columns);
            } else if let Some(bias) = self.bias.get(index) {
                output.base = check.vectors("bias", bias, dtype, columns)?;
            }
            total += columns;
        }
        for unused in outputs.iter_mut().skip(count) {
            unused.first = total as i32;
        }

        let params = ResultParams {
            outputs,
            x_largest: check.elements("x_largest", &self.x_largest, DType::F32, rows)?,
            w_largest: check.vectors("w_largest", &self.w_largest, DType::F32, total)?,
            rows: rows as i32,
            columns: total as i32,
        };
        Ok((check, params, dtype))
    }
}

/// The terms `scaling h B^T` that the epilogue adds: one for each output, or none.
#[derive(Default)]
pub struct Adapters<'a> {
    pub h: &'a [TensorRef<'a>],
    pub b: &'a [TensorRef<'a>],
    pub scaling: &'a [f64],
}

impl Adapters<'_> {
    /// Checks the adapters of outputs of this dtype, and puts them into the parameters.
    fn describe(
        &self,
        check: Checker,
        dtype: DType,
        rows: usize,
        outputs: &mut [OutputParams],
    ) -> Result<()> {
        let (counts, count) = (
            [self.h.len(), self.b.len(), self.scaling.len()],
            outputs.len(),
        );
        if counts != [0; 3] && counts != [count; 3] {
            refuse!(
                MATMUL,
                "h, B and scaling have {counts:?} entries; all must have {count}, or none"
            );
        }

        let terms = self.h.iter().zip(self.b).zip(self.scaling);
        for (output, ((h, b), scaling)) in outputs.iter_mut().zip(terms) {
            let rank = h.last();
            if !(rank.is_multiple_of(4) && rank <= LONGEST) {
                refuse!(
                    MATMUL,
                    "h has {rank} columns; they must be a multiple of 4, up to {LONGEST}"
                );
            }
            let is_float32 = h.dtype() == DType::F32;
            let own = if is_float32 { DType::F32 } else { dtype };
            output.h = check.vectors("h", h, own, rows * rank)?;
            output.b = check.vectors("B", b, own, output.columns as usize * rank)?;
            output.rank = rank as i32;
            output.has_float32_adapter = is_float32.into();
            output.scaling = *scaling as f32;
        }
        Ok(())
    }
}

/// Multiplies two operands. `tile` is one of [`TILES`], or [`HOPPER`].
pub fn matmul(
    machine: &dyn Machine,
    target: &Target<'_>,
    x: &TensorRef<'_>,
    w: &TensorRef<'_>,
    adapters: &Adapters<'_>,
    tile: i64,
) -> Result<()> {
    let (check, mut result, dtype) = target.checked(MATMUL)?;
    let (rows, columns) = (result.rows as usize, result.columns as usize);
    adapters.describe(check, dtype, rows, &mut result.outputs[..target.out.len()])?;
    let (_, depth) = check.operand("x", x)?;
    let params = MatmulParams {
        result,
        x: check.vectors("x", x, DType::U8, rows * depth)?,
        w: check.vectors("w", w, DType::U8, columns * depth)?,
        depth: depth as i32,
    };

    if tile == HOPPER {
        // SAFETY: the addresses are those of checked tensors.
        return unsafe { by_warpgroups(machine, params, dtype) };
    }
    let Some(tile) = TILES.into_iter().find(|known| *known as i64 == tile) else {
        refuse!(
            MATMUL,
            "tile is {tile}; it must be one of {TILES:?}, or {HOPPER}"
        );
    };

    let kernel = format!("tsugi_int8_matmul_{}_n{tile}", name(MATMUL, dtype)?);
    let grid = [rows.div_ceil(INT8_TILE_ROWS) * columns.div_ceil(tile), 1, 1];
    let shared = INT8_STAGES * (INT8_TILE_ROWS + tile) * INT8_STEP;
    // SAFETY: the kernel takes MatmulParams, whose addresses are those of checked tensors.
    unsafe { launch(machine, MATMUL, &kernel, grid, tile, shared, &params) }
}

/// Launches the kernel of `kernels/int8_hopper.cu`.
///
/// # Safety
/// The addresses have the sizes that the parameters state.
unsafe fn by_warpgroups(machine: &dyn Machine, given: MatmulParams, dtype: DType) -> Result<()> {
    let MatmulParams { result, x, w, .. } = given;
    let [rows, columns, depth] = [result.rows, result.columns, given.depth].map(|size| size as u64);
    if rows == 0 {
        return Ok(());
    }

    let x = Tiled {
        data: x,
        sizes: &[depth, rows],
        strides: &[depth],
        box_sizes: &[HOPPER_STEP as u32, HOPPER_ROWS as u32],
    };
    // The middle dimensions are the bits of a row within 32, which `row_of_weight` exchanges.
    let groups = HOPPER_COLUMNS / HOPPER_CLUSTER / 32;
    let w = Tiled {
        data: w,
        sizes: &[depth, 2, 4, 4, columns / 32],
        strides: &[1, 8, 2, 32].map(|rows| rows * depth),
        box_sizes: &[HOPPER_STEP as u32, 2, 4, 4, groups as u32],
    };
    let params = HopperParams {
        x: machine.tensor_map(MATMUL, &x)?,
        w: machine.tensor_map(MATMUL, &w)?,
        result,
        depth: given.depth,
    };

    let kernel = format!("tsugi_int8_hopper_{}", name(MATMUL, dtype)?);
    let clusters = (machine.processors() / HOPPER_CLUSTER).max(1);
    let grid = [clusters * HOPPER_CLUSTER, 1, 1];
    let shared = HOPPER_STAGES * (HOPPER_STAGE + 2 * size_of::<u64>()) + HOPPER_EPILOGUE;
    // SAFETY: the kernel takes HopperParams, and the caller guarantees their addresses.
    unsafe {
        launch(
            machine,
            MATMUL,
            &kernel,
            grid,
            HOPPER_THREADS,
            shared,
            &params,
        )
    }
}

/// Writes a product whose int32 sums another library has computed.
pub fn scale(machine: &dyn Machine, target: &Target<'_>, sums: &TensorRef<'_>) -> Result<()> {
    let (check, result, dtype) = target.checked(SCALE)?;
    let (rows, columns) = (result.rows as usize, result.columns as usize);
    let sums = check.vectors("sums", sums, DType::I32, rows * columns)?;
    let params = ScaleParams { result, sums };

    let kernel = format!("tsugi_int8_scale_{}", name(SCALE, dtype)?);
    let grid = [rows, columns.div_ceil(8 * INT8_SCALE_THREADS), 1];
    // SAFETY: the kernel takes ScaleParams, whose addresses are those of checked tensors.
    unsafe {
        launch(
            machine,
            SCALE,
            &kernel,
            grid,
            INT8_SCALE_THREADS,
            0,
            &params,
        )
    }
}

/// Mirrors the struct in `kernels/int8_operand.cu`, as do the next two.
#[repr(C)]
#[derive(Default)]
struct FourBits {
    scales: *const c_void,
    table: *const c_void,
    nested_table: *const c_void,
    nested_scales: *const c_void,
    offset: *const c_void,
    block_shift: i32,
}

#[repr(C)]
#[derive(Default)]
struct GatedSource {
    up: *const c_void,
    grad: *const c_void,
    out: *const c_void,
    is_gelu: i32,
}

#[repr(C)]
#[derive(Default)]
struct OperandParams {
    stored: *const c_void,
    column_scales: *const c_void,
    codes: *const c_void,
    largest: *const c_void,
    rows: i32,
    columns: i32,
    divides: i32,
    measures: i32,
    gated: GatedSource,
    four_bits: FourBits,
    format: BlockFormat,
}

impl OperandParams {
    /// Describes an operand that is not transposed, without the matrix from which it is made.
    fn of(
        check: Checker,
        rounded: &TensorMut<'_>,
        largest: &TensorMut<'_>,
        column_scales: Option<&TensorRef<'_>>,
    ) -> Result<Self> {
        let (lines, depth) = check.operand("rounded", rounded.view())?;
        let scales = |scales| check.vectors("column_scales", scales, DType::BF16, depth);
        Ok(OperandParams {
            column_scales: column_scales.map_or(Ok(null()), scales)?,
            codes: check.vectors("rounded", rounded.view(), DType::U8, lines * depth)?,
            largest: check.vectors("largest", largest.view(), DType::F32, lines)?,
            rows: lines as i32,
            columns: depth as i32,
            ..OperandParams::default()
        })
    }
}

/// Mirrors the struct in `kernels/int8_result.cuh`, as does the next.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct OutputParams {
    out: *const c_void,
    base: *const c_void,
    h: *const c_void,
    b: *const c_void,
    first: i32,
    columns: i32,
    base_pitch: i32,
    rank: i32,
    has_float32_adapter: i32,
    scaling: f32,
}

#[repr(C)]
struct ResultParams {
    outputs: [OutputParams; INT8_OUTPUTS],
    x_largest: *const c_void,
    w_largest: *const c_void,
    rows: i32,
    columns: i32,
}

/// Mirrors the struct in `kernels/int8_matmul.cu`.
#[repr(C)]
struct MatmulParams {
    result: ResultParams,
    x: *const c_void,
    w: *const c_void,
    depth: i32,
}

/// Mirrors the struct in `kernels/int8_hopper.cu`.
#[repr(C)]
struct HopperParams {
    x: TensorMap,
    w: TensorMap,
    result: ResultParams,
    depth: i32,
}

/// Mirrors the struct in `kernels/int8_scale.cu`.
#[repr(C)]
struct ScaleParams {
    result: ResultParams,
    sums: *const c_void,
}

const _: () = assert!(size_of::<OperandParams>() == 536);
const _: () = assert!(size_of::<MatmulParams>() == 216);
const _: () = assert!(size_of::<ScaleParams>() == 200);
const _: () = assert!(size_of::<HopperParams>() == 512);
