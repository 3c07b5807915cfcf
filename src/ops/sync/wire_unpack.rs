//! `wire_unpack`: dequantizes the ranks' messages and sums them in rank order.
//!
//! See `wire_pack` for the format. Each product is exact and the order is fixed, so results are bitwise reproducible.

use super::wire_pack::{BLOCK, Bits, GROUP};
use crate::cpu::vectorized;
use crate::error::{Error, Result};
use crate::host::Pieces;
use crate::ops::arguments::unsupported;
use crate::tensor::{DType, Device, TensorMut, TensorRef, shape};
use half::bf16;

pub const OP: &str = "wire_unpack";

/// Validates `codes` [ranks, bytes]. Each row starts with a message of `numel` elements; trailing bytes are ignored.
pub fn check(codes: &TensorRef<'_>, numel: i64, bits: Bits) -> Result<()> {
    let refuse = |text: String| Err(Error::argument(OP, text));
    if codes.dtype() != DType::U8 {
        return refuse(format!("codes is {}; it must be uint8", codes.dtype()));
    }
    let &[_, row] = codes.sizes() else {
        return refuse(format!(
            "codes is {}; it must be [ranks, bytes]",
            shape(codes.sizes())
        ));
    };
    if !codes.is_contiguous() {
        return refuse(format!(
            "codes has strides {:?}; pass codes.contiguous()",
            codes.strides()
        ));
    }
    if !(0..=i64::MAX / 2).contains(&numel) {
        return refuse(format!("numel is {numel}; it must be a number of elements"));
    }
    let needed = bits.message_bytes(numel as usize);
    if (row as usize) < needed {
        return refuse(format!(
            "codes is {}, but {numel} elements of {} bits take rows of {needed} bytes",
            shape(codes.sizes()),
            bits.count()
        ));
    }
    Ok(())
}

/// Adds up checked messages into `sum`, which is float32.
pub fn run(codes: &TensorRef<'_>, bits: Bits, sum: &mut TensorMut<'_>) -> Result<()> {
    if codes.device() != Device::Cpu {
        return Err(unsupported(OP, codes.device()));
    }
    let internal = || Error::Internal {
        op: OP,
        what: "a tensor changed after it was checked".into(),
    };
    let row = codes.last();
    let codes = codes.as_slice::<u8>().ok_or_else(internal)?;
    let sum = sum.as_mut_slice::<f32>().ok_or_else(internal)?;
    if row < bits.message_bytes(sum.len()) {
        return Err(internal());
    }
    let (numel, sum) = (sum.len(), sum.as_mut_ptr() as usize);
    Pieces::new([numel].into_iter()).each(OP, &|_, _, span| {
        // SAFETY: pieces are disjoint ranges of `sum`, each written by one task.
        let sum = unsafe {
            std::slice::from_raw_parts_mut((sum as *mut f32).add(span.start), span.len())
        };
        let first = span.start / GROUP * bits.group_bytes();
        sum.fill(0.0);
        for message in codes.chunks_exact(row) {
            let message = &message[first..][..bits.message_bytes(span.len())];
            match bits {
                Bits::Four => add::<4>(message, sum),
                Bits::Eight => add::<8>(message, sum),
            }
        }
    })
}

fn add<const BITS: usize>(message: &[u8], sum: &mut [f32]) {
    let bytes = message.len() / sum.len().div_ceil(GROUP).max(1);
    vectorized(
        #[inline(always)]
        || {
            for (group, sum) in message
                .chunks_exact(bytes.max(1))
                .zip(sum.chunks_mut(GROUP))
            {
                let (scales, codes) = group.split_at(GROUP / BLOCK * size_of::<bf16>());
                let blocks = scales
                    .as_chunks::<2>()
                    .0
                    .iter()
                    .zip(codes.chunks_exact(BLOCK * BITS / 8));
                for ((scale, codes), sum) in blocks.zip(sum.chunks_mut(BLOCK)) {
                    let scale = bf16::from_le_bytes(*scale).to_f32();
                    let mut values = [0.0f32; BLOCK];
                    if BITS == 8 {
                        for (value, code) in values.iter_mut().zip(codes) {
                            *value = f32::from(*code as i8) * scale;
                        }
                    } else {
                        let (low, high) = values.split_at_mut(BLOCK / 2);
                        for ((low, high), code) in low.iter_mut().zip(high).zip(codes) {
                            let code = i32::from(*code as i8);
                            *low = (code << 28 >> 28) as f32 * scale;
                            *high = (code >> 4) as f32 * scale;
                        }
                    }
                    for (sum, value) in sum.iter_mut().zip(&values) {
                        *sum += value;
                    }
                }
            }
        },
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(codes: &[u8], sizes: &'static [i64; 2], strides: &'static [i64; 2]) -> Result<()> {
        // SAFETY: the data covers the shape.
        let codes =
            unsafe { TensorRef::new(codes.as_ptr(), sizes, strides, DType::U8, Device::Cpu) };
        check(&codes, 513, Bits::Four)
    }

    #[test]
    fn rejects_malformed_messages() {
        let codes = [0u8; 2000];
        assert!(view(&codes, &[2, 544], &[544, 1]).is_ok());
        let text = view(&codes, &[2, 543], &[543, 1]).unwrap_err().to_string();
        assert!(
            text.contains("codes is [2, 543], but 513 elements of 4 bits take rows of 544 bytes"),
            "{text}"
        );
        let text = view(&codes, &[2, 544], &[0, 1]).unwrap_err().to_string();
        assert!(text.contains("codes has strides [0, 1]"), "{text}");
        assert!(
            Bits::checked(OP, 5)
                .unwrap_err()
                .to_string()
                .contains("bits is 5")
        );
    }
}
