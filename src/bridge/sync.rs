//! Entry points of the operators of distributed training.

use super::device::device;
use super::guard;
use super::views::{
    Rows, all_contiguous, check_written, contiguous, row_views, views, views_mut, with_rows,
};
use crate::cuda::{self};
use crate::error::{Error, Result};
use crate::ops::sync::sideband_accumulate::field;
use crate::ops::sync::wire_pack::Bits;
use crate::ops::sync::{
    buffer_variance, sideband_accumulate, sideband_drain, sideband_stats, sparse_add, sparse_pack,
    wire_pack, wire_unpack,
};
use crate::pool::statistics::measured;
use crate::tensor::DType;
use crate::torch::{self, Tensor, Tensors};
use cxx::CxxVector;

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
#[cxx::bridge(namespace = "tsugi::bridge")]
mod ffi {

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        #[namespace = "tsugi"]
        type Tensor = crate::torch::Tensor;
    }

    extern "Rust" {
        fn sideband_accumulate_(
            sum: &CxxVector<Tensor>,
            stats: &Tensor,
            grad: &CxxVector<Tensor>,
            weight: f64,
            zero_grad: bool,
        ) -> Result<()>;
        fn sideband_stats(
            sum: &CxxVector<Tensor>,
            stats: &Tensor,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn sideband_drain_(
            sum: &CxxVector<Tensor>,
            stats: &Tensor,
            grad: &CxxVector<Tensor>,
            scale: f64,
        ) -> Result<()>;
        fn buffer_variance(ring: &Tensor, filled: i64) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn wire_pack(
            sum: &Tensor,
            rest: &Tensor,
            bits: i64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn wire_unpack(
            codes: &Tensor,
            numel: i64,
            bits: i64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn sparse_pack(values: &Tensor, nbytes: i64) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn sparse_add_(sum: &Tensor, message: &Tensor, factor: f64) -> Result<()>;
    }
}

fn sideband_accumulate_(
    sum: &CxxVector<Tensor>,
    stats: &Tensor,
    grad: &CxxVector<Tensor>,
    weight: f64,
    zero_grad: bool,
) -> Result<()> {
    let op = sideband_accumulate::OP;
    guard(op, || {
        let held = all_contiguous(op, grad)?;
        let snapshot = row_views(op, &held)?;
        sideband_accumulate::check(op, &views(op, sum)?, &stats.view(op)?, Some(&snapshot))?;
        sideband_accumulate::check_weight(weight)?;
        let kept: Vec<&Tensor> = sum.iter().chain([stats]).collect();
        let grads: Vec<&Tensor> = grad.iter().collect();
        if zero_grad {
            check_written(op, &[kept, grads].concat(), &[])?;
        } else {
            check_written(op, &kept, &grads)?;
        }
        let device = device(op, stats)?;
        let mut sums = views_mut(op, sum)?;
        let mut stats = stats.view_mut(op)?;
        if let Some(device) = &device {
            cuda::buffer::accumulate(device, &sums, &stats, &snapshot, weight, zero_grad)?;
        } else {
            sideband_accumulate::run(&mut sums, &mut stats, &snapshot, weight)?;
        }
        if zero_grad {
            for (g, held) in grad.iter().zip(&held) {
                // The kernel zeroed its input, which is the original gradient unless that had to be copied.
                if device.is_none() || matches!(held, Rows::Copy(_)) {
                    torch::zero_(op, g)?;
                }
            }
        }
        Ok(())
    })
}

/// The fields of a checked `stats` tensor.
fn fields(op: &'static str, stats: &Tensor) -> Result<[f64; field::COUNT]> {
    let view = stats.view(op)?;
    let slice = view
        .as_slice::<f64>()
        .and_then(|s| <[f64; field::COUNT]>::try_from(s).ok());
    slice.ok_or_else(|| Error::Internal {
        op,
        what: "stats changed after it was checked".into(),
    })
}

fn sideband_stats(sum: &CxxVector<Tensor>, stats: &Tensor) -> Result<Tensors> {
    let op = sideband_stats::OP;
    guard(op, || {
        let sums = views(op, sum)?;
        sideband_accumulate::check(op, &sums, &stats.view(op)?, None)?;
        let device = device(op, stats)?;
        let out = torch::empty(op, &[measured::COUNT as i64], DType::F64, stats)?;
        if let Some(device) = &device {
            cuda::buffer::statistics(device, &sums, &stats.view(op)?, &out.view_mut(op)?)?;
            return Ok(torch::list([out]));
        }
        let values = sideband_stats::run(&sums, &fields(op, stats)?)?;
        if let Some(slice) = out.view_mut(op)?.as_mut_slice::<f64>() {
            slice.copy_from_slice(&values);
        }
        Ok(torch::list([out]))
    })
}

fn sideband_drain_(
    sum: &CxxVector<Tensor>,
    stats: &Tensor,
    grad: &CxxVector<Tensor>,
    scale: f64,
) -> Result<()> {
    let op = sideband_drain::OP;
    guard(op, || {
        let targets = all_contiguous(op, grad)?;
        let snapshot = row_views(op, &targets)?;
        sideband_accumulate::check(op, &views(op, sum)?, &stats.view(op)?, Some(&snapshot))?;
        sideband_drain::check_scale(scale)?;
        let written: Vec<&Tensor> = sum.iter().chain([stats]).chain(grad.iter()).collect();
        check_written(op, &written, &[])?;
        let device = device(op, stats)?;
        let mut sums = views_mut(op, sum)?;
        let mut out = targets
            .iter()
            .map(|target| target.get().view_mut(op))
            .collect::<Result<Vec<_>>>()?;
        let mut stats = stats.view_mut(op)?;
        match &device {
            None => sideband_drain::run(&mut sums, &mut stats, &mut out, scale)?,
            Some(device) => cuda::buffer::drain(device, &sums, &stats, &out, scale)?,
        }
        for (g, target) in grad.iter().zip(&targets) {
            if let Rows::Copy(copy) = target {
                torch::copy_(op, g, copy)?;
            }
        }
        Ok(())
    })
}

fn buffer_variance(ring: &Tensor, filled: i64) -> Result<Tensors> {
    let op = buffer_variance::OP;
    guard(op, || {
        let rows = with_rows(op, ring)?;
        let mat = buffer_variance::check(&rows.view(op)?, filled)?;
        let device = device(op, ring)?;
        let out = torch::empty(op, &[], DType::F64, ring)?;
        if let Some(device) = &device {
            let slot = out.data().cast_mut().cast();
            cuda::buffer::variance(device, mat, filled as usize, slot)?;
            return Ok(torch::list([out]));
        }
        let value = buffer_variance::run(mat, filled as usize)?;
        if let Some(slot) = out
            .view_mut(op)?
            .as_mut_slice::<f64>()
            .and_then(<[f64]>::first_mut)
        {
            *slot = value;
        }
        Ok(torch::list([out]))
    })
}

fn wire_pack(sum: &Tensor, rest: &Tensor, bits: i64) -> Result<Tensors> {
    let op = wire_pack::OP;
    guard(op, || {
        let bits = Bits::checked(op, bits)?;
        let (sum, rest) = (contiguous(op, sum)?, contiguous(op, rest)?);
        let (sum_view, rest_view) = (sum.view(op)?, rest.view(op)?);
        wire_pack::check(&sum_view, &rest_view)?;
        let device = device(op, sum.get())?;
        let bytes = bits.message_bytes(sum_view.numel()) as i64;
        let message = torch::empty(op, &[bytes], DType::U8, sum.get())?;
        let left = torch::empty(op, sum_view.sizes(), DType::F32, sum.get())?;
        let (mut to_message, mut to_left) = (message.view_mut(op)?, left.view_mut(op)?);
        match &device {
            None => wire_pack::run(&sum_view, &rest_view, bits, &mut to_message, &mut to_left)?,
            Some(device) => {
                cuda::wire::pack(device, &sum_view, &rest_view, bits, &to_message, &to_left)?;
            }
        }
        Ok(torch::list([message, left]))
    })
}

fn wire_unpack(codes: &Tensor, numel: i64, bits: i64) -> Result<Tensors> {
    let op = wire_unpack::OP;
    guard(op, || {
        let bits = Bits::checked(op, bits)?;
        let view = codes.view(op)?;
        wire_unpack::check(&view, numel, bits)?;
        let device = device(op, codes)?;
        let sum = torch::empty(op, &[numel], DType::F32, codes)?;
        let mut to_sum = sum.view_mut(op)?;
        match &device {
            None => wire_unpack::run(&view, bits, &mut to_sum)?,
            Some(device) => cuda::wire::unpack(device, &view, bits, &to_sum)?,
        }
        Ok(torch::list([sum]))
    })
}

fn sparse_pack(values: &Tensor, nbytes: i64) -> Result<Tensors> {
    let op = sparse_pack::OP;
    guard(op, || {
        let layout = sparse_pack::check(&values.view_anywhere(op)?, nbytes)?;
        let device = device(op, values)?;
        let message = torch::empty(op, &[nbytes], DType::U8, values)?;
        let stats = torch::empty(op, &[sparse_pack::STATISTICS as i64], DType::F32, values)?;
        let values = contiguous(op, values)?;
        let view = values.view(op)?;
        let (mut to_message, mut to_stats) = (message.view_mut(op)?, stats.view_mut(op)?);
        match &device {
            None => sparse_pack::run(&view, &mut to_message, &mut to_stats)?,
            Some(device) => cuda::sparse::pack(device, &layout, &view, &to_message, &to_stats)?,
        }
        Ok(torch::list([message, stats]))
    })
}

fn sparse_add_(sum: &Tensor, message: &Tensor, factor: f64) -> Result<()> {
    let op = sparse_add::OP;
    guard(op, || {
        let view = message.view(op)?;
        let layout = sparse_add::check(&sum.view(op)?, &view, factor)?;
        check_written(op, &[sum], &[message])?;
        let device = device(op, sum)?;
        let target = contiguous(op, sum)?;
        let mut to_sum = target.get().view_mut(op)?;
        match &device {
            None => sparse_add::run(&mut to_sum, &view, factor as f32)?,
            Some(device) => cuda::sparse::add(device, &layout, &to_sum, &view, factor as f32)?,
        }
        if let Rows::Copy(copy) = &target {
            torch::copy_(op, sum, copy)?;
        }
        Ok(())
    })
}
