//! Entry points of the operators that only CUDA has. They decode a frozen weight, or multiply by it in int8.

use super::device::{OnDevice, device};
use super::guard;
use super::views::{check_written, views, views_mut};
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

    /// See [`crate::cuda::int8::Gated`].
    struct Int8Gated<'a> {
        gate: &'a Tensor,
        up: &'a Tensor,
        grad: &'a CxxVector<Tensor>,
        kind: i64,
        column_scales: &'a CxxVector<Tensor>,
    }

    /// See [`crate::cuda::int8::Target`].
    struct Int8Target<'a> {
        out: &'a CxxVector<Tensor>,
        bias: &'a CxxVector<Tensor>,
        accumulates: bool,
        x_largest: &'a Tensor,
        w_largest: &'a Tensor,
    }

    /// See [`crate::cuda::int8::Adapters`].
    struct Int8Adapters<'a> {
        h: &'a CxxVector<Tensor>,
        b: &'a CxxVector<Tensor>,
        scaling: &'a [f64],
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
        fn int8_gated_(
            out: &Tensor,
            rounded: &Tensor,
            largest: &Tensor,
            source: &Int8Gated<'_>,
        ) -> Result<()>;
        fn int8_matmul_(
            target: &Int8Target<'_>,
            x: &Tensor,
            w: &Tensor,
            adapters: &Int8Adapters<'_>,
            tile: i64,
        ) -> Result<()>;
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

impl ffi::Int8Target<'_> {
    /// Calls a launcher with the views of this target. `read` has the call's other tensors.
    fn launch(
        &self,
        op: &'static str,
        read: &[&Tensor],
        launcher: impl FnOnce(&OnDevice<'_>, &int8::Target<'_>) -> Result<()>,
    ) -> Result<()> {
        let device = gpu_of(op, "x_largest", self.x_largest)?;
        let written: Vec<&Tensor> = self.out.iter().collect();
        let mut read = [read, &[self.x_largest, self.w_largest]].concat();
        read.extend(self.bias);
        check_written(op, &written, &read)?;

        let target = int8::Target {
            out: &views_mut(op, self.out)?,
            bias: &views(op, self.bias)?,
            accumulates: self.accumulates,
            x_largest: self.x_largest.view(op)?,
            w_largest: self.w_largest.view(op)?,
        };
        launcher(&device, &target)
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

fn int8_gated_(
    out: &Tensor,
    rounded: &Tensor,
    largest: &Tensor,
    source: &ffi::Int8Gated<'_>,
) -> Result<()> {
    let op = int8::GATED;
    guard(op, || {
        let device = gpu_of(op, "rounded", rounded)?;
        let mut read = vec![source.gate, source.up];
        read.extend(source.grad.iter().chain(source.column_scales));
        check_written(op, &[out, rounded, largest], &read)?;

        let source = int8::Gated {
            gate: source.gate.view(op)?,
            up: source.up.view(op)?,
            grad: views(op, source.grad)?.pop(),
            kind: source.kind,
            column_scales: views(op, source.column_scales)?.pop(),
        };
        int8::gated(
            &device,
            &source,
            &out.view_mut(op)?,
            &rounded.view_mut(op)?,
            &largest.view_mut(op)?,
        )
    })
}

fn int8_matmul_(
    target: &ffi::Int8Target<'_>,
    x: &Tensor,
    w: &Tensor,
    adapters: &ffi::Int8Adapters<'_>,
    tile: i64,
) -> Result<()> {
    let op = int8::MATMUL;
    guard(op, || {
        let mut read = vec![x, w];
        read.extend(adapters.h.iter().chain(adapters.b));
        let adapters = int8::Adapters {
            h: &views(op, adapters.h)?,
            b: &views(op, adapters.b)?,
            scaling: adapters.scaling,
        };
        target.launch(op, &read, |device, target| {
            int8::matmul(device, target, &x.view(op)?, &w.view(op)?, &adapters, tile)
        })
    })
}

fn int8_scale_(target: &ffi::Int8Target<'_>, sums: &Tensor) -> Result<()> {
    let op = int8::SCALE;
    guard(op, || {
        target.launch(op, &[sums], |device, target| {
            int8::scale(device, target, &sums.view(op)?)
        })
    })
}
