//! The kernels of a decoder layer, and their shares of the CPU's peak: `cargo bench --bench decoder`.
//!
//! Attention and the scans are compared with the float32 FMA peak, counting useful work only. Attention in 16 bits is compared
//! with twice that, which is the peak of its vector instructions. The other kernels are compared with a copy that moves as many bytes.
//! The shapes are SmolLM2-135M's, and for recurrent layers those of Qwen3.5-0.8B and
//! Granite 4.0 H 350M. Each answer is first checked against the scalar code's.

use criterion::{Criterion, Throughput};
use half::bf16;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::hint::black_box;
use std::time::Instant;
use tsugi_kpool::cpu::attention::{Kernel, backward, forward};
use tsugi_kpool::cpu::num::Stored;
use tsugi_kpool::cpu::rows::RowsMut;
use tsugi_kpool::cpu::scan::{self, Gradients, Rule};
use tsugi_kpool::cpu::simd::Isa;
use tsugi_kpool::cpu::weight::{Matmul, Weight};
use tsugi_kpool::error::Result;
use tsugi_kpool::host::{parallel_for, threads};
use tsugi_kpool::ops::head::head_backward::{self, HeadBackward};
use tsugi_kpool::ops::head::head_loss::{self, HeadLoss};
use tsugi_kpool::ops::head::softmax_gradient::{STATISTICS, SoftmaxGradient};
use tsugi_kpool::ops::layers::attention::{self, Options};
use tsugi_kpool::ops::layers::causal_conv::{self, CausalConv};
use tsugi_kpool::ops::layers::gated::Gated;
use tsugi_kpool::ops::layers::rms_norm::RmsNorm;
use tsugi_kpool::ops::layers::rope::Rope;
use tsugi_kpool::ops::{self};
use tsugi_kpool::tensor::{Device, Element, TensorMut, TensorRef};

const OP: &str = "bench";
const TOKENS: usize = 1024;
const HEADS: usize = 9;
const KV_HEADS: usize = 3;
const HEAD_DIM: usize = 64;
const INTERMEDIATE: usize = 1536;
const VOCABULARY: usize = 49152;

/// A contiguous tensor.
#[derive(Clone)]
struct Tensor<E> {
    data: Vec<E>,
    sizes: Vec<i64>,
    strides: Vec<i64>,
}

impl<E: Element> Tensor<E> {
    fn new(sizes: &[usize], value: impl FnMut(usize) -> E) -> Self {
        let stride = |dimension: usize| sizes[dimension + 1..].iter().product::<usize>() as i64;
        Tensor {
            data: (0..sizes.iter().product()).map(value).collect(),
            sizes: sizes.iter().map(|&size| size as i64).collect(),
            strides: (0..sizes.len()).map(stride).collect(),
        }
    }

    fn view(&self) -> TensorRef<'_> {
        let data = self.data.as_ptr().cast();
        // SAFETY: the vector has this shape and outlives the view.
        unsafe { TensorRef::new(data, &self.sizes, &self.strides, E::DTYPE, Device::Cpu) }
    }

    fn rows_mut<const N: usize>(&mut self) -> RowsMut<'_, N> {
        let data = self.data.as_mut_ptr().cast();
        // SAFETY: as in `view`, and the borrow is exclusive.
        let view =
            unsafe { TensorMut::new(data, &self.sizes, &self.strides, E::DTYPE, Device::Cpu) };
        RowsMut::new(view).unwrap()
    }
}

fn random<E: Stored>(rng: &mut StdRng, sizes: &[usize]) -> Tensor<E> {
    Tensor::new(sizes, |_| E::narrow(rng.random_range(-1.0f32..1.0)))
}

/// The shortest of several runs, in seconds.
fn fastest(mut run: impl FnMut()) -> f64 {
    let time = |_| {
        let start = Instant::now();
        run();
        start.elapsed().as_secs_f64()
    };
    (0..20).map(time).fold(f64::INFINITY, f64::min)
}

/// What limits a kernel.
#[derive(Clone, Copy)]
enum Work {
    MultiplyAdds(usize),
    /// Multiply-adds of 16-bit values, of which a lane has two.
    PairedMultiplyAdds(usize),
    /// Bytes read plus bytes written.
    Bytes(usize),
}

impl Work {
    /// The seconds that all threads need for this work alone.
    fn seconds_at_peak(self) -> f64 {
        let on_all_threads = |body: &(dyn Fn(usize) + Sync)| {
            fastest(|| parallel_for(OP, threads(), 1, &|range| range.for_each(body)).unwrap())
        };
        match self {
            Work::MultiplyAdds(count) => {
                on_all_threads(&|_| pulp::Arch::new().dispatch(Spin(count / threads())))
            }
            Work::PairedMultiplyAdds(count) => Work::MultiplyAdds(count / 2).seconds_at_peak(),
            Work::Bytes(count) => {
                let part = vec![1u8; count / 2 / threads()];
                let parts =
                    (0..threads()).map(|_| std::sync::Mutex::new([part.clone(), part.clone()]));
                let parts: Vec<_> = parts.collect();
                on_all_threads(&|thread| {
                    let [from, to] = &mut *parts[thread].lock().unwrap();
                    to.copy_from_slice(black_box(from));
                })
            }
        }
    }
}

/// This many multiply-adds on the CPU's widest registers.
struct Spin(usize);

impl pulp::WithSimd for Spin {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: pulp::Simd>(self, simd: S) {
        let (factor, mut sums) = black_box((simd.splat_f32s(0.5), [simd.splat_f32s(1.0); 12]));
        for _ in 0..self.0 / (sums.len() * S::F32_LANES) {
            for sum in &mut sums {
                *sum = simd.mul_add_e_f32s(*sum, factor, factor);
            }
        }
        black_box((factor, sums));
    }
}

/// Checks and times a kernel that writes `outputs`.
fn measure<E: Stored, const N: usize>(
    criterion: &mut Criterion,
    name: &str,
    work: Work,
    mut outputs: [Tensor<E>; N],
    mut kernel: impl FnMut(Isa, &mut [Tensor<E>; N]) -> Result<()>,
) {
    let mut expected = outputs.clone();
    kernel(Isa::supported().last().unwrap(), &mut expected).unwrap();
    kernel(Isa::fastest(), &mut outputs).unwrap();
    for (found, expected) in outputs.iter().zip(&expected) {
        for (found, expected) in found.data.iter().zip(&expected.data) {
            let (found, expected): (f32, f32) = (found.widen(), expected.widen());
            assert!(
                (found - expected).abs() <= 1e-4 + expected.abs() / 50.0,
                "{name}"
            );
        }
    }
    let mut run = || kernel(Isa::fastest(), &mut outputs).unwrap();
    let (throughput, peak) = match work {
        Work::MultiplyAdds(count) => (Throughput::Elements(2 * count as u64), "the FMA peak"),
        Work::PairedMultiplyAdds(count) => {
            (Throughput::Elements(2 * count as u64), "the 16-bit peak")
        }
        Work::Bytes(count) => (Throughput::Bytes(count as u64), "a copy's speed"),
    };
    let mut group = criterion.benchmark_group(E::DTYPE.to_string());
    group.sample_size(10).throughput(throughput);
    group.bench_function(name, |bencher| bencher.iter(&mut run));
    group.finish();
    let share = work.seconds_at_peak() / fastest(run);
    println!("{:24}{name}: {:.0}% of {peak}", "", 100.0 * share);
}

fn measure_attention<E: Stored>(criterion: &mut Criterion, rng: &mut StdRng, length: usize) {
    let [grad, q, k, v] = [HEADS, HEADS, KV_HEADS, KV_HEADS]
        .map(|heads| random::<E>(rng, &[TOKENS, heads, HEAD_DIM]));
    let ends: Vec<i64> = (length as i64..=TOKENS as i64).step_by(length).collect();
    let options = Options {
        ends: &ends,
        parents: &vec![-1; ends.len()],
        scale: 0.125,
        ..Options::default()
    };
    let attention = attention::check(OP, &[q.view(), k.view(), v.view()], &options).unwrap();
    let kernel = attention::kernel(&attention, true);
    let matmuls = |count| {
        let count = count * TOKENS * (length + 1) / 2 * HEADS * HEAD_DIM;
        match kernel {
            Kernel::Float32 => Work::MultiplyAdds(count),
            #[cfg(target_arch = "x86_64")]
            Kernel::Paired(_) => Work::PairedMultiplyAdds(count),
        }
    };
    let (mut out, mut logsumexp) = (q.clone(), random::<f32>(rng, &[TOKENS, HEADS]));

    let name = format!("attention {}x{length}", ends.len());
    measure(criterion, &name, matmuls(2), [q.clone()], |isa, [out]| {
        forward(
            isa,
            kernel,
            &attention,
            out.rows_mut(),
            logsumexp.rows_mut(),
        )
    });
    forward(
        Isa::fastest(),
        kernel,
        &attention,
        out.rows_mut(),
        logsumexp.rows_mut(),
    )
    .unwrap();
    let saved =
        attention::check_saved(&attention, &[grad.view(), out.view(), logsumexp.view()]).unwrap();
    let (name, gradients) = (name + " backward", [&q, &k, &v].map(Tensor::clone));
    measure(criterion, &name, matmuls(5), gradients, |isa, gradients| {
        backward(
            isa,
            kernel,
            &attention,
            &saved,
            gradients.each_mut().map(Tensor::rows_mut),
        )
    });
}

fn measure_rowwise<E: Stored>(criterion: &mut Criterion, rng: &mut StdRng) {
    let passes = |count, x: &Tensor<E>| Work::Bytes(count * size_of_val(&x.data[..]));

    let [x, grad] = [(); 2].map(|()| random::<E>(rng, &[TOKENS, HEADS * HEAD_DIM]));
    let (weight, mut rstd) = (
        random::<E>(rng, &[HEADS * HEAD_DIM]),
        random::<f32>(rng, &[TOKENS, 1]),
    );
    let norm = RmsNorm::check(OP, &[x.view(), weight.view()], false).unwrap();
    measure(
        criterion,
        "rms_norm",
        passes(2, &x),
        [x.clone()],
        |isa, [y]| norm.forward(isa, 1e-5, y.rows_mut(), rstd.rows_mut()),
    );
    measure(
        criterion,
        "rms_norm backward",
        passes(3, &x),
        [x.clone()],
        |isa, [dx]| norm.backward(isa, &[grad.view(), rstd.view()], dx.rows_mut()),
    );

    // As in a model, the heads of a token are adjacent.
    let mut x = random::<E>(rng, &[1, TOKENS, HEADS, HEAD_DIM]);
    x.sizes.swap(1, 2);
    x.strides.swap(1, 2);
    let [cos, sin] = [(); 2].map(|()| random::<E>(rng, &[1, TOKENS, HEAD_DIM]));
    let rope = Rope::check(&[x.view(), cos.view(), sin.view()]).unwrap();
    measure(
        criterion,
        "rope",
        passes(2, &x),
        [x.clone()],
        |isa, [out]| rope.run(isa, false, out.rows_mut()),
    );

    let [gate, up, grad] = [(); 3].map(|()| random::<E>(rng, &[TOKENS, INTERMEDIATE]));
    let gated = Gated::check(OP, &[gate.view(), up.view()], 0).unwrap();
    measure(
        criterion,
        "gated",
        passes(3, &up),
        [up.clone()],
        |isa, [out]| gated.forward(isa, out.rows_mut()),
    );
    let gradients = [gate.clone(), up.clone()];
    measure(
        criterion,
        "gated backward",
        passes(5, &up),
        gradients,
        |isa, gradients| {
            gated.backward(
                isa,
                &grad.view(),
                gradients.each_mut().map(Tensor::rows_mut),
            )
        },
    );

    let (logits, targets) = (
        random::<E>(rng, &[128, VOCABULARY]),
        Tensor::new(&[128], |row| row as i64),
    );
    let softmax = SoftmaxGradient::check(&logits.view(), &targets.view()).unwrap();
    let mut statistics = random::<f32>(rng, &[128, STATISTICS]);
    measure(
        criterion,
        "softmax_gradient",
        passes(2, &logits),
        [logits.clone()],
        |isa, [out]| softmax.run(isa, 1.0, out.rows_mut(), statistics.rows_mut()),
    );
}

/// Four sequences of 256 tokens.
const ENDS: [i64; 4] = [256, 512, 768, 1024];

fn measure_convolution<E: Stored>(criterion: &mut Criterion, rng: &mut StdRng) {
    const CHANNELS: usize = 6144;
    let [x, grad] = [(); 2].map(|()| random::<E>(rng, &[TOKENS, CHANNELS]));
    let weight = random::<E>(rng, &[CHANNELS, 4]);
    let args = causal_conv::Args {
        x: x.view(),
        weight: weight.view(),
        bias: None,
        ends: &ENDS,
        parents: &[-1; 4],
        silu: true,
    };
    let convolution = CausalConv::check(OP, &args).unwrap();
    let passes = |count| Work::Bytes(count * size_of_val(&x.data[..]));

    measure(
        criterion,
        "causal_conv",
        passes(2),
        [x.clone()],
        |isa, [y]| convolution.forward(isa, y.rows_mut()),
    );
    measure(
        criterion,
        "causal_conv backward",
        passes(3),
        [x.clone()],
        |isa, [dx]| convolution.backward(isa, &grad.view(), dx.rows_mut()),
    );
}

fn measure_scan<E: Stored>(criterion: &mut Criterion, rng: &mut StdRng, rule: Rule) {
    const KEY_WIDTH: usize = 128;
    // The last is how often the recurrence multiplies each element of the state.
    let (name, key_heads, heads, width, products) = match rule {
        Rule::Delta => ("delta_rule", 16, 16, 128, 3),
        Rule::Mamba2 => ("mamba2_scan", 1, 48, 32, 2),
    };
    let [q, k] = [(); 2].map(|()| random::<E>(rng, &[TOKENS, key_heads, KEY_WIDTH]));
    let [v, grad] = [(); 2].map(|()| random::<E>(rng, &[TOKENS, heads, width]));
    let [g, beta] = [-0.1f32..0.0, 0.0..0.1]
        .map(|range| Tensor::new(&[TOKENS, heads], |_| rng.random_range(range.clone())));
    let options = ops::layers::scan::Options {
        ends: &ENDS,
        parents: &[-1; 4],
        initial: None,
    };
    let views = [q.view(), k.view(), v.view(), g.view(), beta.view()];
    let scan = ops::layers::scan::check(OP, rule, &views, &options).unwrap();
    let work = |passes: usize| Work::MultiplyAdds(passes * products * v.data.len() * KEY_WIDTH);

    measure(criterion, name, work(1), [v.clone()], |isa, [out]| {
        scan::forward(isa, &scan, out.rows_mut(), None)
    });

    let grad = ops::layers::scan::check_grad(&scan, &grad.view()).unwrap();
    let (mut dg, mut d_beta) = (g.clone(), beta.clone());
    let (name, outputs) = (format!("{name} backward"), [&q, &k, &v].map(Tensor::clone));
    measure(criterion, &name, work(2), outputs, |isa, outputs| {
        let [q, k, v] = outputs.each_mut().map(Tensor::rows_mut);
        let (g, beta) = (dg.rows_mut(), d_beta.rows_mut());
        scan::backward(isa, &scan, grad, Gradients { q, k, v, g, beta })
    });
}

fn measure_all<E: Stored>(criterion: &mut Criterion) {
    let rng = &mut StdRng::seed_from_u64(0);
    for length in [64, 256, 1024] {
        measure_attention::<E>(criterion, rng, length);
    }
    measure_rowwise::<E>(criterion, rng);
    measure_convolution::<E>(criterion, rng);
    for rule in [Rule::Delta, Rule::Mamba2] {
        measure_scan::<E>(criterion, rng, rule);
    }
}

/// The output layer of a model whose wrong classes follow Zipf's law, with a slope as in a trained model.
fn measure_head(criterion: &mut Criterion) {
    const ROWS: usize = 256;
    const FEATURES: usize = HEADS * HEAD_DIM;
    let rng = &mut StdRng::seed_from_u64(0);
    let hidden = Tensor::new(&[ROWS, FEATURES], |_| {
        bf16::from_f32(rng.random_range(-0.2..0.2))
    });
    let weight = random::<bf16>(rng, &[VOCABULARY, FEATURES]);
    let bias = Tensor::new(&[VOCABULARY], |class| {
        bf16::from_f32(-1.3 * (class as f32).ln_1p())
    });
    let targets = Tensor::new(&[ROWS], |row| 100 + row as i64);

    let mut grad = Tensor::new(&[ROWS, VOCABULARY], |_| bf16::ZERO);
    let (mut logits, mut dense, mut sparse) = (grad.clone(), hidden.clone(), hidden.clone());
    let mut statistics = random::<f32>(rng, &[ROWS, STATISTICS]);
    let matrix = |tensor: &Tensor<bf16>| tensor.view().rows().unwrap();
    let mut by_gemm = |grad: &mut Tensor<bf16>, dx: &mut Tensor<bf16>| {
        let forward = Matmul::new(
            OP,
            matrix(&hidden),
            Weight::Dense(matrix(&weight).t()),
            logits.rows_mut().mat(),
        );
        Matmul {
            bias: Some(matrix(&bias)),
            ..forward
        }
        .run()?;
        let softmax = SoftmaxGradient::check(&logits.view(), &targets.view())?;
        softmax.run(Isa::fastest(), 1.0, grad.rows_mut(), statistics.rows_mut())?;
        Matmul::new(
            OP,
            matrix(grad),
            Weight::Dense(matrix(&weight)),
            dx.rows_mut().mat(),
        )
        .run()
    };
    by_gemm(&mut grad, &mut dense).unwrap();

    let head = head_backward::check_weight(OP, &weight.view()).unwrap();
    let loss = HeadLoss::check(&hidden.view(), head, Some(&bias.view()), &targets.view()).unwrap();
    let mut screened = Tensor::new(&[ROWS, VOCABULARY], |_| half::f16::ZERO);
    let [mut of_classes, mut gradient, mut of_rows] = [
        [2, VOCABULARY],
        [ROWS, FEATURES],
        [ROWS, head_loss::STATISTICS],
    ]
    .map(|sizes| random::<f32>(rng, &sizes));
    let mut by_screen = |gradient: &mut Tensor<f32>| {
        let buffers = head_loss::Buffers {
            screened: screened.rows_mut(),
            of_classes: of_classes.rows_mut(),
            gradient: gradient.rows_mut(),
            statistics: of_rows.rows_mut(),
        };
        loss.run(Isa::fastest(), 1.0, buffers).unwrap()
    };
    by_screen(&mut gradient);
    let backward = HeadBackward::check(&grad.view(), head).unwrap();
    backward.run(Isa::fastest(), sparse.rows_mut()).unwrap();
    for ((dense, sparse), screened) in dense.data.iter().zip(&sparse.data).zip(&gradient.data) {
        assert!((dense - sparse).to_f32().abs() < 0.03 && (dense.to_f32() - screened).abs() < 0.03);
    }

    let mut group = criterion.benchmark_group("head");
    group.sample_size(10);
    group.bench_function("sparse backward", |bencher| {
        bencher.iter(|| backward.run(Isa::fastest(), sparse.rows_mut()).unwrap())
    });
    group.bench_function("screened loss", |bencher| {
        bencher.iter(|| by_screen(&mut gradient))
    });
    group.finish();
    let ratio =
        fastest(|| by_gemm(&mut grad, &mut dense).unwrap()) / fastest(|| by_screen(&mut gradient));
    println!(
        "{:24}screened loss: {ratio:.2}x of the dense layer and its loss",
        ""
    );
}

fn main() {
    let criterion = &mut Criterion::default().configure_from_args();
    println!("kernel: {}, threads: {}", Isa::fastest().name(), threads());
    measure_all::<f32>(criterion);
    measure_all::<bf16>(criterion);
    measure_head(criterion);
}
