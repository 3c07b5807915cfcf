//! The launcher of `_decode_blocks_`, against the CPU's decoder. Together, the formats take every branch of the kernel.

use super::{Executor, Float, Tensor};
use crate::cpu::gguf;
use crate::cuda::decode_blocks::{self, Format};
use crate::tensor::{DType, Device, TensorMut, TensorRef};
use half::{bf16, f16};

const BLOCKS: usize = 70;

/// A contiguous matrix of uint8.
pub(super) struct Bytes {
    pub data: Vec<u8>,
    sizes: [i64; 2],
    strides: [i64; 2],
}

impl Bytes {
    pub fn noise(&[rows, columns]: &[usize; 2]) -> Self {
        let hash = |i: usize| ((i + rows).wrapping_pow(2).wrapping_mul(2_654_435_761) >> 21) as u8;
        Bytes {
            data: (0..rows * columns).map(hash).collect(),
            sizes: [rows as i64, columns as i64],
            strides: [columns as i64, 1],
        }
    }

    pub fn view(&self) -> TensorRef<'_> {
        // SAFETY: the vector has this shape, and outlives the view.
        unsafe {
            TensorRef::new(
                self.data.as_ptr(),
                &self.sizes,
                &self.strides,
                DType::U8,
                Device::Cpu,
            )
        }
    }

    pub fn view_mut(&mut self) -> TensorMut<'_> {
        // SAFETY: as above, and the view is the only way to the vector.
        unsafe {
            TensorMut::new(
                self.data.as_mut_ptr(),
                &self.sizes,
                &self.strides,
                DType::U8,
                Device::Cpu,
            )
        }
    }
}

#[test]
fn decoded_blocks_have_the_values_of_the_cpu() {
    blocks_on(&Executor::default());
}

pub(super) fn blocks_on(machine: &Executor) {
    each_format(&|known, described| {
        compare::<f32>(machine, known, described);
        compare::<bf16>(machine, known, described);
        compare::<f16>(machine, known, described);
    });
}

pub(super) fn each_format(test: &dyn Fn(gguf::Format, &Format<'_>)) {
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
        test(known, &described);
    }
}

/// In Q4_K, the first four integers leave two bits of their bytes to the last four.
fn k_factor(header: [i64; 4], start: i64, shift: i64) -> Vec<i64> {
    let first = (0..4).flat_map(|i| [start + i, 0, 6, 0, 0, 0]);
    let last = (0..4).flat_map(|i| [12 + i, shift, 4, start + i, 6, 2]);
    header.into_iter().chain(first).chain(last).collect()
}

/// Returns random blocks with this many values, and those values.
pub(super) fn random_blocks(known: gguf::Format, count: usize) -> (Bytes, Vec<f32>) {
    let mut blocks = Bytes::noise(&[count / known.values(), known.bytes()]);
    for block in blocks.data.chunks_mut(known.bytes()) {
        // Keep the scales finite: an exponent in the first byte, or a float16 in each of the first two pairs.
        block[0] &= 0x7f;
        block[1] &= 0xbf;
        block[3] &= 0xbf;
    }
    let mut values = vec![0.0; count];
    known.decode(&blocks.data, [(0, &mut values[..])].into_iter());
    (blocks, values)
}

fn compare<E: Float>(machine: &Executor, known: gguf::Format, described: &Format<'_>) {
    let (blocks, wanted) = random_blocks(known, BLOCKS * known.values());
    let mut found = Tensor::<E>::unwritten(&[BLOCKS, known.values()]);
    decode_blocks::run(machine, &blocks.view(), described, &found.view_mut()).unwrap();

    for (index, (found, wanted)) in found.data.iter().zip(wanted).enumerate() {
        // `half` narrows a float64 without its lowest bits, so it rounds a value just beyond a tie to the wrong side.
        let (found, exact) = (found.wide(), f64::from(wanted));
        let near = E::narrow(exact).wide();
        assert!(
            found == near || (found - exact).abs() < (near - exact).abs(),
            "{known:?} at {index}: {found} is not {exact}"
        );
    }
}
