//! Entry points of a step of generation.

use super::guard;
use super::views::{addressable, empty_like, frozen, has_whole_rows, out_rows, row_views};
use crate::error::{Error, Result};
use crate::ops::decode;
use crate::torch::{self, Tensor, Tensors};

// These lints do not apply to the code that the macro generates.
#[allow(clippy::panic, clippy::unwrap_used, clippy::expect_used)]
#[cxx::bridge(namespace = "tsugi::bridge")]
mod ffi {
    /// See `decode::Args`.
    struct Decode<'a> {
        x: &'a Tensor,
        code: &'a [i64],
        numbers: &'a [f64],
        weights: &'a CxxVector<Tensor>,
        inputs: &'a CxxVector<Tensor>,
        rng: &'a [i64],
    }

    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/torch.h");

        #[namespace = "tsugi"]
        type Tensor = crate::torch::Tensor;
    }

    #[namespace = "tsugi"]
    unsafe extern "C++" {
        include!("tsugi-kpool/cpp/top_k.h");

        fn top_k(values: &[f32], indices: &mut [i64]) -> Result<()>;
    }

    extern "Rust" {
        fn decode(args: &Decode<'_>) -> Result<UniquePtr<CxxVector<Tensor>>>;
    }
}

fn decode(args: &ffi::Decode<'_>) -> Result<Tensors> {
    let op = decode::OP;
    guard(op, || {
        let x = addressable(op, args.x, has_whole_rows)?;
        let weights = args
            .weights
            .iter()
            .map(|each| frozen(op, each, has_whole_rows));
        let weights = weights.collect::<Result<Vec<_>>>()?;
        let inputs = args
            .inputs
            .iter()
            .map(|each| addressable(op, each, has_whole_rows));
        let inputs = inputs.collect::<Result<Vec<_>>>()?;

        let (weights, inputs) = (row_views(op, &weights)?, row_views(op, &inputs)?);
        let program = decode::check(decode::Args {
            x: x.view(op)?,
            code: args.code,
            numbers: args.numbers,
            weights: &weights,
            inputs: &inputs,
            rng: args.rng,
        })?;
        run_program(op, &program, args.x)
    })
}

/// Returns the layer's output, and then its new states.
fn run_program(op: &'static str, program: &decode::Program<'_>, x: &Tensor) -> Result<Tensors> {
    let (out, mut states) = (empty_like(op, x)?, Vec::new());
    for (sizes, dtype) in program.states() {
        states.push(torch::empty(op, &sizes, dtype, x)?);
    }

    let rows = states.iter().map(|each| out_rows(op, each));
    let rows = rows.collect::<Result<Vec<_>>>()?;
    let top_k = |values: &[f32], indices: &mut [i64]| {
        ffi::top_k(values, indices).map_err(|error| Error::Torch {
            op,
            what: error.what().to_owned(),
        })
    };
    program.run(out_rows(op, &out)?, &rows, &top_k)?;
    Ok(torch::list([out].into_iter().chain(states)))
}
