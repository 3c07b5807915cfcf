//! The launchers of `_gated`, `_rope` and `_softmax_gradient`, against their formulas in float64.

use super::{Among, Executor, Float, Tensor, close};
use crate::cuda::{gated, rope, softmax_gradient};
use crate::ops::head::softmax_gradient::STATISTICS;
use crate::ops::layers::rope::result_strides;
use crate::tensor::{DType, Device, TensorRef};
use half::{bf16, f16};

#[test]
fn decoder_kernels_match_their_formulas() {
    for seed in [0, 3] {
        decoder_on(&Executor {
            seed,
            ..Executor::default()
        });
    }
}

pub(super) fn decoder_on(machine: &Executor) {
    fn with_dtype<E: Float>(machine: &Executor) {
        gated_on::<E>(machine);
        rope_on::<E>(machine);
        softmax_on::<E>(machine);
        unusual_rows_on::<E>(machine);
    }
    with_dtype::<f32>(machine);
    with_dtype::<bf16>(machine);
    with_dtype::<f16>(machine);
}

fn round<E: Float>(value: f64) -> f64 {
    E::narrow(value).wide()
}

fn gated_on<E: Float>(machine: &Executor) {
    let silu = |x: f64| x / (1.0 + (-x).exp());
    let gelu = |x: f64| {
        let inner = std::f64::consts::FRAC_2_PI.sqrt() * (x + 0.044_715 * x.powi(3));
        x * (1.0 + inner.tanh()) / 2.0
    };
    let cases = [([0, 8], 1.0), ([3, 7], 200.0), ([5, 823], 6.0)];
    for (kind, act) in [(0, silu as fn(f64) -> f64), (1, gelu)] {
        for (sizes, scale) in cases {
            let gate = Tensor::<E>::noise(&sizes, 1, scale);
            let [up, grad] = [2, 3].map(|seed| Tensor::<E>::noise(&sizes, seed, 1.0));
            let [mut out, mut d_gate, mut d_up] = [(); 3].map(|()| gate.unwritten_like());

            gated::forward(machine, &[gate.view(), up.view()], kind, &out.view_mut()).unwrap();
            let inputs = [gate.view(), up.view(), grad.view()];
            let outputs = [d_gate.view_mut(), d_up.view_mut()];
            gated::backward(machine, &inputs, kind, &outputs).unwrap();

            let exact = |formula: &dyn Fn([f64; 3]) -> f64| {
                let at = |i: usize| [&gate, &up, &grad].map(|tensor| tensor.data[i].wide());
                Tensor::<f64>::filled(&sizes, |i| formula(at(i)))
            };
            let slope = |x| (act(x + 1e-5) - act(x - 1e-5)) / 2e-5;
            close("out", &out, &exact(&|[x, up, _]| round::<E>(act(x)) * up));
            close("d_gate", &d_gate, &exact(&|[x, up, g]| g * up * slope(x)));
            close("d_up", &d_up, &exact(&|[x, _, g]| g * round::<E>(act(x))));
        }
    }
}

/// The results are exact, because the formula says where it rounds.
fn rope_on<E: Float>(machine: &Executor) {
    let cases = [
        ([2, 20, 3, 64], 2),
        ([2, 3, 2, 37], 1),
        ([1, 1, 2, 1], 1),
        ([2, 0, 2, 8], 2),
    ];
    for ([batch, heads, length, width], angle_rows) in cases {
        let x = Tensor::<E>::noise(&[batch, heads, length, width], 1, 2.0);
        let [cos, sin] =
            [2, 3].map(|seed| Tensor::<E>::noise(&[angle_rows, length, width], seed, 1.0));
        let product = |a: E, b: E| round::<E>(round::<f32>(a.wide() * b.wide()));

        for inverse in [false, true] {
            let mut out = x.unwritten_like();
            out.strides = result_strides(&x.sizes).to_vec();
            let inputs = [x.view(), cos.view(), sin.view()];
            rope::run(machine, &inputs, inverse, &out.view_mut()).unwrap();

            for (index, x) in x.data.chunks(width).enumerate() {
                let (row, head) = (index / length / heads, index / length % heads);
                let position = index % length;
                let angles = (row % angle_rows * length + position) * width;
                let found = &out.data[((row * length + position) * heads + head) * width..];
                for i in 0..width {
                    let j = (i + width / 2) % width;
                    let (to, from) = if inverse { (j, i) } else { (i, j) };
                    let sign = if j >= width / 2 { -1.0 } else { 1.0 };
                    let straight = product(x[to], cos.data[angles + to]);
                    let crossed = sign * product(x[from], sin.data[angles + i]);
                    let exact = round::<E>(round::<f32>(straight + crossed));
                    assert_eq!(found[to].wide(), exact, "{width} {inverse} {index} {to}");
                }
            }
        }
    }
}

const SCALE: f64 = 1024.0;

fn softmax<E: Float>(
    machine: &Executor,
    logits: &TensorRef<'_>,
    targets: &[i64],
) -> (Tensor<E>, Tensor<f32>) {
    let mut gradient = Tensor::<E>::filled(&[targets.len(), logits.last()], |_| 7.0);
    let mut statistics = Tensor::<f32>::filled(&[targets.len(), STATISTICS], |_| 7.0);
    let (data, count) = (targets.as_ptr().cast(), [targets.len() as i64]);
    // SAFETY: a slice of this length, which is only read.
    let targets = unsafe { TensorRef::new(data, &count, &[1], DType::I64, Device::Cpu) };
    let outputs = [gradient.view_mut(), statistics.view_mut()];
    softmax_gradient::run(machine, logits, &targets, SCALE, &outputs).unwrap();
    (gradient, statistics)
}

/// Compares each row with the formulas, relative to its own size.
fn check_softmax<E: Float>(
    logits: &Tensor<E>,
    targets: &[i64],
    (gradient, statistics): &(Tensor<E>, Tensor<f32>),
) {
    let classes = logits.sizes[1] as usize;
    for (row, values) in logits.exact().data.chunks(classes).enumerate() {
        let target = targets[row] as usize;
        let max = values.iter().copied().fold(f64::MIN, f64::max);
        let sum: f64 = values.iter().map(|value| (value - max).exp()).sum();
        let p = |i: usize| (values[i] - max).exp() / sum;

        let exact = Tensor::filled(&[classes], |i| SCALE * (p(i) - f64::from(i == target)));
        let found = Tensor::<E>::filled(&[classes], |i| gradient.data[row * classes + i].wide());
        close(&format!("row {row} of {classes}"), &found, &exact);

        let possible = || (0..classes).map(p).filter(|&p| p > 0.0);
        let exact = [
            -p(target).ln(),
            -possible().map(|p| p * p.ln()).sum::<f64>(),
            possible().map(|p| p * p).sum::<f64>().ln(),
            values.iter().sum::<f64>() / classes as f64,
            f64::from(values.iter().position(|&value| value == max) == Some(target)),
        ];
        for (column, exact) in exact.into_iter().enumerate() {
            let found = statistics.data[row * STATISTICS + column].wide();
            let floor = if column == 0 { 0.0 } else { 1.0 }; // a small loss keeps its digits
            assert!(
                found == exact || (found - exact).abs() <= 1e-5 * exact.abs().max(floor),
                "statistic {column} of row {row} of {classes}: {found} is not {exact}"
            );
        }
    }
}

fn softmax_on<E: Float>(machine: &Executor) {
    for (classes, targets) in [(1, [0, 0]), (37, [36, 8]), (4504, [0, 4499])] {
        let logits = Tensor::<E>::noise(&[2, classes], 1, 9.0);
        let unaligned = Among::others(&logits);
        for view in [logits.view(), unaligned.view()] {
            check_softmax(&logits, &targets, &softmax::<E>(machine, &view, &targets));
        }
    }
}

fn unusual_rows_on<E: Float>(machine: &Executor) {
    const CLASSES: usize = 24;
    let rows = |rows: &[fn(usize) -> f64]| {
        Tensor::<E>::filled(&[rows.len(), CLASSES], |i| rows[i / CLASSES](i % CLASSES))
    };
    let confident = |i| if i == 9 { 16.0 } else { 0.0 };
    let masked = |i| if i < 16 { f64::NEG_INFINITY } else { -3000.0 };
    let logits = rows(&[confident, confident, masked, masked, |i| 2000.0 * i as f64]);
    let targets = [9, 8, 16, 17, 23];
    let found = softmax::<E>(machine, &logits.view(), &targets);
    check_softmax(&logits, &targets, &found);

    let logits = rows(&[
        |i| if i == 3 { f64::NAN } else { 0.0 },
        |i| if i == 3 { f64::INFINITY } else { 0.0 },
        |_| f64::NEG_INFINITY,
        |_| 0.0,
        |_| 0.0,
    ]);
    let targets = [0, 0, 0, -100, CLASSES as i64];
    let (gradient, statistics) = softmax::<E>(machine, &logits.view(), &targets);
    assert!(gradient.data.iter().all(|value| value.wide().is_nan()));
    assert!(
        statistics
            .data
            .chunks(STATISTICS)
            .all(|row| row[0].is_nan())
    );
}

#[test]
fn decoder_launchers_name_a_wrong_argument() {
    let machine = Executor::default();
    let [x, mut out] = [(); 2].map(|()| Tensor::<f32>::unwritten(&[1, 2, 3, 8]));
    let (narrow, half) = (
        Tensor::<f32>::unwritten(&[1, 3, 4]),
        Tensor::<f16>::unwritten(&[1, 2, 3, 8]),
    );
    let angles = [x.view(), narrow.view(), narrow.view()];
    let errors = [
        gated::forward(&machine, &[x.view(), half.view()], 0, &out.view_mut()),
        gated::forward(&machine, &[x.view(), x.view()], 2, &out.view_mut()),
        rope::run(&machine, &angles, false, &out.view_mut()),
    ];
    let words = ["up is float16", "kind is 2", "cos is [1, 3, 4]"];
    for (error, words) in errors.into_iter().zip(words) {
        let text = error.unwrap_err().to_string();
        assert!(text.contains(words), "{text}");
    }
}
