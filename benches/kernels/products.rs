//! The low-rank matmuls at the ranks of real adapters, without Python: `cargo bench --bench products`.
//!
//! Throughput counts floating-point operations. Each answer is checked first. `tsugi-kpool bench` compares with torch.

use criterion::{BenchmarkId, Criterion, Throughput};
use half::bf16;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tsugi_kpool::cpu::gemm::{Out, Parts, Plain, gemm};
use tsugi_kpool::cpu::num::Stored;
use tsugi_kpool::philox::Dropout;
use tsugi_kpool::tensor::{Mat, MatMut};

const TOKENS: usize = 1024;
const FEATURES: usize = 2048;
const RANKS: [usize; 4] = [8, 16, 32, 64];
const SCALING: f64 = 0.5;

/// A row-major matrix.
struct Matrix<E> {
    data: Vec<E>,
    cols: usize,
}

impl<E: Stored> Matrix<E> {
    fn random(rng: &mut StdRng, rows: usize, cols: usize) -> Self {
        let values = (0..rows * cols).map(|_| E::narrow(rng.random_range(-1.0f32..1.0)));
        Matrix {
            data: values.collect(),
            cols,
        }
    }

    fn view(&mut self) -> MatMut {
        let rows = self.data.len() / self.cols;
        // SAFETY: the vector has this shape, and no view is used after it is dropped.
        unsafe {
            MatMut::from_raw(
                self.data.as_mut_ptr(),
                rows,
                self.cols,
                self.cols as isize,
                1,
            )
        }
    }
}

fn get(mat: &Mat, row: usize, column: usize) -> f64 {
    assert!(row < mat.rows && column < mat.cols);
    // SAFETY: the element is inside the matrix.
    tsugi_kpool::with_float!(mat.dtype, E => unsafe { *mat.at::<E>(row, column) }.widen())
}

/// `out = scale * left right`, or `out += ...` with `accumulate`.
#[derive(Clone, Copy)]
struct Product {
    left: Mat,
    right: Mat,
    scale: f64,
    out: MatMut,
    accumulate: bool,
}

impl Product {
    fn new(left: Mat, right: Mat, out: MatMut) -> Self {
        Product {
            left,
            right,
            scale: 1.0,
            out,
            accumulate: false,
        }
    }

    fn run(&self, dropout: Option<Dropout>) {
        let left = Plain::with_dropout(self.left, dropout);
        let right = Parts::one(self.right, self.scale);
        gemm::<f32>("bench", &left, &right, &Out::one(self.out, self.accumulate)).unwrap();
    }

    /// Runs once, and compares a diagonal through all rows and all columns with float64.
    fn check(&self) {
        let out = self.out.mat();
        let cells = (0..out.rows.max(out.cols)).map(|index| (index % out.rows, index % out.cols));
        let expected = cells.clone().map(|(i, j)| {
            let terms = (0..self.left.cols).map(|k| get(&self.left, i, k) * get(&self.right, k, j));
            let old = if self.accumulate { get(out, i, j) } else { 0.0 };
            old + self.scale * terms.sum::<f64>()
        });
        let expected = Vec::from_iter(expected);

        self.run(None);
        for ((i, j), expected) in cells.zip(expected) {
            let found = get(out, i, j);
            assert!(
                (found - expected).abs() <= 1e-3 + expected.abs() / 256.0,
                "[{i}, {j}] is {found}, not {expected}"
            );
        }
    }
}

/// Times the matmuls of a layer whose activations are `X` and whose adapter is `A`.
fn measure<X: Stored, A: Stored>(criterion: &mut Criterion) {
    let rng = &mut StdRng::seed_from_u64(0);
    let mut group = criterion.benchmark_group(format!("{} with {} adapters", X::DTYPE, A::DTYPE));
    group.sample_size(20);

    for rank in RANKS {
        let mut activations = [(); 2].map(|()| Matrix::<X>::random(rng, TOKENS, FEATURES));
        let mut factors = [(rank, FEATURES), (FEATURES, rank), (TOKENS, rank)]
            .map(|(rows, cols)| Matrix::<A>::random(rng, rows, cols));
        let mut results = [(TOKENS, rank), (rank, FEATURES)]
            .map(|(rows, cols)| Matrix::<A>::random(rng, rows, cols));
        let [x, y] = activations.each_mut().map(Matrix::view);
        let [a, b, h] = factors.each_mut().map(|matrix| *matrix.view().mat());
        let [new_h, da] = results.each_mut().map(Matrix::view);

        let shrink = Product::new(*x.mat(), a.t(), new_h);
        let expand = Product {
            scale: SCALING,
            accumulate: true,
            ..Product::new(h, b.t(), y)
        };
        let grad_h = Product {
            scale: SCALING,
            ..Product::new(*x.mat(), b, new_h)
        };
        let cases = [
            ("shrink", shrink, None),
            ("shrink with dropout", shrink, Dropout::new(0.1, [1, 2], 0)),
            ("expand", expand, None),
            ("dH", grad_h, None),
            ("dX", Product::new(h, a, y), None),
            ("dA", Product::new(h.t(), *x.mat(), da), None),
        ];

        group.throughput(Throughput::Elements((2 * TOKENS * FEATURES * rank) as u64));
        for (name, product, dropout) in cases {
            product.check();
            group.bench_function(BenchmarkId::new(name, rank), |bencher| {
                bencher.iter(|| product.run(dropout))
            });
        }
    }
    group.finish();
}

fn main() {
    let criterion = &mut Criterion::default()
        .warm_up_time(std::time::Duration::from_millis(200))
        .measurement_time(std::time::Duration::from_secs(1))
        .configure_from_args();
    measure::<f32, f32>(criterion);
    measure::<bf16, f32>(criterion);
    measure::<bf16, bf16>(criterion);
}
