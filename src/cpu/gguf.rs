//! Decoding of GGUF's block formats, to the bits that the `gguf` package gives.
//!
//! A block holds the codes of 32, 64 or 256 consecutive values of a row, and their scales. Each format is read in *groups* of 32
//! values. `table_blocks.rs` decodes MXFP4 and NF4, whose values are not evenly spaced.
//!
//! # Adding a format
//!
//! The GEMMs read every weight through a decoder, so a new format needs no kernel. For a type of GGUF's blocks:
//!
//! 1. Add it to `Format` in `src/cpu/gguf.rs`, with the places of its codes and scales. Its value is the bytes of a block, by
//!    which the operator recognizes it. A format whose codes index a table is decoded in `src/cpu/table_blocks.rs`.
//! 2. Add the same layout to `FORMATS` in `ops/gguf_blocks.py`, which serves the CUDA kernel, other devices, the pure Python
//!    build and merging. A type without a CPU kernel goes into `TORCH_FORMATS` instead.
//! 3. `tests/ops/test_gguf_blocks.py` compares both with the `gguf` package. `tests/support/gguf_models.py` needs the places of
//!    its float16 scales.
//! 4. If decoding shows in a profile, convert whole pieces with vector instructions, as `src/cpu/integer/k_quants.rs` does.
//!
//! A format of another library is a variant of `Codes` in `src/cpu/quantized.rs`. `src/ops/lora/quantized_linear.rs` checks its
//! tensors, and `backend/frozen/quantized.py` reads them from the layer. A format that torch decodes is a `FrozenWeight`
//! (`ops/frozen.py`), which `backend/frozen/base_layer.py` returns.

// Indexed loops: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::arch;
use super::simd::Isa;
use super::table_blocks::{MXFP4_BYTES, NF4_BYTES, TableBlocks};
use bytemuck::{cast, pod_read_unaligned};
use pulp::{Simd, WithSimd};

const GROUP: usize = 32;
const HALF: usize = GROUP / 2;
const HAS_TABLE: &str = "`TableBlocks` decodes this format";

/// The discriminant is the size of a block in bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Format {
    Q4_0 = 18,
    Q4_1 = 20,
    Q5_0 = 22,
    Q5_1 = 24,
    Q8_0 = 34,
    Q4K = 144,
    Q5K = 176,
    Q6K = 210,
    Mxfp4 = MXFP4_BYTES as isize,
    Nf4 = NF4_BYTES as isize,
}

use Format::*;

impl Format {
    pub const ALL: [Format; 10] = [Q4_0, Q4_1, Q5_0, Q5_1, Q8_0, Q4K, Q5K, Q6K, Mxfp4, Nf4];

    #[inline(always)]
    pub fn bytes(self) -> usize {
        self as usize
    }

    /// The number of values in a block.
    #[inline(always)]
    pub fn values(self) -> usize {
        match self {
            Q4K | Q5K | Q6K => 8 * GROUP,
            Nf4 => 2 * GROUP,
            _ => GROUP,
        }
    }

    #[inline(always)]
    fn zero(self) -> f32 {
        match self {
            Q4_0 => 8.0,
            Q5_0 => 16.0,
            Q6K => 32.0,
            Q8_0 => 128.0,
            Q4_1 | Q5_1 | Q4K | Q5K | Mxfp4 | Nf4 => 0.0,
        }
    }

    /// Fills each slice with the values from its index on.
    pub(crate) fn decode<'a>(
        self,
        blocks: &[u8],
        runs: impl Iterator<Item = (usize, &'a mut [f32])>,
    ) {
        if let Some(blocks) = TableBlocks::new(blocks, self.bytes()) {
            return blocks.decode(Isa::fastest(), runs);
        }
        arch().dispatch(Decode {
            format: self,
            blocks,
            runs,
        });
    }

    #[inline(always)]
    fn decode_run<S: Simd>(self, simd: S, blocks: &[u8], first: usize, out: &mut [f32]) {
        if !(first | out.len()).is_multiple_of(GROUP) {
            return self.decode_unaligned(blocks, first, out);
        }

        let per_block = self.values() / GROUP;
        let (mut index, mut out) = (first / GROUP, out.as_chunks_mut::<GROUP>().0);
        while !out.is_empty() {
            let bytes = &blocks[index / per_block * self.bytes()..][..self.bytes()];
            let block = Block {
                simd,
                format: self,
                bytes,
                factors: &factors_of(self, bytes),
            };
            let count = out.len().min(per_block - index % per_block);
            if count == 8 {
                // Unrolled, so that the shifts and the addresses are constants.
                macro_rules! groups { ($($i:literal)+) => { $(block.decode_group($i, &mut out[$i]);)+ }; }
                groups!(0 1 2 3 4 5 6 7);
            } else {
                for i in 0..count {
                    block.decode_group((index + i) % per_block, &mut out[i]);
                }
            }
            (index, out) = (index + count, &mut out[count..]);
        }
    }

    #[cold]
    #[inline(never)]
    fn decode_unaligned(self, blocks: &[u8], first: usize, out: &mut [f32]) {
        let skipped = first % GROUP;
        let mut whole = vec![0.0; (skipped + out.len()).next_multiple_of(GROUP)];
        self.decode(blocks, std::iter::once((first - skipped, &mut whole[..])));
        out.copy_from_slice(&whole[skipped..][..out.len()]);
    }
}

struct Decode<'a, Runs> {
    format: Format,
    blocks: &'a [u8],
    runs: Runs,
}

impl<'a, Runs: Iterator<Item = (usize, &'a mut [f32])>> WithSimd for Decode<'_, Runs> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) {
        // Each format gets a loop of its own, in which its sizes are constants.
        macro_rules! specialize {
            ($($format:ident),+) => {
                match self.format {
                    $($format => for (first, out) in self.runs {
                        $format.decode_run(simd, self.blocks, first, out);
                    })+
                    Mxfp4 | Nf4 => unreachable!("{HAS_TABLE}"),
                }
            };
        }
        specialize!(Q4_0, Q4_1, Q5_0, Q5_1, Q8_0, Q4K, Q5K, Q6K)
    }
}

/// A value is `(code - zero) * scale + offset`.
struct Block<'a, S> {
    simd: S,
    format: Format,
    bytes: &'a [u8],
    /// The scales of up to eight groups, and then their offsets. Q6_K has a scale for each half of a group instead.
    factors: &'a [f32; HALF],
}

impl<S: Simd> Block<'_, S> {
    const LANES: usize = size_of::<S::u32s>() / size_of::<u32>();

    #[inline(always)]
    fn decode_group(&self, group: usize, out: &mut [f32; GROUP]) {
        /// The lowest bits of this number are worth 1, 2, 4 and so on.
        const UNITS: f32 = (1 << 23) as f32;

        let (simd, out) = (self.simd, S::as_mut_simd_f32s(out).0);
        for vector in 0..GROUP / Self::LANES {
            let first = vector * Self::LANES;
            let bits = simd.xor_u32s(self.codes(group, first), simd.splat_u32s(UNITS.to_bits()));
            let codes = simd.sub_f32s(
                simd.transmute_f32s_u32s(bits),
                simd.splat_f32s(UNITS + self.format.zero()),
            );
            // The product is exact, so it makes no difference whether the addition is fused.
            let [scale, offset] = match self.format {
                Q6K => [self.factors[2 * group + first / HALF], 0.0],
                _ => [self.factors[group], self.factors[8 + group]],
            };
            out[vector] =
                simd.mul_add_e_f32s(codes, simd.splat_f32s(scale), simd.splat_f32s(offset));
        }
    }

    /// The codes of a vector of a group's values, from number `first` on.
    #[inline(always)]
    fn codes(&self, group: usize, first: usize) -> S::u32s {
        let (simd, size) = (self.simd, self.format.bytes());
        let low = match self.format {
            Q8_0 => return simd.xor_u32s(self.fields(2 + first, 8, 0), simd.splat_u32s(128)),
            Q4_0 | Q4_1 | Q5_0 | Q5_1 => self.fields(size - HALF + first % HALF, 4, first / HALF),
            Q4K | Q5K => self.fields(size - 128 + group / 2 * GROUP + first, 4, group % 2),
            Q6K => self.fields(
                (group / 4 * 2 + group % 2) * GROUP + first,
                4,
                group / 2 % 2,
            ),
            Mxfp4 | Nf4 => unreachable!("{HAS_TABLE}"),
        };
        let high = match self.format {
            Q5_0 | Q5_1 => self.bits_of_word(size - HALF - 4, first),
            Q5K => self.fields(16 + first, 1, group),
            Q6K => self.fields(128 + group / 4 * GROUP + first, 2, group % 4),
            _ => return low,
        };
        simd.or_u32s(low, simd.wrapping_dyn_shl_u32s(high, simd.splat_u32s(4)))
    }

    /// Field number `index`, of `width` bits, of each byte from `start` on.
    #[inline(always)]
    fn fields(&self, start: usize, width: usize, index: usize) -> S::u32s {
        let (simd, bytes) = (self.simd, &self.bytes[start..][..Self::LANES]);
        let mut words = [0; HALF];
        for i in 0..Self::LANES {
            words[i] = u32::from(bytes[i]);
        }
        let shifted = simd.wrapping_dyn_shr_u32s(
            S::as_simd_u32s(&words).0[0],
            simd.splat_u32s((width * index) as u32),
        );
        simd.and_u32s(shifted, simd.splat_u32s((1 << width) - 1))
    }

    /// The bits from number `first` on of the four bytes at `start`.
    #[inline(always)]
    fn bits_of_word(&self, start: usize, first: usize) -> S::u32s {
        const SHIFTS: [u32; HALF] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];
        let simd = self.simd;
        let word = u32::from_le_bytes(self.bytes[start..].as_chunks().0[0]) >> first;
        let shifted =
            simd.wrapping_dyn_shr_u32s(simd.splat_u32s(word), S::as_simd_u32s(&SHIFTS).0[0]);
        simd.and_u32s(shifted, simd.splat_u32s(1))
    }
}

/// See [`Block::factors`].
#[inline(always)]
pub(super) fn factors_of(format: Format, bytes: &[u8]) -> [f32; HALF] {
    let mut factors = [0.0; HALF];
    match format {
        Q4_0 | Q5_0 | Q8_0 => factors[0] = float16(bytes),
        Q4_1 | Q5_1 => (factors[0], factors[8]) = (float16(bytes), float16(&bytes[2..])),
        Q4K | Q5K => {
            let [scales, offsets, shared]: [u32; 3] = pod_read_unaligned(&bytes[4..16]);
            factors = cast([
                six_bit_factors(float16(bytes), scales, shared),
                six_bit_factors(-float16(&bytes[2..]), offsets, shared >> 4),
            ]);
        }
        Q6K => {
            for i in 0..HALF {
                factors[i] = float16(&bytes[208..]) * f32::from(bytes[192 + i] as i8);
            }
        }
        Mxfp4 | Nf4 => unreachable!("{HAS_TABLE}"),
    }
    factors
}

/// The eight scales or offsets of Q4_K and Q5_K. The last four have their low bits in `shared`, and two more in the others' bytes.
#[inline(always)]
fn six_bit_factors(unit: f32, own: u32, shared: u32) -> [f32; 8] {
    // If the compiler knew these numbers, it would simplify each lane on its own instead of using vectors.
    let [own_shifts, own_masks, shared_shifts, shared_masks] = std::hint::black_box(&[
        [0, 8, 16, 24, 2, 10, 18, 26],
        [63, 63, 63, 63, 48, 48, 48, 48],
        [0, 0, 0, 0, 0, 8, 16, 24],
        [0, 0, 0, 0, 15, 15, 15, 15],
    ]);

    let mut factors = [0.0; 8];
    for i in 0..8 {
        let count =
            own >> own_shifts[i] & own_masks[i] | shared >> shared_shifts[i] & shared_masks[i];
        factors[i] = unit * count as i32 as f32;
    }
    factors
}

/// A conversion would take as long as the rest of a small block. The scales of a matrix are similar, so their entries stay cached.
#[inline(always)]
fn float16(bytes: &[u8]) -> f32 {
    static VALUES: [f32; 1 << 16] = {
        let mut values = [0.0; _];
        let mut bits = 0;
        while bits < values.len() {
            values[bits] = half::f16::from_bits(bits as u16).to_f32_const();
            bits += 1;
        }
        values
    };
    VALUES[usize::from(u16::from_le_bytes([bytes[0], bytes[1]]))]
}

#[cfg(test)]
mod tests {
    //! `tests/ops/test_gguf_blocks.py` compares the values with those of the `gguf` package.

    use super::*;
    use crate::cpu::test_matrix::random_blocks;

    #[test]
    fn any_run_has_the_values_of_whole_blocks() {
        for format in Format::ALL {
            let blocks = random_blocks(format, 768);
            let run = |first, length| {
                let mut out = vec![f32::NAN; length];
                format.decode(&blocks, std::iter::once((first, &mut out[..])));
                out
            };
            for (first, length) in [(0, 1), (5, 300), (224, 96), (700, 68), (64, 0)] {
                assert_eq!(
                    run(first, length),
                    run(0, 768)[first..][..length],
                    "{format:?}"
                );
            }
        }
    }
}
