//! The operators, one per file, each with its argument checks, CPU implementation and tests.
//!
//! `check` validates the arguments and returns their shapes, and `run` computes into memory that the caller allocated.
//! Nothing here allocates or frees tensors. Shared modules:
//!
//! - [`arguments`]: adapter lists and their checks
//! - `activations`: checks and threading for the operators of a transformer layer and the loss
//!
//! # Adding an operator
//!
//! Use one name in every file, with a trailing `_` if the operator mutates an argument. `lora_shrink` is a small example.
//!
//! 1. `ops/reference.py`: the definition in plain torch. It also provides shapes, gradients and `torch.func` support by default;
//!    add faster formulas to `ops/autograd.py`.
//! 2. `ops/__init__.py`: the public function and `__all__`. List it in `MEASUREMENTS` if it has no gradient, and in `_register`
//!    if autocast applies.
//! 3. A file in a folder of `src/ops/`: `check` validates the arguments, and `run` computes into memory that the caller
//!    allocated. Use `host::parallel_for`, `cpu::vectorized` and `with_float!`.
//! 4. `src/bridge/`: the declaration, and a function inside `guard` that creates views, checks, allocates and runs. Any strides
//!    can arrive (`with_rows`), and views are valid only during the call. Call `check_written` before you create a mutable view.
//! 5. `cpp/ops.cpp`: the adapter, the schema and a line in `TSUGI_IMPLEMENT`. Mark mutated arguments `Tensor(a!)`. The stable ABI
//!    has no Scalar, Generator or SymInt.
//! 6. `tests/support/good_arguments.py`: valid arguments, from which `opcheck`, the fuzzer and the GPU checks are derived.
//! 7. For CUDA: `kernels/foo.cu`, its launch in `src/cuda/`, and a case in `tests/kernels/executor.rs`. Add unknown PTX
//!    instructions to `tests/kernels/ptx/compute.rs`.
//! 8. `cli/bench/catalog.py`: a case, with the best plain torch as its peers. Name the operator in its `Family` in
//!    `ops/selftest_families.py`. List the operator in `docs/operators.md`.
//!
//! An internal operator, such as `_gated`, needs no public function, and has its schema in `cpp/decoder.cpp`. With a CUDA kernel,
//! it needs a `Family` in `ops/selftest_families.py`, which the self-test, the stand-in's tests and the sanitizers all run. Its
//! caller asks `has_kernels` for that family. If it has only one kernel, name it in `CPU_ONLY` or `CUDA_ONLY` of
//! `tests/support/good_arguments.py`.
//!
//! Tensors cross into Rust through `src/bridge/`. The exceptions, `dora_norms` and `sum_of_words`, read contiguous NumPy arrays
//! through `src/python.rs`, without the bridge's checks.

pub(crate) mod activations;
pub mod arguments;
pub mod decode;
pub mod experts;
pub mod head;
pub mod layers;
pub mod lora;
mod scratch;
pub mod sync;

#[cfg(test)]
pub(crate) mod testing {
    //! Owned tensors for unit tests.
    use crate::cpu::num::Stored;
    use crate::cpu::rows::{Rows, RowsMut};
    use crate::tensor::{Device, TensorMut, TensorRef};

    pub struct Owned<E> {
        pub data: Vec<E>,
        sizes: Vec<i64>,
        strides: Vec<i64>,
    }

    impl<E: Stored> Owned<E> {
        pub fn new(sizes: &[usize], value: impl Fn(usize) -> f64) -> Self {
            let count = sizes.iter().product();
            let mut strides = vec![1i64; sizes.len()];
            for i in (0..sizes.len().saturating_sub(1)).rev() {
                strides[i] = strides[i + 1] * sizes[i + 1] as i64;
            }
            Owned {
                data: (0..count).map(|i| E::narrow(value(i))).collect(),
                sizes: sizes.iter().map(|&s| s as i64).collect(),
                strides,
            }
        }

        pub fn view(&self) -> TensorRef<'_> {
            // SAFETY: the vector has the shape it was made with and outlives the view.
            unsafe {
                TensorRef::new(
                    self.data.as_ptr().cast(),
                    &self.sizes,
                    &self.strides,
                    E::DTYPE,
                    Device::Cpu,
                )
            }
        }

        pub fn rows<const N: usize>(&self) -> Rows<'_, N> {
            Rows::new(&self.view()).unwrap()
        }

        pub fn rows_mut<const N: usize>(&mut self) -> RowsMut<'_, N> {
            RowsMut::new(self.view_mut()).unwrap()
        }

        pub fn widened(&self) -> Vec<f64> {
            self.data.iter().map(|value| value.widen()).collect()
        }

        /// The tolerance is relative to the largest expected value, or to 1 if that is larger.
        #[track_caller]
        pub fn assert_close(&self, expected: &[f64], tolerance: f64) {
            assert_eq!(self.data.len(), expected.len());
            let limit = tolerance * expected.iter().fold(1.0, |most, x| x.abs().max(most));
            for (i, (found, expected)) in self.widened().into_iter().zip(expected).enumerate() {
                assert!(
                    (found - expected).abs() <= limit,
                    "element {i} is {found}, not {expected}"
                );
            }
        }

        pub fn view_mut(&mut self) -> TensorMut<'_> {
            // SAFETY: as in `view`, and the borrow is exclusive.
            unsafe {
                TensorMut::new(
                    self.data.as_mut_ptr().cast(),
                    &self.sizes,
                    &self.strides,
                    E::DTYPE,
                    Device::Cpu,
                )
            }
        }
    }

    /// Deterministic values of about unit size, different for each `seed`.
    pub fn noise(seed: usize) -> impl Fn(usize) -> f64 {
        move |i| {
            let hash = ((i + 1).wrapping_mul(2_654_435_761) ^ seed.wrapping_mul(40_503)) % 10_007;
            hash as f64 / 5_003.5 - 1.0
        }
    }
}
