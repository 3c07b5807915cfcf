//! `_rope`: rotary position embedding, `x cos + rotate_half(x) sin`, or its transpose, which is its gradient.
//!
//! Both products are rounded to the dtype, so the results are bitwise those of transformers' `apply_rotary_pos_emb` and of its
//! autograd.

use crate::cpu::num::Stored;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::ops::activations::{check_first, parallel_rows, rows_like};
use crate::tensor::TensorRef;
use std::ops::Range;

pub const OP: &str = "_rope";

pub struct Rope<'a> {
    x: Rows<'a, 3>,
    cos: Rows<'a, 2>,
    sin: Rows<'a, 2>,
}

/// Checks x on any device, and returns the sizes that `cos` and `sin` must have.
pub(crate) fn angle_sizes(x: &TensorRef<'_>, cos: &TensorRef<'_>) -> Result<[i64; 3]> {
    check_first(OP, "x", x, 3, "[batch, heads, length, head_dim]")?;
    let is_shared = cos.sizes().first() == Some(&1);
    let batch = if is_shared { 1 } else { x.sizes()[0] };
    Ok([batch, x.sizes()[2], x.sizes()[3]])
}

/// The strides of the result for a checked x, in the memory order [batch, length, heads, head_dim] that attention reads.
pub fn result_strides(x_sizes: &[i64]) -> [i64; 4] {
    let [heads, length, width] = [1, 2, 3].map(|dimension| x_sizes[dimension].max(1));
    [length * heads * width, width, heads * width, 1]
}

/// Consecutive features of the result, and what is added to their product with the cosines.
pub(crate) struct Part {
    pub features: Range<usize>,
    /// The first of the features of x, and the first of the sines, whose products are added with this sign.
    pub other: usize,
    pub angle: usize,
    pub sign: f32,
}

/// rotate_half(x) is [-x[half..], x[..half]]. Its two parts differ in length if the width is odd.
#[inline(always)]
pub(crate) fn parts(width: usize, inverse: bool) -> [Part; 2] {
    let (half, rest) = (width / 2, width.div_ceil(2));
    let part = |features, other, angle, sign| Part {
        features,
        other,
        angle,
        sign,
    };
    match inverse {
        false => [
            part(0..rest, half, 0, -1.0),
            part(rest..width, 0, rest, 1.0),
        ],
        true => [
            part(0..half, rest, rest, 1.0),
            part(half..width, 0, 0, -1.0),
        ],
    }
}

impl<'a> Rope<'a> {
    pub fn check([x, cos, sin]: &[TensorRef<'a>; 3]) -> Result<Self> {
        let sizes = angle_sizes(x, cos)?;
        Ok(Rope {
            x: rows_like(OP, "x", x, x.dtype(), x.sizes())?,
            cos: rows_like(OP, "cos", cos, x.dtype(), &sizes)?,
            sin: rows_like(OP, "sin", sin, x.dtype(), &sizes)?,
        })
    }

    pub fn run(&self, isa: Isa, inverse: bool, out: RowsMut<'_, 3>) -> Result<()> {
        let [batch, heads, length] = self.x.sizes();
        let width = heads * self.x.width();
        if width == 0 {
            return Ok(());
        }
        parallel_rows(OP, batch * length, width, |tokens| {
            with_element!(self.x.dtype(), E => with_simd!(isa, simd => for token in tokens {
                let (row, position) = (token / length, token % length);
                let angles = [row % self.cos.sizes()[0], position];
                let (cos, sin) = (self.cos.get(angles), self.sin.get(angles));
                for head in 0..heads {
                    let index = [row, head, position];
                    // SAFETY: each token belongs to one range.
                    let out = unsafe { out.get::<E>(index) };
                    rotate(simd, self.x.get(index), cos, sin, inverse, out);
                }
            }))
        })
    }
}

#[inline(always)]
fn rotate<S: Simd, E: Stored>(
    simd: S,
    x: &[E],
    cos: &[E],
    sin: &[E],
    inverse: bool,
    out: &mut [E],
) {
    for part in parts(x.len(), inverse) {
        let (own, count) = (part.features.clone(), part.features.len());
        let (other, sin) = (&x[part.other..][..count], &sin[part.angle..][..count]);
        let (x, cos, out) = (&x[own.clone()], &cos[own.clone()], &mut out[own]);
        for_vectors!(simd, at in out.len() => {
            let straight = (simd.load(&x[at]) * simd.load(&cos[at])).round::<E>();
            let crossed = (simd.load(&other[at]) * simd.load(&sin[at])).round::<E>();
            crossed
                .mul_add(simd.splat(part.sign), straight)
                .store(&mut out[at]);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{Owned, noise};

    #[test]
    fn matches_the_formula_and_its_transpose() {
        for (width, inverse) in [(64, false), (64, true), (37, false), (37, true)] {
            let x = Owned::<f32>::new(&[1, 1, 1, width], noise(1));
            let [cos, sin] = [2, 3].map(|seed| Owned::<f32>::new(&[1, 1, width], noise(seed)));
            let (xs, cosines, sines) = (x.widened(), cos.widened(), sin.widened());
            let mut exact: Vec<f64> = (0..width).map(|i| xs[i] * cosines[i]).collect();
            for (i, sine) in sines.into_iter().enumerate() {
                let j = (i + width / 2) % width;
                let (to, from) = if inverse { (j, i) } else { (i, j) };
                exact[to] += xs[from] * if j >= width / 2 { -sine } else { sine };
            }
            let rope = Rope::check(&[x.view(), cos.view(), sin.view()]).unwrap();
            for isa in Isa::supported() {
                let mut out = Owned::<f32>::new(&[1, 1, 1, width], noise(4));
                rope.run(isa, inverse, out.rows_mut()).unwrap();
                out.assert_close(&exact, 1e-6);
            }
        }
    }
}
