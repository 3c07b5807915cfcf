//! The launchers of the int8 matmul, against their formulas in float64.

use super::blocks::{Bytes, each_format, random_blocks};
use super::{Executor, Float, Tensor, close, views};
use crate::cpu::gguf;
use crate::cuda::decode_blocks::Format;
use crate::cuda::gated;
pub(super) use crate::cuda::int8::TILES;
use crate::cuda::int8::{self, Adapters, Gated, Source, Target};
use crate::tensor::{DType, Device, TensorRef};
use half::{bf16, f16};

const SIGNS: u64 = 0x9e37_79b9_7f4a_7c15;
const NO_BLOCKS: Format<'static> = Format {
    codes: &[],
    zero: 0,
    table: &[],
    step: &[],
    offset: &[],
};

#[test]
fn int8_kernels_match_their_formulas() {
    for seed in [0, 3] {
        let machine = Executor {
            seed,
            ..Executor::default()
        };
        operands_on(&machine);
        products_on(&machine, &TILES);
    }
}

#[test]
fn the_blocks_of_several_bands_cover_the_product() {
    let product = Product {
        rows: 2200,
        columns: &[192],
        depth: 64,
        base: Base::Out,
        rank: 0,
    };
    product.check::<bf16, bf16>(&Executor::default(), Some(128));
}

pub(super) fn operands_on(machine: &Executor) {
    dense_on::<bf16>(machine);
    dense_on::<f16>(machine);
    gated_on::<bf16>(machine, 0, [3, 2368]);
    gated_on::<f16>(machine, 1, [4, 192]);
    four_bits_on(machine);
    each_format(&|known, format| {
        if known == gguf::Format::Q4K {
            let (blocks, values) = random_blocks(known, 64 * 256);
            let matrix = Tensor::filled(&[64, 256], |i| values[i].into());
            compare(machine, &[blocks.view()], format, &matrix);
        }
    });
}

/// The second shape has several warps, whose last round is partial.
fn dense_on<E: Float>(machine: &Executor) {
    for sizes in [[128, 192], [3, 2368]] {
        let mut matrix = Tensor::<E>::noise(&sizes, 1, 3.0);
        matrix.data[..sizes[1]].fill(E::narrow(0.0));
        matrix.data[sizes[1] + 5] = E::narrow(f64::NAN);
        matrix.data[2 * sizes[1] + 70] = E::narrow(900.0);
        compare(machine, &[matrix.view()], &NO_BLOCKS, &matrix.exact());
    }
}

/// The results have the bits of the kernels that write no operand.
fn gated_on<E: Float>(machine: &Executor, kind: i64, sizes @ [rows, columns]: [usize; 2]) {
    let [gate, up, grad] = [1, 2, 3].map(|seed| Tensor::<E>::noise(&sizes, seed, 3.0));
    let [mut product, mut d_gate, mut d_up] = [(); 3].map(|()| gate.unwritten_like());
    gated::forward(
        machine,
        &[gate.view(), up.view()],
        kind,
        &product.view_mut(),
    )
    .unwrap();
    let inputs = [gate.view(), up.view(), grad.view()];
    gated::backward(
        machine,
        &inputs,
        kind,
        &[d_gate.view_mut(), d_up.view_mut()],
    )
    .unwrap();

    let scales = Tensor::<bf16>::filled(&[columns], |i| 0.3 + (i % 7) as f64);
    for (is_backward, wanted) in [(false, vec![&product]), (true, vec![&d_gate, &d_up])] {
        let source = Gated {
            gate: gate.view(),
            up: up.view(),
            grad: is_backward.then(|| grad.view()),
            kind,
            column_scales: (!is_backward).then(|| scales.view()),
        };
        let sizes = [wanted.len() * rows, columns];
        let (mut out, mut rounded) = (Tensor::<E>::unwritten(&sizes), Bytes::noise(&sizes));
        let mut largest = Tensor::<f32>::unwritten(&sizes[..1]);
        int8::gated(
            machine,
            &source,
            &out.view_mut(),
            &rounded.view_mut(),
            &largest.view_mut(),
        )
        .unwrap();

        let wanted: Vec<f64> = wanted.iter().flat_map(|each| each.exact().data).collect();
        assert_eq!(out.exact().data, wanted);
        for (line, codes) in rounded.data.chunks(columns).enumerate() {
            let scale = |k: usize| {
                if is_backward {
                    1.0
                } else {
                    scales.data[k].wide()
                }
            };
            let values: Vec<f64> = (0..columns)
                .map(|k| wanted[line * columns + k] / scale(k))
                .collect();
            check_line(&rotated(&values), codes, largest.data[line].into());
        }
    }
}

fn four_bits_on(machine: &Executor) {
    const SIZES: [usize; 2] = [64, 320];
    const BLOCKS: usize = SIZES[0] * SIZES[1] / 64;
    let (codes, indexes) = (Bytes::noise(&[32 * BLOCKS, 1]), Bytes::noise(&[BLOCKS, 1]));
    let [table, of_scales, nested, offset] =
        [16, 256, 2, 1].map(|size| Tensor::<f32>::noise(&[size], size, 1.0));
    let scales = Tensor::<f32>::filled(&[BLOCKS], |block| {
        let level = of_scales.data[usize::from(indexes.data[block])];
        (level * nested.data[block / 256] + offset.data[0]).into()
    });
    let matrix = Tensor::filled(&SIZES, |i| {
        let code = codes.data[i / 2] >> (4 - i % 2 * 4) & 15;
        (table.data[usize::from(code)] * scales.data[i / 64]).into()
    });

    compare(
        machine,
        &[codes.view(), scales.view(), table.view()],
        &NO_BLOCKS,
        &matrix,
    );
    let stored = [
        codes.view(),
        indexes.view(),
        table.view(),
        of_scales.view(),
        nested.view(),
        offset.view(),
    ];
    compare(machine, &stored, &NO_BLOCKS, &matrix);
}

/// Rounds the rows with column scales in both directions, and then the columns, if the shape allows it.
fn compare(
    machine: &Executor,
    stored: &[TensorRef<'_>],
    format: &Format<'_>,
    matrix: &Tensor<f64>,
) {
    let [rows, columns] = [0, 1].map(|axis| matrix.sizes[axis] as usize);
    let scales = Tensor::<bf16>::filled(&[columns], |i| 0.3 + (i % 7) as f64);
    let ways = [(false, rows < 64), (true, false)];

    for (transposed, divides) in ways
        .into_iter()
        .take(1 + usize::from(rows.is_multiple_of(64)))
    {
        let source = Source {
            stored,
            format: Format { ..*format },
            transposed,
            column_scales: (!transposed).then(|| scales.view()),
            divides,
        };
        let [lines, depth] = if transposed {
            [columns, rows]
        } else {
            [rows, columns]
        };
        let (mut rounded, mut largest) = (
            Bytes::noise(&[lines, depth]),
            Tensor::<f32>::filled(&[lines], |_| 0.0),
        );
        int8::operand(machine, &source, &rounded.view_mut(), &largest.view_mut()).unwrap();

        let value = |line: usize, k: usize| match transposed {
            true => matrix.data[k * columns + line],
            false => {
                matrix.data[line * columns + k]
                    * scales.data[k].wide().powi(if divides { -1 } else { 1 })
            }
        };
        for (line, codes) in rounded.data.chunks(depth).enumerate() {
            let values: Vec<f64> = (0..depth).map(|k| value(line, k)).collect();
            check_line(&rotated(&values), codes, largest.data[line].into());
        }
    }
}

fn rotated(line: &[f64]) -> Vec<f64> {
    let sign = |from: usize, to: usize| match ((from & to).count_ones()
        + (SIGNS >> from) as u32 % 2)
        % 2
    {
        0 => 0.125,
        _ => -0.125,
    };
    let sum = |to: usize| {
        (0..64)
            .map(|from| sign(from, to % 64) * line[to / 64 * 64 + from])
            .sum()
    };
    (0..line.len()).map(sum).collect()
}

fn check_line(exact: &[f64], codes: &[u8], largest: f64) {
    if exact.iter().any(|value| value.is_nan()) {
        return assert!(largest.is_nan());
    }
    let wanted = exact
        .iter()
        .fold(0.5f64.powi(100), |most, value| most.max(value.abs()));
    assert!(
        (largest / wanted - 1.0).abs() < 1e-5,
        "{largest} is not {wanted}"
    );
    for (value, code) in exact.iter().zip(codes) {
        let (found, wanted) = (*code as i8, 127.0 * value / largest);
        assert!(
            (f64::from(found) - wanted).abs() < 0.501,
            "{found} is not {wanted}"
        );
    }
}

/// The tiles are partial, and the depths have one step and more steps than stages. The ranks end within a step of 16.
pub(super) fn products_on(machine: &Executor, tiles: &[usize]) {
    for tile in tiles.iter().copied().map(Some).chain([None]) {
        let has_adapters = usize::from(tile.is_some());
        let group = Product {
            rows: 70,
            columns: &[64, 192, 64],
            depth: 320,
            base: Base::Bias,
            rank: 20 * has_adapters,
        };
        group.check::<bf16, f32>(machine, tile);
        let pair = Product {
            rows: 131,
            columns: &[128, 192],
            depth: 64,
            base: Base::None,
            rank: 8 * has_adapters,
        };
        pair.check::<f16, f16>(machine, tile);
        let gradient = Product {
            rows: 17,
            columns: &[64],
            depth: 128,
            base: Base::Out,
            rank: 0,
        };
        gradient.check::<bf16, bf16>(machine, tile);
    }
}

#[derive(PartialEq)]
enum Base {
    None,
    Bias,
    Out,
}

struct Product {
    rows: usize,
    /// Of each output.
    columns: &'static [usize],
    depth: usize,
    base: Base,
    rank: usize,
}

impl Product {
    /// `A` is the adapters' dtype. Without a tile, the sums are given.
    fn check<E: Float, A: Float>(&self, machine: &Executor, tile: Option<usize>) {
        let &Product {
            rows,
            columns,
            depth,
            rank,
            ..
        } = self;
        let total: usize = columns.iter().sum();
        let (x, w) = (Bytes::noise(&[rows, depth]), Bytes::noise(&[total, depth]));
        let sums = sums_of(&x, &w, depth);
        let [x_largest, w_largest] =
            [rows, total].map(|size| Tensor::<f32>::noise(&[size], size, 1.0));

        let of_each = columns.iter().copied().enumerate();
        let mut out: Vec<_> = of_each
            .clone()
            .map(|(seed, own)| Tensor::<E>::noise(&[rows, own], seed, 1.0))
            .collect();
        let bias: Vec<_> = of_each
            .clone()
            .map(|(seed, own)| Tensor::<E>::noise(&[own], seed, 1.0))
            .collect();
        let h: Vec<_> = of_each
            .clone()
            .map(|(seed, _)| Tensor::<A>::noise(&[rows, rank], seed, 1.0))
            .collect();
        let b: Vec<_> = of_each
            .clone()
            .map(|(seed, own)| Tensor::<A>::noise(&[own, rank], seed + 5, 1.0))
            .collect();
        let scaling = &[0.5, 2.0, -1.0][..columns.len()];

        let exact = |(index, own): (usize, usize)| {
            let first: usize = columns[..index].iter().sum();
            Tensor::<f64>::filled(&[rows, own], |i| {
                let (row, column) = (i / own, i % own);
                let base = match self.base {
                    Base::None => 0.0,
                    Base::Bias => bias[index].data[column].wide(),
                    Base::Out => out[index].data[i].wide(),
                };
                let scale = x_largest.data[row].wide() * w_largest.data[first + column].wide()
                    / (127.0 * 127.0);
                let factor = |of: &Tensor<A>, line: usize, k: usize| {
                    E::narrow(of.data[line * rank + k].wide()).wide()
                };
                let term: f64 = (0..rank)
                    .map(|k| factor(&h[index], row, k) * factor(&b[index], column, k))
                    .sum();
                base + f64::from(sums[row * total + first + column]) * scale + scaling[index] * term
            })
        };
        let wanted: Vec<_> = of_each.map(exact).collect();

        let written: Vec<_> = out.iter_mut().map(Tensor::view_mut).collect();
        let target = Target {
            out: &written,
            bias: &views(if self.base == Base::Bias { &bias } else { &[] }),
            accumulates: self.base == Base::Out,
            x_largest: x_largest.view(),
            w_largest: w_largest.view(),
        };
        if let Some(tile) = tile {
            let adapters = Adapters {
                h: &views(&h),
                b: &views(&b),
                scaling,
            };
            let adapters = if rank == 0 {
                Adapters::default()
            } else {
                adapters
            };
            int8::matmul(
                machine,
                &target,
                &x.view(),
                &w.view(),
                &adapters,
                tile as i64,
            )
            .unwrap();
        } else {
            let (sizes, strides) = ([rows as i64, total as i64], [total as i64, 1]);
            // SAFETY: a vector of this shape, which is only read.
            let sums = unsafe {
                TensorRef::new(
                    sums.as_ptr().cast(),
                    &sizes,
                    &strides,
                    DType::I32,
                    Device::Cpu,
                )
            };
            int8::scale(machine, &target, &sums).unwrap();
        }

        for (found, wanted) in out.iter().zip(&wanted) {
            close(
                &format!("{rows} x {columns:?} with {tile:?}"),
                found,
                wanted,
            );
        }
    }
}

fn sums_of(x: &Bytes, w: &Bytes, depth: usize) -> Vec<i32> {
    let signed = |code: &u8| i32::from(*code as i8);
    let dot = |x: &[u8], w: &[u8]| {
        x.iter()
            .zip(w)
            .map(|(a, b)| signed(a) * signed(b))
            .sum::<i32>()
    };
    let of_row = |row| w.data.chunks(depth).map(move |column| dot(row, column));
    x.data.chunks(depth).flat_map(of_row).collect()
}
