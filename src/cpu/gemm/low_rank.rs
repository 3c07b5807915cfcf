//! Chooses the narrow or the shallow kernel for a product in which one dimension is a rank.

use super::multiplier::Instruction;
use super::shallow::Target;
use super::{Product, narrow, shallow};
use crate::error::Result;
use crate::tensor::DType;

/// The largest rank, summed over the adapters, that these kernels serve. The other dimension must be larger.
const MAX_RANK: usize = 128;
/// The same for the narrow kernel in float32. Larger ranks fill the general kernel's tiles, which need no sums across lanes.
const MAX_NARROW_FLOAT32: usize = 32;

/// Computes a product with float32 sums, or returns `None` if the general kernel should.
pub(super) fn multiply(product: &Product<'_>) -> Option<Result<()>> {
    let kernel = Kernel::of(product)?;

    #[cfg(target_arch = "x86_64")]
    if let Some(result) = kernel.run_on_pairs(product) {
        return Some(result);
    }

    if matches!(kernel, Kernel::Narrow) && product.n > MAX_NARROW_FLOAT32 {
        return None;
    }
    Some(kernel.run(product, Instruction::float32(), 1.0))
}

#[derive(Clone, Copy)]
enum Kernel {
    Narrow,
    Shallow(Target),
}

impl Kernel {
    /// The kernel that fits the product's shape and layout.
    fn of(product: &Product<'_>) -> Option<Self> {
        let left = product.left.mat;
        if left.cs != 1 || left.dtype == DType::F64 || product.right.dropout.is_some() {
            return None;
        }
        match (product.n, product.k) {
            (1..=MAX_RANK, k) if k > MAX_RANK => Some(Kernel::Narrow),
            (n, 1..=MAX_RANK) if n > MAX_RANK => product.out.target().map(Kernel::Shallow),
            _ => None,
        }
    }

    /// Computes `scale` times the product.
    fn run(self, product: &Product<'_>, instruction: Instruction, scale: f32) -> Result<()> {
        match self {
            Kernel::Narrow => narrow::multiply(product, instruction, scale),
            Kernel::Shallow(target) => shallow::multiply(product, instruction, scale, target),
        }
    }

    /// Multiplies two bfloat16 values at a time, if the CPU and both operands allow it.
    #[cfg(target_arch = "x86_64")]
    fn run_on_pairs(self, product: &Product<'_>) -> Option<Result<()>> {
        let instruction = Instruction::Bfloat16Pairs(super::multiplier::Avx512Bf16::new()?);
        let pairs = super::pairs::Pairs::of(product)?;
        let words = Product {
            k: product.k / 2,
            left: &pairs.left,
            right: &pairs.right,
            ..*product
        };
        Some(self.run(&words, instruction, pairs.scale))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::gemm::{Axis, Out, Parts, Plain, gemm};
    use crate::cpu::num::Stored;
    use crate::cpu::simd::Isa;
    use crate::cpu::test_matrix::Matrix;
    use crate::philox::Dropout;
    use half::{bf16, f16};

    const ROW_MAJOR: u32 = 0;
    const COLUMN_MAJOR: u32 = 1;
    const STRIDED: u32 = 2;

    /// (m, n, k) around the sizes of the tiles, the blocks and the tasks. The first five are narrow.
    const SHAPES: [(usize, usize, usize); 10] = [
        (5, 1, 129),
        (7, 8, 576),
        (50, 13, 1302),
        (49, 32, 641),
        (6, 128, 160),
        (5, 129, 1),
        (12, 576, 8),
        (13, 1100, 6),
        (7, 200, 33),
        (8, 650, 128),
    ];

    /// A matrix of small integers, whose products and sums are exact in any order. NaNs follow its last element.
    fn integers<E: Stored>(shape: (usize, usize), layout: u32, seed: usize) -> Matrix<E> {
        Matrix::new(shape, layout, |i, j| {
            let hash = (i * 7919 + j * 104_729 + seed) * 2_654_435_761 % 1009;
            E::narrow((hash % 7) as f32 - 3.0)
        })
    }

    /// Asserts that `run` computes a multiple of L R, or adds it to C, exactly. R has `splits` parts along the rank.
    fn check<L: Stored, R: Stored, C: Stored>(splits: usize, run: impl Fn(&Product<'_>)) {
        let layouts = [ROW_MAJOR, COLUMN_MAJOR, STRIDED];
        for (case, (m, n, k)) in SHAPES.into_iter().enumerate() {
            for (layout, scale) in layouts
                .into_iter()
                .flat_map(|layout| [(layout, 1.0), (layout, 0.5)])
            {
                let accumulate = (case + layout as usize).is_multiple_of(2);
                let left = integers::<L>((m, k), ROW_MAJOR, 1);
                let right = integers::<R>((k, n), layout, 2);
                let before = integers::<C>((m, n), ROW_MAJOR, 3);
                let mut out = integers::<C>((m, n), ROW_MAJOR, 3);

                let rank = n.min(k);
                let spans =
                    (0..splits).map(|part| part * rank / splits..(part + 1) * rank / splits);
                let parts = if n < k {
                    Parts::stacked(
                        Axis::Columns,
                        spans.map(|span| (right.view().columns(span.start, span.len()), scale)),
                    )
                } else {
                    Parts::stacked(
                        Axis::Rows,
                        spans.map(|span| (right.view().row_range(span), scale)),
                    )
                };
                run(&Product {
                    op: "test",
                    m,
                    n,
                    k,
                    left: &Plain::new(left.view()),
                    right: &parts,
                    out: &Out::one(out.view_mut(), accumulate),
                });

                for (i, j) in (0..m * n).map(|cell| (cell / n, cell % n)) {
                    let sum: f64 = (0..k).map(|l| left.get(i, l) * right.get(l, j)).sum();
                    let old = if accumulate { before.get(i, j) } else { 0.0 };
                    let expected: f64 = C::narrow(old + scale * sum).widen();
                    assert_eq!(
                        out.get(i, j),
                        expected,
                        "{m} x {n} x {k}, layout {layout}, at [{i}, {j}]"
                    );
                }
                let beyond = &out.data[m * n..];
                assert!(beyond.iter().all(|value| value.widen::<f32>().is_nan()));
            }
        }
    }

    #[test]
    fn every_instruction_set_is_exact() {
        for instruction in Isa::supported()
            .map(Instruction::Float32)
            .chain([Instruction::float32()])
        {
            let run = |product: &Product<'_>| {
                let kernel = Kernel::of(product).unwrap();
                kernel.run(product, instruction, 1.0).unwrap();
            };
            check::<f32, f32, f32>(1, run);
            check::<bf16, f32, f16>(2, run);
            check::<f16, bf16, bf16>(3, run);
        }
    }

    /// On a CPU with AVX-512 BF16, this reaches the pairs, and each layout and rank that they decline.
    #[test]
    fn bfloat16_is_exact() {
        let run = |product: &Product<'_>| product.run::<f32>().unwrap();
        for splits in 1..=3 {
            check::<bf16, bf16, bf16>(splits, run);
        }
        check::<bf16, bf16, f32>(1, run);
    }

    #[test]
    fn bfloat16_parts_keep_their_own_factors() {
        let left = integers::<bf16>((6, 8), ROW_MAJOR, 1);
        let right = integers::<bf16>((8, 200), COLUMN_MAJOR, 2);
        let mut out = integers::<f32>((6, 200), ROW_MAJOR, 3);
        let halves = [
            (right.view().row_range(0..4), 2.0),
            (right.view().row_range(4..8), -0.25),
        ];
        let parts = Parts::stacked(Axis::Rows, halves);
        gemm::<f32>(
            "test",
            &Plain::new(left.view()),
            &parts,
            &Out::one(out.view_mut(), false),
        )
        .unwrap();

        for (i, j) in (0..6 * 200).map(|cell| (cell / 200, cell % 200)) {
            let term = |l: usize| halves[l / 4].1 * left.get(i, l) * right.get(l, j);
            assert_eq!(out.get(i, j), (0..8).map(term).sum::<f64>());
        }
    }

    fn product_of<E: Stored>(left: &Plain, right: &Matrix<E>) -> Vec<f32> {
        let shape = (left.mat.rows, right.shape.1);
        let mut out = integers::<f32>(shape, ROW_MAJOR, 0);
        gemm::<f32>(
            "test",
            left,
            &Parts::one(right.view(), 1.0),
            &Out::one(out.view_mut(), false),
        )
        .unwrap();
        out.data[..shape.0 * shape.1].to_vec()
    }

    #[test]
    fn dropout_masks_every_block() {
        let (m, n, k) = (100, 16, 1400);
        let dropout = Dropout::new(0.5, [7, 3], 0);
        let left = integers::<bf16>((m, k), ROW_MAJOR, 1);
        let right = integers::<bf16>((k, n), COLUMN_MAJOR, 2);

        let mut masked = integers::<f32>((m, k), ROW_MAJOR, 1);
        for (row, line) in masked.data.chunks_exact_mut(k).take(m).enumerate() {
            crate::cpu::gemm::mask_line(dropout.as_ref().unwrap(), row, 0, line);
        }
        let expected = product_of(&Plain::new(masked.view()), &right);
        assert_eq!(
            product_of(&Plain::with_dropout(left.view(), dropout), &right),
            expected
        );
    }

    /// Threads divide the rows, so this makes results independent of their number.
    #[test]
    fn a_row_has_the_same_bits_in_any_tile() {
        fn check_rows<E: Stored>(n: usize, k: usize) {
            let noise = |i: usize, j: usize| E::narrow(((i * 31 + j) as f32).sin());
            let left = Matrix::new((60, k), ROW_MAJOR, noise);
            let right = Matrix::new((k, n), COLUMN_MAJOR, noise);
            let all = product_of(&Plain::new(left.view()), &right);
            for rows in [1..6, 7..14, 44..60] {
                let some = product_of(&Plain::new(left.view().row_range(rows.clone())), &right);
                assert_eq!(some, all[rows.start * n..rows.end * n]);
            }
        }
        for (n, k) in [(16, 1000), (1000, 16)] {
            check_rows::<f32>(n, k);
            check_rows::<bf16>(n, k);
        }
    }
}
