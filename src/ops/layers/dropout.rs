//! `_dropout`: multiplies x by a mask of `philox.rs`. It is linear, so it is its own backward pass.

use super::gated::LAYOUT;
use crate::cpu::gemm::mask_line;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::error::Result;
use crate::ops::activations::{parallel_rows, rows};
use crate::ops::arguments::check_dropout;
use crate::philox;
use crate::tensor::TensorRef;

pub const OP: &str = "_dropout";

pub struct Dropout<'a> {
    x: Rows<'a, 1>,
    mask: Option<philox::Dropout>,
}

impl<'a> Dropout<'a> {
    pub fn check(x: &TensorRef<'a>, p: f64, rng: &TensorRef<'_>) -> Result<Self> {
        let rows = rows(OP, "x", x, LAYOUT)?;
        let masks = check_dropout(OP, p, Some(rng), x.device(), 1)?;
        Ok(Dropout {
            x: rows,
            mask: masks.into_iter().flatten().next(),
        })
    }

    pub fn run(&self, isa: Isa, out: RowsMut<'_, 1>) -> Result<()> {
        let width = self.x.width();
        let count = if width == 0 { 0 } else { self.x.sizes()[0] };
        parallel_rows(OP, count, width, |range| {
            let mut factors = vec![1.0f32; width];
            with_element!(self.x.dtype(), E => with_simd!(isa, simd => for row in range {
                // Multiplying by 0 keeps a NaN, as in torch.
                if let Some(mask) = &self.mask {
                    factors.fill(1.0);
                    mask_line(mask, row, 0, &mut factors);
                }
                let (x, factors) = (self.x.get::<E>([row]), factors.as_slice());
                // SAFETY: each row belongs to one range.
                let out = unsafe { out.get::<E>([row]) };
                for_vectors!(simd, at in width => {
                    (simd.load(&x[at]) * simd.load(&factors[at])).store(&mut out[at]);
                });
            }))
        })
    }
}
