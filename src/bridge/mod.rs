//! Entry points from torch's dispatcher into the operators.
//!
//! They take borrowed tensors and return new tensors or an error message. Each runs under `guard`, so no panic crosses
//! the FFI boundary. Calls in the other direction are in `torch.rs`.
//!
//! The views of `tensor.rs` rely on these invariants: C++ keeps each tensor alive for the whole call; every view lies
//! within its storage (`memory.rs`); views are aligned, except frozen CPU weights, which are read as `Loose` elements;
//! and a mutating operator calls `check_written` first.

#![deny(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod decode;
mod device;
mod experts;
mod head;
mod int8;
mod layers;
mod lora;
mod recurrence;
mod sync;
mod views;

use crate::error::{Error, Result};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs an operator and converts a panic into an error.
fn guard<R>(op: &'static str, body: impl FnOnce() -> Result<R>) -> Result<R> {
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|panic| {
        let what = panic
            .downcast_ref::<&str>()
            .map(|text| (*text).to_owned())
            .or_else(|| panic.downcast_ref::<String>().cloned())
            .unwrap_or_else(|| "a panic".to_owned());
        Err(Error::Internal { op, what })
    })
}
