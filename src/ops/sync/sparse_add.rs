//! `sparse_add_`: validates a message of `sparse_pack` and adds its values, times a factor, to a tensor.
//!
//! Each magnitude is multiplied and rounded once, and then added or subtracted, so results are bitwise equal on every device.

use super::sparse_format::{BLOCK, HEADER, Layout, decode};
use super::sparse_pack::check_values;
use crate::cpu::vectorized;
use crate::error::{Error, Result};
use crate::host::parallel_for;
use crate::ops::arguments::{same_device, unsupported};
use crate::refuse;
use crate::tensor::{DType, Device, TensorMut, TensorRef, shape};

pub const OP: &str = "sparse_add_";

/// Validates everything but the contents of the message.
pub fn check(sum: &TensorRef<'_>, message: &TensorRef<'_>, factor: f64) -> Result<Layout> {
    check_values(OP, "sum", sum)?;
    if message.dtype() != DType::U8 {
        refuse!(OP, "message is {}; it must be uint8", message.dtype());
    }
    same_device(OP, "message", message, sum.device(), "sum")?;
    if message.sizes().len() != 1 || message.numel() < HEADER {
        let sizes = shape(message.sizes());
        refuse!(OP, "message is {sizes}; it must be [{HEADER}] or longer");
    }
    if !message.is_contiguous() {
        let strides = message.strides();
        refuse!(OP, "message has strides {strides:?}; make it contiguous");
    }
    if !(factor as f32).is_finite() {
        refuse!(OP, "factor is {factor}; it must be finite in float32");
    }
    Ok(Layout::new(sum.numel(), message.numel()))
}

/// Adds a checked message to the contiguous `sum`. Nothing is written if the message is malformed.
pub fn run(sum: &mut TensorMut<'_>, message: &TensorRef<'_>, factor: f32) -> Result<()> {
    if message.device() != Device::Cpu {
        return Err(unsupported(OP, message.device()));
    }
    let internal = || Error::Internal {
        op: OP,
        what: "a tensor changed after it was checked".into(),
    };
    let message = message.as_slice::<u8>().ok_or_else(internal)?;
    let sum = sum.as_mut_slice::<f32>().ok_or_else(internal)?;
    add(sum, message, factor)
}

/// As [`run`], on slices.
pub fn add(sum: &mut [f32], message: &[u8], factor: f32) -> Result<()> {
    let (levels, entries) = decode(message, sum.len())
        .map_err(|what| Error::argument(OP, format!("message is malformed: {what}")))?;
    let magnitudes = [0, 1, 2, 3].map(|level| (levels.magnitude(level) * factor).to_bits());
    let (numel, sum) = (sum.len(), sum.as_mut_ptr() as usize);
    parallel_for(OP, entries.len(), 4096, &|range| {
        vectorized(
            #[inline(always)]
            || {
                for entry in &entries[range.clone()] {
                    let first = entry.index as usize * BLOCK;
                    let count = BLOCK.min(numel - first);
                    // SAFETY: `decode` returns distinct blocks that start inside `sum`, so each is written by one task.
                    let block = unsafe {
                        std::slice::from_raw_parts_mut((sum as *mut f32).add(first), count)
                    };
                    let magnitude = magnitudes[usize::from(entry.level % 4)];
                    let value =
                        |i: usize| f32::from_bits(magnitude ^ u32::from(entry.signs) >> i << 31);
                    match <&mut [f32; BLOCK]>::try_from(&mut *block) {
                        Ok(whole) => (0..BLOCK).for_each(|i| whole[i] += value(i)),
                        Err(_) => (0..count).for_each(|i| block[i] += value(i)),
                    }
                }
            },
        );
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::sync::sparse_pack::pack;
    use crate::ops::testing::noise;

    #[test]
    fn error_feedback_empties_the_buffer() {
        let mut buffer: Vec<f32> = (0..5003).map(|i| noise(2)(i).powi(9) as f32).collect();
        let (original, mut received) = (buffer.clone(), vec![0.0; 5003]);
        let (mut message, mut last) = (vec![0; 300], f32::INFINITY);
        for _ in 0..200 {
            let [square, ..] = pack(&buffer, &mut message).unwrap();
            assert!(square < last || square < 1e-12, "{square} after {last}");
            last = square;
            add(&mut buffer, &message, -1.0).unwrap();
            add(&mut received, &message, 1.0).unwrap();
        }
        assert!((0..5003).all(|i| (received[i] - original[i]).abs() < 1e-3));
    }

    #[test]
    fn every_flipped_bit_and_truncation_is_refused_or_stays_in_bounds() {
        for (numel, bytes) in [(3, 20), (1001, 40), (1001, 120), (1001, 210)] {
            let values: Vec<f32> = (0..numel).map(|i| noise(3)(i) as f32).collect();
            let mut message = vec![0; bytes];
            pack(&values, &mut message).unwrap();
            let marks = Layout::new(numel, bytes).marks();
            let flipped = (0..8 * bytes).map(|bit| {
                let mut changed = message.clone();
                changed[bit / 8] ^= 1 << (bit % 8);
                (changed, bit < 96 || marks.contains(&bit))
            });
            let truncated = (0..bytes).map(|length| (message[..length].to_vec(), length < HEADER));
            for (changed, must_fail) in flipped.chain(truncated) {
                let mut sum = vec![0.0f32; numel + 64];
                let failed = add(&mut sum[..numel], &changed, 1.0).is_err();
                assert!(failed || !must_fail);
                let untouched = if failed { 0 } else { numel };
                assert!(sum[untouched..].iter().all(|value| *value == 0.0));
                assert!(sum.iter().all(|value| value.is_finite()));
            }
        }
    }
}
