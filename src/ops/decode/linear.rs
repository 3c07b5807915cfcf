//! Frozen linear layers with their adapters, for a few rows.

use crate::cpu::few_rows::{Lines, dots};
use crate::cpu::gemm::GRAIN;
use crate::cpu::quantized::Quantized;
use crate::cpu::segments::chunks;
use crate::error::Result;
use crate::host::parallel_queue;
use crate::philox::Dropout;
use crate::tensor::Mat;
use std::ops::Range;

/// Output features per task.
const BLOCK: usize = 64;

/// A frozen layer with its adapters.
pub(super) struct Linear<'a> {
    pub weight: Frozen<'a>,
    pub bias: Option<Mat>,
    pub adapters: Vec<Adapter>,
}

pub(super) enum Frozen<'a> {
    Dense(Mat),
    Quantized(Box<Quantized<'a>>),
}

impl Frozen<'_> {
    pub fn rows(&self) -> usize {
        match self {
            Frozen::Dense(weight) => weight.rows,
            Frozen::Quantized(weight) => weight.rows,
        }
    }

    /// Returns the dot products of `rows` with each line of x.
    pub fn dots(&self, x: &Lines, rows: Range<usize>) -> Lines {
        match self {
            Frozen::Dense(weight) => {
                let mut products = Lines::piece(x.count(), rows.len());
                dots(&[(*weight, x)], rows, &mut products);
                products
            }
            Frozen::Quantized(weight) => weight.dots(x, rows),
        }
    }
}

/// Adds `scaling B A dropout(x)`.
pub(super) struct Adapter {
    pub a: Mat,
    pub b: Mat,
    pub scaling: f32,
    pub dropout: Option<Dropout>,
}

/// Returns the outputs of these layers, which share one parallel loop.
pub(super) fn project(op: &'static str, x: &Lines, layers: &[Linear<'_>]) -> Result<Vec<Lines>> {
    let rows = x.count();
    let (mut blocks, mut inner, mut results) = (Vec::new(), Vec::new(), Vec::new());
    for (index, layer) in layers.iter().enumerate() {
        blocks.extend(chunks(0..layer.weight.rows(), BLOCK).map(|features| (index, features)));
        results.push(Lines::new(op, rows, layer.weight.rows())?);

        let shrunk = layer.adapters.iter().map(|adapter| shrink(op, adapter, x));
        inner.push(shrunk.collect::<Result<Vec<_>>>()?);
    }
    let factors = layers.iter().zip(&inner).map(|(layer, inner)| {
        let adapters = layer
            .adapters
            .iter()
            .zip(inner)
            .map(|(adapter, h)| (adapter.b, h));
        let dense = match layer.weight {
            Frozen::Dense(weight) => Some((weight, x)),
            Frozen::Quantized(_) => None,
        };
        dense.into_iter().chain(adapters).collect::<Vec<_>>()
    });
    let factors: Vec<_> = factors.collect();

    let outputs: Vec<_> = results.iter_mut().map(Lines::mat_mut).collect();
    let grain = (GRAIN / 4).div_ceil(BLOCK * x.mat().cols);
    parallel_queue(op, blocks.len(), grain, 1, &|tasks| {
        for (index, features) in &blocks[tasks] {
            let mut piece = Lines::piece(rows, features.len());
            dots(&factors[*index], features.clone(), &mut piece);
            if let Frozen::Quantized(weight) = &layers[*index].weight {
                piece.add(&weight.dots(x, features.clone()).mat(), 0);
            }
            if let Some(bias) = &layers[*index].bias {
                piece.add(bias, features.start);
            }
            piece.write(&outputs[*index], features.start);
        }
    })?;
    Ok(results)
}

/// Returns `scaling A dropout(x)`, with the mask that the LoRA operators draw.
fn shrink(op: &'static str, adapter: &Adapter, x: &Lines) -> Result<Lines> {
    let dropped = match &adapter.dropout {
        Some(dropout) => &Lines::of(op, &x.mat(), 1.0, Some(dropout))?,
        None => x,
    };

    let rank = adapter.a.rows;
    let mut h = Lines::piece(x.count(), rank);
    dots(&[(adapter.a, dropped)], 0..rank, &mut h);
    h.scale(adapter.scaling);
    Ok(h)
}
