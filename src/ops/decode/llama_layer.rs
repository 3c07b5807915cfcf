//! `_decode_layer`: the program of a Llama-like layer, behind a released schema.
//!
//! ```text
//! q, k, v = projections(norm(x))      q and k are normalized per head if there are four norms, and rotated
//! x      += o(attention(q, [keys; k], [values; v]))
//! x      += down(silu(gate(norm(x))) up(norm(x)))
//! ```

use super::attention::Attention;
use super::linear::{Adapter, Linear};
use super::rowwise::{Gate, Norm, Rotation};
use super::{Program, Step};
use crate::error::Result;
use crate::philox::Dropout;
use crate::refuse;
use crate::tensor::{Mat, TensorRef, shape};

pub const OP: &str = "_decode_layer";

/// Every tensor is float32, bfloat16 or float16, and has contiguous rows.
pub struct Args<'a> {
    /// [rows, 1, width]
    pub x: TensorRef<'a>,
    /// Two or four weights of norms, and the epsilon of each.
    pub norms: &'a [TensorRef<'a>],
    pub eps: &'a [f64],
    /// Of q, k, v, o, gate, up and down.
    pub weights: &'a [TensorRef<'a>],
    /// The biases, and the index of each one's weight.
    pub biases: &'a [TensorRef<'a>],
    pub biased: &'a [i64],
    /// The adapters, and the index of each one's weight.
    pub a: &'a [TensorRef<'a>],
    pub b: &'a [TensorRef<'a>],
    pub scaling: &'a [f64],
    pub adapted: &'a [i64],
    /// The cosines and sines, [rows, 1, head_dim].
    pub angles: [TensorRef<'a>; 2],
    /// The keys and values, [rows, kv_heads, length, head_dim].
    pub cache: [TensorRef<'a>; 2],
    /// [rows, length + 1], added to the scores.
    pub mask: Option<TensorRef<'a>>,
    pub scale: f64,
    /// The dropout rate of each weight's adapters, or nothing.
    pub dropout_p: &'a [f64],
    /// A seed and an offset for each rate that is not zero.
    pub rng: &'a [i64],
}

pub fn check(args: &Args<'_>) -> Result<Program> {
    let &[rows, kv_heads, length, head_dim] = args.cache[0].sizes() else {
        let found = shape(args.cache[0].sizes());
        refuse!(
            OP,
            "keys is {found}; it must be [rows, kv_heads, length, head_dim]"
        );
    };
    let [q, _, _, _, gate, _, _] = args.weights else {
        refuse!(
            OP,
            "weights has {} entries; it must have 7",
            args.weights.len()
        );
    };
    let features = |weight: &TensorRef<'_>| weight.sizes().first().copied().unwrap_or(0);
    let (width, queries, inner) = (args.x.last() as i64, features(q), features(gate));
    let keys = kv_heads * head_dim;
    if [rows, width, queries, keys, inner].contains(&0) || head_dim % 2 != 0 || queries % keys != 0
    {
        let found = [&args.x, q, gate, &args.cache[0]].map(|tensor| shape(tensor.sizes()));
        let [x, q, gate, keys] = found;
        refuse!(
            OP,
            "x is {x}, weights[0] is {q}, weights[4] is {gate} and keys is {keys}; no width may be 0, head_dim must be even, and every head of keys must serve the same number of queries"
        );
    }

    let outputs = [queries, keys, keys, width, inner, inner, width];
    let inputs = [width, width, width, queries, width, width, inner];
    let x = matrix("x", &args.x, &[rows, 1, width])?;
    let norms = check_norms(args, [width, width, head_dim, head_dim])?;
    let linears = check_linears(args, outputs, inputs)?;
    let rotation = Rotation {
        cos: matrix("cos", &args.angles[0], &[rows, 1, head_dim])?,
        sin: matrix("sin", &args.angles[1], &[rows, 1, head_dim])?,
        head_dim: head_dim as usize,
    };
    let attention = Attention {
        cache: [
            matrix("keys", &args.cache[0], args.cache[0].sizes())?,
            matrix("values", &args.cache[1], args.cache[0].sizes())?,
        ],
        kv_heads: kv_heads as usize,
        length: length as usize,
        bias: args
            .mask
            .map(|mask| matrix("mask", &mask, &[rows, length + 1]))
            .transpose()?,
        scale: args.scale as f32,
    };
    Ok(compose(x, &norms, linears, rotation, attention))
}

fn compose(
    x: Mat,
    norms: &[Norm],
    linears: [Linear; 7],
    rotation: Rotation,
    attention: Attention,
) -> Program {
    let [q, k, v, o, gate, up, down] = linears;
    let mut program = Program::new(OP, x);

    let normalized = program.push(Step::Norm(0, norms[0]));
    let first = program.push(Step::Project(normalized, vec![q, k, v]));
    let [q, k] = [0, 1].map(|which| {
        let mut heads = first + which;
        if let Some(norm) = norms.get(2 + which) {
            heads = program.push(Step::Norm(heads, *norm));
        }
        program.push(Step::Rotate(heads, rotation))
    });
    let attended = program.push(Step::Attend(q, Some([k, first + 2]), attention));
    let output = program.push(Step::Project(attended, vec![o]));
    let x = program.push(Step::Add(output, 0));

    let normalized = program.push(Step::Norm(x, norms[1]));
    let first = program.push(Step::Project(normalized, vec![gate, up]));
    let product = program.push(Step::Multiply(first, first + 1, Gate::Silu));
    let output = program.push(Step::Project(product, vec![down]));
    program.push(Step::Add(output, x));
    program
}

fn check_norms(args: &Args<'_>, widths: [i64; 4]) -> Result<Vec<Norm>> {
    let (count, given) = (args.norms.len(), args.eps.len());
    if !matches!(count, 2 | 4) || given != count {
        refuse!(
            OP,
            "norms has {count} entries and eps has {given}; both must have 2 or 4"
        );
    }
    let norms = args.norms.iter().zip(args.eps).zip(widths);
    let checked = norms.map(|((weight, &eps), width)| {
        let weight = matrix("an entry of norms", weight, &[width])?;
        Ok(Norm {
            width: weight.cols,
            weight: Some(weight),
            add_one: false,
            eps: eps as f32,
        })
    });
    checked.collect()
}

/// Returns the rate, and the seed and offset, of each weight's adapters.
fn check_dropouts(args: &Args<'_>) -> Result<[(f64, [i64; 2]); 7]> {
    let rates = args.dropout_p;
    if !matches!(rates.len(), 0 | 7) || rates.iter().any(|p| !(0.0..1.0).contains(p)) {
        refuse!(
            OP,
            "dropout_p is {rates:?}; it must be empty, or have 7 rates in [0, 1)"
        );
    }

    let dropped = (0..rates.len()).filter(|index| rates[*index] > 0.0);
    let (given, needed) = (args.rng.len(), 2 * dropped.clone().count());
    if given != needed {
        refuse!(
            OP,
            "rng has {given} entries; it must have {needed}, a seed and an offset for each rate above 0"
        );
    }

    let mut dropouts = [(0.0, [0; 2]); 7];
    for (index, rng) in dropped.zip(args.rng.as_chunks().0) {
        dropouts[index] = (rates[index], *rng);
    }
    Ok(dropouts)
}

fn check_linears(args: &Args<'_>, outputs: [i64; 7], inputs: [i64; 7]) -> Result<[Linear; 7]> {
    let counts = [args.b.len(), args.scaling.len(), args.adapted.len()];
    if args.biases.len() != args.biased.len() || counts != [args.a.len(); 3] {
        refuse!(
            OP,
            "biases and biased must have one length, and so must A, B, scaling and adapted"
        );
    }
    if let Some(index) = args
        .biased
        .iter()
        .chain(args.adapted)
        .find(|index| !(0..7).contains(*index))
    {
        refuse!(
            OP,
            "biased or adapted has {index}; it must be the index of a weight"
        );
    }

    let dropouts = check_dropouts(args)?;
    let linear = |index: usize| -> Result<Linear> {
        let (outputs, inputs) = (outputs[index], inputs[index]);
        let owns = |owner: &i64| *owner as usize == index;
        let bias = args.biased.iter().position(owns).map(|at| &args.biases[at]);
        let (dropout_p, rng) = dropouts[index];
        let adapters = (0..args.a.len())
            .filter(|at| owns(&args.adapted[*at]))
            .enumerate()
            .map(|(number, at)| {
                let rank = args.b[at].last() as i64;
                let a = matrix("an entry of A", &args.a[at], &[rank, inputs])?;
                let b = matrix("an entry of B", &args.b[at], &[outputs, rank])?;
                Ok(Adapter {
                    a,
                    b,
                    scaling: args.scaling[at] as f32,
                    dropout: Dropout::new(dropout_p, rng, number),
                })
            });
        Ok(Linear {
            weight: matrix(
                "an entry of weights",
                &args.weights[index],
                &[outputs, inputs],
            )?,
            bias: bias
                .map(|bias| matrix("an entry of biases", bias, &[outputs]))
                .transpose()?,
            adapters: adapters.collect::<Result<_>>()?,
        })
    };
    Ok([
        linear(0)?,
        linear(1)?,
        linear(2)?,
        linear(3)?,
        linear(4)?,
        linear(5)?,
        linear(6)?,
    ])
}

fn matrix(name: &str, tensor: &TensorRef<'_>, sizes: &[i64]) -> Result<Mat> {
    super::parse::matrix(OP, name, tensor, sizes)
}
