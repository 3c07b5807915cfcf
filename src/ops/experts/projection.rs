//! One projection of all experts: its frozen matrices, its biases and its adapter.

use super::{Args, is_supported};
use crate::cpu::choice::{Gemm, fastest};
use crate::cpu::dense::own_product;
use crate::cpu::gguf::Format;
use crate::cpu::quantized::Quantized;
use crate::cpu::rows::Rows;
use crate::cpu::weight::{Balance, LowRank, Matmul, Weight};
use crate::error::Result;
use crate::ops::activations::rows_like;
use crate::ops::lora::frozen::{Demand, MAX_DECODE_ROWS};
use crate::ops::scratch::Scratch;
use crate::refuse;
use crate::tensor::{
    DType, DenseProduct, Device, Mat, MatMut, Precision, Stack, StackMut, TensorRef, shape,
};

/// A matrix of `[outputs, inputs]` for each expert.
pub(super) enum Matrices<'a> {
    Dense(Stack),
    Blocks {
        blocks: &'a [u8],
        format: Format,
        sizes: [usize; 3],
    },
}

impl<'a> Matrices<'a> {
    pub fn check(
        op: &'static str,
        index: usize,
        tensor: &TensorRef<'a>,
        block_size: i64,
    ) -> Result<Self> {
        let (sizes, dtype, device) = (shape(tensor.sizes()), tensor.dtype(), tensor.device());
        let is_usable = device == Device::Cpu && tensor.numel() > 0;
        let Some(stack) = tensor.stack().filter(|_| is_usable) else {
            refuse!(
                op,
                "matrices[{index}] is {sizes} on {device}; it must have 3 positive sizes and be on the CPU"
            );
        };
        if block_size == 0 && is_supported(dtype) {
            return Ok(Matrices::Dense(stack));
        }

        let Mat {
            rows, cols: bytes, ..
        } = stack.first;
        let fits = |format: &Format| {
            format.bytes() as i64 == block_size && bytes.is_multiple_of(format.bytes())
        };
        let (Some(format), Some(blocks)) = (Format::ALL.into_iter().find(fits), tensor.as_slice())
        else {
            refuse!(
                op,
                "matrices[{index}] is {sizes} of {dtype}, and its block size is {block_size}; it must be float32, bfloat16 or \
                 float16 with the size 0, or contiguous uint8 rows of whole blocks with one of the sizes {:?}",
                Format::ALL.map(Format::bytes)
            );
        };
        Ok(Matrices::Blocks {
            blocks,
            format,
            sizes: [stack.count, rows, bytes / format.bytes() * format.values()],
        })
    }

    /// `[experts, outputs, inputs]`
    pub fn sizes(&self) -> [usize; 3] {
        match self {
            Matrices::Dense(stack) => [stack.count, stack.first.rows, stack.first.cols],
            Matrices::Blocks { sizes, .. } => *sizes,
        }
    }

    /// Calls `body` with one expert's matrix.
    fn with_weight(
        &self,
        expert: usize,
        body: impl FnOnce(Weight<'_>) -> Result<()>,
    ) -> Result<()> {
        match *self {
            Matrices::Dense(stack) => body(Weight::Dense(stack.at(expert))),
            Matrices::Blocks {
                blocks,
                format,
                sizes: [experts, rows, cols],
            } => {
                let length = blocks.len() / experts;
                let own = &blocks[expert * length..][..length];
                body(Weight::Quantized(&Quantized::of_blocks(
                    rows, cols, own, format,
                )))
            }
        }
    }
}

/// Chooses the kernel of a call, as for a dense layer that gets all tokens. In int8, a token's result then does not depend on
/// how many others have chosen its experts.
pub(super) fn choose_kernel(args: &Args<'_>, x: &Rows<'_, 1>, down: &Matrices<'_>) -> Gemm {
    let [_, hidden, width] = down.sizes();
    let demand = Demand {
        dtype: x.dtype(),
        is_dense: matches!(down, Matrices::Dense(_)),
        rows: x.sizes()[0],
        width: hidden.min(width),
        allow_int16: args.allow_int16,
        allow_int8: args.allow_int8,
    };
    let kernel = demand.kernel();
    if kernel != Gemm::Torch {
        return kernel;
    }

    // torch compiles a 16-bit kernel for each number of rows, and the int16 GEMM has the same peak rate.
    let int16 = fastest(DType::F16, Precision::High);
    let is_other_float =
        |each: &TensorRef<'_>| each.dtype().is_float() && each.dtype() != x.dtype();
    if x.dtype() != DType::F32 && int16.fuses_adapters() {
        int16
    } else if args.matrices.iter().any(is_other_float) {
        Gemm::Float32
    } else {
        Gemm::Torch
    }
}

/// An adapter's `[r, inputs]` and `[outputs, r]` for each expert. B includes the scaling.
#[derive(Clone, Copy)]
struct Factors {
    a: Stack,
    b: Stack,
}

pub(super) struct Projection<'a> {
    op: &'static str,
    /// Each part computes an equal share of the outputs.
    parts: Vec<Matrices<'a>>,
    kernel: Gemm,
    bias: Option<Rows<'a, 1>>,
    factors: Option<Factors>,
}

impl<'a> Projection<'a> {
    pub fn new(op: &'static str, parts: Vec<Matrices<'a>>, kernel: Gemm) -> Self {
        Projection {
            op,
            parts,
            kernel,
            bias: None,
            factors: None,
        }
    }

    pub fn set_bias(&mut self, name: &str, bias: &TensorRef<'a>, dtype: DType) -> Result<()> {
        let sizes = [self.experts() as i64, self.outputs() as i64];
        self.bias = Some(rows_like(self.op, name, bias, dtype, &sizes)?);
        Ok(())
    }

    /// `first` is the index of A in the operator's list. A rank of 0 means that there is no adapter.
    pub fn set_factors(&mut self, first: usize, [a, b]: &[TensorRef<'a>; 2]) -> Result<()> {
        let (experts, r) = (self.experts(), b.last());
        let factors = Factors {
            a: self.checked_factor(first, a, [experts, r, self.inputs()])?,
            b: self.checked_factor(first + 1, b, [experts, self.outputs(), r])?,
        };
        self.factors = (r > 0).then_some(factors);
        Ok(())
    }

    fn checked_factor(
        &self,
        index: usize,
        factor: &TensorRef<'_>,
        sizes: [usize; 3],
    ) -> Result<Stack> {
        let (sizes, dtype, device) = (
            sizes.map(|size| size as i64),
            factor.dtype(),
            factor.device(),
        );
        match factor.stack() {
            Some(stack)
                if factor.sizes() == sizes && (dtype, device) == (DType::F32, Device::Cpu) =>
            {
                Ok(stack)
            }
            _ => refuse!(
                self.op,
                "factors[{index}] is {} of {dtype} on {device}; it must be {} of float32 on the CPU",
                shape(factor.sizes()),
                shape(&sizes)
            ),
        }
    }

    pub fn experts(&self) -> usize {
        self.parts[0].sizes()[0]
    }

    pub fn outputs(&self) -> usize {
        self.parts.len() * self.parts[0].sizes()[1]
    }

    pub fn inputs(&self) -> usize {
        self.parts[0].sizes()[2]
    }

    pub fn bias(&self) -> Option<Rows<'a, 1>> {
        self.bias
    }

    pub fn has_adapter(&self) -> bool {
        self.factors.is_some()
    }

    /// Whether its matmuls may call torch, which only the calling thread may do.
    pub fn needs_torch(&self) -> bool {
        self.kernel == Gemm::Torch
    }

    /// `out = x W^T + bias + x A^T B^T`, with the matrices of one expert.
    pub fn forward(
        &self,
        expert: usize,
        x: Mat,
        balance: Option<&Balance>,
        out: MatMut,
    ) -> Result<()> {
        let mut shrunk = self.shrink(x, |factors| factors.a.at(expert).t())?;
        let left = *shrunk.mat().mat();

        let share = self.outputs() / self.parts.len();
        for (index, part) in self.parts.iter().enumerate() {
            let own = |mat: Mat| mat.columns(index * share, share);
            let right = self
                .factors
                .map(|factors| [(own(factors.b.at(expert).t()), 1.0)]);
            part.with_weight(expert, |weight| {
                self.run(Matmul {
                    bias: self.bias.map(|bias| own(bias.mat().at_row(expert))),
                    low_rank: right.as_ref().map(|factors| LowRank { left, factors }),
                    balance,
                    ..Matmul::new(self.op, x, weight.t(), out.columns(index * share, share))
                })
            })?;
        }
        Ok(())
    }

    /// Returns `grad B`, which both of the next functions need.
    pub fn shrink_gradient(&self, expert: usize, grad: Mat) -> Result<Scratch> {
        self.shrink(grad, |factors| factors.b.at(expert))
    }

    /// `out = grad W + grad B A`, where `shrunk` is `grad B`.
    pub fn backward(&self, expert: usize, grad: Mat, shrunk: Mat, out: MatMut) -> Result<()> {
        let share = self.outputs() / self.parts.len();
        for (index, part) in self.parts.iter().enumerate() {
            let factors = self.factors.filter(|_| index == 0);
            let right = factors.map(|factors| [(factors.a.at(expert), 1.0)]);
            part.with_weight(expert, |weight| {
                self.run(Matmul {
                    low_rank: right.as_ref().map(|factors| LowRank {
                        left: shrunk,
                        factors,
                    }),
                    accumulate: index > 0,
                    ..Matmul::new(self.op, grad.columns(index * share, share), weight, out)
                })
            })?;
        }
        Ok(())
    }

    /// Writes the gradients of one expert's A and B, given the input x, and `shrunk` as above.
    pub fn adapter_gradients(
        &self,
        expert: usize,
        x: Mat,
        [grad, shrunk]: [Mat; 2],
        [of_a, of_b]: [StackMut; 2],
    ) -> Result<()> {
        let mut of_x = self.shrink(x, |factors| factors.a.at(expert).t())?;
        let of_x = *of_x.mat().mat();
        own_product(self.op, &DenseProduct::new(of_a.at(expert), shrunk.t(), x))?;
        own_product(
            self.op,
            &DenseProduct::new(of_b.at(expert).t(), of_x.t(), grad),
        )
    }

    /// Multiplies by a factor in float32. Without an adapter, the result has no columns.
    fn shrink(&self, x: Mat, factor: impl FnOnce(Factors) -> Mat) -> Result<Scratch> {
        let factor = self.factors.map(factor);
        let mut out = Scratch::new(
            self.op,
            DType::F32,
            x.rows,
            factor.map_or(0, |mat| mat.cols),
        )?;
        if let Some(factor) = factor {
            own_product(self.op, &DenseProduct::new(out.mat(), x, factor))?;
        }
        Ok(out)
    }

    fn run(&self, matmul: Matmul<'_>) -> Result<()> {
        if self.needs_torch() {
            return matmul.run_on(Gemm::Torch);
        }

        // The dot products of a few rows read the weight once, without packing it.
        let is_few = matmul.x.rows <= MAX_DECODE_ROWS && matmul.weight.is_column_major();
        let kernel = if is_few && !self.kernel.is_int8() {
            Gemm::Float32
        } else {
            self.kernel
        };
        Matmul {
            avoids_torch: true,
            ..matmul
        }
        .run_on(kernel)
    }
}
