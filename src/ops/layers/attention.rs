//! `_attention` and `_attention_backward`: attention over a forest of segments. `cpu::attention` has the kernels.

use crate::cpu::attention::{Attention, Forest, Kernel, Saved};
use crate::cpu::rows::Rows;
use crate::error::Result;
use crate::host::float32_precision;
use crate::ops::activations::{check_first, rows, rows_like};
use crate::ops::arguments::check_dropout;
use crate::refuse;
use crate::tensor::{DType, Precision, TensorRef, shape};

pub const OP: &str = "_attention";
pub const BACKWARD: &str = "_attention_backward";

/// The widest head whose blocks of keys and values stay in an L2 cache of 512 KB.
const MAX_HEAD_DIM: usize = 512;

/// The queries and the keys of the longest sequence from which converting the operands to 16 bits pays.
pub const MIN_16_BIT_LENGTH: usize = 256;

/// The arguments other than q, k and v. See [`Forest::new`] and [`Attention`].
#[derive(Default)]
pub struct Options<'a> {
    pub ends: &'a [i64],
    pub parents: &'a [i64],
    pub scale: f64,
    pub window: i64,
    /// Empty for causal attention. See [`Forest::with_keys`].
    pub key_ends: &'a [i64],
    pub bias: Option<TensorRef<'a>>,
    pub dropout_p: f64,
    pub rng: Option<TensorRef<'a>>,
    pub has_sinks: bool,
}

pub fn check<'a>(
    op: &'static str,
    [q, k, v]: &[TensorRef<'a>; 3],
    options: &Options<'a>,
) -> Result<Attention<'a>> {
    let queries = rows(op, "q", q, "[tokens, heads, head_dim]")?;
    let ([tokens, heads], head_dim) = (queries.sizes(), queries.width());
    if !(1..=MAX_HEAD_DIM).contains(&head_dim) {
        let found = shape(q.sizes());
        refuse!(
            op,
            "q is {found}; its head_dim must be from 1 to {MAX_HEAD_DIM}"
        );
    }
    let [keys, kv_heads] = rows(op, "k", k, "[tokens, kv_heads, head_dim]")?.sizes();
    if !heads.is_multiple_of(kv_heads) || heads < kv_heads {
        refuse!(
            op,
            "q has {heads} heads and k has {kv_heads}; every head of k must serve the same positive number of heads of q"
        );
    }

    let mut forest = Forest::new(op, tokens, options.ends, options.parents, options.window)?;
    let is_causal = options.key_ends.is_empty();
    if !is_causal {
        let has_window = options.window != 0;
        if has_window && options.key_ends != options.ends {
            refuse!(
                op,
                "window is {}; with key_ends other than ends, it must be 0",
                options.window
            );
        }
        forest = forest.with_keys(op, keys, options.key_ends, has_window)?;
    }
    let sizes = [if is_causal { tokens } else { keys }, kv_heads, head_dim].map(|size| size as i64);
    let bias = options.bias.as_ref();
    let dropout = check_dropout(op, options.dropout_p, options.rng.as_ref(), q.device(), 1)?;
    Ok(Attention {
        op,
        q: queries,
        k: rows_like(op, "k", k, q.dtype(), &sizes)?,
        v: rows_like(op, "v", v, q.dtype(), &sizes)?,
        bias: bias
            .map(|bias| check_bias(op, bias, &forest, heads))
            .transpose()?,
        forest,
        scale: options.scale as f32,
        dropout: dropout.into_iter().flatten().next(),
        has_sinks: options.has_sinks,
    })
}

fn check_bias<'a>(
    op: &'static str,
    bias: &TensorRef<'a>,
    forest: &Forest,
    heads: usize,
) -> Result<Rows<'a, 3>> {
    check_first(op, "bias", bias, 3, "[segments, heads, queries, keys]")?;
    let [segments, queries, keys] = forest.extent();
    let sizes = [segments, heads, queries, keys].map(|size| size as i64);
    rows_like(op, "bias", bias, bias.dtype(), &sizes)
}

/// The fastest kernel that the caller, the dtype and torch's precision setting allow.
pub fn kernel(attention: &Attention<'_>, allow_16_bit: bool) -> Kernel {
    let [_, queries, keys] = attention.forest.extent();
    if !allow_16_bit || queries.min(keys) < MIN_16_BIT_LENGTH {
        return Kernel::Float32;
    }
    let dtype = attention.q.dtype();
    let precision = match dtype {
        DType::F32 => float32_precision(),
        _ => Some(Precision::High),
    };
    precision.map_or(Kernel::Float32, |precision| {
        Kernel::fastest(dtype, precision)
    })
}

/// The sizes of `logsumexp`.
pub fn logsumexp_sizes(attention: &Attention<'_>) -> [i64; 2] {
    attention.q.sizes().map(|size| size as i64)
}

pub fn check_saved<'a>(
    attention: &Attention<'_>,
    [grad, out, logsumexp]: &[TensorRef<'a>; 3],
) -> Result<Saved<'a>> {
    let (op, dtype) = (attention.op, attention.q.dtype());
    let [tokens, heads] = logsumexp_sizes(attention);
    let sizes = [tokens, heads, attention.q.width() as i64];
    Ok(Saved {
        grad: rows_like(op, "grad", grad, dtype, &sizes)?,
        out: rows_like(op, "out", out, dtype, &sizes)?,
        logsumexp: rows_like(op, "logsumexp", logsumexp, DType::F32, &[tokens, heads])?,
    })
}
