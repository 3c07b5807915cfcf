//! `sparse_pack`: the variance trigger. Packs the blocks of a buffer whose drift exceeds a threshold that fills the message.
//!
//! One pass over the values computes their mean square and each block's key; the histogram of the keys gives the threshold.
//! Of the blocks at the threshold, the first ones fire. All decisions are made on integers, so every device writes the same
//! bytes. See [`super::sparse_format`] for the message.

use super::sparse_format::{BLOCK, Entry, HEADER, KEY_SHIFT, Layout, Levels, NONFINITE, encode};
use crate::cpu::{room, vectorized};
use crate::error::{Error, Result};
use crate::host::{Pieces, parallel_for};
use crate::ops::arguments::unsupported;
use crate::refuse;
use crate::tensor::{DType, Device, TensorMut, TensorRef};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

pub const OP: &str = "sparse_pack";

/// The number of different keys.
pub const KEYS: usize = 4096;
/// The key of the smallest normal number. Smaller blocks hold.
pub const SMALLEST: usize = 16;
/// Blocks that are this many keys below the largest hold, or 4 levels would be too coarse. It is a factor of 65,536.
pub const RANGE: usize = 256;
/// Elements of the statistics: mean square, threshold and number of blocks that fired.
pub const STATISTICS: usize = 3;

/// Blocks that are processed together.
const RUN: usize = 32;

/// Validates a float32 argument of at most 2^32 - 1 elements.
pub(crate) fn check_values(op: &'static str, name: &str, values: &TensorRef<'_>) -> Result<()> {
    if values.dtype() != DType::F32 {
        refuse!(op, "{name} is {}; it must be float32", values.dtype());
    }
    if values.numel() > u32::MAX as usize {
        let numel = values.numel();
        refuse!(op, "{name} has {numel} elements; split it below 2^32");
    }
    Ok(())
}

pub fn check(values: &TensorRef<'_>, nbytes: i64) -> Result<Layout> {
    check_values(OP, "values", values)?;
    if !(HEADER as i64..=i64::from(u32::MAX)).contains(&nbytes) {
        refuse!(OP, "nbytes is {nbytes}; it must be {HEADER} to 2^32 - 1");
    }
    Ok(Layout::new(values.numel(), nbytes as usize))
}

/// Packs checked, contiguous values.
pub fn run(
    values: &TensorRef<'_>,
    message: &mut TensorMut<'_>,
    statistics: &mut TensorMut<'_>,
) -> Result<()> {
    if values.device() != Device::Cpu {
        return Err(unsupported(OP, values.device()));
    }
    let internal = || Error::Internal {
        op: OP,
        what: "a tensor changed after it was checked".into(),
    };
    let values = values.as_slice::<f32>().ok_or_else(internal)?;
    let message = message.as_mut_slice::<u8>().ok_or_else(internal)?;
    let statistics = statistics.as_mut_slice::<f32>().ok_or_else(internal)?;
    statistics.copy_from_slice(&pack(values, message)?);
    Ok(())
}

/// Fills `message`, which has at least [`HEADER`] bytes, and returns the statistics.
pub fn pack(values: &[f32], message: &mut [u8]) -> Result<[f32; STATISTICS]> {
    let layout = Layout::new(values.len(), message.len());
    let pieces: Vec<&[f32]> = values.chunks(Pieces::LENGTH).collect();
    let measured: Vec<OnceLock<Measured>> = pieces.iter().map(|_| OnceLock::new()).collect();
    let histogram = [const { AtomicU32::new(0) }; KEYS];
    parallel_for(OP, pieces.len(), 2, &|range| {
        let mut counts = [0u32; KEYS];
        for i in range {
            for key in &measured[i].get_or_init(|| measure(pieces[i])).keys {
                counts[usize::from(*key) % KEYS] += 1;
            }
        }
        for (total, count) in histogram.iter().zip(counts).filter(|(_, n)| *n > 0) {
            total.fetch_add(count, Ordering::Relaxed);
        }
    })?;
    let histogram = histogram.map(|count| count.into_inner() as usize);
    let measured: Vec<Measured> = measured.into_iter().flat_map(|m| m.into_inner()).collect();
    let square: f64 = measured.iter().map(|piece| piece.square).sum();
    let mean_square = (square / values.len().max(1) as f64) as f32;

    let Some((levels, mut ties)) = choose(&histogram, layout.capacity) else {
        encode(&layout, Levels::default(), &[], message);
        let is_finite = histogram[NONFINITE as usize..].iter().all(|n| *n == 0);
        return Ok([mean_square, if is_finite { 0.0 } else { f32::NAN }, 0.0]);
    };
    let mut quotas = room(OP, pieces.len())?;
    for piece in &measured {
        let keys = if ties > 0 { &piece.keys[..] } else { &[] };
        quotas.push(ties);
        ties = ties.saturating_sub(count_of(keys, levels.threshold as u16));
    }
    let fired: Vec<OnceLock<Vec<Entry>>> = pieces.iter().map(|_| OnceLock::new()).collect();
    parallel_for(OP, pieces.len(), 2, &|range| {
        for i in range {
            let first = i * Pieces::LENGTH / BLOCK;
            fired[i].get_or_init(|| select(&measured[i], first, levels, quotas[i]));
        }
    })?;
    let mut entries = room(OP, layout.capacity)?;
    for piece in fired.iter().flat_map(OnceLock::get) {
        entries.extend_from_slice(piece);
    }
    encode(&layout, levels, &entries, message);
    let threshold = f32::from_bits(levels.threshold << KEY_SHIFT);
    Ok([mean_square, threshold, entries.len() as f32])
}

/// The keys and signs of some blocks, padded with zeros to whole runs, and the sum of their squares.
struct Measured {
    keys: Vec<u16>,
    signs: Vec<u8>,
    square: f64,
}

fn measure(values: &[f32]) -> Measured {
    let (runs, rest) = values.as_chunks::<{ RUN * BLOCK }>();
    let mut last = [0.0; RUN * BLOCK];
    last[..rest.len()].copy_from_slice(rest);
    let blocks = values.len().div_ceil(RUN * BLOCK) * RUN;
    let (mut keys, mut signs) = (vec![0; blocks], vec![0; blocks]);
    let square = vectorized(
        #[inline(always)]
        || {
            let mut squares = [0.0f32; 32];
            let (keys, signs) = (keys.as_chunks_mut().0, signs.as_chunks_mut().0);
            for (i, (keys, signs)) in keys.iter_mut().zip(signs).enumerate() {
                let run = runs.get(i).unwrap_or(&last);
                for row in run.as_chunks::<32>().0 {
                    for (square, value) in squares.iter_mut().zip(row) {
                        *square += value * value;
                    }
                }
                measure_run(run, keys, signs);
            }
            squares.into_iter().map(f64::from).sum()
        },
    );
    Measured {
        keys,
        signs,
        square,
    }
}

#[inline(always)]
fn measure_run(values: &[f32; RUN * BLOCK], keys: &mut [u16; RUN], signs: &mut [u8; RUN]) {
    #[cfg(target_arch = "x86_64")]
    if let Some(simd) = pulp::x86::V3::try_new() {
        return measure_run_avx2(simd, values, keys, signs);
    }
    for (i, block) in values.as_chunks::<BLOCK>().0.iter().enumerate() {
        let [a, b, c, d, e, f, g, h] = block.map(f32::abs);
        let mean = (((a + b) + (c + d)) + ((e + f) + (g + h))) * 0.125;
        keys[i] = (mean.to_bits() >> KEY_SHIFT) as u16 % KEYS as u16;
        let negative = block.iter().map(|v| u8::from(v.is_sign_negative()));
        signs[i] = negative.rfold(0, |all, bit| all << 1 | bit);
    }
}

/// The same sums by horizontal additions, 8 blocks at a time. The compiler does not find them.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn measure_run_avx2(
    simd: pulp::x86::V3,
    values: &[f32; RUN * BLOCK],
    keys: &mut [u16; RUN],
    signs: &mut [u8; RUN],
) {
    use std::arch::x86_64::__m256;
    let avx = simd.avx;
    let (blocks, _) = values.as_chunks::<BLOCK>();
    for (i, blocks) in blocks.as_chunks::<8>().0.iter().enumerate() {
        let mut v = [avx._mm256_setzero_ps(); 8];
        for j in 0..8 {
            let block: __m256 = pulp::cast(blocks[j]);
            signs[8 * i + j] = avx._mm256_movemask_ps(block) as u8;
            v[j] = avx._mm256_andnot_ps(avx._mm256_set1_ps(-0.0), block);
        }
        for count in [4, 2] {
            for j in 0..count {
                v[j] = avx._mm256_hadd_ps(v[2 * j], v[2 * j + 1]);
            }
        }
        let low = avx._mm256_permute2f128_ps::<0x20>(v[0], v[1]);
        let high = avx._mm256_permute2f128_ps::<0x31>(v[0], v[1]);
        let means = avx._mm256_mul_ps(avx._mm256_add_ps(low, high), avx._mm256_set1_ps(0.125));
        let bits: [u32; 8] = pulp::cast(means);
        for j in 0..8 {
            keys[8 * i + j] = (bits[j] >> KEY_SHIFT) as u16 % KEYS as u16;
        }
    }
}

/// Returns the levels and how many blocks at the threshold fire, or `None` if no block does.
fn choose(histogram: &[usize; KEYS], capacity: usize) -> Option<(Levels, usize)> {
    let top = histogram.iter().rposition(|count| *count > 0)?;
    if top >= NONFINITE as usize {
        return None;
    }
    let (mut free, mut last) = (capacity, None);
    for key in ((top + 1).saturating_sub(RANGE).max(SMALLEST)..=top).rev() {
        let fired = histogram[key].min(free);
        if fired > 0 {
            (free, last) = (free - fired, Some((key, fired)));
        }
    }
    let (threshold, ties) = last?;
    let levels = Levels {
        threshold: threshold as u32,
        step: (top - threshold) as u32 / 4 + 1,
    };
    Some((levels, ties))
}

fn count_of(keys: &[u16], key: u16) -> usize {
    usize::from(keys.iter().fold(0, |n: u16, k| n + u16::from(*k == key)))
}

/// Returns the blocks above the threshold and the first `ties` at it. `first` is the index of the piece's first block.
fn select(piece: &Measured, first: usize, levels: Levels, mut ties: usize) -> Vec<Entry> {
    let threshold = levels.threshold as u16;
    let bounds = [1, 2, 3].map(|level| threshold + level * levels.step as u16);
    // Every block is written, and only those that fire are kept: a branch would be mispredicted.
    let (mut chosen, mut count) = ([0u16; Pieces::LENGTH / BLOCK], 0);
    let mut least = threshold + u16::from(ties == 0);
    let is_split = ties > 0 && count_of(&piece.keys, threshold) > ties;
    for (i, key) in piece.keys.iter().enumerate() {
        chosen[count % chosen.len()] = i as u16;
        count += usize::from(*key >= least);
        if is_split && *key == threshold && ties > 0 {
            ties -= 1;
            least += u16::from(ties == 0);
        }
    }
    let entries = chosen[..count].iter().map(|i| {
        let (i, key) = (usize::from(*i), piece.keys[usize::from(*i)]);
        Entry {
            index: (first + i) as u32,
            signs: piece.signs[i],
            level: bounds.iter().map(|bound| u8::from(key >= *bound)).sum(),
        }
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::sync::sparse_format::decode;
    use crate::ops::testing::noise;

    fn packed(values: &[f32], bytes: usize) -> ([f32; STATISTICS], Vec<Entry>) {
        let mut message = vec![0xaa; bytes];
        let statistics = pack(values, &mut message).unwrap();
        (statistics, decode(&message, values.len()).unwrap().1)
    }

    #[test]
    fn the_largest_blocks_fill_the_message() {
        for numel in [0, 1, 9, 256, 16_385, 70_001] {
            for bytes in [16, 21, 200, 3000, 20_000] {
                let values: Vec<f32> = (0..numel).map(|i| noise(1)(i) as f32).collect();
                let ([_, threshold, count], entries) = packed(&values, bytes);
                assert_eq!(entries.len(), Layout::new(numel, bytes).capacity);
                assert_eq!(count as usize, entries.len());
                for (i, block) in values.chunks(BLOCK).enumerate() {
                    let mean = block.iter().map(|v| v.abs()).sum::<f32>() / 8.0;
                    match entries.binary_search_by_key(&(i as u32), |entry| entry.index) {
                        Ok(at) => {
                            assert!(mean >= 0.9999 * threshold);
                            let is_set = |j: usize| entries[at].signs >> j & 1 == 1;
                            assert!((0..block.len()).all(|j| is_set(j) == (block[j] < 0.0)));
                        }
                        Err(_) => assert!(count == 0.0 || mean < 1.07 * threshold),
                    }
                }
            }
        }
    }

    #[test]
    fn ties_go_to_the_first_blocks() {
        let (_, entries) = packed(&vec![0.5; 50_000], 5000);
        let indices = entries.iter().map(|entry| entry.index as usize);
        assert!(indices.eq(0..Layout::new(50_000, 5000).capacity));
    }

    #[test]
    fn negligible_blocks_hold_and_nothing_fires_beside_a_nan() {
        let mut values = vec![0.0f32; 800];
        assert_eq!(packed(&values, 400), ([0.0; 3], vec![]));
        (values[9], values[100], values[200]) = (8.0, 1e-6, 1e-44);
        assert_eq!(packed(&values, 400).0[1..], [1.0, 1.0]);
        for bad in [f32::NAN, -f32::NAN, f32::INFINITY] {
            values[799] = bad;
            let ([_, threshold, _], entries) = packed(&values, 400);
            assert!(threshold.is_nan() && entries.is_empty());
        }
    }
}
