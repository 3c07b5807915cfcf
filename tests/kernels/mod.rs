//! Tests of the CUDA kernels on a CPU. `src/lib.rs` includes them among the unit tests, because an integration test would
//! compile the crate a second time.

mod build;
mod executor;
mod programs;
#[cfg(feature = "cuda")]
mod ptx;
mod sampling;
