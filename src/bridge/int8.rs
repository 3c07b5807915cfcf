//! Entry points of the operators that only CUDA has. They decode a frozen weight, or multiply by it in int8.

use super::device::{OnDevice, device};
use super::guard;
use super::views::{check_written, views};
use crate::cuda::{decode_blocks, int8};
use crate::error::Result;
use crate::refuse;
use crate::torch::Tensor;

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
#[cxx::bridge(namespace = "tsugi::bridge")]
mod ffi {
    /// See [`crate::cuda::decode_blocks::Format`].
    struct BlockFormat<'a> {
        codes: &'a [i64],
        zero: i64,
        table: &'a [f64],
        step: &'a [i64],
        offset: &'a [i64],
    }

    /// See [`crate::cuda::int8::Source`].
    struct Int8Source<'a> {
        stored: &'a CxxVector<Tensor>,
        transposed: bool,
        column_scales: &'a CxxVector<Tensor>,
        divides: bool,
    }

    /// See [`crate::cuda::int8::Target`].
    struct Int8Target<'a> {
        out: &'a Tensor,
        x_largest: &'a Tensor,
        w_largest: &'a Tensor,
    }

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        #[namespace = "tsugi"]
        type Tensor = crate::torch::Tensor;
    }

    extern "Rust" {
        fn decode_blocks_(values: &Tensor, blocks: &Tensor, format: &BlockFormat<'_>)
        -> Result<()>;
        fn int8_operand_(
            rounded: &Tensor,
            largest: &Tensor,
            source: &Int8Source<'_>,
            format: &BlockFormat<'_>,
        ) -> Result<()>;
        fn int8_matmul_(target: &Int8Target<'_>, x: &Tensor, w: &Tensor, tile: i64) -> Result<()>;
        fn int8_scale_(target: &Int8Target<'_>, sums: &Tensor) -> Result<()>;
    }
}

impl<'a> ffi::BlockFormat<'a> {
    fn described(&self) -> decode_blocks::Format<'a> {
        decode_blocks::Format {
            codes: self.codes,
            zero: self.zero,
            table: self.table,
            step: self.step,
            offset: self.offset,
        }
    }
}

impl<'a> ffi::Int8Target<'a> {
    /// `read` has the call's other tensors.
    fn views(&self, op: &'static str, read: &[&Tensor]) -> Result<int8::Target<'a>> {
        check_written(
            op,
            &[self.out],
            &[read, &[self.x_largest, self.w_largest]].concat(),
        )?;
        Ok(int8::Target {
            out: self.out.view_mut(op)?,
            x_largest: self.x_largest.view(op)?,
            w_largest: self.w_largest.view(op)?,
        })
    }
}

fn gpu_of<'a>(op: &'static str, name: &str, tensor: &'a Tensor) -> Result<OnDevice<'a>> {
    let Some(device) = device(op, tensor)? else {
        refuse!(op, "{name} is on the CPU; it must be on a CUDA device");
    };
    Ok(device)
}

fn decode_blocks_(values: &Tensor, blocks: &Tensor, format: &ffi::BlockFormat<'_>) -> Result<()> {
    let op = decode_blocks::OP;
    guard(op, || {
        let device = gpu_of(op, "values", values)?;
        check_written(op, &[values], &[blocks])?;
        decode_blocks::run(
            &device,
            &blocks.view(op)?,
            &format.described(),
            &values.view_mut(op)?,
        )
    })
}

fn int8_operand_(
    rounded: &Tensor,
    largest: &Tensor,
    source: &ffi::Int8Source<'_>,
    format: &ffi::BlockFormat<'_>,
) -> Result<()> {
    let op = int8::OPERAND;
    guard(op, || {
        let device = gpu_of(op, "rounded", rounded)?;
        let read: Vec<&Tensor> = source.stored.iter().chain(source.column_scales).collect();
        check_written(op, &[rounded, largest], &read)?;

        let source = int8::Source {
            stored: &views(op, source.stored)?,
            format: format.described(),
            transposed: source.transposed,
            column_scales: views(op, source.column_scales)?.pop(),
            divides: source.divides,
        };
        int8::operand(
            &device,
            &source,
            &rounded.view_mut(op)?,
            &largest.view_mut(op)?,
        )
    })
}

fn int8_matmul_(target: &ffi::Int8Target<'_>, x: &Tensor, w: &Tensor, tile: i64) -> Result<()> {
    let op = int8::MATMUL;
    guard(op, || {
        let device = gpu_of(op, "out", target.out)?;
        int8::matmul(
            &device,
            &target.views(op, &[x, w])?,
            &x.view(op)?,
            &w.view(op)?,
            tile,
        )
    })
}

fn int8_scale_(target: &ffi::Int8Target<'_>, sums: &Tensor) -> Result<()> {
    let op = int8::SCALE;
    guard(op, || {
        let device = gpu_of(op, "out", target.out)?;
        int8::scale(&device, &target.views(op, &[sums])?, &sums.view(op)?)
    })
}
