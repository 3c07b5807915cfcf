//! `_quantized_linear`: `x W^T + bias`, or the input gradient `x W`, for a weight in a format of bitsandbytes or GGUF. CPU only.

use super::balance;
use super::zero_rows::Tokens;
use crate::cpu::gguf::Format;
use crate::cpu::quantized::{Codes, NESTED_BLOCK, NibbleTable, Quantized, Scales};
use crate::cpu::weight::{Balance, Matmul, Weight};
use crate::error::Result;
use crate::ops::arguments::{rows, same_device, same_dtype};
use crate::refuse;
use crate::tensor::{DType, Device, Element, Mat, MatMut, TensorRef, shape};

pub const OP: &str = "quantized_linear";

/// Arguments of a call.
pub struct Args<'a> {
    pub x: TensorRef<'a>,
    /// The codes as uint8, then by format:
    /// - GGUF: nothing. `block_size` is then the bytes of a block, which tell its format;
    /// - int8: one scale per row;
    /// - 4-bit: one scale per block, the table of 16 values;
    /// - 4-bit with double quantization: one uint8 per block, the table of 16 values, the table of 256 scales, one
    ///   second-level scale per 256 blocks, the offset.
    pub weight: &'a [TensorRef<'a>],
    pub bias: Option<TensorRef<'a>>,
    pub out_features: i64,
    pub in_features: i64,
    pub block_size: i64,
    /// Whether to compute the input gradient, in which case x is dY.
    pub backward: bool,
    /// Whether TF32-class precision is acceptable for float32, whatever torch's setting.
    pub allow_int16: bool,
    /// Whether the matmul may run in int8.
    pub allow_int8: bool,
    pub balance: balance::Args<'a>,
}

/// A checked call.
pub struct Call<'a> {
    x: Mat,
    weight: Quantized<'a>,
    bias: Option<Mat>,
    backward: bool,
    allow_int16: bool,
    allow_int8: bool,
    balance: Option<Balance>,
    /// The last size of the result.
    pub columns: usize,
}

pub fn check<'a>(args: &Args<'a>) -> Result<Call<'a>> {
    let x = &args.x;
    check_input(OP, "x", x)?;
    let sizes = [args.out_features, args.in_features, args.block_size];
    let weight = check_weight(OP, args.weight, sizes)?;
    let (depth, columns) = match args.backward {
        true => (weight.rows, weight.cols),
        false => (weight.cols, weight.rows),
    };
    let x_mat = rows(OP, "x", x)?;
    if x_mat.cols != depth {
        refuse!(
            OP,
            "x is {}; its last size must be {depth}",
            shape(x.sizes())
        );
    }
    if let Some(bias) = &args.bias {
        same_device(OP, "bias", bias, x.device(), "x")?;
        same_dtype(OP, "bias", bias, x.dtype(), "x")?;
        if args.backward || bias.sizes() != [columns as i64] {
            let sizes = shape(bias.sizes());
            refuse!(
                OP,
                "bias is {sizes}; it must be [{columns}] in the forward pass and None in the backward pass"
            );
        }
    }
    if args.backward && args.balance.exact_rows.is_some() {
        refuse!(OP, "exact_rows is given, but backward is true");
    }
    Ok(Call {
        x: x_mat,
        weight,
        bias: args.bias.and_then(|bias| bias.rows()),
        backward: args.backward,
        allow_int16: args.allow_int16,
        allow_int8: args.allow_int8,
        balance: balance::check(OP, &args.balance, &x_mat)?,
        columns,
    })
}

/// Checks that a quantized weight can multiply this tensor.
pub(crate) fn check_input(op: &'static str, name: &str, x: &TensorRef<'_>) -> Result<()> {
    if x.device() != Device::Cpu || !matches!(x.dtype(), DType::F32 | DType::BF16 | DType::F16) {
        refuse!(
            op,
            "{name} is {} on {}; it must be float32, bfloat16 or float16 on the CPU",
            x.dtype(),
            x.device()
        );
    }
    Ok(())
}

/// Reads the tensors of [`Args::weight`], given its out_features, in_features and block_size.
pub(crate) fn check_weight<'a>(
    op: &'static str,
    parts: &[TensorRef<'a>],
    sizes: [i64; 3],
) -> Result<Quantized<'a>> {
    if sizes.iter().any(|size| !(1..1 << 31).contains(size)) {
        refuse!(
            op,
            "out_features, in_features and block_size are {sizes:?}; each must be positive and below 2^31"
        );
    }
    let [rows, cols, block_size] = sizes.map(|size| size as usize);
    let count = rows * cols;
    let blocks = count.div_ceil(block_size);
    let scales = match parts.len() {
        1 => return check_blocks(op, parts, [rows, cols, block_size]),
        2 | 3 => Scales::Plain(part(op, parts, 1, blocks)?),
        6 => Scales::Nested {
            codes: part(op, parts, 1, blocks)?,
            table: &part(op, parts, 3, 256)?.as_chunks().0[0],
            scales: part(op, parts, 4, blocks.div_ceil(NESTED_BLOCK))?,
            offset: part(op, parts, 5, 1)?[0],
        },
        other => refuse!(
            op,
            "weight has {other} tensors; it must have 1 (GGUF), 2 (int8), 3 (4-bit) or 6 (double quantization)"
        ),
    };
    let codes = if parts.len() == 2 {
        Codes::Int8(part(op, parts, 0, count)?)
    } else {
        let table = NibbleTable::new(part(op, parts, 2, 16)?.as_chunks().0[0]);
        Codes::Nibbles(part(op, parts, 0, count.div_ceil(2))?, table)
    };
    Ok(Quantized {
        rows,
        cols,
        codes,
        scales,
        block_size,
    })
}

fn check_blocks<'a>(
    op: &'static str,
    parts: &[TensorRef<'a>],
    [rows, cols, bytes]: [usize; 3],
) -> Result<Quantized<'a>> {
    let Some(format) = Format::ALL
        .into_iter()
        .find(|format| format.bytes() == bytes)
    else {
        refuse!(
            op,
            "weight has 1 tensor, as in GGUF, but block_size is {bytes}; it must be one of {:?}",
            Format::ALL.map(Format::bytes)
        );
    };
    if !cols.is_multiple_of(format.values()) {
        refuse!(
            op,
            "in_features is {cols}; it must be a multiple of the {} values in a block",
            format.values()
        );
    }
    let blocks = part(op, parts, 0, rows * cols / format.values() * bytes)?;
    Ok(Quantized::of_blocks(rows, cols, blocks, format))
}

/// The elements of `weight[index]`, which must be `length` contiguous values on the CPU.
fn part<'a, E: Element>(
    op: &'static str,
    parts: &[TensorRef<'a>],
    index: usize,
    length: usize,
) -> Result<&'a [E]> {
    let part = &parts[index];
    same_device(op, format_args!("weight[{index}]"), part, Device::Cpu, "x")?;
    match part.as_slice() {
        Some(values) if values.len() == length => Ok(values),
        _ => refuse!(
            op,
            "weight[{index}] is {} of {}; it must be {length} contiguous, aligned values of {}",
            shape(part.sizes()),
            part.dtype(),
            E::DTYPE
        ),
    }
}

impl Call<'_> {
    /// Writes the result to `out`.
    pub fn run(&self, out: MatMut) -> Result<()> {
        let multiply = |x, weight, out| {
            let matmul = Matmul {
                bias: self.bias,
                allow_int16: self.allow_int16,
                allow_int8: self.allow_int8,
                balance: self.balance.as_ref(),
                ..Matmul::new(OP, x, weight, out)
            };
            matmul.run()
        };
        if !self.backward {
            return multiply(self.x, Weight::Transposed(&self.weight), out);
        }
        let tokens = Tokens {
            grad: self.x,
            saved: [None; 2],
            dx: Some(out),
            accumulate: false,
        };
        tokens.skip_zero_rows(OP, true, |tokens| {
            let weight = Weight::Quantized(&self.weight);
            tokens
                .dx
                .map_or(Ok(()), |dx| multiply(tokens.grad, weight, dx))
        })
    }
}
