//! Benchmarks the memory throughput of the gradient buffer operations: `cargo bench --bench gradient_buffer`.

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use tsugi_kpool::ops::wire_pack::{self, Bits};
use tsugi_kpool::ops::{
    buffer_variance, sideband_accumulate, sideband_drain, sideband_stats, sparse_add, sparse_pack,
    wire_unpack,
};
use tsugi_kpool::tensor::{DType, Device, TensorMut, TensorRef};

const NUMEL: usize = 1_000_000;
const WINDOW: usize = 32;

fn view<'a>(data: &'a [f32], sizes: &'a [i64], strides: &'a [i64]) -> TensorRef<'a> {
    // SAFETY: contiguous data of this shape, borrowed for the view's lifetime.
    unsafe {
        TensorRef::new(
            data.as_ptr().cast(),
            sizes,
            strides,
            DType::F32,
            Device::Cpu,
        )
    }
}

fn view_mut<'a>(data: *mut u8, sizes: &'a [i64], dtype: DType) -> TensorMut<'a> {
    // SAFETY: the callers pass a live, contiguous vector that nothing else uses meanwhile.
    unsafe { TensorMut::new(data, sizes, &[1], dtype, Device::Cpu) }
}

fn buffer(criterion: &mut Criterion) {
    let sizes = [NUMEL as i64];
    let grad: Vec<f32> = (0..NUMEL).map(|i| (i as f32 * 0.37).sin()).collect();
    let (mut sum, mut out, mut stats) = (vec![0.0f32; NUMEL], vec![0.0f32; NUMEL], [0.0f64; 8]);
    let g = view(&grad, &sizes, &[1]);

    let add = |sum: &mut [f32], stats: &mut [f64; 8]| {
        let mut sums = [view_mut(sum.as_mut_ptr().cast(), &sizes, DType::F32)];
        let mut stats = view_mut(stats.as_mut_ptr().cast(), &[8], DType::F64);
        sideband_accumulate::run(&mut sums, &mut stats, &[g], 1.0).unwrap();
    };
    add(&mut sum, &mut stats);
    add(&mut sum, &mut stats);
    assert_eq!(stats[0], 2.0);
    let values = sideband_stats::run(&[view(&sum, &sizes, &[1])], &stats).unwrap();
    // Two equal snapshots have zero variance, up to the rounding of ||S||^2.
    assert!(values[4] < 1e-6 * values[2], "{values:?}");

    let mut group = criterion.benchmark_group("buffer");
    group.throughput(Throughput::Bytes(12 * NUMEL as u64));
    group.bench_function("accumulate", |b| b.iter(|| add(&mut sum, &mut stats)));
    group.throughput(Throughput::Bytes(4 * NUMEL as u64));
    group.bench_function("stats", |b| {
        b.iter(|| sideband_stats::run(&[view(&sum, &sizes, &[1])], &stats).unwrap());
    });
    group.throughput(Throughput::Bytes(12 * NUMEL as u64));
    group.bench_function("drain", |b| {
        b.iter(|| {
            let mut sums = [view_mut(sum.as_mut_ptr().cast(), &sizes, DType::F32)];
            let mut grads = [view_mut(out.as_mut_ptr().cast(), &sizes, DType::F32)];
            let mut stats = view_mut(stats.as_mut_ptr().cast(), &[8], DType::F64);
            sideband_drain::run(&mut sums, &mut stats, &mut grads, 0.5).unwrap();
        });
    });

    let ring: Vec<f32> = (0..WINDOW)
        .flat_map(|t| grad.iter().map(move |g| g + t as f32))
        .collect();
    let (ring_sizes, ring_strides) = ([WINDOW as i64, NUMEL as i64], [NUMEL as i64, 1]);
    let ring =
        buffer_variance::check(&view(&ring, &ring_sizes, &ring_strides), WINDOW as i64).unwrap();
    // The slots differ by 0, 1, ..., 31, whose unbiased variance is 88.
    assert!((buffer_variance::run(ring, WINDOW).unwrap() - 88.0).abs() < 1e-3);
    group.throughput(Throughput::Bytes((4 * WINDOW * NUMEL) as u64));
    group.bench_function("variance", |b| {
        b.iter(|| buffer_variance::run(ring, WINDOW).unwrap())
    });
    group.finish();
}

/// Compares with a copy of the same number of elements. Packing moves 1.5x the bytes.
fn wire(criterion: &mut Criterion) {
    let sizes = [NUMEL as i64];
    let sum: Vec<f32> = (0..NUMEL).map(|i| (i as f32 * 0.37).sin()).collect();
    let rest: Vec<f32> = sum.iter().map(|v| 0.01 * v).collect();
    let mut left = vec![0.0f32; NUMEL];
    let mut group = criterion.benchmark_group("wire");
    group.throughput(Throughput::Bytes(8 * NUMEL as u64));
    group.bench_function("copy", |b| {
        b.iter(|| parallel_copy(&sum, &mut left));
    });
    for bits in [Bits::Four, Bits::Eight] {
        let bytes = bits.message_bytes(NUMEL);
        let mut message = vec![0u8; bytes];
        let message_sizes = [bytes as i64];
        let (s, r) = (view(&sum, &sizes, &[1]), view(&rest, &sizes, &[1]));
        let pack = |left: &mut [f32], message: &mut [u8]| {
            let mut to = view_mut(message.as_mut_ptr(), &message_sizes, DType::U8);
            let mut left = view_mut(left.as_mut_ptr().cast(), &sizes, DType::F32);
            wire_pack::run(&s, &r, bits, &mut to, &mut left).unwrap();
        };
        pack(&mut left, &mut message);
        group.throughput(Throughput::Bytes((12 * NUMEL + bytes) as u64));
        let name = format!("pack, {} bits", bits.count());
        group.bench_function(name, |b| b.iter(|| pack(&mut left, &mut message)));

        let (row_sizes, strides) = ([1, bytes as i64], [bytes as i64, 1]);
        // SAFETY: a live vector of this size, not modified from here on.
        let codes = unsafe {
            TensorRef::new(
                message.as_ptr(),
                &row_sizes,
                &strides,
                DType::U8,
                Device::Cpu,
            )
        };
        let mut back = vec![0.0f32; NUMEL];
        let unpack = |back: &mut [f32]| {
            let mut back = view_mut(back.as_mut_ptr().cast(), &sizes, DType::F32);
            wire_unpack::run(&codes, bits, &mut back).unwrap();
        };
        unpack(&mut back);
        assert!((0..NUMEL).all(|i| back[i] + left[i] == sum[i] + rest[i]));
        group.throughput(Throughput::Bytes((4 * NUMEL + bytes) as u64));
        let name = format!("unpack, {} bits", bits.count());
        group.bench_function(name, |b| b.iter(|| unpack(&mut back)));
    }
    group.finish();
}

/// The variance trigger on 40M values at 1/100 and 1/400 of their bytes, against a copy into memory that is already mapped.
fn sparse(criterion: &mut Criterion) {
    let values: Vec<f32> = (0..40_000_000)
        .map(|_| rand::random::<f32>() - 0.5)
        .collect();
    let mut left = values.clone();
    let mut group = criterion.benchmark_group("sparse");
    group.sample_size(20);
    group.throughput(Throughput::Elements(values.len() as u64));
    for compression in [100, 400] {
        let mut message = vec![0u8; 4 * values.len() / compression];
        group.bench_function(format!("copy, 1/{compression}"), |b| {
            b.iter(|| parallel_copy(&values, &mut left));
        });
        let [before, ..] = sparse_pack::pack(&values, &mut message).unwrap();
        sparse_add::add(&mut left, &message, -1.0).unwrap();
        assert!(sparse_pack::pack(&left, &mut message).unwrap()[0] < before);
        group.bench_function(format!("pack, 1/{compression}"), |b| {
            b.iter(|| sparse_pack::pack(&values, &mut message).unwrap());
        });
        group.bench_function(format!("add, 1/{compression}"), |b| {
            b.iter(|| sparse_add::add(&mut left, &message, 1.0).unwrap());
        });
    }
    group.finish();
}

/// Copies with the same thread count as the operations.
fn parallel_copy(from: &[f32], to: &mut [f32]) {
    let target = to.as_mut_ptr() as usize;
    tsugi_kpool::host::parallel_for("copy", from.len() / 1024, 32, &|range| {
        let span = range.start * 1024..range.end * 1024;
        // SAFETY: ranges are disjoint and inside both slices.
        unsafe {
            let to = (target as *mut f32).add(span.start);
            std::ptr::copy_nonoverlapping(from[span.clone()].as_ptr(), to, span.len());
        }
    })
    .unwrap();
}

criterion_group!(benches, buffer, wire, sparse);
criterion_main!(benches);
