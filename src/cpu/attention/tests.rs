//! Both passes against a scalar float64 reference, on every instruction set of this CPU.

use super::*;
use crate::cpu::num::Stored;
use crate::ops::testing::{Owned, noise};
use half::{bf16, f16};

const SCALE: f64 = 0.4;

struct Case {
    heads: usize,
    kv_heads: usize,
    head_dim: usize,
    ends: &'static [i64],
    parents: &'static [i64],
    window: usize,
}

impl Case {
    /// The tokens that each token attends to.
    fn visible(&self) -> Vec<Vec<usize>> {
        let (mut paths, mut visible): (Vec<Vec<usize>>, Vec<_>) = (vec![], vec![]);
        for (&end, &parent) in self.ends.iter().zip(self.parents) {
            let mut path = usize::try_from(parent).map_or(vec![], |p| paths[p].clone());
            for token in visible.len()..end as usize {
                path.push(token);
                let window = if self.window > 0 {
                    self.window
                } else {
                    path.len()
                };
                visible.push(path[path.len().saturating_sub(window)..].to_vec());
            }
            paths.push(path);
        }
        visible
    }

    /// Returns out, logsumexp, dq, dk and dv.
    fn reference(&self, [grad, q, k, v]: &[Vec<f64>; 4]) -> [Vec<f64>; 5] {
        let width = self.head_dim;
        let dot = |a: &[f64], b: &[f64]| (0..width).map(|d| a[d] * b[d]).sum::<f64>();
        let [mut out, mut dq, mut dk, mut dv] = [q, q, k, v].map(|x| vec![0.0; x.len()]);
        let mut logsumexps = vec![];
        for (token, visible) in self.visible().iter().enumerate() {
            for head in 0..self.heads {
                let i = (token * self.heads + head) * width;
                let kv_head = head / (self.heads / self.kv_heads);
                let keys = visible
                    .iter()
                    .map(|key| (key * self.kv_heads + kv_head) * width);
                let weight = |j: usize| (SCALE * dot(&q[i..], &k[j..])).exp();
                let sum: f64 = keys.clone().map(weight).sum();
                let dp = |j: usize| dot(&grad[i..], &v[j..]);
                let mean_dp: f64 = keys.clone().map(|j| weight(j) / sum * dp(j)).sum();
                for j in keys {
                    let p = weight(j) / sum;
                    let ds = SCALE * p * (dp(j) - mean_dp);
                    for d in 0..width {
                        out[i + d] += p * v[j + d];
                        dq[i + d] += ds * k[j + d];
                        dk[j + d] += ds * q[i + d];
                        dv[j + d] += p * grad[i + d];
                    }
                }
                logsumexps.push(sum.ln());
            }
        }
        [out, logsumexps, dq, dk, dv]
    }

    /// Checks the float32 kernel.
    fn check<E: Stored>(&self, tolerance: f64) {
        for isa in Isa::supported() {
            self.check_kernel::<E>(isa, Kernel::Float32, [tolerance, 1e-6]);
        }
    }

    /// Checks all 16-bit kernels on float32 tensors, which they have to round.
    fn check_in_16_bits(&self) {
        #[cfg(target_arch = "x86_64")]
        for paired in paired::Paired::candidates() {
            let tolerance = if paired.is_integer() { 2e-3 } else { 2e-2 };
            self.check_kernel::<f32>(Isa::fastest(), Kernel::Paired(paired), [tolerance; 2]);
        }
    }

    /// The second tolerance is for the logsumexp.
    fn check_kernel<E: Stored>(&self, isa: Isa, kernel: Kernel, tolerances: [f64; 2]) {
        let tokens = *self.ends.last().unwrap() as usize;
        let new = |heads, seed| Owned::<E>::new(&[tokens, heads, self.head_dim], noise(seed));
        let (heads, kv_heads) = (self.heads, self.kv_heads);
        let inputs = [
            new(heads, 1),
            new(heads, 2),
            new(kv_heads, 3),
            new(kv_heads, 4),
        ];
        let expected = self.reference(&inputs.each_ref().map(Owned::widened));
        let [grad, q, k, v] = inputs.each_ref().map(Owned::rows);
        let attention = Attention {
            op: "test",
            q,
            k,
            v,
            forest: Forest::new("test", tokens, self.ends, self.parents, self.window as i64)
                .unwrap(),
            scale: SCALE as f32,
            bias: None,
            dropout: None,
            has_sinks: false,
        };

        println!("{kernel} with {}", isa.name());
        let mut out = new(heads, 5);
        let mut logsumexp = Owned::<f32>::new(&[tokens, heads], noise(6));
        forward(
            isa,
            kernel,
            &attention,
            out.rows_mut(),
            logsumexp.rows_mut(),
        )
        .unwrap();
        let saved = Saved {
            grad,
            out: out.rows(),
            logsumexp: logsumexp.rows(),
        };
        let mut gradients = [heads, kv_heads, kv_heads].map(|heads| new(heads, 7));
        let outputs = gradients.each_mut().map(Owned::rows_mut);
        backward(isa, kernel, &attention, &saved, outputs).unwrap();

        out.assert_close(&expected[0], tolerances[0]);
        logsumexp.assert_close(&expected[1], tolerances[1]);
        for (found, expected) in gradients.iter().zip(&expected[2..]) {
            found.assert_close(expected, tolerances[0]);
        }
    }
}

const FOREST: Case = Case {
    heads: 6,
    kv_heads: 2,
    head_dim: 20,
    ends: &[0, 37, 38, 38, 60, 62, 175],
    parents: &[-1, 0, 1, 2, 3, -1, 1],
    window: 0,
};

#[test]
fn matches_the_reference_in_every_dtype() {
    FOREST.check::<f32>(5e-6);
    FOREST.check::<bf16>(1e-2);
    FOREST.check::<f16>(2e-3);
}

#[test]
fn matches_the_reference_with_windows() {
    for window in [1, 2, 11, 38, 100] {
        Case { window, ..FOREST }.check::<f32>(5e-6);
    }
}

#[test]
fn matches_the_reference_for_any_group_and_width() {
    for (heads, head_dim) in [(1, 1), (1, 512), (2, 7), (4, 64), (5, 41), (35, 9)] {
        Case {
            heads,
            kv_heads: 1,
            head_dim,
            ..FOREST
        }
        .check::<f32>(2e-5);
    }
}

#[test]
fn kernels_in_16_bits_match_the_reference() {
    for window in [0, 2, 11, 100] {
        Case { window, ..FOREST }.check_in_16_bits();
    }
    for (heads, head_dim) in [(1, 1), (1, 130), (2, 7), (3, 64), (5, 41)] {
        Case {
            heads,
            kv_heads: 1,
            head_dim,
            ..FOREST
        }
        .check_in_16_bits();
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn kernels_in_16_bits_pass_their_self_test() {
    for paired in paired::Paired::candidates() {
        assert!(paired.passes_self_test(), "{paired}");
    }
}

#[test]
fn tiles_visit_no_key_that_all_their_rows_mask() {
    for window in [0, 1, 11, 100] {
        let visible = Case { window, ..FOREST }.visible();
        let forest = Forest::new("test", 175, FOREST.ends, FOREST.parents, window as i64).unwrap();
        for tile in forest.tiles(3, Float32::TILING) {
            let needed = tile
                .queries(0)
                .flat_map(|[token, _]| visible[token].clone());
            let mut needed: Vec<usize> = needed.collect();
            let mut visited: Vec<usize> = tile.blocks().flat_map(|block| block.tokens).collect();
            needed.sort_unstable();
            needed.dedup();
            visited.sort_unstable();
            assert_eq!(visited, needed);
        }
    }
}
