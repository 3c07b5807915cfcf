//! `_rope`: rotary position embedding, `x cos + rotate_half(x) sin`, or its transpose, which is its gradient.
//!
//! Both products are rounded to the dtype, so the results are bitwise those of transformers' `apply_rotary_pos_emb` and of its
//! autograd.

use super::activations::{parallel_rows, rows, rows_like};
use crate::cpu::num::Stored;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::tensor::TensorRef;

pub const OP: &str = "_rope";

pub struct Rope<'a> {
    x: Rows<'a, 3>,
    cos: Rows<'a, 2>,
    sin: Rows<'a, 2>,
}

impl<'a> Rope<'a> {
    pub fn check([x, cos, sin]: &[TensorRef<'a>; 3]) -> Result<Self> {
        let x = rows(OP, "x", x, "[batch, heads, length, head_dim]")?;
        let [batch, _, length] = x.sizes();
        let is_shared = cos.sizes().first() == Some(&1);
        let sizes = [if is_shared { 1 } else { batch }, length, x.width()].map(|size| size as i64);
        Ok(Rope {
            x,
            cos: rows_like(OP, "cos", cos, x.dtype(), &sizes)?,
            sin: rows_like(OP, "sin", sin, x.dtype(), &sizes)?,
        })
    }

    /// The result's strides, for the memory order [batch, length, heads, head_dim] that attention reads.
    pub fn strides(&self) -> [i64; 4] {
        let [_, heads, length] = self.x.sizes().map(|size| size.max(1) as i64);
        let width = self.x.width().max(1) as i64;
        [length * heads * width, width, heads * width, 1]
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
    // rotate_half(x) is [-x[half..], x[..half]]. Its two parts differ in length if the width is odd.
    let (half, rest) = (x.len() / 2, x.len().div_ceil(2));
    // For each part: its elements, and the start of the elements of x and of sin that are added to them, with their sign.
    let parts = match inverse {
        false => [(0..rest, half, 0, -1.0), (rest..x.len(), 0, rest, 1.0)],
        true => [(0..half, rest, rest, 1.0), (half..x.len(), 0, 0, -1.0)],
    };
    for (part, x_start, sin_start, sign) in parts {
        let (other, sin) = (&x[x_start..][..part.len()], &sin[sin_start..][..part.len()]);
        let (x, cos, out) = (&x[part.clone()], &cos[part.clone()], &mut out[part]);
        for_vectors!(simd, at in out.len() => {
            let straight = (simd.load(&x[at]) * simd.load(&cos[at])).round::<E>();
            let crossed = (simd.load(&other[at]) * simd.load(&sin[at])).round::<E>();
            crossed
                .mul_add(simd.splat(sign), straight)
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
