//! The matmul with a frozen weight in each of GGUF's formats, against bfloat16: `cargo bench --bench frozen`.
//!
//! It runs on the kernel that training takes on this CPU, which `ONEDNN_MAX_CPU_ISA` can limit. Each answer is checked first.

use criterion::{BenchmarkId, Criterion, Throughput};
use half::bf16;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Instant;
use tsugi_kpool::cpu::choice::fastest;
use tsugi_kpool::cpu::gguf::Format;
use tsugi_kpool::cpu::quantized::Quantized;
use tsugi_kpool::cpu::weight::{Matmul, Weight};
use tsugi_kpool::tensor::{DType, MatMut, Precision};

const TOKENS: usize = 352;
const WIDTH: usize = 4096;

fn view(values: &mut [bf16]) -> MatMut {
    // SAFETY: the slice has this shape, and no view is used after its vector is dropped.
    unsafe {
        MatMut::from_raw(
            values.as_mut_ptr(),
            values.len() / WIDTH,
            WIDTH,
            WIDTH as isize,
            1,
        )
    }
}

fn multiply(x: &mut [bf16], weight: Weight<'_>) -> Vec<bf16> {
    let mut y = vec![bf16::ZERO; x.len()];
    let matmul = Matmul {
        allow_int8: true,
        ..Matmul::new("bench", *view(x).mat(), weight, view(&mut y))
    };
    matmul.run().unwrap();
    y
}

fn relative_error(found: &[bf16], expected: &[bf16]) -> f64 {
    let errors = found
        .iter()
        .zip(expected)
        .map(|(a, b)| (a.to_f64() - b.to_f64()).powi(2));
    let squares = expected.iter().map(|value| value.to_f64().powi(2));
    (errors.sum::<f64>() / squares.sum::<f64>()).sqrt()
}

/// The median ratio of interleaved runs.
fn speedup(x: &mut [bf16], ours: Weight<'_>, peer: Weight<'_>) -> f64 {
    let mut seconds = |weight| {
        let start = Instant::now();
        multiply(x, weight);
        start.elapsed().as_secs_f64()
    };
    let mut ratios = [(); 9].map(|()| seconds(peer) / seconds(ours));
    ratios.sort_by(f64::total_cmp);
    ratios[ratios.len() / 2]
}

fn measure(criterion: &mut Criterion, format: Format) {
    let mut rng = StdRng::seed_from_u64(0);
    let x = &mut Vec::from_iter(
        (0..TOKENS * WIDTH).map(|_| bf16::from_f32(rng.random_range(-1.0..1.0))),
    );
    // Without this bit, every float16 is finite.
    let bytes =
        (0..WIDTH * WIDTH / format.values() * format.bytes()).map(|_| rng.random::<u8>() & !0x40);
    let mut blocks = Vec::from_iter(bytes);
    for block in blocks.chunks_mut(format.bytes()) {
        match format {
            Format::Mxfp4 => block[0] = 120 | block[0] & 3,
            Format::Nf4 => block[..4].copy_from_slice(&rng.random::<f32>().to_le_bytes()),
            _ => {}
        }
    }

    let matrix = Quantized::of_blocks(WIDTH, WIDTH, &blocks, format);
    let mut decoded = vec![bf16::ZERO; WIDTH * WIDTH];
    matrix
        .decode_into("bench", 0, 0, view(&mut decoded))
        .unwrap();
    let (quantized, dense) = (
        Weight::Quantized(&matrix),
        Weight::Dense(*view(&mut decoded).mat()),
    );

    let mut group = criterion.benchmark_group(format!("{format:?}"));
    group
        .sample_size(10)
        .throughput(Throughput::Elements((2 * TOKENS * WIDTH * WIDTH) as u64));
    for (pass, ours, peer) in [
        ("forward", quantized.t(), dense.t()),
        ("backward", quantized, dense),
    ] {
        assert!(relative_error(&multiply(x, ours), &multiply(x, peer)) < 0.03);
        group.bench_function(BenchmarkId::new(pass, TOKENS), |bencher| {
            bencher.iter(|| multiply(x, ours))
        });
        println!("{:24}{:.2}x of bfloat16", "", speedup(x, ours, peer));
    }
    group.finish();
}

fn main() {
    let criterion = &mut Criterion::default().configure_from_args();
    let kernel = fastest(DType::BF16, Precision::Low);
    println!(
        "kernel: {kernel}, threads: {}",
        tsugi_kpool::host::threads()
    );
    for format in Format::ALL {
        measure(criterion, format);
    }
}
