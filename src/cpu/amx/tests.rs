//! Seeded property tests against float64. They need a CPU with AMX.

use super::*;
use crate::cpu::gguf::Format;
use crate::cpu::quantized::{Codes, NibbleTable, Quantized, Scales};
use crate::cpu::test_matrix::Matrix;
use crate::cpu::weight::LowRank;
use half::bf16;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn random(shape: (usize, usize), rng: &mut StdRng) -> Matrix<bf16> {
    Matrix::new(shape, rng.random_range(0..3), |_, _| {
        bf16::from_f32(rng.random_range(-1.0..1.0))
    })
}

/// Returns `x weight`, which has `n` columns, in row-major order.
fn product(amx: Amx, x: Mat, weight: Weight<'_>, n: usize) -> Vec<f32> {
    let mut out = Matrix::new((x.rows, n), 0, |_, _| f32::NAN);
    amx.gemm(&Matmul::new("test", x, weight, out.view_mut()))
        .unwrap();
    out.data[..x.rows * n].to_vec()
}

#[test]
fn passes_its_self_test_where_the_cpu_has_the_instructions() {
    let runs = cfg!(target_os = "linux") && features().amx && features().avx512_bf16;
    assert_eq!(Amx::get().is_some(), runs);
}

#[test]
fn equals_float64_for_any_shape_layout_and_added_term() {
    let Some(amx) = Amx::get() else { return };
    for seed in 0..120 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (m, k, n) = match seed % 10 {
            0 => (MC + 7, 40, 35),
            1 => (33, 2 * BLOCK + SIDE, 2 * BLOCK + 2 * SIDE),
            _ => (
                rng.random_range(1..70),
                rng.random_range(1..600),
                rng.random_range(1..300),
            ),
        };
        let rank = rng.random_range(0..20);
        let [x, w, bias, left, right] =
            [(m, k), (k, n), (1, n), (m, rank), (rank, n)].map(|shape| random(shape, rng));
        let mut out = Matrix::new((m, n), rng.random_range(0..3), |_, _| 3.0f32);

        let factors = [(right.view(), 0.5)];
        let matmul = Matmul {
            bias: (seed % 3 == 1).then(|| bias.view()),
            accumulate: seed % 3 == 2,
            low_rank: (rank > 0).then(|| LowRank {
                left: left.view(),
                factors: &factors,
            }),
            ..Matmul::new("test", x.view(), Weight::Dense(w.view()), out.view_mut())
        };
        amx.gemm(&matmul).unwrap();

        for (i, j) in (0..m).flat_map(|i| (0..n).map(move |j| (i, j))) {
            let frozen: f64 = (0..k).map(|d| x.get(i, d) * w.get(d, j)).sum();
            let adapted: f64 = (0..rank).map(|d| left.get(i, d) * right.get(d, j)).sum();
            let expected = [0.0, bias.get(0, j), 3.0][seed as usize % 3] + frozen + 0.5 * adapted;
            assert!(
                (out.get(i, j) - expected).abs() < 1e-4,
                "seed {seed} at ({i}, {j})"
            );
        }
    }
}

#[test]
fn a_quantized_weight_gives_the_bits_of_its_rounded_values() {
    let Some(amx) = Amx::get() else { return };
    let rng = &mut StdRng::seed_from_u64(0);
    for (rows, cols, block_size) in [
        (70, 576, 64),
        (300, 96, 64),
        (33, 320, 32),
        (41, 67, 64),
        (64, 512, 4096),
    ] {
        let bytes: Vec<u8> = (0..rows * cols).map(|_| rng.random()).collect();
        let scales: Vec<f32> = (0..rows * cols).map(|_| rng.random()).collect();
        let table = NibbleTable::new(std::array::from_fn(|i| (i as f32 - 7.3).sin()));

        for codes in [Codes::Nibbles(&bytes, table), Codes::Int8(&bytes)] {
            let matrix = Quantized {
                rows,
                cols,
                codes,
                scales: Scales::Plain(&scales),
                block_size,
            };
            assert_equals_decoded(amx, &matrix, rng);
        }
    }
}

#[test]
fn gguf_blocks_give_the_bits_of_their_rounded_values() {
    let Some(amx) = Amx::get() else { return };
    let rng = &mut StdRng::seed_from_u64(0);
    // The backward pass divides these widths at multiples of 256, 128, 64 and 32.
    for cols in [512, 768, 1280, 2304] {
        for format in Format::ALL {
            let bytes = crate::cpu::test_matrix::random_blocks(format, 50 * cols);
            assert_equals_decoded(amx, &Quantized::of_blocks(50, cols, &bytes, format), rng);
        }
    }
}

fn assert_equals_decoded(amx: Amx, matrix: &Quantized<'_>, rng: &mut StdRng) {
    let mut dense = Matrix::new((matrix.rows, matrix.cols), 0, |_, _| bf16::NAN);
    matrix.decode_into("test", 0, 0, dense.view_mut()).unwrap();

    for (weight, values) in [
        (Weight::Quantized(matrix), dense.view()),
        (Weight::Transposed(matrix), dense.view().t()),
    ] {
        let x = random((37, values.rows), rng);
        let expected = product(amx, x.view(), Weight::Dense(values), values.cols);
        assert_eq!(product(amx, x.view(), weight, values.cols), expected);
    }
}

#[test]
fn an_infinity_reaches_only_its_own_row_or_column_and_no_later_call() {
    let Some(amx) = Amx::get() else { return };
    for layout in 0..3 {
        let with_infinity = |shape, at| {
            Matrix::new(shape, layout, |i, j| {
                if (i, j) == at {
                    bf16::INFINITY
                } else {
                    bf16::ONE
                }
            })
        };
        let (x, w) = (
            with_infinity((40, 300), (5, 299)),
            with_infinity((300, 50), (290, 33)),
        );

        for (index, value) in product(amx, x.view(), Weight::Dense(w.view()), 50)
            .into_iter()
            .enumerate()
        {
            let is_reached = index / 50 == 5 || index % 50 == 33;
            assert_eq!(value, if is_reached { f32::INFINITY } else { 300.0 });
        }
        let shorter = product(
            amx,
            x.view().columns(0, 33),
            Weight::Dense(w.view().row_range(0..33)),
            50,
        );
        assert_eq!(shorter, [33.0; 40 * 50]);
    }
}

#[test]
fn a_result_does_not_depend_on_the_other_rows_and_columns() {
    let Some(amx) = Amx::get() else { return };
    let rng = &mut StdRng::seed_from_u64(1);
    let (x, w) = (random((MC + 50, 700), rng), random((700, 600), rng));

    let all = product(amx, x.view(), Weight::Dense(w.view()), 600);
    let part = product(
        amx,
        x.view().row_range(MC..MC + 1),
        Weight::Dense(w.view().columns(7, 99)),
        99,
    );
    assert_eq!(part, all[MC * 600 + 7..][..99]);
}
