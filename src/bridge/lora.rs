//! Entry points of the operators of a LoRA layer.

use super::device::{device, mask};
use super::guard;
use super::views::{
    Rows, addressable, all_aligned, all_contiguous, all_with_rows, check_written, frozen, has_rows,
    has_whole_rows, optional, optional_view, out_rows, out_stack, quantized, row_views, with_last,
    with_rows,
};
use crate::cuda::{self};
use crate::error::Result;
use crate::ops::arguments::Gradients;
use crate::ops::lora::quantize::{self, Quantizer};
use crate::ops::lora::{
    balance, lora_backward, lora_expand, lora_experts, lora_linear, lora_shrink, quantized_linear,
};
use crate::refuse;
use crate::tensor::{DType, MatMut, StackMut};
use crate::torch::{self, Tensor, Tensors};
use cxx::{CxxVector, UniquePtr};

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
#[cxx::bridge(namespace = "tsugi::bridge")]
mod ffi {
    /// Arguments of `lora_linear` and `lora_delta`. An optional tensor is a list of at most one element.
    struct Apply<'a> {
        base: &'a CxxVector<Tensor>,
        x: &'a Tensor,
        weight: &'a CxxVector<Tensor>,
        bias: &'a CxxVector<Tensor>,
        a: &'a CxxVector<Tensor>,
        b: &'a CxxVector<Tensor>,
        scaling: &'a [f64],
        dropout_p: f64,
        rng: &'a CxxVector<Tensor>,
        row_weights: &'a CxxVector<Tensor>,
        every_row: bool,
        allow_int8: bool,
        column_scales: &'a CxxVector<Tensor>,
        exact_rows: &'a CxxVector<Tensor>,
        /// In place of `weight`, on the CPU. See `views::quantized`.
        quantized: &'a CxxVector<Tensor>,
        sizes: &'a [i64],
    }

    /// Arguments of `lora_backward`.
    struct Backward<'a> {
        /// The tensor to accumulate dX into. If empty, dX is allocated and returned first.
        onto: &'a CxxVector<Tensor>,
        grad: &'a Tensor,
        x: &'a CxxVector<Tensor>,
        h: &'a CxxVector<Tensor>,
        weight: &'a CxxVector<Tensor>,
        a: &'a CxxVector<Tensor>,
        b: &'a CxxVector<Tensor>,
        scaling: &'a [f64],
        dropout_p: f64,
        rng: &'a CxxVector<Tensor>,
        row_weights: &'a CxxVector<Tensor>,
        need_x: bool,
        need_a: bool,
        need_b: bool,
        need_weights: bool,
        allow_int8: bool,
        /// In place of `weight`, on the CPU. See `views::quantized`.
        quantized: &'a CxxVector<Tensor>,
        sizes: &'a [i64],
    }

    /// Arguments of `lora_experts`.
    struct Experts<'a> {
        base: &'a Tensor,
        x: &'a Tensor,
        ends: &'a Tensor,
        a: &'a CxxVector<Tensor>,
        b: &'a CxxVector<Tensor>,
        scaling: &'a [f64],
        dropout_p: f64,
        rng: &'a CxxVector<Tensor>,
        row_weights: &'a CxxVector<Tensor>,
        every_row: bool,
        /// Whether to update `base` in place.
        in_place: bool,
    }

    /// Arguments of the gradients of `lora_experts`.
    struct ExpertsBackward<'a> {
        /// The matrix to which dx is added, if any.
        onto: &'a CxxVector<Tensor>,
        grad: &'a Tensor,
        x: &'a CxxVector<Tensor>,
        h: &'a CxxVector<Tensor>,
        ends: &'a Tensor,
        a: &'a CxxVector<Tensor>,
        b: &'a CxxVector<Tensor>,
        scaling: &'a [f64],
        dropout_p: f64,
        rng: &'a CxxVector<Tensor>,
        row_weights: &'a CxxVector<Tensor>,
        need_x: bool,
        need_a: bool,
        need_b: bool,
        need_weights: bool,
    }

    /// Arguments of `_quantized_linear`.
    struct QuantizedLinear<'a> {
        x: &'a Tensor,
        weight: &'a CxxVector<Tensor>,
        bias: &'a CxxVector<Tensor>,
        out_features: i64,
        in_features: i64,
        block_size: i64,
        backward: bool,
        allow_int16: bool,
        allow_int8: bool,
        column_scales: &'a CxxVector<Tensor>,
        exact_rows: &'a CxxVector<Tensor>,
    }

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        #[namespace = "tsugi"]
        type Tensor = crate::torch::Tensor;
    }

    extern "Rust" {
        fn quantize_4bit(
            values: &Tensor,
            table: &[f64],
            block_size: i64,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn lora_apply(args: &Apply<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn lora_shrink(
            x: &Tensor,
            a: &CxxVector<Tensor>,
            dropout_p: f64,
            rng: &CxxVector<Tensor>,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn lora_expand_(
            y: &Tensor,
            h: &Tensor,
            b: &CxxVector<Tensor>,
            scaling: &[f64],
        ) -> Result<()>;
        fn lora_backward(args: &Backward<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn quantized_linear(args: &QuantizedLinear<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn lora_experts_apply(args: &Experts<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
        fn lora_experts_backward(
            args: &ExpertsBackward<'_>,
        ) -> Result<UniquePtr<CxxVector<Tensor>>>;
    }
}

fn lora_apply(args: &ffi::Apply<'_>) -> Result<Tensors> {
    let op = if args.weight.is_empty() && args.quantized.is_empty() {
        lora_linear::DELTA
    } else {
        lora_linear::LINEAR
    };
    guard(op, || {
        let x = with_rows(op, args.x)?;
        let base = optional(args.base, |base| with_rows(op, base))?;
        let weight = optional(args.weight, |weight| frozen(op, weight, |_| true))?;
        let parts = all_contiguous(op, args.quantized)?;
        let quantized = quantized(op, &parts, args.sizes)?;
        let bias = optional(args.bias, |bias| with_rows(op, bias))?;
        let (a, b) = (all_with_rows(op, args.a)?, all_with_rows(op, args.b)?);
        let rng = args.rng.iter().next();
        let row_weights = optional(args.row_weights, |weights| with_rows(op, weights))?;
        let call = lora_linear::check(&lora_linear::Args {
            base: optional_view(op, &base)?,
            x: x.view(op)?,
            weight: optional_view(op, &weight)?,
            quantized: quantized.as_ref(),
            bias: optional_view(op, &bias)?,
            a: &row_views(op, &a)?,
            b: &row_views(op, &b)?,
            scaling: args.scaling,
            dropout_p: args.dropout_p,
            rng: rng.map(|rng| rng.view(op)).transpose()?,
            row_weights: optional_view(op, &row_weights)?,
            every_row: args.every_row,
            allow_int8: args.allow_int8,
            balance: balance_of(op, args.column_scales, args.exact_rows)?,
        })?;
        let sizes = x.get().sizes();
        let y = torch::empty(
            op,
            &with_last(sizes, call.out_features),
            call.x.dtype,
            x.get(),
        )?;
        let h = torch::empty(
            op,
            &with_last(sizes, call.adapters.total_r()),
            call.h_dtype,
            x.get(),
        )?;
        let (y_rows, h_rows) = (out_rows(op, &y)?, out_rows(op, &h)?);
        match device(op, x.get())? {
            None => call.run(y_rows, h_rows)?,
            Some(device) => {
                let factors = [&*y, x.get()].into_iter();
                let device = device.multiplying(factors.chain(weight.as_ref().map(Rows::get)));
                let mask = mask(args.dropout_p, rng);
                cuda::lora::lora_apply(&device, op, &call, mask, y_rows, h_rows)?;
            }
        }
        Ok(torch::list([y, h]))
    })
}

fn balance_of<'a>(
    op: &'static str,
    column_scales: &'a CxxVector<Tensor>,
    exact_rows: &'a CxxVector<Tensor>,
) -> Result<balance::Args<'a>> {
    let view = |list: &'a CxxVector<Tensor>| list.get(0).map(|tensor| tensor.view(op)).transpose();
    Ok(balance::Args {
        column_scales: view(column_scales)?,
        exact_rows: view(exact_rows)?,
    })
}

fn lora_shrink(
    x: &Tensor,
    a: &CxxVector<Tensor>,
    dropout_p: f64,
    rng: &CxxVector<Tensor>,
) -> Result<Tensors> {
    let op = lora_shrink::OP;
    guard(op, || {
        // DoRA's norms need W A^T, so x may be a frozen weight.
        let x = frozen(op, x, has_rows)?;
        let a = all_with_rows(op, a)?;
        let rng = rng.iter().next();
        let rng_view = rng.map(|rng| rng.view(op)).transpose()?;
        let call = lora_shrink::check(
            &x.view(op)?,
            &row_views(op, &a)?,
            dropout_p,
            rng_view.as_ref(),
        )?;
        let device = device(op, x.get())?;
        let sizes = with_last(x.get().sizes(), call.adapters.total_r());
        let h = torch::empty(op, &sizes, call.h_dtype, x.get())?;
        let rows = out_rows(op, &h)?;
        match &device {
            None => call.run(rows)?,
            Some(device) => {
                cuda::lora::lora_shrink(device, &call, mask(dropout_p, rng), rows)?;
            }
        }
        Ok(torch::list([h]))
    })
}

fn lora_expand_(y: &Tensor, h: &Tensor, b: &CxxVector<Tensor>, scaling: &[f64]) -> Result<()> {
    let op = lora_expand::OP;
    guard(op, || {
        let rows_of_h = with_rows(op, h)?;
        let target = with_rows(op, y)?;
        let rows_of_b = all_with_rows(op, b)?;
        let b_views = row_views(op, &rows_of_b)?;
        let call = lora_expand::check(
            op,
            &target.view(op)?,
            &rows_of_h.view(op)?,
            &b_views,
            scaling,
        )?;
        let read: Vec<&Tensor> = b.iter().chain([h]).collect();
        check_written(op, &[y], &read)?;
        let rows = out_rows(op, target.get())?;
        match &device(op, target.get())? {
            None => call.run(rows)?,
            Some(device) => cuda::lora::lora_expand(device, &call, rows)?,
        }
        if let Rows::Copy(copy) = &target {
            torch::copy_(op, y, copy)?;
        }
        Ok(())
    })
}

/// New tensors and their matrix views, if any.
type Made = (Vec<UniquePtr<Tensor>>, Option<Vec<MatMut>>);

/// Allocates gradients for these matrices, or nothing if they are not needed.
fn gradients_of(op: &'static str, tensors: &CxxVector<Tensor>, are_wanted: bool) -> Result<Made> {
    if !are_wanted {
        return Ok((vec![], None));
    }
    let made = tensors.iter();
    let made = made.map(|t| torch::empty(op, t.sizes(), t.dtype(), t));
    let made = made.collect::<Result<Vec<_>>>()?;
    let rows = made
        .iter()
        .map(|t| out_rows(op, t))
        .collect::<Result<_>>()?;
    Ok((made, Some(rows)))
}

/// Allocates the gradient of the row weights if it is needed.
fn weights_gradient(
    op: &'static str,
    weights: &CxxVector<Tensor>,
    is_wanted: bool,
) -> Result<Option<UniquePtr<Tensor>>> {
    let weights = weights.iter().filter(|_| is_wanted);
    let mut made = weights.map(|t| torch::empty(op, t.sizes(), t.dtype(), t));
    made.next().transpose()
}

fn lora_backward(args: &ffi::Backward<'_>) -> Result<Tensors> {
    let op = lora_backward::OP;
    guard(op, || {
        let grad = with_rows(op, args.grad)?;
        let x = optional(args.x, |x| with_rows(op, x))?;
        let h = optional(args.h, |h| with_rows(op, h))?;
        let weight = optional(args.weight, |weight| frozen(op, weight, |_| true))?;
        let parts = all_contiguous(op, args.quantized)?;
        let quantized = quantized(op, &parts, args.sizes)?;
        let (a_rows, b_rows) = (all_with_rows(op, args.a)?, all_with_rows(op, args.b)?);
        let rng = args.rng.iter().next();
        let row_weights = optional(args.row_weights, |weights| with_rows(op, weights))?;
        let call = lora_backward::check(&lora_backward::Args {
            grad: grad.view(op)?,
            x: optional_view(op, &x)?,
            h: optional_view(op, &h)?,
            weight: optional_view(op, &weight)?,
            quantized: quantized.as_ref(),
            a: &row_views(op, &a_rows)?,
            b: &row_views(op, &b_rows)?,
            scaling: args.scaling,
            dropout_p: args.dropout_p,
            rng: rng.map(|rng| rng.view(op)).transpose()?,
            row_weights: optional_view(op, &row_weights)?,
            need_a: args.need_a,
            need_b: args.need_b,
            need_weights: args.need_weights,
            allow_int8: args.allow_int8,
        })?;
        let sizes = if args.need_x {
            with_last(grad.get().sizes(), call.in_features)
        } else {
            vec![0]
        };
        let onto = optional(args.onto, |onto| with_rows(op, onto))?;
        if let Some(onto) = &onto {
            lora_backward::check_onto(&onto.view(op)?, &grad.view(op)?, &sizes)?;
            let read = [
                args.a,
                args.b,
                args.x,
                args.h,
                args.weight,
                args.quantized,
                args.row_weights,
            ];
            let read = read.iter().flat_map(|list| list.iter());
            let read: Vec<&Tensor> = read.chain([args.grad]).collect();
            check_written(op, &args.onto.iter().collect::<Vec<_>>(), &read)?;
        }
        let dx = match &onto {
            None => Some(torch::empty(op, &sizes, call.grad.dtype, grad.get())?),
            Some(_) => None,
        };
        let target = onto.as_ref().map(Rows::get).or(dx.as_deref());
        let (da, rows_of_da) = gradients_of(op, args.a, args.need_a)?;
        let (db, rows_of_db) = gradients_of(op, args.b, args.need_b)?;
        let dw = weights_gradient(op, args.row_weights, args.need_weights)?;
        let gradients = Gradients {
            x: target
                .filter(|_| args.need_x)
                .map(|dx| out_rows(op, dx))
                .transpose()?,
            onto_x: onto.is_some(),
            a: rows_of_da,
            b: rows_of_db,
            weights: dw.as_ref().map(|dw| out_rows(op, dw)).transpose()?,
        };
        match device(op, grad.get())? {
            None => call.run(&gradients)?,
            Some(device) => {
                let factors = target.into_iter().chain([grad.get()]);
                let device = device.multiplying(factors.chain(weight.as_ref().map(Rows::get)));
                cuda::lora::lora_backward(&device, &call, mask(args.dropout_p, rng), &gradients)?;
            }
        }
        if let (Some(Rows::Copy(copy)), Some(onto)) = (&onto, args.onto.iter().next()) {
            torch::copy_(op, onto, copy)?;
        }
        Ok(torch::list(dx.into_iter().chain(da).chain(db).chain(dw)))
    })
}

fn quantized_linear(args: &ffi::QuantizedLinear<'_>) -> Result<Tensors> {
    let op = quantized_linear::OP;
    guard(op, || {
        let x = with_rows(op, args.x)?;
        let weight = all_contiguous(op, args.weight)?;
        let bias = optional(args.bias, |bias| with_rows(op, bias))?;
        let weight = row_views(op, &weight)?;
        let call = quantized_linear::check(&quantized_linear::Args {
            x: x.view(op)?,
            weight: &weight,
            bias: optional_view(op, &bias)?,
            out_features: args.out_features,
            in_features: args.in_features,
            block_size: args.block_size,
            backward: args.backward,
            allow_int16: args.allow_int16,
            allow_int8: args.allow_int8,
            balance: balance_of(op, args.column_scales, args.exact_rows)?,
        })?;
        let sizes = with_last(x.get().sizes(), call.columns);
        let y = torch::empty(op, &sizes, x.get().dtype(), x.get())?;
        call.run(out_rows(op, &y)?)?;
        Ok(torch::list([y]))
    })
}

fn lora_experts_apply(args: &ffi::Experts<'_>) -> Result<Tensors> {
    let op = lora_experts::OP;
    guard(op, || {
        let base = if args.in_place {
            addressable(op, args.base, has_whole_rows)?
        } else {
            with_rows(op, args.base)?
        };
        let x = with_rows(op, args.x)?;
        let (a, b) = (all_aligned(op, args.a)?, all_aligned(op, args.b)?);
        let rng = args.rng.iter().next();
        let row_weights = optional(args.row_weights, |weights| with_rows(op, weights))?;
        let call = lora_experts::check_forward(
            &base.view(op)?,
            &x.view(op)?,
            &lora_experts::Args {
                ends: args.ends.view(op)?,
                a: &row_views(op, &a)?,
                b: &row_views(op, &b)?,
                scaling: args.scaling,
                dropout_p: args.dropout_p,
                rng: rng.map(|rng| rng.view(op)).transpose()?,
                row_weights: optional_view(op, &row_weights)?,
                every_row: args.every_row,
            },
        )?;
        let device = device(op, x.get())?;
        let rows = |columns: usize| [call.rows as i64, columns as i64];
        let r = call.adapters.total_r();
        let h = torch::empty(op, &rows(r), call.h_dtype, x.get())?;
        let y = if args.in_place {
            let factors = args.a.iter().chain(args.b);
            let read: Vec<&Tensor> = factors.chain([args.x, args.ends]).collect();
            check_written(op, &[args.base], &read)?;
            None
        } else {
            let sizes = rows(call.out_features);
            Some(torch::empty(op, &sizes, x.get().dtype(), x.get())?)
        };
        let h_rows = out_rows(op, &h)?;
        let y_rows = out_rows(op, y.as_ref().map_or(base.get(), |y| y))?;
        match &device {
            None => call.run(y_rows, h_rows)?,
            Some(device) => {
                let mask = mask(args.dropout_p, rng);
                cuda::experts::lora_experts(device, &call, mask, y_rows, h_rows)?;
            }
        }
        if let (true, Rows::Copy(copy)) = (args.in_place, &base) {
            torch::copy_(op, args.base, copy)?;
        }
        Ok(torch::list([h].into_iter().chain(y)))
    })
}

fn lora_experts_backward(args: &ffi::ExpertsBackward<'_>) -> Result<Tensors> {
    let op = lora_experts::OP;
    guard(op, || {
        let grad = with_rows(op, args.grad)?;
        let x = optional(args.x, |x| with_rows(op, x))?;
        let h = optional(args.h, |h| with_rows(op, h))?;
        let (a, b) = (all_aligned(op, args.a)?, all_aligned(op, args.b)?);
        let rng = args.rng.iter().next();
        let row_weights = optional(args.row_weights, |weights| with_rows(op, weights))?;
        let call = lora_experts::check_backward(
            &grad.view(op)?,
            optional_view(op, &x)?.as_ref(),
            optional_view(op, &h)?.as_ref(),
            &lora_experts::Args {
                ends: args.ends.view(op)?,
                a: &row_views(op, &a)?,
                b: &row_views(op, &b)?,
                scaling: args.scaling,
                dropout_p: args.dropout_p,
                rng: rng.map(|rng| rng.view(op)).transpose()?,
                row_weights: optional_view(op, &row_weights)?,
                every_row: args.need_weights,
            },
        )?;
        call.check_wanted(args.need_a, args.need_b, args.need_weights)?;
        let device = device(op, grad.get())?;
        let like = |tensors: &CxxVector<Tensor>, wanted: bool| -> Result<Vec<UniquePtr<Tensor>>> {
            let wanted = tensors.iter().filter(|_| wanted);
            wanted.map(|tensor| torch::empty_like(op, tensor)).collect()
        };
        let sizes = if args.need_x {
            vec![call.rows as i64, call.in_features as i64]
        } else {
            vec![0]
        };
        let onto = args.onto.iter().next();
        if let Some(onto) = onto {
            lora_backward::check_onto(&onto.view(op)?, &grad.view(op)?, &sizes)?;
            let read = [args.a, args.b, args.x, args.h].into_iter().flatten();
            let read: Vec<&Tensor> = read.chain([args.grad]).collect();
            check_written(op, &[onto], &read)?;
        }
        let dx = match onto {
            None => Some(torch::empty(op, &sizes, grad.get().dtype(), grad.get())?),
            Some(_) => None,
        };
        let target = onto.or(dx.as_deref()).filter(|_| args.need_x);
        let (da, db) = (like(args.a, args.need_a)?, like(args.b, args.need_b)?);
        let dw = weights_gradient(op, args.row_weights, args.need_weights)?;
        let stacks = |tensors: &[UniquePtr<Tensor>]| -> Result<Vec<StackMut>> {
            tensors.iter().map(|t| out_stack(op, t)).collect()
        };
        let gradients = lora_experts::Gradients {
            x: target.map(|dx| out_rows(op, dx)).transpose()?,
            a: args.need_a.then(|| stacks(&da)).transpose()?,
            b: args.need_b.then(|| stacks(&db)).transpose()?,
            weights: dw.as_ref().map(|dw| out_rows(op, dw)).transpose()?,
        };
        match &device {
            None if onto.is_some() => refuse!(op, "dx can be accumulated only on a CUDA device"),
            None => call.run_backward(&gradients)?,
            Some(device) => {
                let mask = mask(args.dropout_p, rng);
                let onto_x = onto.is_some();
                cuda::experts::lora_experts_backward(device, &call, mask, &gradients, onto_x)?;
            }
        }
        Ok(torch::list(dx.into_iter().chain(da).chain(db).chain(dw)))
    })
}

fn quantize_4bit(values: &Tensor, table: &[f64], block_size: i64) -> Result<Tensors> {
    let op = quantize::OP;
    guard(op, || {
        let quantizer = Quantizer::check(&values.view_anywhere(op)?, table, block_size)?;
        let [bytes, blocks] = quantizer.output_lengths();
        let codes = torch::empty(op, &[bytes], DType::U8, values)?;
        let scales = torch::empty(op, &[blocks], DType::F32, values)?;

        quantizer.run(codes.view_mut(op)?, scales.view_mut(op)?)?;
        Ok(torch::list([codes, scales]))
    })
}
