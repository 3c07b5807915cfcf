//! `wire_pack`: block-wise 4-bit or 8-bit quantization with error feedback. `rest` is the old residual, `left` the new one.
//!
//! ```text
//! v = S + rest;   scale = bf16(-extreme / h) per block;   code = clamp(round(v / scale), -h, h - 1);   left = v - code scale
//! ```
//!
//! `extreme` is the block's largest-magnitude value and h = 2^(bits - 1). The scale carries its sign, so that it maps to -h,
//! the one code without a positive counterpart. `code scale + left = v` holds exactly: a bfloat16 times an 8-bit integer is
//! exact in float32, and so is the difference of two such close values.
//!
//! A message is a sequence of groups of 512 elements, the last one zero-padded. A group stores the scales of its 8 blocks,
//! then their codes: one byte per element or, for 4 bits, element i of a block in the low nibble of byte i and element i +
//! 32 in the high nibble. A block with a non-finite value has a NaN scale, which the receiver detects. A block without a
//! normal value has scale 0 and stays entirely in `left`.

use crate::cpu::vectorized;
use crate::error::{Error, Result};
use crate::host::Pieces;
use crate::ops::arguments::{same_device, same_shape, unsupported};
use crate::refuse;
use crate::tensor::{DType, Device, TensorMut, TensorRef};
use half::bf16;

pub const OP: &str = "wire_pack";

/// Elements that share a scale.
pub const BLOCK: usize = 64;
/// Elements whose scales are stored together.
pub const GROUP: usize = 512;

const SCALES: usize = GROUP / BLOCK;

/// The bit width of a quantized value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bits {
    Four,
    Eight,
}

impl Bits {
    pub fn checked(op: &'static str, bits: i64) -> Result<Self> {
        match bits {
            4 => Ok(Bits::Four),
            8 => Ok(Bits::Eight),
            _ => Err(Error::argument(
                op,
                format!("bits is {bits}; it must be 4 or 8"),
            )),
        }
    }

    pub fn count(self) -> usize {
        match self {
            Bits::Four => 4,
            Bits::Eight => 8,
        }
    }

    pub fn group_bytes(self) -> usize {
        SCALES * size_of::<bf16>() + GROUP * self.count() / 8
    }

    pub fn message_bytes(self, numel: usize) -> usize {
        numel.div_ceil(GROUP) * self.group_bytes()
    }
}

pub fn check(sum: &TensorRef<'_>, rest: &TensorRef<'_>) -> Result<()> {
    for (name, tensor) in [("sum", sum), ("rest", rest)] {
        if tensor.dtype() != DType::F32 {
            refuse!(OP, "{name} is {}; it must be float32", tensor.dtype());
        }
    }
    same_device(OP, "rest", rest, sum.device(), "sum")?;
    same_shape(OP, "sum", sum, rest, "rest")
}

/// Packs checked, contiguous tensors into a message of `bits.message_bytes` bytes.
pub fn run(
    sum: &TensorRef<'_>,
    rest: &TensorRef<'_>,
    bits: Bits,
    message: &mut TensorMut<'_>,
    left: &mut TensorMut<'_>,
) -> Result<()> {
    if sum.device() != Device::Cpu {
        return Err(unsupported(OP, sum.device()));
    }
    let internal = || Error::Internal {
        op: OP,
        what: "a tensor changed after it was checked".into(),
    };
    let sum = sum.as_slice::<f32>().ok_or_else(internal)?;
    let rest = rest.as_slice::<f32>().ok_or_else(internal)?;
    let left = left.as_mut_slice::<f32>().ok_or_else(internal)?;
    let message = message.as_mut_slice::<u8>().ok_or_else(internal)?;
    if rest.len() != sum.len()
        || left.len() != sum.len()
        || message.len() != bits.message_bytes(sum.len())
    {
        return Err(internal());
    }
    let (left, message) = (left.as_mut_ptr() as usize, message.as_mut_ptr() as usize);
    Pieces::new([sum.len()].into_iter()).each(OP, &|_, _, span| {
        let first = span.start / GROUP * bits.group_bytes();
        // SAFETY: pieces are disjoint and group-aligned, so each element and group is written by one task.
        let (left, message) = unsafe {
            (
                std::slice::from_raw_parts_mut((left as *mut f32).add(span.start), span.len()),
                std::slice::from_raw_parts_mut(
                    (message as *mut u8).add(first),
                    bits.message_bytes(span.len()),
                ),
            )
        };
        let (sum, rest) = (&sum[span.clone()], &rest[span]);
        match bits {
            Bits::Four => pack::<4>(sum, rest, message, left),
            Bits::Eight => pack::<8>(sum, rest, message, left),
        }
    })
}

fn pack<const BITS: usize>(sum: &[f32], rest: &[f32], message: &mut [u8], left: &mut [f32]) {
    let bytes = message.len() / sum.len().div_ceil(GROUP).max(1);
    vectorized(
        #[inline(always)]
        || {
            let (sums, last_sum) = sum.as_chunks::<GROUP>();
            let (rests, last_rest) = rest.as_chunks::<GROUP>();
            let (lefts, last_left) = left.as_chunks_mut::<GROUP>();
            let mut groups = message.chunks_exact_mut(bytes.max(1));
            for (((sum, rest), left), group) in
                sums.iter().zip(rests).zip(lefts).zip(groups.by_ref())
            {
                pack_group::<BITS>(sum, rest, group, left);
            }
            if let Some(group) = groups.next() {
                let (mut sum, mut rest, mut left) = ([0.0; GROUP], [0.0; GROUP], [0.0; GROUP]);
                sum[..last_sum.len()].copy_from_slice(last_sum);
                rest[..last_rest.len()].copy_from_slice(last_rest);
                pack_group::<BITS>(&sum, &rest, group, &mut left);
                last_left.copy_from_slice(&left[..last_left.len()]);
            }
        },
    );
}

#[inline(always)]
fn pack_group<const BITS: usize>(
    sum: &[f32; GROUP],
    rest: &[f32; GROUP],
    group: &mut [u8],
    left: &mut [f32; GROUP],
) {
    // Adding this to a value below 2^22 rounds it to an integer, held in the low mantissa bits of the sum.
    const WHOLE: f32 = 12_582_912.0;
    let half = (1 << (BITS - 1)) as f32;
    let (scales, codes) = group.split_at_mut(SCALES * size_of::<bf16>());
    let blocks = sum
        .as_chunks::<BLOCK>()
        .0
        .iter()
        .zip(rest.as_chunks::<BLOCK>().0);
    let outs = left
        .as_chunks_mut::<BLOCK>()
        .0
        .iter_mut()
        .zip(scales.as_chunks_mut::<2>().0)
        .zip(codes.chunks_exact_mut(BLOCK * BITS / 8));
    for ((sum, rest), ((left, to_scale), codes)) in blocks.zip(outs) {
        let mut v = [0.0f32; BLOCK];
        for i in 0..BLOCK {
            v[i] = sum[i] + rest[i];
        }
        let scale = scale_of(extreme(&v), half);
        *to_scale = scale.to_le_bytes();
        let scale = scale.to_f32();
        if !scale.is_normal() {
            codes.fill(0);
            *left = v;
            continue;
        }
        let inverse = 1.0 / scale;
        let mut whole = [0u32; BLOCK];
        for i in 0..BLOCK {
            let x = v[i] * inverse;
            let x = if x < half - 1.0 { x } else { half - 1.0 };
            let x = if x > -half { x } else { -half };
            let moved = x + WHOLE;
            whole[i] = moved.to_bits();
            left[i] = v[i] - (moved - WHOLE) * scale;
        }
        if BITS == 8 {
            for i in 0..BLOCK {
                codes[i] = whole[i] as u8;
            }
        } else {
            // Pack into words first and narrow to bytes afterwards: the compiler does not vectorize a fused loop.
            let mut pairs = [0u32; BLOCK / 2];
            for i in 0..BLOCK / 2 {
                pairs[i] = whole[i] & 15 | (whole[i + BLOCK / 2] & 15) << 4;
            }
            for i in 0..BLOCK / 2 {
                codes[i] = pairs[i] as u8;
            }
        }
    }
}

/// Returns the largest-magnitude value, preferring the negative one on a tie, or a non-finite value if there is one.
#[inline(always)]
fn extreme(values: &[f32; BLOCK]) -> f32 {
    // Rotating the sign into the lowest bit makes integer order match magnitude order.
    let largest = values.iter().fold(0, |largest: u32, value| {
        largest.max(value.to_bits().rotate_left(1))
    });
    f32::from_bits(largest.rotate_right(1))
}

/// Returns a block's scale: a normal number, 0 or NaN.
#[inline(always)]
fn scale_of(extreme: f32, half: f32) -> bf16 {
    let exact = -extreme / half;
    if !exact.is_finite() {
        return bf16::NAN;
    }
    let bits = exact.to_bits();
    let nearest = bits.wrapping_add(0x7fff + (bits >> 16 & 1)) >> 16;
    // Near f32::MAX, the nearest scale times h can overflow; round toward zero in that case.
    let fits = (f32::from_bits(nearest << 16) * half).is_finite();
    let scale = bf16::from_bits(if fits { nearest } else { bits >> 16 } as u16);
    if scale.is_normal() { scale } else { bf16::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::sync::wire_unpack;
    use crate::ops::testing::{Owned, noise};

    /// Returns (message, residual, dequantized values).
    fn round_trip(sum: &[f32], rest: &[f32], bits: Bits) -> (Vec<u8>, Vec<f32>, Vec<f32>) {
        let owned = |v: &[f32]| Owned::<f32>::new(&[v.len()], |i| f64::from(v[i]));
        let (sum, rest) = (owned(sum), owned(rest));
        let mut left = Owned::<f32>::new(&[sum.data.len()], |_| f64::NAN);
        let mut message = vec![0xaau8; bits.message_bytes(sum.data.len())];
        let sizes = [message.len() as i64];
        // SAFETY: the vector outlives the view, which has exclusive access.
        let mut to =
            unsafe { TensorMut::new(message.as_mut_ptr(), &sizes, &[1], DType::U8, Device::Cpu) };
        check(&sum.view(), &rest.view()).unwrap();
        run(
            &sum.view(),
            &rest.view(),
            bits,
            &mut to,
            &mut left.view_mut(),
        )
        .unwrap();
        let mut back = Owned::<f32>::new(&[sum.data.len()], |_| f64::NAN);
        let (sizes, strides) = ([1, message.len() as i64], [message.len() as i64, 1]);
        // SAFETY: as above; it is only read.
        let from =
            unsafe { TensorRef::new(message.as_ptr(), &sizes, &strides, DType::U8, Device::Cpu) };
        wire_unpack::check(&from, sum.data.len() as i64, bits).unwrap();
        wire_unpack::run(&from, bits, &mut back.view_mut()).unwrap();
        (message, left.data, back.data)
    }

    #[test]
    fn residual_is_exact_and_error_is_small() {
        for (bits, worst) in [(Bits::Four, 0.02), (Bits::Eight, 1e-4)] {
            for numel in [0, 1, 63, 64, 65, 511, 512, 513, 16_384, 16_385, 40_001] {
                // Approximately normal: the sum of three uniform values.
                let value = |i| (noise(1)(i) + noise(2)(i) + noise(3)(i)) as f32 * 1e-3;
                let sum: Vec<f32> = (0..numel).map(value).collect();
                let rest: Vec<f32> = (0..numel).map(|i| noise(4)(i) as f32 * 1e-4).collect();
                let (_, left, back) = round_trip(&sum, &rest, bits);
                let (mut error, mut power) = (0.0, 0.0);
                for i in 0..numel {
                    assert_eq!(back[i] + left[i], sum[i] + rest[i], "{bits:?} {numel} {i}");
                    error += f64::from(left[i]).powi(2);
                    power += f64::from(sum[i] + rest[i]).powi(2);
                }
                assert!(
                    error <= worst * power,
                    "{bits:?} {numel}: {}",
                    error / power
                );
            }
        }
    }

    #[test]
    fn handles_extreme_values() {
        let tiny = f32::MIN_POSITIVE;
        for bits in [Bits::Four, Bits::Eight] {
            for (name, value) in [
                ("zeros", [0.0, -0.0, 0.0]),
                ("denormals", [1e-44, -1e-40, 0.0]),
                (
                    "about the smallest normal numbers",
                    [tiny, -3.0 * tiny, 200.0 * tiny],
                ),
                ("the largest", [f32::MAX, -f32::MAX, 0.9 * f32::MAX]),
                ("one large among small", [1e30, 1e-30, -1.0]),
                ("all alike", [-0.3, -0.3, -0.3]),
            ] {
                let sum: Vec<f32> = (0..130).map(|i| value[i % 3]).collect();
                let (_, left, back) = round_trip(&sum, &[0.0; 130], bits);
                for i in 0..130 {
                    assert_eq!(back[i] + left[i], sum[i], "{name} {bits:?} {i}");
                    assert!(back[i].is_finite() && left[i].abs() <= sum[i].abs().max(1e30));
                }
            }
        }
    }

    #[test]
    fn non_finite_values_propagate_within_their_block_only() {
        for bad in [f32::NAN, -f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
            for bits in [Bits::Four, Bits::Eight] {
                let mut sum = vec![0.5f32; 200];
                sum[70] = bad;
                let (message, _, back) = round_trip(&sum, &[0.0; 200], bits);
                assert!(back[64..128].iter().all(|v| v.is_nan()), "{bad}");
                assert!(back[..64].iter().chain(&back[128..]).all(|v| *v == 0.5));
                let codes = &message[2 * SCALES..][BLOCK * bits.count() / 8..];
                assert!(codes[..BLOCK * bits.count() / 8].iter().all(|c| *c == 0));
            }
        }
        // Two finite values whose sum overflows.
        let (_, _, back) = round_trip(&[f32::MAX], &[f32::MAX], Bits::Four);
        assert!(back[0].is_nan());
    }
}
