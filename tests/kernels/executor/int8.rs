//! The launchers of the int8 matmul, against their formulas in float64.

use super::blocks::{Bytes, each_format, random_blocks};
use super::{Executor, Float, Tensor, close};
use crate::cpu::gguf;
use crate::cuda::decode_blocks::Format;
pub(super) use crate::cuda::int8::TILES;
use crate::cuda::int8::{self, Source, Target};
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
    product_on::<bf16>(&Executor::default(), [2200, 192, 64], Some(128));
}

pub(super) fn operands_on(machine: &Executor) {
    dense_on::<bf16>(machine);
    dense_on::<f16>(machine);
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

/// The tiles are partial, and the depths have one step and more steps than stages.
pub(super) fn products_on(machine: &Executor, tiles: &[usize]) {
    for tile in tiles.iter().copied().map(Some).chain([None]) {
        product_on::<bf16>(machine, [70, 192, 320], tile);
        product_on::<f16>(machine, [131, 320, 64], tile);
    }
}

/// Without a tile, the sums are given.
fn product_on<E: Float>(
    machine: &Executor,
    [rows, columns, depth]: [usize; 3],
    tile: Option<usize>,
) {
    let (x, w) = (
        Bytes::noise(&[rows, depth]),
        Bytes::noise(&[columns, depth]),
    );
    let sums: Vec<i32> = (0..rows * columns)
        .map(|i| {
            let pairs = x.data[i / columns * depth..][..depth]
                .iter()
                .zip(&w.data[i % columns * depth..]);
            pairs
                .map(|(a, b)| i32::from(*a as i8) * i32::from(*b as i8))
                .sum()
        })
        .collect();
    let [x_largest, w_largest] =
        [rows, columns].map(|size| Tensor::<f32>::noise(&[size], size, 1.0));
    let mut out = Tensor::<E>::noise(&[rows, columns], 1, 1.0);
    let exact = Tensor::<f64>::filled(&[rows, columns], |i| {
        let scale = x_largest.data[i / columns].wide() * w_largest.data[i % columns].wide()
            / (127.0 * 127.0);
        out.data[i].wide() + f64::from(sums[i]) * scale
    });

    let target = Target {
        out: out.view_mut(),
        x_largest: x_largest.view(),
        w_largest: w_largest.view(),
    };
    // SAFETY: a vector of this shape, which is only read.
    let sums = unsafe {
        TensorRef::new(
            sums.as_ptr().cast(),
            &exact.sizes,
            &exact.strides,
            DType::I32,
            Device::Cpu,
        )
    };
    match tile {
        Some(tile) => int8::matmul(machine, &target, &x.view(), &w.view(), tile as i64).unwrap(),
        None => int8::scale(machine, &target, &sums).unwrap(),
    }
    close(&format!("{rows} x {columns} with {tile:?}"), &out, &exact);
}
