//! The tile registers of AMX, and the microkernel on them.
//!
//! Rust has no stable intrinsics for them. The compiler never uses these registers itself, so they keep their values from one
//! `asm!` block to the next.

use super::Amx;
use std::arch::asm;
use std::arch::x86_64::__m512i;
use std::marker::PhantomData;

/// Rows of a tile register, each of which is one vector.
pub(in crate::cpu) const ROWS: usize = 16;
/// Rows and columns of the microkernel's result, and the depth of one of its steps.
pub(in crate::cpu) const SIDE: usize = 2 * ROWS;

/// `SIDE x SIDE` bfloat16 values in two tiles.
///
/// For x, each vector is a row. For the weight, a tile has `ROWS` columns, and each vector interleaves two rows of them.
pub(in crate::cpu) type Square = [[__m512i; ROWS]; 2];

/// The microkernel's result.
#[derive(Clone, Copy)]
#[repr(C, align(64))]
pub(in crate::cpu) struct Sums(pub [[f32; SIDE]; SIDE]);

/// The operand of `ldtilecfg`.
#[repr(C, align(64))]
struct Configuration {
    palette: u8,
    reserved: [u8; 15],
    bytes_per_row: [[u16; 8]; 2],
    rows: [[u8; 8]; 2],
}

/// This thread's tile registers. No other code may use them while this value lives.
pub(in crate::cpu) struct Registers(PhantomData<*const ()>);

impl Registers {
    pub fn configure(_: Amx) -> Self {
        static EIGHT_FULL_TILES: Configuration = Configuration {
            palette: 1,
            reserved: [0; _],
            bytes_per_row: [[size_of::<__m512i>() as u16; _], [0; _]],
            rows: [[ROWS as u8; _], [0; _]],
        };
        // SAFETY: an `Amx` exists only if this process may use the instructions.
        unsafe { asm!("ldtilecfg [{}]", in(reg) &EIGHT_FULL_TILES, options(nostack, readonly)) };
        Registers(PhantomData)
    }

    /// Sets `sums` to `x weight`, or adds that with `accumulate`.
    ///
    /// Only the weight is used again soon, so the other loads have the hint that keeps them from displacing it in the L1 cache.
    #[inline(always)]
    pub fn multiply(&mut self, x: &[Square], weight: &[Square], sums: &mut Sums, accumulate: bool) {
        // SAFETY: the registers are configured, and each instruction accesses one half of a `Square` or a quarter of `Sums`.
        unsafe {
            if accumulate {
                asm!(
                    "tileloaddt1 tmm0, [{sums} + {stride}]",
                    "tileloaddt1 tmm1, [{sums} + {stride} + 64]",
                    "tileloaddt1 tmm2, [{sums} + {stride} + 2048]",
                    "tileloaddt1 tmm3, [{sums} + {stride} + 2048 + 64]",
                    sums = in(reg) &raw const *sums,
                    stride = in(reg) size_of::<[f32; SIDE]>(),
                    options(nostack, readonly),
                );
            } else {
                asm!(
                    ".irp i, 0, 1, 2, 3",
                    "tilezero tmm\\i",
                    ".endr",
                    options(nostack, nomem)
                );
            }

            for (x, weight) in x.iter().zip(weight) {
                asm!(
                    "tileloaddt1 tmm4, [{x} + {stride}]",
                    "tileloadd tmm6, [{weight} + {stride}]",
                    "tdpbf16ps tmm0, tmm4, tmm6",
                    "tileloadd tmm7, [{weight} + {stride} + 1024]",
                    "tdpbf16ps tmm1, tmm4, tmm7",
                    "tileloaddt1 tmm5, [{x} + {stride} + 1024]",
                    "tdpbf16ps tmm2, tmm5, tmm6",
                    "tdpbf16ps tmm3, tmm5, tmm7",
                    x = in(reg) x,
                    weight = in(reg) weight,
                    stride = in(reg) size_of::<__m512i>(),
                    options(nostack, readonly),
                );
            }

            asm!(
                "tilestored [{sums} + {stride}], tmm0",
                "tilestored [{sums} + {stride} + 64], tmm1",
                "tilestored [{sums} + {stride} + 2048], tmm2",
                "tilestored [{sums} + {stride} + 2048 + 64], tmm3",
                sums = in(reg) sums,
                stride = in(reg) size_of::<[f32; SIDE]>(),
                options(nostack),
            );
        }
    }
}

impl Drop for Registers {
    /// Otherwise the operating system would save 8 KiB more at each context switch.
    fn drop(&mut self) {
        // SAFETY: as in `configure`.
        unsafe { asm!("tilerelease", options(nostack, nomem)) };
    }
}
