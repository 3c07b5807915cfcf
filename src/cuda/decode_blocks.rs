//! `_decode_blocks_` on CUDA, in one launch. The CPU's operators decode inside their matmuls instead.
//!
//! The caller describes the format, so this checks that every field lies inside a block.

use super::tile::{DECODE_GROUPS, DECODE_ROUNDS, DECODE_TABLE, DECODE_THREADS};
use super::{Machine, launch, name};
use crate::error::Result;
use crate::ops::activations::check_first;
use crate::refuse;
use crate::tensor::{DType, TensorMut, TensorRef, shape};
use std::ffi::c_void;

pub const OP: &str = "_decode_blocks_";

/// The fields of `BlockFormat` in `ops/gguf_blocks.py`.
pub struct Format<'a> {
    /// The first byte, the run and the width of one or two parts of the codes, from their lowest bits.
    pub codes: &'a [i64],
    pub zero: i64,
    /// Empty, or a value for each code of 4 bits.
    pub table: &'a [f64],
    /// The first byte and the bytes of a float, a zero and a sign. For each group, the byte, the shift and the width
    /// of two fields follow.
    pub step: &'a [i64],
    /// Like the step, or empty.
    pub offset: &'a [i64],
}

impl Format<'_> {
    /// Returns the kernels' description of contiguous `blocks`, which are [n, bytes] and have `size` values each.
    pub(super) fn checked(
        &self,
        op: &'static str,
        blocks: &TensorRef<'_>,
        size: i64,
    ) -> Result<BlockFormat> {
        let bytes = match blocks.sizes() {
            &[_, bytes @ 1..=256] if matches!(size, 32 | 64 | 128 | 256) => bytes,
            sizes => refuse!(
                op,
                "blocks is {} with {size} values each; it must be [n, 1 to 256] with 32, 64, 128 or 256",
                shape(sizes)
            ),
        };
        let codes = checked_codes(op, self.codes, bytes, size)?;
        if !(0..=128).contains(&self.zero) {
            refuse!(op, "zero is {}; it must be from 0 to 128", self.zero);
        }

        let mut table = [0.0; DECODE_TABLE];
        let (entries, width) = (self.table.len(), codes[0].width + codes[1].width);
        if entries != 0 && (entries != DECODE_TABLE || width != 4) {
            refuse!(
                op,
                "table has {entries} entries for codes of {width} bits; it must have none, or 16 for 4 bits"
            );
        }
        for (entry, value) in table.iter_mut().zip(self.table) {
            *entry = *value as f32;
        }

        // A part with a run of 1 is read in single bytes.
        let starts = codes.iter().filter(|part| part.run > 1);
        let places = starts.fold(blocks.data() as usize | bytes as usize, |all, part| {
            all | part.start as usize
        });
        let alignment = [8, 2].into_iter().find(|each| places.is_multiple_of(*each));

        Ok(BlockFormat {
            bytes: bytes as i32,
            size: size as i32,
            alignment: alignment.unwrap_or(1) as i32,
            zero: self.zero as i32,
            has_table: (entries != 0).into(),
            codes,
            step: checked_factor(op, "step", self.step, bytes, size)?,
            offset: checked_factor(op, "offset", self.offset, bytes, size)?,
            table,
        })
    }
}

/// Writes the values of each row of `blocks` into that row of `values`. Both are contiguous.
pub fn run(
    machine: &dyn Machine,
    blocks: &TensorRef<'_>,
    format: &Format<'_>,
    values: &TensorMut<'_>,
) -> Result<()> {
    let (count, size) = checked_sizes(blocks, values.view())?;
    let params = DecodeBlocksParams {
        blocks: blocks.data().cast(),
        values: values.view().data().cast_mut().cast(),
        count,
        format: format.checked(OP, blocks, size)?,
    };
    let kernel = format!("tsugi_decode_blocks_{}", name(OP, values.view().dtype())?);
    let per_block = 8 * DECODE_THREADS * DECODE_ROUNDS;
    let grid = [values.view().numel().div_ceil(per_block), 1, 1];
    // SAFETY: the kernel takes DecodeBlocksParams. It reads only checked fields of `count` blocks, and writes `size`
    // values for each.
    unsafe { launch(machine, OP, &kernel, grid, DECODE_THREADS, 0, &params) }
}

/// Returns the number of blocks, and the values of each.
fn checked_sizes(blocks: &TensorRef<'_>, values: &TensorRef<'_>) -> Result<(i64, i64)> {
    check_first(OP, "values", values, 1, "[n, size]")?;
    if blocks.dtype() != DType::U8 || blocks.device() != values.device() {
        let (dtype, found, wanted) = (blocks.dtype(), blocks.device(), values.device());
        refuse!(
            OP,
            "blocks is {dtype} on {found}; it must be uint8 on {wanted}"
        );
    }
    if !(blocks.is_contiguous() && values.is_contiguous()) {
        let (of_blocks, of_values) = (blocks.strides(), values.strides());
        refuse!(
            OP,
            "blocks has strides {of_blocks:?} and values {of_values:?}; both must be contiguous"
        );
    }

    match (blocks.sizes(), values.sizes()) {
        (&[count, _], &[rows, size]) if rows == count => Ok((count, size)),
        (of_blocks, of_values) => refuse!(
            OP,
            "blocks is {} and values is {}; they must be [n, bytes] and [n, size]",
            shape(of_blocks),
            shape(of_values)
        ),
    }
}

fn checked_codes(op: &'static str, codes: &[i64], bytes: i64, size: i64) -> Result<[CodeBits; 2]> {
    let is_inside = |&[start, run, width]: &[i64; 3]| {
        let is_whole = matches!(
            (run, width),
            (1, 1) | (8 | 16 | 32 | 64 | 128 | 256, 1 | 2 | 4 | 8)
        );
        is_whole && size % (run * 8 / width) == 0 && (0..=bytes - size * width / 8).contains(&start)
    };
    let (parts, rest) = codes.as_chunks::<3>();
    let is_valid = rest.is_empty() && matches!(parts.len(), 1 | 2) && parts.iter().all(is_inside);
    if !is_valid || parts.iter().map(|[_, _, width]| width).sum::<i64>() > 8 {
        refuse!(
            op,
            "codes is {codes:?}; it must place {size} codes of at most 8 bits inside {bytes} bytes"
        );
    }

    let mut checked = [CodeBits::default(); 2];
    for (bits, part) in checked.iter_mut().zip(parts) {
        let [start, run, width] = part.map(|each| each as i32);
        *bits = CodeBits { start, run, width };
    }
    Ok(checked)
}

fn checked_factor(
    op: &'static str,
    name: &str,
    factor: &[i64],
    bytes: i64,
    size: i64,
) -> Result<BlockFactor> {
    let mut checked = BlockFactor::default();
    if factor.is_empty() {
        return Ok(checked);
    }

    let (header, fields) = factor.split_first_chunk().unwrap_or((&[0; 4], &[]));
    let (groups, rest) = fields.as_chunks::<6>();
    let is_inside = |&[byte, shift, width]: &[i64; 3]| {
        (0..bytes).contains(&byte) && (0..=8).contains(&width) && (0..=8 - width).contains(&shift)
    };
    let is_valid = matches!(*header, [start, length @ (1 | 2 | 4), 0..=128, -1 | 1] if (0..=bytes - length).contains(&start))
        && rest.is_empty()
        && matches!(groups.len(), 0 | 1 | 2 | 4 | 8 | DECODE_GROUPS)
        && 8 * groups.len() <= size as usize
        && fields.as_chunks::<3>().0.iter().all(is_inside);
    if !is_valid {
        refuse!(
            op,
            "{name} is {factor:?}; it must place a float, and two fields for each group, inside {bytes} bytes"
        );
    }

    [checked.start, checked.bytes, checked.zero, checked.sign] = header.map(|each| each as i32);
    checked.groups = groups.len() as i32;
    let targets = checked.fields.as_flattened_mut();
    for (target, &[byte, shift, width]) in targets.iter_mut().zip(fields.as_chunks::<3>().0) {
        *target = (byte | shift << 8 | width << 16) as u32;
    }
    Ok(checked)
}

/// Mirrors the struct in `kernels/blocks.cuh`, as do the next two.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct CodeBits {
    start: i32,
    run: i32,
    width: i32,
}

#[repr(C)]
#[derive(Default)]
struct BlockFactor {
    start: i32,
    bytes: i32,
    zero: i32,
    sign: i32,
    groups: i32,
    fields: [[u32; 2]; DECODE_GROUPS],
}

#[repr(C)]
#[derive(Default)]
pub(super) struct BlockFormat {
    bytes: i32,
    size: i32,
    alignment: i32,
    zero: i32,
    has_table: i32,
    codes: [CodeBits; 2],
    step: BlockFactor,
    offset: BlockFactor,
    table: [f32; DECODE_TABLE],
}

/// Mirrors the struct in `kernels/decode_blocks.cu`.
#[repr(C)]
struct DecodeBlocksParams {
    blocks: *const u8,
    values: *mut c_void,
    count: i64,
    format: BlockFormat,
}

const _: () = assert!(size_of::<DecodeBlocksParams>() == 432);
