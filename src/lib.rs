//! tsugi-kpool: LoRA kernels for PyTorch and PEFT, in Rust.
//!
//! K LoRA adapters that are active on the same tokens cost as much as one adapter of their summed rank:
//! `Y = X W^T + b + sum over k of s_k B_k A_k drop_k(X)` in one call, forward and backward.
//!
//! # Modules
//!
//! | module | contents |
//! | --- | --- |
//! | [`ops`] | the operators, one per file: argument checks, CPU implementation, tests |
//! | `ops::lora::frozen` | dispatch of frozen matmuls to an integer GEMM, the float32 GEMM or torch |
//! | `ops::lora::zero_rows` | skipping all-zero gradient rows in the backward pass |
//! | [`cuda`] | CUDA launch plans; with feature `cuda`, the kernels and driver bindings |
//! | [`cpu`] | CPU matmul kernels and dtype conversions |
//! | [`cpu::choice`] | the table of which kernel runs on which CPU |
//! | [`cpu::integer`] | block-scaled int16 and int8 GEMMs for frozen weights |
//! | `cpu::quantized` | decoding of NF4, FP4 and int8 weights inside the matmul |
//! | `cpu::sampled` | sampling the classes of an output layer |
//! | [`cpu::attention`] | causal attention over packed rows with shared prefixes |
//! | [`philox`] | counter-based dropout masks |
//! | [`pool`] | the routing and the triggers of K-of-N pools |
//! | [`tensor`] | borrowed views of torch's tensors |
//! | [`memory`] | bounds, alignment and overlap checks for those views |
//! | [`host`] | the thread pool (torch's, inside Python) |
//! | [`sideband`] | the heartbeat monitor, a separate crate |
//! | [`dora`] | DoRA's weight norms |
//! | [`fingerprint`] | a 64-bit hash for comparing parameters across ranks |
//! | [`error`] | the error type |
//! | `torch` | feature `extension`: calls into torch, used by `host` and `cpu::dense` |
//! | `system` | feature `extension`: what differs between Linux and Windows |
//! | `bridge` | feature `extension`: cxx entry points for the tensor operators |
//! | `python` | feature `extension`: pyo3 entry points for everything else |
//!
//! See `docs/architecture.md` for how they fit together.

#![cfg_attr(
    not(test),
    deny(clippy::unwrap_used, clippy::expect_used, clippy::panic)
)]

pub mod cpu;
pub mod cuda;
pub mod dora;
pub mod error;
pub mod fingerprint;
pub mod host;
pub mod memory;
pub mod ops;
pub mod philox;
pub mod pool;
pub mod tensor;
pub use tsugi_kpool_sideband as sideband;

#[cfg(feature = "extension")]
mod bridge;
#[cfg(feature = "extension")]
mod python;
#[cfg(feature = "extension")]
mod system;
#[cfg(feature = "extension")]
mod torch;

#[cfg(all(test, feature = "executor"))]
#[path = "../tests/kernels/mod.rs"]
mod kernel_tests;
