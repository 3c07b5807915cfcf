//! The int16 and int8 GEMMs for frozen weights, and each kernel's share of its peak: `cargo bench --bench integer`.
//!
//! Throughput counts 2 operations per multiply-add and includes quantizing both operands. Each answer is checked first.

use criterion::{BenchmarkId, Criterion, Throughput};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Instant;
use tsugi_kpool::cpu::integer::{Format, Instructions, Kernel, gemm};
use tsugi_kpool::cpu::num::Stored;
use tsugi_kpool::cpu::weight::{Matmul, Weight};
use tsugi_kpool::tensor::{Mat, MatMut};

/// (tokens, in_features, out_features)
const SHAPES: [(usize, usize, usize); 4] = [
    (32, 2048, 2048),
    (200, 576, 1536),
    (512, 576, 1536),
    (1024, 2048, 2048),
];

/// The shortest of several runs, in seconds.
fn fastest(mut run: impl FnMut()) -> f64 {
    let time = |_| {
        let start = Instant::now();
        run();
        start.elapsed().as_secs_f64()
    };
    (0..10).map(time).fold(f64::INFINITY, f64::min)
}

const LOOPS: usize = 1 << 21;
/// Independent instructions per loop.
const CHAINS: usize = 12;

/// Repeats a kernel's multiply instruction on registers, and returns its multiply-adds per instruction.
fn spin(kernel: Kernel) -> usize {
    macro_rules! repeat {
        ($instruction:literal, $bytes:literal) => {{
            // SAFETY: a `Kernel` exists, so the CPU has the instruction. Only clobbered registers are written.
            unsafe {
                #[cfg(target_arch = "x86_64")]
                std::arch::asm!(
                    "2:",
                    ".irp i, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11", $instruction, ".endr",
                    "dec rcx", "jnz 2b", "vzeroupper",
                    inout("rcx") LOOPS => _,
                    clobber_abi("sysv64"),
                );
                #[cfg(target_arch = "aarch64")]
                std::arch::asm!(
                    ".arch_extension dotprod",
                    "2:",
                    ".irp i, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27", $instruction, ".endr",
                    "subs x9, x9, 1", "b.ne 2b",
                    inout("x9") LOOPS => _,
                    clobber_abi("C"),
                );
            }
            if kernel.format() == Format::Int8 { $bytes } else { $bytes / 2 }
        }};
    }
    use {Format::*, Instructions::*};
    #[cfg(target_arch = "x86_64")]
    return match (kernel.format(), kernel.instructions()) {
        (Int16, Avx2) => repeat!("vpmaddwd ymm\\i, ymm14, ymm15", 32),
        (Int8, Avx2) => repeat!("vpmaddubsw ymm\\i, ymm14, ymm15", 32),
        (Int16, AvxVnni) => repeat!("{{vex}} vpdpwssd ymm\\i, ymm14, ymm15", 32),
        (Int8, AvxVnni) => repeat!("{{vex}} vpdpbusd ymm\\i, ymm14, ymm15", 32),
        (Int16, Avx512) => repeat!("vpmaddwd zmm\\i, zmm14, zmm15", 64),
        (Int8, Avx512) => repeat!("vpmaddubsw zmm\\i, zmm14, zmm15", 64),
        (Int16, _) => repeat!("vpdpwssd zmm\\i, zmm14, zmm15", 64),
        (Int8, _) => repeat!("vpdpbusd zmm\\i, zmm14, zmm15", 64),
    };
    #[cfg(target_arch = "aarch64")]
    match (kernel.format(), kernel.instructions()) {
        (Int8, NeonDot) => repeat!("sdot v\\i\\().4s, v0.16b, v1.16b", 16),
        _ => unreachable!("there is no other kernel for Arm"),
    }
}

/// Operations per second of the multiply instruction alone, on all threads. Without VNNI, the additions that a GEMM needs on top
/// compete for the same execution ports.
fn peak(kernel: Kernel) -> f64 {
    let threads = tsugi_kpool::host::threads();
    let seconds = fastest(|| {
        std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(|| spin(kernel)))))
    });
    (2 * threads * LOOPS * CHAINS * spin(kernel)) as f64 / seconds
}

fn measure<E: Stored>(
    criterion: &mut Criterion,
    kernel: Kernel,
    (m, k, n): (usize, usize, usize),
    backward: bool,
) {
    let mut rng = StdRng::seed_from_u64(0);
    let mut random = |count| -> Vec<E> {
        (0..count)
            .map(|_| E::narrow(rng.random_range(-1.0f32..1.0)))
            .collect()
    };
    let (x, w, mut y) = (random(m * k), random(k * n), random(m * n));
    let (rs, cs) = if backward { (n, 1) } else { (1, k) };
    // SAFETY: the vectors have these shapes and outlive the views; y is read only between calls.
    let matmul = unsafe {
        Matmul::new(
            "bench",
            Mat::from_raw(x.as_ptr(), m, k, k as isize, 1),
            Weight::Dense(Mat::from_raw(w.as_ptr(), k, n, rs as isize, cs as isize)),
            MatMut::from_raw(y.as_mut_ptr(), m, n, n as isize, 1),
        )
    };
    let run = || assert!(gemm(kernel, &matmul).unwrap().is_empty());
    run();
    for (i, j) in [(0, 0), (m / 2, n / 3), (m - 1, n - 1)] {
        let exact: f64 = (0..k)
            .map(|d| x[i * k + d].widen::<f64>() * w[d * rs + j * cs].widen::<f64>())
            .sum();
        // SAFETY: (i, j) is inside the output.
        let got: f64 = unsafe { *matmul.out.at::<E>(i, j) }.widen();
        let error = match kernel.format() {
            Format::Int16 => 0.01,
            Format::Int8 => 0.02 * (k as f64).sqrt(),
        };
        assert!((got - exact).abs() < error + exact.abs() / 200.0);
    }
    let name = format!(
        "{} {}",
        E::DTYPE,
        if backward { "backward" } else { "forward" }
    );
    let mut group = criterion.benchmark_group(kernel.to_string());
    group
        .sample_size(10)
        .throughput(Throughput::Elements((2 * m * k * n) as u64));
    group.bench_function(BenchmarkId::new(name, format!("{m}x{k}x{n}")), |b| {
        b.iter(run)
    });
    group.finish();
    let share = (2 * m * k * n) as f64 / fastest(run) / peak(kernel);
    println!("{:24}{:.0}% of the instruction's peak", "", 100.0 * share);
}

fn main() {
    let criterion = &mut Criterion::default().configure_from_args();
    println!("threads: {}", tsugi_kpool::host::threads());
    for &kernel in Kernel::all() {
        for shape in SHAPES {
            for backward in [false, true] {
                measure::<f32>(criterion, kernel, shape, backward);
                measure::<half::bf16>(criterion, kernel, shape, backward);
            }
        }
    }
}
