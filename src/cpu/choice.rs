//! The table of which kernel multiplies by a frozen weight, by CPU, dtype and precision. Python reads it through `build_info`.
//!
//! Zen 3, Zen 4, and Xeons without VNNI and with AMX were measured. The other rows follow from the peak rates of the instructions: an integer
//! kernel is chosen where its peak is at least twice that of the best floating-point instruction. `tsugi-kpool doctor` checks the
//! row of this machine.

#[cfg(target_arch = "x86_64")]
use super::amx::Amx;
use super::features::{Features, features};
use super::integer::{Format, Kernel};
use crate::tensor::{DType, Precision};
use std::fmt;
use std::sync::OnceLock;

/// The dtypes of the table's columns.
pub const DTYPES: [DType; 3] = [DType::F32, DType::BF16, DType::F16];

/// An implementation of a large matmul.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Gemm {
    Torch,
    /// This crate's float32 GEMM, for 16-bit dtypes that torch only emulates, and for float32 on AMD's AVX-512.
    Float32,
    Integer(Kernel),
    #[cfg(target_arch = "x86_64")]
    Amx(Amx),
}

impl Gemm {
    /// The implementation in floating point.
    pub fn floating(dtype: DType) -> Self {
        if torch_product_is_fast(dtype) && !torch_leaves_lanes_idle(dtype) {
            Gemm::Torch
        } else {
            Gemm::Float32
        }
    }

    /// This crate's GEMM on the matrix units, if the CPU has them. It rounds float32 to bfloat16.
    pub fn on_matrix_units(dtype: DType) -> Option<Self> {
        match dtype {
            #[cfg(target_arch = "x86_64")]
            DType::BF16 | DType::F32 => Amx::get().map(Gemm::Amx),
            _ => None,
        }
    }

    /// Whether it adds the adapters' term to each tile, which saves a pass over the output and a rounding.
    pub fn fuses_adapters(self) -> bool {
        !matches!(self, Gemm::Torch | Gemm::Float32)
    }

    /// Whether it rounds operands of this dtype more than [`Precision::High`] allows.
    pub fn has_low_precision(self, dtype: DType) -> bool {
        self.is_int8() || (dtype == DType::F32 && Some(self) == Gemm::on_matrix_units(dtype))
    }

    pub fn is_int8(self) -> bool {
        matches!(self, Gemm::Integer(kernel) if kernel.format() == Format::Int8)
    }
}

impl fmt::Display for Gemm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Gemm::Torch => f.write_str("torch"),
            Gemm::Float32 => f.write_str("float32 GEMM"),
            Gemm::Integer(kernel) => kernel.fmt(f),
            #[cfg(target_arch = "x86_64")]
            Gemm::Amx(_) => f.write_str("bfloat16 GEMM (AMX)"),
        }
    }
}

/// A [`Gemm`] without its instruction set.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Cell {
    Torch,
    Float32,
    Int16,
    Int8,
    Amx,
}

/// The kernels of one class of CPUs, for each of [`DTYPES`].
#[derive(Debug, PartialEq)]
struct Row {
    name: &'static str,
    high: [Cell; 3],
    low: [Cell; 3],
}

#[rustfmt::skip]
mod table {
    use super::Cell::{self, *};
    use super::Row;

    const fn row(name: &'static str, high: [Cell; 3], low: [Cell; 3]) -> Row {
        Row { name, high, low }
    }

    // Columns: float32, bfloat16 and float16, first with high precision and then with low precision.
    pub const SLOW_INT16: Row  = row("AVX2 with slow int16",     [Torch, Float32, Float32], [Int8,  Int8,    Int8]);
    pub const AVX2: Row        = row("AVX2",                     [Int16, Int16,   Int16],   [Int8,  Int8,    Int8]);
    pub const AVX512: Row      = row("AVX-512 without VNNI",     [Torch, Int16,   Int16],   [Int8,  Int8,    Int8]);
    pub const AVX512_VNNI: Row = row("AVX-512 VNNI",             [Int16, Int16,   Int16],   [Int8,  Int8,    Int8]);
    pub const AVX512_BF16: Row = row("AVX-512 BF16",             [Int16, Torch,   Int16],   [Int8,  Int8,    Int8]);
    pub const AMX: Row         = row("AMX",                      [Int16, Amx,     Int16],   [Amx,   Amx,     Int8]);
    pub const AMX_FP16: Row    = row("AMX with FP16",            [Int16, Amx,     Torch],   [Amx,   Amx,     Torch]);
    pub const ARM_DOT: Row     = row("Arm with dot product",     [Torch, Float32, Float32], [Int8,  Int8,    Int8]);
    pub const ARM_BF16: Row    = row("Arm with fast BF16",       [Torch, Torch,   Float32], [Int8,  Torch,   Int8]);
    pub const OTHER: Row       = row("other",                    [Torch, Float32, Float32], [Torch, Float32, Float32]);
    pub const FORCE_TORCH: Row = row("TSUGI_CPU_PRODUCT=torch",  [Torch, Torch,   Torch],   [Torch, Torch,   Torch]);
    pub const FORCE_OWN: Row   = row("TSUGI_CPU_PRODUCT=own",    [Int16, Int16,   Int16],   [Int8,  Int8,    Int8]);
}

fn classify(cpu: Features) -> &'static Row {
    match cpu {
        Features {
            amx: true,
            amx_fp16: true,
            ..
        } => &table::AMX_FP16,
        Features { amx: true, .. } => &table::AMX,
        Features {
            avx512_bf16: true, ..
        } => &table::AVX512_BF16,
        Features {
            avx512_vnni: true, ..
        } => &table::AVX512_VNNI,
        Features { avx512: true, .. } => &table::AVX512,
        Features {
            avx2: true,
            slow_int16: true,
            ..
        } => &table::SLOW_INT16,
        Features { avx2: true, .. } => &table::AVX2,
        // Apple's bfloat16 instructions have about half the float32 rate.
        Features {
            arm_bf16: true,
            apple: false,
            ..
        } => &table::ARM_BF16,
        Features { arm_dot: true, .. } => &table::ARM_DOT,
        _ => &table::OTHER,
    }
}

/// The row of this CPU, unless `TSUGI_CPU_PRODUCT` asks for torch's matmuls or for this crate's.
fn row() -> &'static Row {
    static ROW: OnceLock<&Row> = OnceLock::new();
    ROW.get_or_init(|| match std::env::var("TSUGI_CPU_PRODUCT").as_deref() {
        Ok("torch") => &table::FORCE_TORCH,
        Ok("own") => &table::FORCE_OWN,
        _ => classify(features()),
    })
}

fn cell(dtype: DType, precision: Precision) -> Cell {
    let cells = match precision {
        Precision::High => row().high,
        Precision::Low => row().low,
    };
    DTYPES
        .iter()
        .position(|each| *each == dtype)
        .map_or(Cell::Torch, |column| cells[column])
}

/// The name of this CPU's row.
pub fn cpu_class() -> &'static str {
    row().name
}

/// The fastest implementation of a large matmul. If a kernel has failed its self-test, the next more precise one replaces it.
pub fn fastest(dtype: DType, precision: Precision) -> Gemm {
    let floating = Gemm::floating(dtype);
    match cell(dtype, precision) {
        Cell::Torch | Cell::Float32 => floating,
        Cell::Amx => Gemm::on_matrix_units(dtype).unwrap_or(floating),
        Cell::Int16 => Kernel::best(Format::Int16).map_or(floating, Gemm::Integer),
        Cell::Int8 => Kernel::best(Format::Int8)
            .map_or_else(|| fastest(dtype, Precision::High), Gemm::Integer),
    }
}

/// Whether torch's matmul for this floating dtype runs on instructions for it. Its emulation of a 16-bit dtype is 3 to 400 times
/// slower than float32.
pub fn torch_product_is_fast(dtype: DType) -> bool {
    dtype == DType::F32 || matches!(cell(dtype, Precision::High), Cell::Torch | Cell::Amx)
}

/// Whether this crate's GEMM is about twice as fast as torch's for this dtype, because MKL uses only AVX2 on AMD's CPUs.
pub(crate) fn torch_leaves_lanes_idle(dtype: DType) -> bool {
    let is_wide_amd = features().avx512 && !features().intel;
    dtype == DType::F32 && is_wide_amd && *row() != table::FORCE_TORCH
}

/// Whether torch's matmul for this dtype is so fast that gathering rows for it rarely pays.
pub(crate) fn has_matrix_units(dtype: DType) -> bool {
    dtype == DType::BF16 && features().amx
}

/// Whether torch's float32 matmul with a thin matrix beats this crate's, which it does with MKL on Intel's AVX-512.
pub(crate) fn torch_thin_product_is_faster() -> bool {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    *ANSWER.get_or_init(|| {
        let by_cpu = features().intel && features().avx512;
        *row() == table::FORCE_TORCH || (*row() != table::FORCE_OWN && by_cpu)
    })
}

/// Whether this crate's kernels for X A^T and H B^T beat torch's matmul at every usual size, which they do on AMD's CPUs.
pub(crate) fn own_thin_product_is_faster(dtype: DType) -> bool {
    let has_kernel = match dtype {
        DType::F32 => features().avx2,
        DType::BF16 => features().avx512_bf16,
        _ => false,
    };
    has_kernel && !features().intel && *row() != table::FORCE_TORCH
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_by_cpu_generation() {
        let none = Features::default();
        let zen3 = Features { avx2: true, ..none };
        let skylake = Features {
            avx512: true,
            ..zen3
        };
        let ice_lake = Features {
            avx512_vnni: true,
            ..skylake
        };
        let zen4 = Features {
            avx512_bf16: true,
            ..ice_lake
        };
        let graviton2 = Features {
            arm_dot: true,
            ..none
        };
        let graviton3 = Features {
            arm_bf16: true,
            ..graviton2
        };
        for (name, cpu, expected) in [
            ("Sandy Bridge", none, table::OTHER),
            (
                "Haswell",
                Features {
                    slow_int16: true,
                    ..zen3
                },
                table::SLOW_INT16,
            ),
            ("Zen 3", zen3, table::AVX2),
            (
                "Alder Lake",
                Features {
                    avx_vnni: true,
                    ..zen3
                },
                table::AVX2,
            ),
            ("Skylake-SP", skylake, table::AVX512),
            ("Ice Lake", ice_lake, table::AVX512_VNNI),
            ("Zen 4", zen4, table::AVX512_BF16),
            (
                "Sapphire Rapids",
                Features { amx: true, ..zen4 },
                table::AMX,
            ),
            (
                "Granite Rapids",
                Features {
                    amx: true,
                    amx_fp16: true,
                    ..zen4
                },
                table::AMX_FP16,
            ),
            ("Graviton 2", graviton2, table::ARM_DOT),
            ("Graviton 3", graviton3, table::ARM_BF16),
            (
                "Apple M2",
                Features {
                    apple: true,
                    ..graviton3
                },
                table::ARM_DOT,
            ),
        ] {
            assert_eq!(*classify(cpu), expected, "{name}");
            assert!(!expected.high.contains(&Cell::Int8), "{name}");
        }
    }
}
