//! The launcher of `_decode_blocks_`, against the CPU's decoder. Together, the formats take every branch of the kernel.

use super::{Executor, Float, Tensor};
use crate::cpu::gguf;
use crate::cuda::decode_blocks::{self, Format};
use crate::tensor::{DType, Device, TensorRef};
use half::{bf16, f16};

const BLOCKS: usize = 70;

#[test]
fn decoded_blocks_have_the_values_of_the_cpu() {
    blocks_on(&Executor::default());
}

pub(super) fn blocks_on(machine: &Executor) {
    let plain = Format {
        codes: &[],
        zero: 0,
        table: &[],
        step: &[0, 2, 0, 1],
        offset: &[],
    };
    let q5_0 = Format {
        codes: &[6, 16, 4, 2, 1, 1],
        zero: 16,
        ..plain
    };
    let q8_0 = Format {
        codes: &[2, 32, 8],
        zero: 128,
        ..plain
    };
    let q4_k = Format {
        codes: &[16, 32, 4],
        step: &k_factor([0, 2, 0, 1], 4, 0),
        offset: &k_factor([2, 2, 0, -1], 8, 4),
        ..plain
    };
    let mxfp4 = Format {
        codes: &[1, 16, 4],
        table: &[0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12].map(f64::from),
        step: &[0, 1, 0, 1],
        ..plain
    };

    for (known, described) in [
        (gguf::Format::Q5_0, q5_0),
        (gguf::Format::Q8_0, q8_0),
        (gguf::Format::Q4K, q4_k),
        (gguf::Format::Mxfp4, mxfp4),
    ] {
        compare::<f32>(machine, known, &described);
        compare::<bf16>(machine, known, &described);
        compare::<f16>(machine, known, &described);
    }
}

/// In Q4_K, the first four integers leave two bits of their bytes to the last four.
fn k_factor(header: [i64; 4], start: i64, shift: i64) -> Vec<i64> {
    let first = (0..4).flat_map(|i| [start + i, 0, 6, 0, 0, 0]);
    let last = (0..4).flat_map(|i| [12 + i, shift, 4, start + i, 6, 2]);
    header.into_iter().chain(first).chain(last).collect()
}

fn compare<E: Float>(machine: &Executor, known: gguf::Format, described: &Format<'_>) {
    let noise = (0..BLOCKS * known.bytes()).map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8);
    let mut bytes: Vec<u8> = noise.collect();
    for block in bytes.chunks_mut(known.bytes()) {
        // Keep the scales finite: an exponent in the first byte, or a float16 in each of the first two pairs.
        block[0] &= 0x7f;
        block[1] &= 0xbf;
        block[3] &= 0xbf;
    }
    let mut wanted = vec![0.0; BLOCKS * known.values()];
    known.decode(&bytes, [(0, &mut wanted[..])].into_iter());

    let sizes = [BLOCKS, known.bytes()].map(|size| size as i64);
    let strides = [sizes[1], 1];
    // SAFETY: a vector of this shape, which is only read.
    let blocks =
        unsafe { TensorRef::new(bytes.as_ptr(), &sizes, &strides, DType::U8, Device::Cpu) };
    let mut found = Tensor::<E>::unwritten(&[BLOCKS, known.values()]);
    decode_blocks::run(machine, &blocks, described, &found.view_mut()).unwrap();

    for (index, (found, wanted)) in found.data.iter().zip(wanted).enumerate() {
        let wanted = E::narrow(wanted.into());
        assert_eq!(found.wide(), wanted.wide(), "{known:?} at {index}");
    }
}
