//! The x86-64 microkernels.
//!
//! They are written in assembly because a tile needs all 16 vector registers, and the compiler spills. Register 14 holds a
//! broadcast word of x, 12 and 13 hold the weight, and 0 to 11 the sums.

use super::pack::{LINES, Packed};
use super::{Format, Instructions, NC, STRIPS, Shape, Tile};
use std::arch::asm;
use std::mem::offset_of;

/// Words per iteration. With one, the loop's own instructions cost 7% on Zen 4.
const UNROLL: usize = 4;

/// Defines a kernel that multiplies 5 or 6 lines of one packed block by two vectors of lines of another, and adds the rescaled
/// result to a tile.
///
/// `$v` is the register prefix. `$start` initializes the sums of a row, `$dot` adds one word's products to them, and `$finish`
/// makes them 32 bits wide. An iteration takes `UNROLL` words. The first one starts at the label 3 if `$start` has added a word.
macro_rules! microkernel {
    ($name:ident, $v:tt, $start:ident, $dot:tt $(, $finish:ident)?) => {
        /// # Safety
        /// The CPU supports the instructions. `x` points to a line of a [`Packed`] with `ROWS` lines from there on, `weight` to a
        /// `Packed` with two vectors of lines, and `tile` to `ROWS` rows of two vectors. The `iterations`, at least one, stay
        /// within `WORDS`. `ahead` is the block to prefetch.
        #[inline(always)]
        unsafe fn $name<const ROWS: usize, const WORDS: usize>(
            x: *const i32,
            weight: *const Packed<WORDS>,
            ahead: *const Packed<WORDS>,
            tile: *mut f32,
            iterations: usize,
        ) {
            // SAFETY: the caller's promise covers every access; all vector registers are declared as clobbered.
            unsafe {
                asm!(
                    "mov r8, rdi",
                    "mov r9, rsi",
                    $start!($v),
                    ".p2align 5",
                    "2:",
                    multiply_words!($v, $dot, "0"),
                    "3:",
                    multiply_words!($v, $dot, "1, 2, 3"),
                    ".irp pointer, r8, r9, r10",
                    "add \\pointer, {advance}",
                    ".endr",
                    "dec rcx",
                    "jnz 2b",
                    $($finish!($v),)?
                    load_weight!($v, "rsi + {scales}"),
                    each_row!(rescale_row, $v),
                    "/* {starts} is unused in int16 */",
                    rows = const ROWS,
                    advance = const 64 * UNROLL,
                    bytes = const vector_bytes!($v),
                    second = const if vector_bytes!($v) == 64 { size_of::<Packed<WORDS>>() } else { 32 },
                    scales = const offset_of!(Packed<WORDS>, scales),
                    starts = const offset_of!(Packed<WORDS>, starts),
                    stride = const NC * size_of::<f32>(),
                    in("rdi") x,
                    in("rsi") weight,
                    in("rdx") tile,
                    inout("r10") ahead => _,
                    inout("rcx") iterations => _,
                    clobber_abi("sysv64"),
                    options(nostack),
                );
            }
        }
    };
}

#[rustfmt::skip]
macro_rules! vector_bytes {
    ("ymm") => { 32 };
    ("zmm") => { 64 };
}

#[rustfmt::skip]
macro_rules! load_weight {
    ($v:literal, $address:literal) => {
        concat!("vmovaps ", $v, "12, [", $address, "]\n", "vmovaps ", $v, "13, [", $address, " + {second}]\n")
    };
}

/// Expands `$row!` for each row of a tile with its two accumulator registers.
#[rustfmt::skip]
macro_rules! each_row {
    ($row:ident $(, $argument:tt)*) => {
        concat!(
            $row!($($argument,)* 0, 0, 1), $row!($($argument,)* 1, 2, 3), $row!($($argument,)* 2, 4, 5),
            $row!($($argument,)* 3, 6, 7), $row!($($argument,)* 4, 8, 9),
            ".if {rows} > 5\n", $row!($($argument,)* 5, 10, 11), ".endif",
        )
    };
}

/// Adds the products of the words `$steps`, which are counted from the loop's pointers.
#[rustfmt::skip]
macro_rules! multiply_words {
    ($v:tt, $dot:tt, $steps:literal) => {
        concat!(
            ".irp step, ", $steps, "\n",
            "prefetcht0 [r10 + 64 * \\step]\n",
            load_weight!($v, "r9 + 64 * \\step"),
            each_row!(multiply_row, $v, $dot),
            "\n.endr",
        )
    };
}

/// int16: the first word overwrites the sums, which saves clearing them and one addition each.
#[rustfmt::skip]
macro_rules! first_word {
    ($v:literal) => { concat!(load_weight!($v, "r9"), each_row!(first_word, $v), "\nprefetcht0 [r10]\njmp 3f") };
    ($v:literal, $i:literal, $a:literal, $b:literal) => {
        concat!(
            "vpbroadcastd ", $v, "14, dword ptr [r8 + 4 * ", $i, "]\n",
            "vpmaddwd ", $v, $a, ", ", $v, "14, ", $v, "12\n",
            "vpmaddwd ", $v, $b, ", ", $v, "14, ", $v, "13\n",
        )
    };
}

/// int8: the sums start at the value that cancels the weight's offset.
#[rustfmt::skip]
macro_rules! cancel_offset {
    ($v:literal) => { each_row!(cancel_offset, $v) };
    ($v:literal, $i:literal, $a:literal, $b:literal) => {
        concat!(
            "vpbroadcastd ", $v, $a, ", dword ptr [rdi + {starts} + 4 * ", $i, "]\n",
            "vmovaps ", $v, $b, ", ", $v, $a, "\n",
        )
    };
}

#[rustfmt::skip]
macro_rules! multiply_row {
    ($v:literal, ($dot:ident $(, $instruction:literal)+), $i:literal, $a:literal, $b:literal) => {
        concat!("vpbroadcastd ", $v, "14, dword ptr [r8 + 64 * \\step + 4 * ", $i, "]\n", $dot!($($instruction,)+ $v, $a, $b))
    };
}

/// Adds the two int16 lanes of each sum of a narrow block.
#[rustfmt::skip]
macro_rules! add_lanes {
    ("ymm") => { concat!("vpcmpeqw ymm15, ymm15, ymm15\n", "vpsrlw ymm15, ymm15, 15\n", each_row!(add_lanes, "ymm")) };
    ("zmm") => { concat!("mov r8d, 1\n", "vpbroadcastw zmm15, r8d\n", each_row!(add_lanes, "zmm")) };
    ($v:literal, $i:literal, $a:literal, $b:literal) => {
        concat!("vpmaddwd ", $v, $a, ", ", $v, $a, ", ", $v, "15\n", "vpmaddwd ", $v, $b, ", ", $v, $b, ", ", $v, "15\n")
    };
}

/// `tile += (sum * weight scale) * x scale`. In this order nothing underflows unless the result does.
#[rustfmt::skip]
macro_rules! rescale_row {
    ($v:literal, $i:literal, $a:literal, $b:literal) => {
        concat!(
            "vbroadcastss ", $v, "14, dword ptr [rdi + {scales} + 4 * ", $i, "]\n",
            rescale_row!(@vector $v, $a, 12, concat!("[rdx + {stride} * ", $i, "]")),
            rescale_row!(@vector $v, $b, 13, concat!("[rdx + {stride} * ", $i, " + {bytes}]")),
        )
    };
    (@vector $v:literal, $sum:literal, $scale:literal, $cell:expr) => {
        concat!(
            "vcvtdq2ps ", $v, $sum, ", ", $v, $sum, "\n",
            "vmulps ", $v, $sum, ", ", $v, $sum, ", ", $v, $scale, "\n",
            "vfmadd213ps ", $v, $sum, ", ", $v, "14, ", $cell, "\n",
            "vmovaps ", $cell, ", ", $v, $sum, "\n",
        )
    };
}

/// Multiplies and adds in separate instructions. Both multiplications come first: Zen 3 then schedules 4% more per cycle.
#[rustfmt::skip]
macro_rules! separate {
    ($multiply:literal, $add:literal, $v:literal, $a:literal, $b:literal) => {
        concat!(
            $multiply, " ", $v, "15, ", $v, "12, ", $v, "14\n", $multiply, " ", $v, "14, ", $v, "13, ", $v, "14\n",
            $add, " ", $v, $a, ", ", $v, $a, ", ", $v, "15\n", $add, " ", $v, $b, ", ", $v, $b, ", ", $v, "14\n",
        )
    };
}

/// Multiplies and adds in one VNNI instruction.
#[rustfmt::skip]
macro_rules! fused {
    ($dot:literal, $v:literal, $a:literal, $b:literal) => {
        concat!($dot, " ", $v, $a, ", ", $v, "12, ", $v, "14\n", $dot, " ", $v, $b, ", ", $v, "13, ", $v, "14\n")
    };
}

microkernel! { int16_avx2, "ymm", first_word, (separate, "vpmaddwd", "vpaddd") }
microkernel! { int16_avx512, "zmm", first_word, (separate, "vpmaddwd", "vpaddd") }
microkernel! { int16_avx_vnni, "ymm", first_word, (fused, "{{vex}} vpdpwssd") }
microkernel! { int16_avx512_vnni, "zmm", first_word, (fused, "vpdpwssd") }
microkernel! { int8_avx2, "ymm", cancel_offset, (separate, "vpmaddubsw", "vpaddw"), add_lanes }
microkernel! { int8_avx512, "zmm", cancel_offset, (separate, "vpmaddubsw", "vpaddw"), add_lanes }
microkernel! { int8_avx_vnni, "ymm", cancel_offset, (fused, "{{vex}} vpdpbusd") }
microkernel! { int8_avx512_vnni, "zmm", cancel_offset, (fused, "vpdpbusd") }

/// Adds `x weight` to at least the first `shape.rows` by `shape.columns` of `tile`.
///
/// # Safety
/// The CPU supports `instructions`.
#[inline(always)]
pub(super) unsafe fn multiply<const WORDS: usize>(
    format: Format,
    instructions: Instructions,
    x: &Packed<WORDS>,
    weight: &[Packed<WORDS>; STRIPS],
    shape: Shape,
    tile: &mut Tile,
) {
    let iterations = shape.words.clamp(1, WORDS).div_ceil(UNROLL); // blocks are padded with zeros
    let next_x = std::ptr::from_ref(x).wrapping_add(1);
    let x = std::ptr::from_ref(x).cast::<i32>();
    let tile = std::ptr::from_mut(tile).cast::<f32>();
    macro_rules! run {
        ($kernel:ident, $strips:expr) => {
            for strip in (0..shape.columns.min(NC).div_ceil(LINES)).step_by($strips) {
                // SAFETY: the CPU has the instructions. 6 + 5 + 5 rows and `$strips` strips from
                // `strip` on are inside x, the weight and the tile, since `STRIPS` is a multiple of `$strips`.
                unsafe {
                    let (weight, tile) = (weight.as_ptr().add(strip), tile.add(strip * LINES));
                    // The next blocks follow in memory. The first rows prefetch x's, and the others the weight's.
                    $kernel::<6, WORDS>(x, weight, next_x, tile, iterations);
                    for (row, ahead) in [(6, $strips), (11, 2 * $strips - 1)] {
                        if row < shape.rows {
                            let ahead = weight.wrapping_add(ahead);
                            $kernel::<5, WORDS>(x.add(row), weight, ahead, tile.add(row * NC), iterations);
                        }
                    }
                }
            }
        };
    }
    match (format, instructions) {
        (Format::Int16, Instructions::Avx2) => run!(int16_avx2, 1),
        (Format::Int16, Instructions::AvxVnni) => run!(int16_avx_vnni, 1),
        (Format::Int16, Instructions::Avx512) => run!(int16_avx512, 2),
        (Format::Int16, Instructions::Avx512Vnni) => run!(int16_avx512_vnni, 2),
        (Format::Int8, Instructions::Avx2) => run!(int8_avx2, 1),
        (Format::Int8, Instructions::AvxVnni) => run!(int8_avx_vnni, 1),
        (Format::Int8, Instructions::Avx512) => run!(int8_avx512, 2),
        (Format::Int8, Instructions::Avx512Vnni) => run!(int8_avx512_vnni, 2),
        (_, Instructions::NeonDot) => unreachable!("no x86 CPU has NEON"),
    }
    // SAFETY: the CPU has AVX. The compiler does not know that the assembly used the upper halves of the registers.
    unsafe { asm!("vzeroupper", clobber_abi("sysv64"), options(nostack, nomem)) };
}

const _: () = assert!(UNROLL == 4, "`microkernel` lists the steps 0 to 3");
const _: () = assert!(LINES == 6 + 5 + 5 && STRIPS.is_multiple_of(2));
