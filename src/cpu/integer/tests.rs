//! Seeded property tests against float64, for every kernel that this CPU can run.

use super::*;
use crate::cpu::gguf;
use crate::cpu::num::Stored;
use crate::cpu::quantized::{Codes, NibbleTable, Quantized, Scales};
use crate::cpu::weight::{Balance, LowRank};
use crate::tensor::Mat;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

type Matrix = crate::cpu::test_matrix::Matrix<f32>;

/// Values of one of several kinds: ordinary, constant, one outlier, sparse, tiny, subnormal, huge.
fn values(kind: u32, rng: &mut StdRng) -> f32 {
    let value: f32 = rng.random_range(-1.0..1.0);
    match kind {
        0 => value,
        1 => -1.0,
        2 => value * if rng.random_ratio(1, 100) { 1e6 } else { 1.0 },
        3 => value * f32::from(rng.random_ratio(1, 100)),
        4 => value * 1e-25,
        5 => value * 1e-41,
        _ => value * 1e17,
    }
}

/// Element (i, j) of `x w`, and a bound on its error that holds for any data.
fn exact(kernel: Kernel, x: &Matrix, w: &Matrix, i: usize, j: usize) -> (f64, f64) {
    let (mut sum, mut bound) = (0.0, 1e-43);
    for block in chunks(0..x.shape.1, kernel.depth()) {
        let pairs = || block.clone().map(|k| (x.get(i, k), w.get(k, j)));
        let total = |of: fn(f64, f64) -> f64| pairs().map(|(a, b)| of(a, b)).sum::<f64>();
        let norms = [total(|a, _| a * a), total(|_, b| b * b)].map(f64::sqrt);
        let depth = kernel.depth() as f64;
        // Half an integer step, which has a lower limit, and the sum of the magnitudes that it multiplies.
        let ([of_x, of_w], magnitudes) = match kernel.format() {
            Format::Int16 => (
                norms.map(|norm| norm / 65000.0 + 3e-45),
                [total(|a, _| a.abs()), total(|_, b| b.abs())],
            ),
            Format::Int8 => (
                norms.map(|norm| norm / 179.0 + 6e-39),
                norms.map(|norm| norm * depth.sqrt()),
            ),
        };
        sum += total(|a, b| a * b);
        bound += of_x * magnitudes[1] + of_w * magnitudes[0] + depth * of_x * of_w;
        bound += 1e-6 * total(|a, b| (a * b).abs());
    }
    (sum, bound)
}

/// The depth above which there are several passes.
fn pass_depth(kernel: Kernel) -> usize {
    KC * kernel.values_per_word()
}

fn multiply(kernel: Kernel, x: &Matrix, w: &Matrix, out: &mut Matrix) -> Vec<Region> {
    gemm(
        kernel,
        &Matmul::new("test", x.view(), Weight::Dense(w.view()), out.view_mut()),
    )
    .unwrap()
}

#[test]
fn error_is_bounded_for_any_shape_layout_and_data() {
    for &kernel in Kernel::all() {
        for seed in 0..100 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let (m, k, n) = match seed % 25 {
                0 => (MC + 7, 9, 3),
                1 => (19, 2 * pass_depth(kernel) + 5, NC + 2),
                _ => (
                    rng.random_range(1..40),
                    rng.random_range(1..300),
                    rng.random_range(1..140),
                ),
            };
            let [of_x, of_w] = [0; 2].map(|_| rng.random_range(0..7));
            let layouts = [0; 3].map(|_| rng.random_range(0..3));
            let x = Matrix::new((m, k), layouts[0], |_, _| values(of_x, rng));
            let w = Matrix::new((k, n), layouts[1], |_, _| values(of_w, rng));
            let mut out = Matrix::new((m, n), layouts[2], |_, _| f32::NAN);
            assert_eq!(multiply(kernel, &x, &w, &mut out), []);
            for (i, j) in (0..m).flat_map(|i| (0..n).map(move |j| (i, j))) {
                let ((sum, bound), got) = (exact(kernel, &x, &w, i, j), out.get(i, j));
                assert!(
                    (got - sum).abs() <= bound,
                    "{kernel}, seed {seed} at ({i}, {j}): {got} instead of {sum}"
                );
            }
        }
    }
}

#[test]
fn every_kernel_passes_its_self_test() {
    assert_eq!(Kernel::all(), Kernel::candidates().collect::<Vec<_>>());
}

#[test]
fn kernels_with_the_same_blocks_give_the_same_bits() {
    let blocks = |kernel: Kernel| (kernel.format(), kernel.depth());
    for seed in 0..21 {
        let (rng, kind) = (&mut StdRng::seed_from_u64(seed), seed as u32 % 7);
        let (m, n) = (rng.random_range(1..40), rng.random_range(1..140));
        let k = rng.random_range(1..300) + if seed == 0 { 4 * KC } else { 0 };
        let x = Matrix::new((m, k), 0, |_, _| values(kind, rng));
        let w = Matrix::new((k, n), seed as u32 % 3, |_, _| values(0, rng));
        let bits = |kernel| {
            let mut out = Matrix::new((m, n), 0, |_, _| f32::NAN);
            assert_eq!(multiply(kernel, &x, &w, &mut out), []);
            out.data.into_iter().map(f32::to_bits).collect::<Vec<_>>()
        };
        let results: Vec<_> = Kernel::all()
            .iter()
            .map(|&each| (each, bits(each)))
            .collect();
        for (kernel, found) in &results {
            let (first, expected) = results
                .iter()
                .find(|(other, _)| blocks(*other) == blocks(*kernel))
                .unwrap();
            assert!(found == expected, "{kernel} and {first}, seed {seed}");
        }
    }
}

/// Whole pieces of contiguous float32 and bfloat16 rows are transposed in place, and everything else is copied first.
#[test]
fn the_dtype_and_layout_of_the_operands_change_no_bit() {
    fn stored<E: Stored>(matrix: &Matrix) -> (Vec<E>, Mat) {
        let data: Vec<E> = matrix.data.iter().map(|&value| E::narrow(value)).collect();
        let ((rows, cols), (rs, cs)) = (matrix.shape, matrix.strides);
        // SAFETY: `data` has every element, and lives as long as the view is used.
        let view = unsafe { Mat::from_raw(data.as_ptr(), rows, cols, rs as isize, cs as isize) };
        (data, view)
    }
    fn bits<E: Stored>(kernel: Kernel, layout: u32) -> Vec<u32> {
        let (m, k, n) = (2 * LINES + 3, 193, NC + LINES + 1);
        // Every 16-bit dtype holds these values exactly.
        let value = |i: usize, j: usize| ((i * 31 + j * j * 7) % 255) as f32 / 64.0 - 2.0;
        let (_x_data, x) = stored::<E>(&Matrix::new((m, k), layout, value));
        let (_w_data, w) = stored::<E>(&Matrix::new((k, n), layout, value));
        let mut out = Matrix::new((m, n), 0, |_, _| f32::NAN);
        let matmul = Matmul::new("test", x, Weight::Dense(w), out.view_mut());
        assert_eq!(gemm(kernel, &matmul).unwrap(), []);
        out.data.into_iter().map(f32::to_bits).collect()
    }
    for &kernel in Kernel::all() {
        let expected = bits::<f32>(kernel, 2);
        for layout in 0..3 {
            for found in [bits::<f32>, bits::<half::bf16>, bits::<half::f16>] {
                assert!(
                    found(kernel, layout) == expected,
                    "{kernel}, layout {layout}"
                );
            }
        }
    }
}

#[test]
fn int8_is_off_by_about_one_percent_even_with_outliers() {
    for &kernel in Kernel::all() {
        for (kind, k) in [
            (0, 64),
            (0, 333),
            (0, pass_depth(kernel) + 70),
            (2, 2048),
            (4, 200),
            (6, 200),
        ] {
            let (rng, m, n) = (&mut StdRng::seed_from_u64(0), 21, 70);
            let x = Matrix::new((m, k), 0, |_, _| values(kind, rng));
            let w = Matrix::new((k, n), 0, |_, _| values(0, rng));
            let mut out = Matrix::new((m, n), 0, |_, _| f32::NAN);
            multiply(kernel, &x, &w, &mut out);
            let (mut error, mut total) = (0.0, 0.0);
            for (i, j) in (0..m).flat_map(|i| (0..n).map(move |j| (i, j))) {
                let sum = exact(kernel, &x, &w, i, j).0;
                error += (out.get(i, j) - sum).powi(2);
                total += sum * sum;
            }
            let limit = if kernel.is_narrow() { 0.016 } else { 0.011 };
            let error = (error / total).sqrt();
            assert!(error < limit, "{kernel}, kind {kind}, depth {k}: {error}");
        }
    }
}

#[test]
fn parallel_blocks_do_not_overflow() {
    // A block times itself attains the Cauchy-Schwarz bound. Row i has i + 1 equal values, either as it is stored or after the
    // rotation, in the latter case also with alternating signs.
    let step = |i: usize, k: usize| if k <= i { -3.3f32 } else { 0.0 };
    let rotated = |i: usize, k: usize, sign: f32| -> f32 {
        let term = |j: usize| {
            step(i, j) * sign.powi(j as i32) * (-1f32).powi((j & k & 63).count_ones() as i32)
        };
        (k / 64 * 64..k / 64 * 64 + 64).map(term).sum()
    };
    let patterns: [&dyn Fn(usize, usize) -> f32; 3] =
        [&step, &|i, k| rotated(i, k, 1.0), &|i, k| {
            rotated(i, k, -1.0)
        }];
    for (&kernel, value) in Kernel::all()
        .iter()
        .flat_map(|kernel| patterns.map(|value| (kernel, value)))
    {
        let depth = kernel.depth();
        let tolerance = if kernel.format() == Format::Int8 {
            0.04
        } else {
            2e-4
        };
        for factor in [1f32, -1.0, 1e-20, 1e20] {
            let x = Matrix::new((depth, depth), 0, |i, k| value(i, k) * factor.abs());
            let w = Matrix::new((depth, depth), 0, |k, j| value(j, k) / factor);
            let mut out = Matrix::new((depth, depth), 0, |_, _| 0.0);
            multiply(kernel, &x, &w, &mut out);
            for i in 0..depth {
                let ratio = out.get(i, i) / exact(kernel, &x, &w, i, i).0;
                assert!(
                    (ratio - 1.0).abs() < tolerance,
                    "{kernel}, factor {factor}, row {i}: {ratio}"
                );
            }
        }
    }
}

#[test]
fn zero_rows_and_columns_give_exact_zeros() {
    for &kernel in Kernel::all() {
        let rng = &mut StdRng::seed_from_u64(0);
        let x = Matrix::new(
            (20, 200),
            0,
            |i, _| if i == 7 { 0.0 } else { values(0, rng) },
        );
        let w = Matrix::new(
            (200, 20),
            0,
            |_, j| if j == 7 { 0.0 } else { values(0, rng) },
        );
        let mut out = Matrix::new((20, 20), 0, |_, _| f32::NAN);
        multiply(kernel, &x, &w, &mut out);
        assert!(
            (0..20).all(|i| out.get(i, 7) == 0.0 && out.get(7, i) == 0.0),
            "{kernel}"
        );
    }
}

#[test]
fn bias_low_rank_term_and_accumulation() {
    for &kernel in Kernel::all() {
        let (rng, m, k, n) = (
            &mut StdRng::seed_from_u64(0),
            21,
            pass_depth(kernel) + 1,
            NC + 19,
        );
        let mut random = |shape, layout| Matrix::new(shape, layout, |_, _| values(0, rng));
        let [x, w, bias, h] = [(m, k), (k, n), (1, n), (m, 8)].map(|shape| random(shape, 0));
        let (first, second) = (random((3, n), 0), random((5, n), 1));
        let factors = [(first.view(), 2.0), (second.view(), -1.0)];
        for accumulate in [false, true] {
            let mut out = Matrix::new((m, n), 0, |_, _| 7.0);
            let matmul = Matmul {
                bias: (!accumulate).then(|| bias.view()),
                low_rank: Some(LowRank {
                    left: h.view(),
                    factors: &factors,
                }),
                accumulate,
                ..Matmul::new("test", x.view(), Weight::Dense(w.view()), out.view_mut())
            };
            assert_eq!(gemm(kernel, &matmul).unwrap(), []);
            for (i, j) in (0..m).flat_map(|i| (0..n).map(move |j| (i, j))) {
                let right = |r| {
                    if r < 3 {
                        2.0 * first.get(r, j)
                    } else {
                        -second.get(r - 3, j)
                    }
                };
                let rest = (0..8).map(|r| h.get(i, r) * right(r)).sum::<f64>()
                    + if accumulate { 7.0 } else { bias.get(0, j) };
                let (sum, bound) = exact(kernel, &x, &w, i, j);
                assert!((out.get(i, j) - sum - rest).abs() <= bound, "({i}, {j})");
            }
        }
    }
}

#[test]
fn outputs_of_unquantizable_operands_are_left_untouched() {
    for &kernel in Kernel::all() {
        let (m, k, n) = (20, pass_depth(kernel) + 9, 2 * NC + 1);
        for bad in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY, f32::MAX] {
            for (in_x, depth) in [(true, 0), (true, k - 1), (false, 0), (false, k - 1)] {
                let value = |is_bad: bool| if is_bad { bad } else { 1.0 };
                let x = Matrix::new((m, k), 0, |i, j| value(in_x && (i, j) == (18, depth)));
                let w = Matrix::new((k, n), 1, |i, j| value(!in_x && (i, j) == (depth, NC + 3)));
                let mut out = Matrix::new((m, n), 0, |_, _| -1.0);
                let columns = if in_x { 0..n } else { NC..2 * NC };
                assert_eq!(
                    multiply(kernel, &x, &w, &mut out),
                    [Region {
                        rows: 0..m,
                        columns: columns.clone()
                    }]
                );
                assert!((0..n).all(|j| (out.get(m - 1, j) == -1.0) == columns.contains(&j)));
            }
        }
    }
}

#[test]
fn a_kept_weight_gives_the_same_bits_after_any_change() {
    let mut rng = StdRng::seed_from_u64(7);
    for (&kernel, layout) in Kernel::all()
        .iter()
        .flat_map(|kernel| [(kernel, 0), (kernel, 1)])
    {
        let (m, k, n) = (LINES + 1, pass_depth(kernel) + 9, NC + 3);
        let x = Matrix::new((m, k), 0, |_, _| values(0, &mut rng));
        let mut w = Matrix::new((k, n), layout, |_, _| values(0, &mut rng));
        let address = w.data.as_ptr().addr();
        kept::set_kept(address, true);

        // The first and the last element, one that cannot be quantized, and its repair.
        for (index, value) in [
            (0, 1.0),
            (0, 1.0),
            (k * n - 1, 9.0),
            (5, f32::NAN),
            (5, f32::NAN),
            (5, 0.0),
        ] {
            w.data[index] = value;
            let copy = Matrix::new((k, n), layout, |i, j| w.get(i, j) as f32);
            let [kept, packed] = [&w, &copy].map(|w| {
                let mut out = Matrix::new((m, n), 0, |_, _| 0.0);
                (
                    multiply(kernel, &x, w, &mut out),
                    out.data[..m * n].to_vec(),
                )
            });
            assert_eq!(kept, packed);
        }
        kept::set_kept(address, false);
    }
}

#[test]
fn a_quantized_weight_gives_the_bits_of_its_values() {
    let rng = &mut StdRng::seed_from_u64(0);
    let (rows, cols) = (2 * NC + 3, (2 * BAND + 1) * NC);
    let bytes: Vec<u8> = (0..rows * cols / 2).map(|_| rng.random()).collect();
    let scales: Vec<f32> = (0..rows * cols / 32).map(|_| rng.random()).collect();
    let table = NibbleTable::new(std::array::from_fn(|_| values(0, rng)));

    for block_size in [32, 64, 256] {
        let codes = Codes::Nibbles(&bytes, table);
        let quantized = Quantized {
            rows,
            cols,
            codes,
            scales: Scales::Plain(&scales),
            block_size,
        };
        let value = |at: usize| scales[at / block_size] * table.get(&bytes, at);
        let dense = Matrix::new((rows, cols), 1, |i, j| value(i * cols + j));
        assert_same_bits(&quantized, &dense, &format!("blocks of {block_size}"));
    }
}

#[test]
fn gguf_blocks_give_the_bits_of_their_values() {
    for format in gguf::Format::ALL {
        // Rows of small blocks may end within a piece.
        let rows = 2 * NC + 3;
        let cols = 480usize.next_multiple_of(format.values());
        let blocks = crate::cpu::test_matrix::random_blocks(format, rows * cols);
        let quantized = Quantized::of_blocks(rows, cols, &blocks, format);
        let mut decoded = vec![0.0; rows * cols];
        quantized.decode_fast(0, 0, &mut decoded);
        let dense = Matrix::new((rows, cols), 1, |i, j| decoded[i * cols + j]);
        assert_same_bits(&quantized, &dense, &format!("{format:?}"));
    }
}

/// Multiplies by both matrices, in both passes and on every kernel.
fn assert_same_bits(quantized: &Quantized<'_>, dense: &Matrix, format: &str) {
    let (rng, rows, cols) = (
        &mut StdRng::seed_from_u64(1),
        quantized.rows,
        quantized.cols,
    );
    let backward = [Weight::Quantized(quantized), Weight::Dense(dense.view())];
    for (weights, k, n) in [
        (backward, rows, cols),
        (backward.map(Weight::t), cols, rows),
    ] {
        let x = Matrix::new((5, k), 0, |_, _| values(0, rng));
        for &kernel in Kernel::all() {
            let [got, want] = weights.map(|weight| {
                let mut out = Matrix::new((5, n), 0, |_, _| f32::NAN);
                gemm(
                    kernel,
                    &Matmul::new("test", x.view(), weight, out.view_mut()),
                )
                .unwrap();
                out.data[..5 * n].to_vec()
            });
            assert!(got == want, "{kernel}, {format}, depth {k}");
        }
    }
}

#[test]
fn a_band_leaves_out_only_the_group_that_cannot_be_quantized() {
    let (k, n) = (70, 16 * BAND * NC);
    let x = Matrix::new((3, k), 0, |_, _| 1.0);
    let w = Matrix::new(
        (k, n),
        0,
        |i, j| if (i, j) == (5, NC) { f32::NAN } else { 1.0 },
    );
    for &kernel in Kernel::all() {
        let mut out = Matrix::new((3, n), 0, |_, _| 0.0);
        let columns = NC..2 * NC;
        assert_eq!(
            multiply(kernel, &x, &w, &mut out),
            [Region {
                rows: 0..3,
                columns
            }]
        );
        assert!((0..n).all(|j| (out.get(2, j) - if j / NC == 1 { 0.0 } else { 70.0 }).abs() < 1.0));
    }
}

#[test]
fn tiles_whose_products_cancel_are_left_untouched() {
    for &kernel in Kernel::all() {
        let large = if kernel.format() == Format::Int8 {
            100.0
        } else {
            1e4
        };
        for (m, k) in [
            (4 * LINES + 3, 200),
            (MC + 40, 128),
            (40, pass_depth(kernel) + 70),
        ] {
            let (rng, n) = (&mut StdRng::seed_from_u64(0), 4 * NC + 9);
            let (rows, columns) = (LINES..m, NC..3 * NC);
            // The weight ignores the large values of x in these columns. Some rows of x are zero, as for padding.
            let x = Matrix::new((m, k), 0, |i, k| match i {
                ..LINES => 0.0,
                _ => values(0, rng) * if k % 64 == 0 { large } else { 1.0 },
            });
            let w = Matrix::new((k, n), 0, |k, j| {
                match k % 64 == 0 && columns.contains(&j) {
                    true => 0.0,
                    false => values(0, rng),
                }
            });
            let mut out = Matrix::new((m, n), 0, |_, _| f32::NAN);
            let matmul = Matmul::new("test", x.view(), Weight::Dense(w.view()), out.view_mut());
            let regions = bounded_gemm(kernel, &matmul).unwrap();

            assert_eq!(regions.len(), m.div_ceil(MC), "{kernel}: {regions:?}");
            for (i, j) in (0..m).flat_map(|i| (0..n).map(move |j| (i, j))) {
                let cancels = rows.contains(&i) && columns.contains(&j);
                let has = |region: &Region| region.rows.contains(&i) && region.columns.contains(&j);
                assert_eq!(regions.iter().any(has), cancels, "{kernel} at ({i}, {j})");
                assert_eq!(out.get(i, j).is_nan(), cancels, "{kernel} at ({i}, {j})");
            }
        }
    }
}

#[test]
fn the_estimate_is_close_to_the_error() {
    for &kernel in Kernel::all() {
        let (rng, (m, k, n)) = (&mut StdRng::seed_from_u64(0), (LINES, 512, NC));
        let x = Matrix::new((m, k), 0, |_, _| values(0, rng));
        let w = Matrix::new((k, n), 0, |_, _| values(0, rng));
        let mut out = Matrix::new((m, n), 0, |_, _| f32::NAN);
        assert_eq!(multiply(kernel, &x, &w, &mut out), []);

        let (mut errors, mut squares) = (0.0, 0.0);
        for (i, j) in (0..m).flat_map(|i| (0..n).map(move |j| (i, j))) {
            let want = exact(kernel, &x, &w, i, j).0;
            errors += (out.get(i, j) - want).powi(2);
            squares += want.powi(2);
        }
        let error = (errors / squares).sqrt();
        let matmul = Matmul::new("test", x.view(), Weight::Dense(w.view()), out.view_mut());
        let rejects = |bound: f64| !gemm_within(kernel, &matmul, bound).unwrap().is_empty();
        assert!(rejects(0.8 * error) && !rejects(1.25 * error), "{kernel}");
    }
}

#[test]
fn a_balance_removes_outliers_and_keeps_rows_exact() {
    let size = |k: usize| if k % 29 == 3 { 300.0 } else { 1.0 };
    for &kernel in Kernel::all()
        .iter()
        .filter(|each| each.format() == Format::Int8)
    {
        let shapes = [
            (MC + 40, 70, 40),
            (20, pass_depth(kernel) + 70, 70),
            (35, 130, 9 * NC + 5),
        ];
        for ((m, k, n), layout) in shapes
            .into_iter()
            .flat_map(|shape| [(shape, 0), (shape, 1)])
        {
            let rng = &mut StdRng::seed_from_u64(0);
            let x = Matrix::new((m, k), 0, |_, k| values(0, rng) * size(k));
            let w = Matrix::new((k, n), layout, |k, _| values(0, rng) / size(k));
            let mut out = Matrix::new((m, n), 0, |_, _| f32::NAN);
            let balance = Balance {
                column_scales: (0..k).map(size).collect(),
                exact_rows: vec![0, 15, 16, m - 1],
            };
            let matmul = Matmul {
                balance: Some(&balance),
                ..Matmul::new("test", x.view(), Weight::Dense(w.view()), out.view_mut())
            };
            assert_eq!(gemm(kernel, &matmul).unwrap(), []);

            for i in 0..m {
                let want = |j: usize| (0..k).map(|d| x.get(i, d) * w.get(d, j)).sum::<f64>();
                let squares: f64 = (0..n).map(|j| (out.get(i, j) - want(j)).powi(2)).sum();
                let error = (squares / (n * k) as f64).sqrt() * 3.0; // a product has the variance 1/9
                let expected = if balance.exact_rows.contains(&i) {
                    0.0..2e-6
                } else {
                    1e-3..0.03
                };
                assert!(
                    expected.contains(&error),
                    "{kernel}, row {i} of {m}, layout {layout}: {error}"
                );
            }
        }
    }
}
