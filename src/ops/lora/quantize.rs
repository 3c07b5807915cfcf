//! `_quantize_4bit`: the codes and block scales of a weight in NF4 or FP4, as bitsandbytes computes them. CPU only.

use crate::cpu::gemm::load_line;
use crate::cpu::vectorized;
use crate::error::{Error, Result};
use crate::host::parallel_tasks;
use crate::refuse;
use crate::tensor::{DType, Device, Mat, TensorMut, TensorRef, shape};
use std::sync::Mutex;

pub const OP: &str = "_quantize_4bit";

/// The values of one task, which stay in the L1 cache. It is also the largest block.
const TASK: usize = 4096;
/// The values that are rounded together. It is also the smallest block.
const GROUP: usize = 32;
/// Keeps a block of zeros from a division by zero.
const SMALLEST_SCALE: f32 = 1e-38;

/// A checked call.
pub struct Quantizer {
    values: Mat,
    grid: Grid,
    block_size: usize,
}

impl Quantizer {
    /// `values` is a vector of whole blocks, and `table` has the value of each code.
    pub fn check(values: &TensorRef<'_>, table: &[f64], block_size: i64) -> Result<Self> {
        let size = block_size as usize;
        if !size.is_power_of_two() || !(GROUP..=TASK).contains(&size) {
            refuse!(
                OP,
                "block_size is {block_size}; it must be a power of two from {GROUP} to {TASK}"
            );
        }
        let Ok(table) = <[f64; 16]>::try_from(table) else {
            refuse!(OP, "table has {} entries; it must have 16", table.len());
        };

        let (dtype, device) = (values.dtype(), values.device());
        if device != Device::Cpu || !matches!(dtype, DType::F32 | DType::BF16 | DType::F16) {
            refuse!(
                OP,
                "values is {dtype} on {device}; it must be float32, bfloat16 or float16 on the CPU"
            );
        }
        let has_blocks = values.sizes().len() == 1 && values.numel().is_multiple_of(size);
        let Some(row) = values.rows().filter(|_| has_blocks) else {
            refuse!(
                OP,
                "values is {}; it must be a vector of blocks of {size}",
                shape(values.sizes())
            );
        };

        Ok(Quantizer {
            values: row,
            grid: Grid::new(table.map(|value| value as f32)),
            block_size: size,
        })
    }

    /// The lengths of the uint8 codes and of the float32 scales.
    pub fn output_lengths(&self) -> [i64; 2] {
        [2, self.block_size].map(|each| (self.values.cols / each) as i64)
    }

    pub fn run(&self, mut codes: TensorMut<'_>, mut scales: TensorMut<'_>) -> Result<()> {
        let internal = |what: &str| Error::Internal {
            op: OP,
            what: what.into(),
        };
        let outputs = codes.as_mut_slice().zip(scales.as_mut_slice());
        let (codes, scales) = outputs.ok_or_else(|| internal("an output is not contiguous"))?;

        let parts = codes
            .chunks_mut(TASK / 2)
            .zip(scales.chunks_mut(TASK / self.block_size));
        let parts: Vec<_> = parts.map(Mutex::new).collect();
        parallel_tasks(
            OP,
            parts.len(),
            || Ok([0.0; TASK]),
            |buffer, task| {
                let mut part = parts[task]
                    .lock()
                    .map_err(|_| internal("a task ran twice"))?;
                let (codes, scales) = &mut *part;
                vectorized(
                    #[inline(always)]
                    || self.quantize(task * TASK, &mut buffer[..2 * codes.len()], codes, scales),
                );
                Ok(())
            },
        )
    }

    #[inline(always)]
    fn quantize(&self, start: usize, buffer: &mut [f32], codes: &mut [u8], scales: &mut [f32]) {
        load_line(&self.values, 0, start, 1.0, buffer);

        for (block, scale) in buffer.chunks_exact_mut(self.block_size).zip(scales) {
            // Magnitudes are ordered like their bits, among which NaN is the largest.
            let mut largest = 0;
            for value in &*block {
                largest = largest.max(value.abs().to_bits());
            }
            *scale = f32::from_bits(largest);

            let factor = 1.0 / scale.max(SMALLEST_SCALE);
            for value in block {
                *value *= factor;
            }
        }

        for (values, bytes) in buffer.as_chunks().0.iter().zip(codes.as_chunks_mut().0) {
            self.grid.round(values, bytes);
        }
    }
}

/// The codes in the order of their values.
struct Grid {
    lowest: u32,
    /// Each further code, with the number above which it is the nearest.
    steps: [(u32, f32); 15],
}

impl Grid {
    fn new(table: [f32; 16]) -> Self {
        let mut order: [usize; 16] = std::array::from_fn(|code| code);
        order.sort_by(|&a, &b| table[a].total_cmp(&table[b]));

        let step = |i: usize| {
            (
                order[i + 1] as u32,
                (table[order[i]] + table[order[i + 1]]) / 2.0,
            )
        };
        Grid {
            lowest: order[0] as u32,
            steps: std::array::from_fn(step),
        }
    }

    /// Writes two codes to each byte, the first one in its high half.
    #[inline(always)]
    fn round(&self, values: &[f32; GROUP], bytes: &mut [u8; GROUP / 2]) {
        let mut codes = [self.lowest; GROUP];
        for &(higher, bound) in &self.steps {
            for (code, &value) in codes.iter_mut().zip(values) {
                *code = if value > bound { higher } else { *code };
            }
        }
        for (byte, [first, second]) in bytes.iter_mut().zip(codes.as_chunks().0) {
            *byte = (first << 4 | second) as u8;
        }
    }
}
