//! Every instruction set against the recurrence in float64, token by token.

use super::*;
use crate::cpu::segments::predecessors;
use crate::cpu::simd::Isa;
use crate::ops::layers::scan::{Options, check};
use crate::ops::testing::{Owned, noise};

const TOKENS: usize = 120;
const HEADS: usize = 6;
const KEYS: usize = 19;
const VALUES: usize = 35;

/// All heads share one query and key.
fn reference(scan: &Scan<'_>, [q, k, v, g, beta]: &[Vec<f64>; 5]) -> Vec<f64> {
    let is_delta = scan.rule == Rule::Delta;
    let vector = |all: &[f64], token: usize, norm: f64| -> Vec<f64> {
        let own = &all[token * KEYS..][..KEYS];
        let length = (inner(own, own) + 1e-6).sqrt();
        let factor = if is_delta { norm / length } else { 1.0 };
        own.iter().map(|value| value * factor).collect()
    };

    let mut states: Vec<Vec<f64>> = Vec::new();
    let mut out = Vec::new();
    for (token, before) in predecessors(&scan.segments).into_iter().enumerate() {
        let (q, k) = (
            vector(q, token, (KEYS as f64).powf(-0.5)),
            vector(k, token, 1.0),
        );
        let mut state = before.map_or(vec![0.0; HEADS * VALUES * KEYS], |at| states[at].clone());
        for column in state.chunks_mut(KEYS) {
            let (at, head) = (out.len(), out.len() / VALUES);
            column.iter_mut().for_each(|value| *value *= g[head].exp());
            let known = if is_delta { inner(column, &k) } else { 0.0 };
            for (value, key) in column.iter_mut().zip(&k) {
                *value += key * beta[head] * (v[at] - known);
            }
            out.push(inner(column, &q));
        }
        states.push(state);
    }
    out
}

fn inner(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn arguments() -> [Owned<f32>; 5] {
    [
        Owned::new(&[TOKENS, 1, KEYS], noise(1)),
        Owned::new(&[TOKENS, 1, KEYS], noise(2)),
        Owned::new(&[TOKENS, HEADS, VALUES], noise(3)),
        Owned::new(&[TOKENS, HEADS], |i| -0.1 * noise(4)(i).abs()),
        Owned::new(&[TOKENS, HEADS], |i| noise(5)(i).abs()),
    ]
}

#[test]
fn matches_the_recurrence_and_its_slopes() {
    let inputs = arguments();
    let grad = Owned::<f32>::new(&[TOKENS, HEADS, VALUES], noise(6));
    let options = Options {
        ends: &[40, 41, 41, 110, 120],
        parents: &[-1, 0, 0, 2, -1],
        initial: None,
    };

    for rule in [Rule::Delta, Rule::Mamba2] {
        let scan = check("test", rule, &inputs.each_ref().map(Owned::view), &options).unwrap();
        let exact = inputs.each_ref().map(Owned::widened);
        let directions = exact
            .each_ref()
            .map(|each| (0..each.len()).map(noise(7)).collect::<Vec<_>>());
        let loss = |which: usize, step: f64| {
            let mut moved = exact.clone();
            for (value, direction) in moved[which].iter_mut().zip(&directions[which]) {
                *value += step * direction;
            }
            inner(&reference(&scan, &moved), &grad.widened())
        };
        let slopes = [0, 1, 2, 3, 4].map(|which| (loss(which, 1e-6) - loss(which, -1e-6)) / 2e-6);

        for isa in Isa::supported() {
            let mut results = arguments();
            let [q, k, v, g, beta] = &mut results;
            forward(isa, &scan, v.rows_mut(), None).unwrap();
            v.assert_close(&reference(&scan, &exact), 2e-6);

            let gradients = Gradients {
                q: q.rows_mut(),
                k: k.rows_mut(),
                v: v.rows_mut(),
                g: g.rows_mut(),
                beta: beta.rows_mut(),
            };
            backward(isa, &scan, grad.rows(), gradients).unwrap();
            for (which, found) in results.iter().map(Owned::widened).enumerate() {
                let error = inner(&found, &directions[which]) - slopes[which];
                assert!(
                    error.abs() < 1e-5 * inner(&found, &found).sqrt(),
                    "argument {which} on {}",
                    isa.name()
                );
            }
        }
    }
}
