//! The accumulation and the variance reductions, against a copy: `cargo bench --bench gradient_buffer`.
//!
//! Throughput counts each operand once, and twice if it is updated in place. Each answer is checked first.

use criterion::{BenchmarkId, Criterion, Throughput};
use half::bf16;
use std::hint::black_box;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tsugi_kpool::cpu::num::Stored;
use tsugi_kpool::host::{parallel_for, threads};
use tsugi_kpool::ops::sync::sideband_accumulate::field;
use tsugi_kpool::ops::sync::{
    buffer_variance, sideband_accumulate, sideband_drain, sideband_stats,
};
use tsugi_kpool::pool::statistics::measured;
use tsugi_kpool::tensor::{Device, Element, Mat, TensorMut, TensorRef};

/// The parameters of an adapter of rank 8 on SmolLM2-135M, and of rank 16 on SmolLM2-1.7B.
const SIZES: [usize; 2] = [2_442_240, 18_087_936];
const WINDOW: usize = 8;

/// A one-dimensional tensor.
struct Vector<E> {
    data: Vec<E>,
    sizes: [i64; 1],
}

impl<E: Element> Vector<E> {
    fn new(numel: usize, value: impl FnMut(usize) -> E) -> Self {
        Vector {
            data: (0..numel).map(value).collect(),
            sizes: [numel as i64],
        }
    }

    fn view(&self) -> TensorRef<'_> {
        // SAFETY: the vector has this size and outlives the view.
        unsafe {
            TensorRef::new(
                self.data.as_ptr().cast(),
                &self.sizes,
                &[1],
                E::DTYPE,
                Device::Cpu,
            )
        }
    }

    fn view_mut(&mut self) -> TensorMut<'_> {
        // SAFETY: as in `view`, and the borrow is exclusive.
        unsafe {
            TensorMut::new(
                self.data.as_mut_ptr().cast(),
                &self.sizes,
                &[1],
                E::DTYPE,
                Device::Cpu,
            )
        }
    }
}

/// Small integers, so that every expected result is exact.
fn value(index: usize) -> f32 {
    (index % 17) as f32 - 8.0
}

fn seconds(mut run: impl FnMut()) -> f64 {
    let start = Instant::now();
    run();
    start.elapsed().as_secs_f64()
}

/// The median of interleaved runs: the time of a copy that moves `bytes` on all threads, divided by that of `run`.
fn share_of_a_copy(bytes: usize, mut run: impl FnMut()) -> f64 {
    let part = vec![1u8; bytes / 2 / threads()];
    let parts = Vec::from_iter((0..threads()).map(|_| Mutex::new([part.clone(), part.clone()])));
    let copy = || {
        let copy_parts = |range: std::ops::Range<usize>| {
            for part in &parts[range] {
                let [from, to] = &mut *part.lock().unwrap();
                to.copy_from_slice(black_box(from));
            }
        };
        parallel_for("copy", parts.len(), 1, &copy_parts).unwrap();
    };

    let mut shares = [(); 9].map(|()| seconds(copy) / seconds(&mut run));
    shares.sort_by(f64::total_cmp);
    shares[shares.len() / 2]
}

fn measure<E: Element>(
    criterion: &mut Criterion,
    name: &str,
    numel: usize,
    bytes: usize,
    mut run: impl FnMut(),
) {
    let mut group = criterion.benchmark_group(E::DTYPE.to_string());
    group
        .sample_size(20)
        .throughput(Throughput::Bytes(bytes as u64));
    group.bench_function(BenchmarkId::new(name, numel), |bencher| {
        bencher.iter(&mut run)
    });
    group.finish();
    println!(
        "{:24}{name}: {:.0}% of a copy's speed",
        "",
        100.0 * share_of_a_copy(bytes, run)
    );
}

/// Times the three operators of the gradient buffer, with gradients of type `E`.
fn measure_buffer<E: Stored>(criterion: &mut Criterion, numel: usize) {
    let mut grad = Vector::new(numel, |index| E::narrow(value(index)));
    let mut sum = Vector::new(numel, |_| 0.0f32);
    let mut stats = Vector::new(field::COUNT, |_| 0.0f64);

    let accumulate = |sum: &mut Vector<f32>, stats: &mut Vector<f64>, grad: &Vector<E>| {
        sideband_accumulate::run(
            &mut [sum.view_mut()],
            &mut stats.view_mut(),
            &[grad.view()],
            1.0,
        )
        .unwrap();
    };
    let statistics = |sum: &Vector<f32>, stats: &Vector<f64>| {
        let fields = stats.data.as_slice().try_into().unwrap();
        sideband_stats::run(&[sum.view()], fields).unwrap()
    };
    let drain = |sum: &mut Vector<f32>, stats: &mut Vector<f64>, grad: &mut Vector<E>| {
        sideband_drain::run(
            &mut [sum.view_mut()],
            &mut stats.view_mut(),
            &mut [grad.view_mut()],
            0.25,
        )
        .unwrap();
    };

    // Two equal snapshots have no variance, and a quarter of their sum is half of each.
    accumulate(&mut sum, &mut stats, &grad);
    accumulate(&mut sum, &mut stats, &grad);
    let norm_squared: f64 = (0..numel)
        .map(|index| f64::from(value(index).powi(2)))
        .sum();
    let found = statistics(&sum, &stats);
    assert_eq!(found[measured::POWER], norm_squared);
    assert_eq!(found[measured::VARIANCE], 0.0);
    drain(&mut sum, &mut stats, &mut grad);
    assert!((0..numel).all(|index| grad.data[index].widen::<f32>() == 0.5 * value(index)));
    assert!(sum.data.iter().all(|total| *total == 0.0));

    let bytes = numel * (size_of::<E>() + 2 * size_of::<f32>());
    measure::<E>(criterion, "accumulate", numel, bytes, || {
        accumulate(&mut sum, &mut stats, &grad)
    });
    // The sums are float32 for gradients of any type.
    if E::DTYPE == f32::DTYPE {
        measure::<E>(criterion, "stats", numel, numel * size_of::<f32>(), || {
            black_box(statistics(&sum, &stats));
        });
    }
    measure::<E>(criterion, "drain", numel, bytes, || {
        drain(&mut sum, &mut stats, &mut grad)
    });
}

/// Times the variance of a ring of `numel` values of type `E`.
fn measure_variance<E: Stored>(criterion: &mut Criterion, numel: usize) {
    let width = numel / WINDOW;
    let values = Vector::new(numel, |index| {
        E::narrow(value(index % width) + (index / width) as f32)
    });
    // SAFETY: the vector has this shape and outlives the view.
    let ring = unsafe { Mat::from_raw(values.data.as_ptr(), WINDOW, width, width as isize, 1) };

    // The slots differ by 0, 1, ..., 7, whose unbiased variance is 6.
    assert_eq!(buffer_variance::run(ring, WINDOW).unwrap(), 6.0);
    measure::<E>(criterion, "variance", numel, numel * size_of::<E>(), || {
        black_box(buffer_variance::run(ring, WINDOW).unwrap());
    });
}

fn main() {
    let criterion = &mut Criterion::default()
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_secs(1))
        .configure_from_args();
    for numel in SIZES {
        measure_buffer::<f32>(criterion, numel);
        measure_buffer::<bf16>(criterion, numel);
        measure_variance::<f32>(criterion, numel);
        measure_variance::<bf16>(criterion, numel);
    }
}
