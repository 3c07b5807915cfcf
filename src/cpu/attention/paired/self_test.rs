//! Compares a kernel with float32 before its first use.

use super::Paired;
use crate::cpu::attention::backward::{self, Saved};
use crate::cpu::attention::float32::Float32;
use crate::cpu::attention::matmuls::Matmuls;
use crate::cpu::attention::{Attention, Forest, forward};
use crate::cpu::rows::{Rows, RowsMut};
use crate::cpu::simd::Isa;
use crate::error::Result;
use crate::tensor::{Mat, MatMut};

const OP: &str = "self-test";
/// One head, with several tiles and blocks, of which the last are not whole.
const TOKENS: usize = 101;
const HEAD_DIM: usize = 70;
/// The largest relative error of a result. Rounding to bfloat16 makes about a third of that.
const TOLERANCE: f32 = 0.015;

impl Paired {
    pub(in crate::cpu::attention) fn passes_self_test(self) -> bool {
        let (Ok(found), Ok(expected)) = (results(self), results(Float32(Isa::fastest()))) else {
            return false;
        };
        found.iter().zip(&expected).all(|(found, expected)| {
            let error: f32 = found
                .iter()
                .zip(expected)
                .map(|(a, b)| (a - b).powi(2))
                .sum();
            let squares: f32 = expected.iter().map(|value| value * value).sum();
            error < TOLERANCE.powi(2) * squares
        })
    }
}

/// Returns the output and the gradients of q, k and v.
fn results(matmuls: impl Matmuls) -> Result<[Vec<f32>; 4]> {
    let inputs = [0, 1, 2, 3].map(noise);
    let [grad, q, k, v] = inputs.each_ref().map(|values| rows(values).with_one_head());
    let attention = Attention {
        op: OP,
        q,
        k,
        v,
        forest: Forest::new(OP, TOKENS, &[TOKENS as i64], &[-1], 0)?,
        scale: 0.5,
        bias: None,
        dropout: None,
        has_sinks: false,
    };

    let mut results = [0; 4].map(|_| vec![0.0; TOKENS * HEAD_DIM]);
    let [out, gradients @ ..] = &mut results;
    let mut logsumexp = vec![0.0; TOKENS];
    let isa = Isa::fastest();
    let heads = attention.all_heads();
    forward::run(
        isa,
        matmuls,
        &attention,
        &heads,
        &rows_mut(out).with_one_head(),
        &rows_mut(&mut logsumexp),
    )?;

    let saved = Saved {
        grad,
        out: rows(out).with_one_head(),
        logsumexp: rows(&logsumexp),
    };
    let gradients = gradients
        .each_mut()
        .map(|values| rows_mut(values).with_one_head());
    backward::run(isa, matmuls, &attention, &heads, &saved, &gradients)?;
    Ok(results)
}

/// Values from -1 to 1.
fn noise(seed: usize) -> Vec<f32> {
    let indices = seed * TOKENS * HEAD_DIM..(seed + 1) * TOKENS * HEAD_DIM;
    let hashes = indices.map(|index| (index as u32).pow(2).wrapping_mul(0x9e37_79b9));
    hashes
        .map(|hash| hash as i32 as f32 / i32::MAX as f32)
        .collect()
}

fn rows(values: &[f32]) -> Rows<'_, 1> {
    let width = values.len() / TOKENS;
    // SAFETY: the slice has this shape, and the result borrows it.
    Rows::of(unsafe { Mat::from_raw(values.as_ptr(), TOKENS, width, width as isize, 1) })
}

fn rows_mut(values: &mut [f32]) -> RowsMut<'_, 1> {
    let width = values.len() / TOKENS;
    // SAFETY: as above.
    RowsMut::of(unsafe { MatMut::from_raw(values.as_mut_ptr(), TOKENS, width, width as isize, 1) })
}
