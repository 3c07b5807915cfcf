//! Decoding of the block formats whose 4-bit codes are indices into a table: GGUF's MXFP4, and NF4.
//!
//! A block is a scale followed by its *groups*. The 16 bytes of a group hold its first 16 codes in their low halves, and the
//! other 16 in their high halves. MXFP4 has an exponent byte and one group. NF4 has a float32 and two groups, with the values of
//! bitsandbytes at its default block size. No GGUF file has that format.

// Indexed loops: iterator adapters may not be inlined into functions with target features.
#![allow(clippy::needless_range_loop)]

use super::prefetch;
use super::simd::{Isa, NIBBLES, NibbleTable, Simd, with_simd};
use std::sync::LazyLock;

/// Twice the numbers of FP4 with two bits of exponent.
const MXFP4: [f32; 16] = [
    0.0, 1.0, 2.0, 3.0, 4.0, 6.0, 8.0, 12.0, 0.0, -1.0, -2.0, -3.0, -4.0, -6.0, -8.0, -12.0,
];
const NF4: [f32; 16] = [
    -1.0,
    -0.696_192_8,
    -0.525_073_05,
    -0.394_917_5,
    -0.284_441_38,
    -0.184_773_43,
    -0.091_050_036,
    0.0,
    0.079_580_3,
    0.160_930_2,
    0.246_112_3,
    0.337_915_24,
    0.440_709_83,
    0.562_617,
    0.722_956_84,
    1.0,
];

/// Half of 2^(byte - 127), to match [`MXFP4`]. The first two are subnormal.
static POWERS: [f32; 256] = {
    let mut powers = [f32::from_bits(1 << 21); _];
    let mut byte = 1;
    while byte < powers.len() {
        powers[byte] = 2.0 * powers[byte - 1];
        byte += 1;
    }
    powers
};

/// The bytes between a group that is multiplied and the one that is prefetched.
pub(super) const AHEAD: usize = 4096;
pub(super) const MXFP4_BYTES: usize = 17;
pub(super) const NF4_BYTES: usize = 36;

/// The codes of `NIBBLES` values.
pub(super) type Group = [u8; NIBBLES / 2];

#[derive(Clone, Copy)]
pub(super) struct TableBlocks<'a> {
    blocks: &'a [u8],
    is_nf4: bool,
    pub table: &'static NibbleTable,
}

impl<'a> TableBlocks<'a> {
    /// `bytes` is the size of a block, which tells its format.
    pub fn new(blocks: &'a [u8], bytes: usize) -> Option<Self> {
        static TABLES: LazyLock<[NibbleTable; 2]> =
            LazyLock::new(|| [MXFP4, NF4].map(NibbleTable::new));

        let is_nf4 = bytes == NF4_BYTES;
        (is_nf4 || bytes == MXFP4_BYTES).then(|| TableBlocks {
            blocks,
            is_nf4,
            table: &TABLES[usize::from(is_nf4)],
        })
    }

    /// The scale and the codes of a group, by its number in the matrix.
    #[inline(always)]
    pub fn group(&self, index: usize) -> (f32, &'a Group) {
        if self.is_nf4 {
            let (scale, groups) = split::<NF4_BYTES>(self.block(index / 2));
            return (scale, &groups[index % 2]);
        }
        let (scale, groups) = split::<MXFP4_BYTES>(self.block(index));
        (scale, &groups[0])
    }

    #[inline(always)]
    fn block<const BYTES: usize>(&self, index: usize) -> &'a [u8; BYTES] {
        &self.blocks[index * BYTES..][..BYTES].as_chunks().0[0]
    }

    /// Fills each slice with the values from its index on.
    pub fn decode<'b>(self, isa: Isa, runs: impl Iterator<Item = (usize, &'b mut [f32])>) {
        with_simd!(isa, simd => for (first, out) in runs {
            self.decode_run(simd, first, out);
        });
    }

    #[inline(always)]
    fn decode_run<S: Simd>(self, simd: S, first: usize, out: &mut [f32]) {
        if !(first | out.len()).is_multiple_of(NIBBLES) {
            for i in 0..out.len() {
                out[i] = self.value(first + i);
            }
            return;
        }

        let (table, out) = (*self.table, out.as_chunks_mut::<NIBBLES>().0);
        for i in 0..out.len() {
            let (scale, codes) = self.group(first / NIBBLES + i);
            let values = simd.look_up(codes, &table);
            for j in 0..NIBBLES / S::WIDTH {
                let scaled = simd.mul(values[j], simd.broadcast(scale));
                // SAFETY: these vectors add up to `NIBBLES` values.
                unsafe { simd.write(out[i].as_mut_ptr().add(j * S::WIDTH), scaled) };
            }
        }
    }

    /// Multiplies the rows from `first` on by one token, decoding in registers. A row is as long as the token.
    pub fn dots(self, isa: Isa, token: &[f32], first: usize, out: &mut [f32]) {
        with_simd!(isa, simd => match self.is_nf4 {
            true => self.dots_of::<_, NF4_BYTES, 2>(simd, token, first, out),
            false => self.dots_of::<_, MXFP4_BYTES, 1>(simd, token, first, out),
        });
    }

    #[inline(always)]
    fn dots_of<S: Simd, const BYTES: usize, const GROUPS: usize>(
        self,
        simd: S,
        token: &[f32],
        first: usize,
        out: &mut [f32],
    ) {
        let token: &[[[f32; NIBBLES]; GROUPS]] = token.as_chunks().0.as_chunks().0;
        let blocks = self.blocks.as_chunks::<BYTES>().0;
        let (table, zero) = (*self.table, simd.broadcast(0.0));
        for row in 0..out.len() {
            let blocks = &blocks[(first + row) * token.len()..][..token.len()];
            // Alternating between two sums hides the latency of the addition.
            let (mut older, mut newer) = (zero, zero);
            for i in 0..token.len() {
                prefetch(blocks[i].as_ptr().wrapping_add(AHEAD));
                let (scale, groups) = split(&blocks[i]);
                let mut dot = zero;
                for group in 0..GROUPS {
                    let values = simd.look_up(&groups[group], &table);
                    for j in 0..NIBBLES / S::WIDTH {
                        // SAFETY: these vectors add up to `NIBBLES` values.
                        let x = unsafe { simd.read(token[i][group].as_ptr().add(j * S::WIDTH)) };
                        dot = simd.fma(values[j], x, dot);
                    }
                }
                (older, newer) = (newer, simd.fma(dot, simd.broadcast(scale), older));
            }
            out[row] = simd.sums([simd.add(older, newer), zero, zero, zero])[0];
        }
    }

    #[inline(always)]
    fn value(&self, index: usize) -> f32 {
        let (scale, codes) = self.group(index / NIBBLES);
        self.table.in_halves(codes, index % NIBBLES) * scale
    }
}

/// The scale and the groups of a block, whose size tells its format.
#[inline(always)]
fn split<const BYTES: usize>(block: &[u8; BYTES]) -> (f32, &[Group]) {
    let (scale, groups) = block.as_rchunks();
    match BYTES {
        NF4_BYTES => (f32::from_le_bytes(scale.as_chunks().0[0]), groups),
        _ => (POWERS[usize::from(scale[0])], groups),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_instruction_set_gives_the_scalar_values() {
        for size in [MXFP4_BYTES, NF4_BYTES] {
            let mut bytes: Vec<u8> = (0..32 * size).map(|i| (i * 37 % 251) as u8).collect();
            // Both kinds of scale are then near 1.
            for block in bytes.chunks_mut(size) {
                block[0] = 124 + block[0] % 4;
                block[3] = 0x3f;
            }
            let blocks = TableBlocks::new(&bytes, size).unwrap();
            let expected: Vec<f32> = (32..1024).map(|index| blocks.value(index)).collect();
            for isa in Isa::supported() {
                let mut found = vec![f32::NAN; expected.len()];
                blocks.decode(isa, std::iter::once((32, &mut found[..])));
                assert_eq!(found, expected, "{size} bytes on {}", isa.name());

                let (token, mut dots) = (&expected[..64], [f32::NAN; 3]);
                blocks.dots(isa, token, 1, &mut dots);
                for (dot, row) in dots.into_iter().zip(expected[32..].chunks(64)) {
                    let terms = row.iter().zip(token).map(|(a, b)| a * b);
                    let bound = 1e-5 * terms.clone().map(f32::abs).sum::<f32>();
                    assert!((dot - terms.sum::<f32>()).abs() <= bound);
                }
            }
        }
    }
}
