//! The integer kernels that this CPU can run, each checked against a scalar reference before its first use.
//!
//! # Adding a kernel
//!
//! These steps add an instruction set to the integer GEMMs. `src/cpu/integer/arm.rs` is the shortest example.
//!
//! 1. Detect the instructions in `src/cpu/features.rs`, and name them in `Instructions` in `src/cpu/integer/mod.rs`.
//! 2. Write the microkernel, which multiplies one packed tile. `src/cpu/integer/int16.rs` and `src/cpu/integer/int8.rs` define
//!    its operands.
//! 3. List it in `candidates` in `src/cpu/integer/kernel.rs`, and call it there. It is then checked against a scalar reference
//!    before its first use, and `src/cpu/integer/tests.rs` compares it with float64 on a CPU that can run it.
//! 4. Give its class of CPU a row in `src/cpu/choice.rs`.
//! 5. Measure it with `cargo bench --bench frozen`, and then in a whole step with `python -m benches trainer`.
//!
//! A kernel with operands of its own gets a folder, as `src/cpu/amx/` does.

use super::int8::{self, NARROW};
use super::pack::{Packed, Side};
use super::{Format, Instructions, LINES, NC, STRIPS, Shape, Tile};
use crate::cpu::features::features;
use std::array::from_fn;
use std::fmt;
use std::mem::MaybeUninit;
use std::sync::OnceLock;

/// Words per line of every block that is not narrow.
pub(super) const WIDE: usize = 32;

/// A kernel whose instructions this CPU has.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Kernel {
    format: Format,
    instructions: Instructions,
}

impl fmt::Display for Kernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let instructions = match self.instructions {
            Instructions::Avx2 => "AVX2",
            Instructions::AvxVnni => "AVX-VNNI",
            Instructions::Avx512 => "AVX-512",
            Instructions::Avx512Vnni => "AVX-512 VNNI",
            Instructions::NeonDot => "NEON",
        };
        write!(
            f,
            "int{} GEMM ({instructions})",
            32 / self.values_per_word()
        )
    }
}

impl Kernel {
    /// The kernels that pass their self-test on this CPU, from the narrowest instructions to the widest.
    pub fn all() -> &'static [Kernel] {
        static KERNELS: OnceLock<Vec<Kernel>> = OnceLock::new();
        KERNELS.get_or_init(|| {
            Kernel::candidates()
                .filter(|kernel| kernel.passes_self_test())
                .collect()
        })
    }

    /// The kernels whose instructions this CPU has, and which fail their self-test.
    pub fn failed() -> impl Iterator<Item = Kernel> {
        Kernel::candidates().filter(|kernel| !Kernel::all().contains(kernel))
    }

    /// The fastest kernel for this format.
    pub fn best(format: Format) -> Option<Kernel> {
        Kernel::all()
            .iter()
            .copied()
            .rfind(|kernel| kernel.format == format)
    }

    pub fn format(self) -> Format {
        self.format
    }

    pub fn instructions(self) -> Instructions {
        self.instructions
    }

    pub(super) fn candidates() -> impl Iterator<Item = Kernel> {
        use {Format::*, Instructions::*};
        let cpu = features();
        [
            (Int16, Avx2, cpu.avx2),
            (Int8, Avx2, cpu.avx2),
            (Int16, AvxVnni, cpu.avx_vnni),
            (Int8, AvxVnni, cpu.avx_vnni),
            (Int16, Avx512, cpu.avx512),
            (Int8, Avx512, cpu.avx512),
            (Int16, Avx512Vnni, cpu.avx512_vnni),
            (Int8, Avx512Vnni, cpu.avx512_vnni),
            (Int8, NeonDot, cpu.arm_dot),
        ]
        .into_iter()
        .filter_map(|(format, instructions, runs)| {
            runs.then_some(Kernel {
                format,
                instructions,
            })
        })
    }

    pub(super) fn values_per_word(self) -> usize {
        match self.format {
            Format::Int16 => 2,
            Format::Int8 => 4,
        }
    }

    /// Whether a block has `NARROW` words per line instead of `WIDE`.
    pub(super) fn is_narrow(self) -> bool {
        self.format == Format::Int8
            && matches!(self.instructions, Instructions::Avx2 | Instructions::Avx512)
    }

    /// Values along the reduction dimension that share a scale.
    pub(super) fn depth(self) -> usize {
        self.values_per_word() * if self.is_narrow() { NARROW } else { WIDE }
    }

    /// The words per line that hold `depth` values of a block.
    #[inline(always)]
    pub(super) fn words(self, depth: usize) -> usize {
        match self.format {
            Format::Int16 => depth.div_ceil(2),
            Format::Int8 => depth.next_multiple_of(int8::ROTATION) / 4,
        }
    }

    /// Initializes `out` from the columns `first..first + LINES` of `block`, which it may overwrite. Returns whether all values
    /// could be quantized. In int8, each row is first multiplied by its one of the `factors`.
    pub(super) fn quantize<const COLUMNS: usize, const WORDS: usize>(
        self,
        block: &mut [[f32; COLUMNS]],
        first: usize,
        factors: Option<&[f32]>,
        side: Side,
        out: &mut MaybeUninit<Packed<WORDS>>,
    ) -> bool {
        let arch = match pulp::Arch::new() {
            #[cfg(target_arch = "x86_64")]
            pulp::Arch::V4(wide)
                if matches!(
                    self.instructions,
                    Instructions::Avx2 | Instructions::AvxVnni
                ) =>
            {
                pulp::Arch::V3(*wide)
            }
            widest => widest,
        };
        #[cfg(target_arch = "x86_64")]
        if self.format == Format::Int16 {
            return arch.dispatch(super::int16::Quantize { block, first, out });
        }
        arch.dispatch(int8::Quantize {
            block,
            first,
            factors,
            side,
            out,
        })
    }

    /// Adds `x weight` to at least the first `shape.rows` by `shape.columns` of `tile`.
    #[inline(always)]
    pub(super) fn multiply<const WORDS: usize>(
        self,
        x: &Packed<WORDS>,
        weight: &[Packed<WORDS>; STRIPS],
        shape: Shape,
        tile: &mut Tile,
    ) {
        #[cfg(target_arch = "x86_64")]
        // SAFETY: a `Kernel` exists only if the CPU has its instructions.
        unsafe {
            super::x86::multiply(self.format, self.instructions, x, weight, shape, tile)
        };
        #[cfg(target_arch = "aarch64")]
        // SAFETY: the only kernel on this architecture requires the dot product extension.
        unsafe {
            super::arm::multiply(x, weight, shape, tile)
        };
    }

    fn passes_self_test(self) -> bool {
        match self.is_narrow() {
            true => self.matches_reference::<NARROW>(),
            false => self.matches_reference::<WIDE>(),
        }
    }

    /// Multiplies one block in which every line and scale differs. The result must have the bits of scalar integer arithmetic,
    /// which checks the microkernel, and be close to the floating-point result, which checks the quantization.
    fn matches_reference<const WORDS: usize>(self) -> bool {
        let depth = self.depth();
        let amplitude = |line: usize| (line + 1) as f32;
        let value = |line: usize, k: usize| {
            let hash = ((line * depth + k) as u32).pow(2).wrapping_mul(0x9e37_79b9);
            amplitude(line) * hash as i32 as f32 / i32::MAX as f32
        };
        let pack = |first: usize, side| {
            let mut block: Vec<[f32; LINES]> = (0..depth)
                .map(|k| from_fn(|l| value(first + l, k)))
                .collect();
            let mut packed = MaybeUninit::<Packed<WORDS>>::uninit();
            self.quantize(&mut block, 0, None, side, &mut packed);
            // SAFETY: `quantize` initializes its output.
            unsafe { packed.assume_init() }
        };
        let (x, weight) = (
            pack(NC, Side::Input),
            from_fn(|strip| pack(strip * LINES, Side::Weight)),
        );
        let mut tile = Tile([[1.0; NC]; LINES]);
        let shape = Shape {
            rows: LINES,
            columns: NC,
            words: WORDS,
        };
        self.multiply(&x, &weight, shape, &mut tile);
        (0..LINES)
            .flat_map(|i| (0..NC).map(move |j| (i, j)))
            .all(|(i, j)| {
                let (weight, l) = (&weight[j / LINES], j % LINES);
                let words = x.words.iter().zip(&weight.words);
                let sum: i32 = words
                    .map(|(x, weight)| self.scalar_dot(x[i], weight[l]))
                    .sum();
                let exact: f32 = (0..depth).map(|k| value(NC + i, k) * value(j, k)).sum();
                tile.0[i][j] == (sum as f32 * weight.scales[l]).mul_add(x.scales[i], 1.0)
                    && (tile.0[i][j] - 1.0 - exact).abs() < 0.3 * amplitude(NC + i) * amplitude(j)
            })
    }

    /// The dot product of two words.
    fn scalar_dot(self, x: i32, weight: i32) -> i32 {
        fn dot<T: Into<i32>, const N: usize>(x: [T; N], weight: [T; N]) -> i32 {
            x.into_iter()
                .zip(weight)
                .map(|(x, weight)| x.into() * weight.into())
                .sum()
        }
        let offsets = i32::from_ne_bytes([if int8::WEIGHT_IS_UNSIGNED { 128 } else { 0 }; 4]);
        match self.format {
            Format::Int16 => dot::<i16, 2>(bytemuck::cast(x), bytemuck::cast(weight)),
            Format::Int8 => dot::<i8, 4>(bytemuck::cast(x), bytemuck::cast(weight ^ offsets)),
        }
    }
}
