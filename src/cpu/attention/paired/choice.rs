//! Which format and instructions a CPU uses.

use super::amx::Tiles;
use super::instructions::{Bfloat16, Int16};
use super::microkernel::Product;
use crate::cpu::choice::{Gemm, fastest};
use crate::cpu::features::features;
use crate::cpu::integer::Instructions;
use crate::cpu::matrix::Matrix;
use crate::cpu::simd::{Avx2, Avx512};
use crate::tensor::{DType, Precision};
use std::fmt;
use std::sync::OnceLock;

/// A format with instructions that this CPU has.
#[derive(Clone, Copy)]
pub enum Paired {
    Amx(Bfloat16, Tiles),
    Bfloat16(Bfloat16),
    Avx512Vnni(Int16<Avx512, true>),
    Avx512(Int16<Avx512, false>),
    AvxVnni(Int16<Avx2, true>),
    Avx2(Int16<Avx2, false>),
}

/// Runs `$body` compiled for a [`Paired`], with `$words` bound to its `Words`.
macro_rules! with_words {
    ($paired:expr, $words:ident => $body:expr) => {
        $crate::cpu::attention::paired::choice::with_words!(@each $paired, $words, $body,
            Paired::Amx($words, _) | Paired::Bfloat16($words),
            Paired::Avx512Vnni($words),
            Paired::Avx512($words),
            Paired::AvxVnni($words),
            Paired::Avx2($words)
        )
    };
    (@each $paired:expr, $words:ident, $body:expr, $($pattern:pat),*) => {
        match $paired {
            $($pattern => {
                $crate::cpu::attention::paired::instructions::Words::run($words, #[inline(always)] || $body)
            })*
        }
    };
}
pub(super) use with_words;

impl Paired {
    /// Lists those whose instructions this CPU has.
    pub(in crate::cpu::attention) fn candidates() -> impl Iterator<Item = Paired> {
        let cpu = features();
        let (wide, narrow) = (Avx512::new(), Avx2::new());
        let bfloat16 = wide.filter(|_| cpu.avx512_bf16).map(Bfloat16);
        let all = [
            bfloat16
                .zip(Tiles::get())
                .map(|(words, tiles)| Paired::Amx(words, tiles)),
            bfloat16.map(Paired::Bfloat16),
            wide.filter(|_| cpu.avx512_vnni)
                .map(Int16)
                .map(Paired::Avx512Vnni),
            wide.map(Int16).map(Paired::Avx512),
            narrow
                .filter(|_| cpu.avx_vnni)
                .map(Int16)
                .map(Paired::AvxVnni),
            narrow.map(Int16).map(Paired::Avx2),
        ];
        all.into_iter().flatten()
    }

    /// Returns `None` where the table has no integer GEMM for float32 or 16 bits, because float32 is as fast.
    pub(in crate::cpu::attention) fn fastest(dtype: DType, precision: Precision) -> Option<Paired> {
        static PASSED: OnceLock<Vec<Paired>> = OnceLock::new();

        let of_frozen = fastest(dtype, Precision::High);
        let int16 = match (of_frozen, fastest(DType::F32, Precision::High)) {
            (Gemm::Integer(kernel), _) | (_, Gemm::Integer(kernel)) => kernel.instructions(),
            _ => return None,
        };
        let is_on_amx = matches!(fastest(dtype, precision), Gemm::Amx(_));
        // Intel's vector units multiply bfloat16 no faster than float32.
        let is_bfloat16 = dtype == DType::BF16 && of_frozen == Gemm::Torch && !features().intel;

        let passed = PASSED.get_or_init(|| {
            Paired::candidates()
                .filter(|each| each.passes_self_test())
                .collect()
        });
        passed.iter().copied().find(|each| match each {
            Paired::Amx(..) => is_on_amx,
            Paired::Bfloat16(_) => is_bfloat16,
            Paired::Avx512Vnni(_) => int16 == Instructions::Avx512Vnni,
            Paired::Avx512(_) => int16 == Instructions::Avx512,
            Paired::AvxVnni(_) => int16 == Instructions::AvxVnni,
            Paired::Avx2(_) => int16 == Instructions::Avx2,
        })
    }

    pub(in crate::cpu::attention) fn is_integer(self) -> bool {
        !matches!(self, Paired::Amx(..) | Paired::Bfloat16(_))
    }

    /// Writes the product to the rows of `out` from `first_row` on.
    #[inline(never)]
    pub(super) fn multiply<const T: bool>(
        self,
        product: &Product<'_, T>,
        out: &mut Matrix,
        first_row: usize,
    ) {
        if let Paired::Amx(words, tiles) = self {
            return tiles.multiply(words, product, out, first_row);
        }
        with_words!(self, words => product.compute(words, out, first_row));
    }
}

impl fmt::Display for Paired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Paired::Amx(..) => "bfloat16 (AMX)",
            Paired::Bfloat16(_) => "bfloat16 (AVX-512 BF16)",
            Paired::Avx512Vnni(_) => "int16 (AVX-512 VNNI)",
            Paired::Avx512(_) => "int16 (AVX-512)",
            Paired::AvxVnni(_) => "int16 (AVX-VNNI)",
            Paired::Avx2(_) => "int16 (AVX2)",
        })
    }
}
