use super::*;
use crate::cpu::num::Stored;
use crate::philox::Dropout;
use crate::tensor::DType;
use crate::tensor::MatMut;
use half::{bf16, f16};

fn value(i: usize) -> f64 {
    (((i * 7919 + 13) % 251) as f64 - 125.0) / 64.0
}

fn matrix<E: Stored>(rows: usize, cols: usize) -> Vec<E> {
    (0..rows * cols).map(|i| E::narrow(value(i))).collect()
}

fn view<E: Stored>(data: &[E], rows: usize, cols: usize) -> Mat {
    // SAFETY: test vectors outlive the views made of them.
    unsafe { Mat::from_raw(data.as_ptr(), rows, cols, cols as isize, 1) }
}

fn view_mut<E: Stored>(data: &mut [E], rows: usize, cols: usize) -> MatMut {
    // SAFETY: as above, and the test does not touch `data` while the view is used.
    unsafe { MatMut::from_raw(data.as_mut_ptr(), rows, cols, cols as isize, 1) }
}

fn check<E: Stored, T: Real>(m: usize, n: usize, k: usize, tolerance: f64) {
    let (a, b) = (matrix::<E>(m, k), matrix::<E>(k, n));
    for transposed in [false, true] {
        let bt: Vec<E> = (0..n * k).map(|i| b[(i % k) * n + i / k]).collect();
        let right = if transposed {
            Parts::one(view(&bt, n, k).t(), 0.5)
        } else {
            Parts::one(view(&b, k, n), 0.5)
        };
        let mut c: Vec<E> = vec![E::narrow(1.0f64); m * n];
        let out = Out::one(view_mut(&mut c, m, n), true);
        gemm::<T>("test", &Plain::new(view(&a, m, k)), &right, &out).unwrap();
        for i in 0..m {
            for j in 0..n {
                let sum: f64 = (0..k)
                    .map(|l| a[i * k + l].widen::<f64>() * b[l * n + j].widen::<f64>())
                    .sum();
                let expected = 1.0 + 0.5 * sum;
                let got = c[i * n + j].widen::<f64>();
                let scale = 1.0 + k as f64;
                assert!(
                    (got - expected).abs() <= tolerance * scale,
                    "{m}x{n}x{k} [{i},{j}]: {got} {expected}"
                );
            }
        }
    }
}

#[test]
fn all_dtypes_and_edge_sizes() {
    for (m, n, k) in [
        (1, 1, 1),
        (0, 5, 3),
        (5, 0, 3),
        (4, 5, 0),
        (7, 33, 300),
        (129, 127, 65),
        (40, 5, 70),
        (200, 17, 513),
        (3, 200, 700),
    ] {
        check::<f32, f32>(m, n, k, 1e-6);
        check::<f64, f64>(m, n, k, 1e-14);
        check::<bf16, f32>(m, n, k, 1e-2);
        check::<f16, f32>(m, n, k, 2e-3);
    }
}

#[test]
fn parts_stack_along_either_axis_with_their_factors() {
    let (m, k) = (9, 70);
    let (a, b1, b2) = (
        matrix::<f32>(m, k),
        matrix::<f32>(k, 3),
        matrix::<f32>(k, 20),
    );
    let mut c = vec![0.0f32; m * 23];
    let parts = Parts::stacked(
        Axis::Columns,
        [(view(&b1, k, 3), 2.0), (view(&b2, k, 20), -1.0)],
    );
    gemm::<f32>(
        "test",
        &Plain::new(view(&a, m, k)),
        &parts,
        &Out::one(view_mut(&mut c, m, 23), false),
    )
    .unwrap();
    let (l1, l2) = (matrix::<f32>(3, 11), matrix::<f32>(20, 11));
    let mut d = vec![0.0f32; m * 11];
    let rows = Parts::stacked(
        Axis::Rows,
        [(view(&l1, 3, 11), 1.0), (view(&l2, 20, 11), 3.0)],
    );
    gemm::<f32>(
        "test",
        &Plain::new(view(&c, m, 23)),
        &rows,
        &Out::one(view_mut(&mut d, m, 11), false),
    )
    .unwrap();
    for i in 0..m {
        let h: Vec<f64> = (0..23)
            .map(|r| {
                (0..k)
                    .map(|l| {
                        f64::from(a[i * k + l])
                            * if r < 3 {
                                2.0 * f64::from(b1[l * 3 + r])
                            } else {
                                -f64::from(b2[l * 20 + r - 3])
                            }
                    })
                    .sum()
            })
            .collect();
        for j in 0..11 {
            let expected: f64 = (0..23)
                .map(|r| {
                    h[r] * if r < 3 {
                        f64::from(l1[r * 11 + j])
                    } else {
                        3.0 * f64::from(l2[(r - 3) * 11 + j])
                    }
                })
                .sum();
            assert!(
                (f64::from(d[i * 11 + j]) - expected).abs() < 1e-2,
                "{} {expected}",
                d[i * 11 + j]
            );
        }
    }
}

#[test]
fn results_scatter_to_transposed_matrices() {
    let (k, n) = (40, 70);
    let (l, r) = (matrix::<f32>(k, 5), matrix::<f32>(k, n));
    let (mut first, mut second) = (vec![bf16::ZERO; n * 2], vec![bf16::ZERO; n * 3]);
    let out = Out::stacked([
        (view_mut(&mut first, n, 2).t(), 1.0),
        (view_mut(&mut second, n, 3).t(), 2.0),
    ]);
    gemm::<f32>(
        "test",
        &Plain::new(view(&l, k, 5).t()),
        &Parts::one(view(&r, k, n), 1.0),
        &out,
    )
    .unwrap();
    for j in 0..n {
        for i in 0..5 {
            let sum: f64 = (0..k)
                .map(|t| f64::from(l[t * 5 + i]) * f64::from(r[t * n + j]))
                .sum();
            let (got, expected) = if i < 2 {
                (first[j * 2 + i], sum)
            } else {
                (second[j * 3 + i - 2], 2.0 * sum)
            };
            assert!((got.to_f64() - expected).abs() < 5e-3 * expected.abs() + 1e-3);
        }
    }
}

#[test]
fn masks_agree_wherever_they_are_applied() {
    let (m, k, n) = (37, 90, 10);
    let dropout = Dropout::new(0.4, [7, 3], 2);
    let x = matrix::<f32>(m, k);
    let mut masked = x.clone();
    for row in 0..m {
        mask_line(
            dropout.as_ref().unwrap(),
            row,
            0,
            &mut masked[row * k..(row + 1) * k],
        );
    }
    assert!(masked.iter().filter(|v| **v == 0.0).count() > m * k / 4);
    let w = matrix::<f32>(k, n);
    let run = |left: Plain, right: Parts, out_rows: usize, out_cols: usize| {
        let mut c = vec![0.0f32; out_rows * out_cols];
        gemm::<f32>(
            "test",
            &left,
            &right,
            &Out::one(view_mut(&mut c, out_rows, out_cols), false),
        )
        .unwrap();
        c
    };
    let a = run(
        Plain::with_dropout(view(&x, m, k), dropout),
        Parts::one(view(&w, k, n), 1.0),
        m,
        n,
    );
    let b = run(
        Plain::new(view(&masked, m, k)),
        Parts::one(view(&w, k, n), 1.0),
        m,
        n,
    );
    assert_eq!(a, b);
    let h = matrix::<f32>(m, 6);
    let a = run(
        Plain::new(view(&h, m, 6).t()),
        Parts::one(view(&x, m, k), 1.0).with_dropout(dropout),
        6,
        k,
    );
    let b = run(
        Plain::new(view(&h, m, 6).t()),
        Parts::one(view(&masked, m, k), 1.0),
        6,
        k,
    );
    assert_eq!(a, b);
    let ones = vec![1.0f32; m];
    let mut c = x.clone();
    let row = vec![1.0f32; k];
    let out = Out::one(view_mut(&mut c, m, k), true).with_dropout(dropout);
    gemm::<f32>(
        "test",
        &Plain::new(view(&ones, m, 1)),
        &Parts::one(view(&row, 1, k), 1.0),
        &out,
    )
    .unwrap();
    for (i, (value, start)) in c.iter().zip(&x).enumerate() {
        let factor = if masked[i] == 0.0 && x[i] != 0.0 {
            0.0
        } else {
            dropout.unwrap().scale as f32
        };
        if x[i] != 0.0 {
            assert_eq!(*value, start + factor);
        }
    }
}

#[test]
fn bitwise_equal_across_thread_counts() {
    // `tall` splits by rows and `wide` by columns; a few rows alone must give the same bits.
    let (m, n, k) = (100, 40, 600);
    let (a, b) = (matrix::<f32>(m, k), matrix::<f32>(k, n));
    let mut c = vec![0.0f32; m * n];
    gemm::<f32>(
        "test",
        &Plain::new(view(&a, m, k)),
        &Parts::one(view(&b, k, n), 1.0),
        &Out::one(view_mut(&mut c, m, n), false),
    )
    .unwrap();
    for row in [0, 50, 94] {
        let mut some = vec![0.0f32; 6 * n];
        gemm::<f32>(
            "test",
            &Plain::new(view(&a[row * k..], 6, k)),
            &Parts::one(view(&b, k, n), 1.0),
            &Out::one(view_mut(&mut some, 6, n), false),
        )
        .unwrap();
        assert_eq!(some, c[row * n..(row + 6) * n]);
    }
    assert_eq!(view(&a, m, k).dtype, DType::F32);
}
