//! The x86-64 microkernels.
//!
//! They are written in assembly because a tile needs nearly all vector registers, and the compiler spills. Register 14 holds a
//! broadcast word of x, 12 and 13 hold a pair of vectors of the weight, and 0 to 11 their sums. AVX-512 has a second pair in
//! the registers 16 to 29, which halves the broadcasts per product.

use super::pack::Packed;
use super::{Format, Instructions, LINES, NC, STRIPS, Shape, Tile};
use std::arch::asm;
use std::mem::offset_of;

/// Defines a kernel that multiplies 5 or 6 lines of one packed block by one strip of the weight, or by four with AVX-512, and adds
/// the rescaled result to a tile.
///
/// `$v` is the register prefix. `$start` initializes the sums of a row, `$dot` adds one word's products to them, and `$finish`
/// makes them 32 bits wide. An iteration takes `$unroll` words, 2 or 4. The first one starts at the label 3 if `$start` has added
/// a word.
macro_rules! microkernel {
    ($name:ident, $v:tt, $unroll:literal, $start:ident, $dot:tt $(, $finish:ident)?) => {
        /// # Safety
        /// The CPU supports the instructions. `x` points to a line of a [`Packed`] with `ROWS` lines from there on, `weight` to
        /// those strips, and `tile` to `ROWS` rows of their columns. `words` is from 1 to `WORDS`.
        /// `ahead` is the block to prefetch.
        #[inline(always)]
        unsafe fn $name<const ROWS: usize, const WORDS: usize>(
            x: *const i32,
            weight: *const Packed<WORDS>,
            ahead: *const Packed<WORDS>,
            tile: *mut f32,
            words: usize,
        ) {
            // SAFETY: the caller's promise covers every access; all vector registers are declared as clobbered.
            unsafe {
                asm!(
                    // One index counts up to 0 from the ends of the operands.
                    "lea r8, [rdi + rcx]",
                    "lea r9, [rsi + rcx]",
                    "add r10, rcx",
                    "neg rcx",
                    $start!($v),
                    ".p2align 5",
                    "2:",
                    multiply_words!($v, $dot, "0"),
                    "3:",
                    multiply_words!($v, $dot, "1"),
                    concat!(".if ", $unroll, " == 4"),
                    multiply_words!($v, $dot, "2, 3"),
                    ".endif",
                    "add rcx, {advance}",
                    "jnz 2b",
                    $($finish!($v),)?
                    load_weight!($v, "rsi + {scales}"),
                    each_row!($v, ("vbroadcastss", "rdi + {scales}"), rescale()),
                    "/* {starts} is unused in int16 */",
                    rows = const ROWS,
                    advance = const 64 * $unroll,
                    bytes = const vector_bytes!($v),
                    next = const if vector_bytes!($v) == 64 { size_of::<Packed<WORDS>>() } else { 32 },
                    scales = const offset_of!(Packed<WORDS>, scales),
                    starts = const offset_of!(Packed<WORDS>, starts),
                    stride = const NC * size_of::<f32>(),
                    in("rdi") x,
                    in("rsi") weight,
                    in("rdx") tile,
                    inout("r10") ahead => _,
                    inout("rcx") words.next_multiple_of($unroll) * 64 => _, // blocks are padded with zeros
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

/// Expands `$pair!` for each pair of vectors in a row, with its sums, its weight registers, a register that it may overwrite, and
/// the index of its first vector. The pair that overwrites the broadcast word comes last.
#[rustfmt::skip]
macro_rules! each_pair {
    ($pair:ident($($argument:tt),*), [$a:literal, $b:literal, $c:literal, $d:literal]) => {
        concat!(
            ".if {bytes} == 64\n", $pair!($($argument,)* [$c, $d], [28, 29], 30, 2), ".endif\n",
            $pair!($($argument,)* [$a, $b], [12, 13], 14, 0),
        )
    };
}

/// Expands `$pair!` for all pairs of a tile. Each row starts with the instruction `$broadcast` from its word at `$address`.
#[rustfmt::skip]
macro_rules! each_row {
    ($v:tt, $load:tt, $pair:ident $arguments:tt) => {
        concat!(
            each_row!($v, $load, $pair $arguments, 0, [0, 1, 16, 17]),
            each_row!($v, $load, $pair $arguments, 1, [2, 3, 18, 19]),
            each_row!($v, $load, $pair $arguments, 2, [4, 5, 20, 21]),
            each_row!($v, $load, $pair $arguments, 3, [6, 7, 22, 23]),
            each_row!($v, $load, $pair $arguments, 4, [8, 9, 24, 25]),
            ".if {rows} > 5\n", each_row!($v, $load, $pair $arguments, 5, [10, 11, 26, 27]), ".endif\n",
        )
    };
    ($v:tt, ($($broadcast:literal, $address:literal)?), $pair:ident($($argument:tt),*), $i:literal, $sums:tt) => {
        concat!(
            $($broadcast, " ", $v, "14, dword ptr [", $address, " + 4 * ", $i, "]\n",)?
            each_pair!($pair($($argument,)* $v, $i), $sums),
        )
    };
}

#[rustfmt::skip]
macro_rules! load_weight {
    ($v:literal, $address:literal) => {
        concat!(
            "vmovaps ", $v, "12, [", $address, "]\n",
            "vmovaps ", $v, "13, [", $address, " + {next}]\n",
            ".if {bytes} == 64\n",
            "vmovaps ", $v, "28, [", $address, " + 2 * {next}]\n",
            "vmovaps ", $v, "29, [", $address, " + 3 * {next}]\n",
            ".endif\n",
        )
    };
}

/// Prefetches one word of the block `ahead`, and with AVX-512 of the block after it too.
#[rustfmt::skip]
macro_rules! prefetch {
    ($address:literal) => {
        concat!("prefetcht0 [", $address, "]\n", ".if {bytes} == 64\n", "prefetcht0 [", $address, " + {next}]\n", ".endif\n")
    };
}

/// Adds the products of the words `$steps`, which are counted from the loop's index.
#[rustfmt::skip]
macro_rules! multiply_words {
    ($v:tt, ($dot:ident $(, $instruction:tt)+), $steps:literal) => {
        concat!(
            ".irp step, ", $steps, "\n",
            prefetch!("r10 + rcx + 64 * \\step"),
            load_weight!($v, "r9 + rcx + 64 * \\step"),
            each_row!($v, ("vpbroadcastd", "r8 + rcx + 64 * \\step"), $dot($($instruction),+)),
            ".endr",
        )
    };
}

/// int16: the first word overwrites the sums, which saves clearing them and one addition each.
#[rustfmt::skip]
macro_rules! first_word {
    ($v:tt) => {
        concat!(load_weight!($v, "rsi"), each_row!($v, ("vpbroadcastd", "rdi"), first_word()), prefetch!("r10 + rcx"), "jmp 3f")
    };
    ($v:tt, $i:tt, [$($sum:tt),+], [$($weight:tt),+], $spare:tt, $first:tt) => {
        concat!($("vpmaddwd ", $v, $sum, ", ", $v, "14, ", $v, $weight, "\n",)+)
    };
}

/// int8: the sums start at the value that cancels the weight's offset.
#[rustfmt::skip]
macro_rules! cancel_offset {
    ($v:tt) => { each_row!($v, (), cancel_offset()) };
    ($v:tt, $i:tt, [$a:tt, $b:tt], $weights:tt, $spare:tt, $first:tt) => {
        concat!(
            "vpbroadcastd ", $v, $a, ", dword ptr [rdi + {starts} + 4 * ", $i, "]\n",
            "vmovaps ", $v, $b, ", ", $v, $a, "\n",
        )
    };
}

/// Adds the two int16 lanes of each sum of a narrow block.
#[rustfmt::skip]
macro_rules! add_lanes {
    ("ymm") => { concat!("vpcmpeqw ymm15, ymm15, ymm15\n", "vpsrlw ymm15, ymm15, 15\n", each_row!("ymm", (), add_lanes())) };
    ("zmm") => { concat!("mov r8d, 1\n", "vpbroadcastw zmm15, r8d\n", each_row!("zmm", (), add_lanes())) };
    ($v:tt, $i:tt, [$($sum:tt),+], $weights:tt, $spare:tt, $first:tt) => {
        concat!($("vpmaddwd ", $v, $sum, ", ", $v, $sum, ", ", $v, "15\n",)+)
    };
}

/// `tile += (sum * weight scale) * x scale`. In this order nothing underflows unless the result does.
#[rustfmt::skip]
macro_rules! rescale {
    ($v:tt, $i:tt, [$a:tt, $b:tt], [$of_a:tt, $of_b:tt], $spare:tt, $first:tt) => {
        concat!(
            rescale!($v, $a, $of_a, concat!("[rdx + {stride} * ", $i, " + {bytes} * ", $first, "]")),
            rescale!($v, $b, $of_b, concat!("[rdx + {stride} * ", $i, " + {bytes} * (", $first, " + 1)]")),
        )
    };
    ($v:tt, $sum:tt, $scale:tt, $cell:expr) => {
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
    ($multiply:tt, $add:tt, $v:tt, $i:tt, [$a:tt, $b:tt], [$of_a:tt, $of_b:tt], $spare:tt, $first:tt) => {
        concat!(
            $multiply, " ", $v, "15, ", $v, $of_a, ", ", $v, "14\n",
            $multiply, " ", $v, $spare, ", ", $v, $of_b, ", ", $v, "14\n",
            $add, " ", $v, $a, ", ", $v, $a, ", ", $v, "15\n",
            $add, " ", $v, $b, ", ", $v, $b, ", ", $v, $spare, "\n",
        )
    };
}

/// Multiplies and adds in one VNNI instruction.
#[rustfmt::skip]
macro_rules! fused {
    ($dot:tt, $v:tt, $i:tt, [$($sum:tt),+], [$($weight:tt),+], $spare:tt, $first:tt) => {
        concat!($($dot, " ", $v, $sum, ", ", $v, $weight, ", ", $v, "14\n",)+)
    };
}

// With one word per iteration, the loop's own instructions cost 7% on Zen 4. Skylake gains up to 5% from a shorter loop.
microkernel! { int16_avx2, "ymm", 4, first_word, (separate, "vpmaddwd", "vpaddd") }
microkernel! { int16_avx512, "zmm", 4, first_word, (separate, "vpmaddwd", "vpaddd") }
microkernel! { int16_avx_vnni, "ymm", 4, first_word, (fused, "{{vex}} vpdpwssd") }
microkernel! { int16_avx512_vnni, "zmm", 4, first_word, (fused, "vpdpwssd") }
microkernel! { int8_avx2, "ymm", 4, cancel_offset, (separate, "vpmaddubsw", "vpaddw"), add_lanes }
microkernel! { int8_avx512, "zmm", 2, cancel_offset, (separate, "vpmaddubsw", "vpaddw"), add_lanes }
microkernel! { int8_avx_vnni, "ymm", 4, cancel_offset, (fused, "{{vex}} vpdpbusd") }
microkernel! { int8_avx512_vnni, "zmm", 4, cancel_offset, (fused, "vpdpbusd") }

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
    let words = shape.words.clamp(1, WORDS);
    // If the compiler knew this bound, it would unroll the loop over the rows, and copy the kernel.
    let rows = std::hint::black_box(shape.rows.min(LINES));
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
                    $kernel::<6, WORDS>(x, weight, next_x, tile, words);
                    let (mut row, mut ahead) = (6, weight.wrapping_add($strips));
                    while row < rows {
                        $kernel::<5, WORDS>(x.add(row), weight, ahead, tile.add(row * NC), words);
                        (row, ahead) = (row + 5, ahead.wrapping_add($strips / 2));
                    }
                }
            }
        };
    }
    match (format, instructions) {
        (Format::Int16, Instructions::Avx2) => run!(int16_avx2, 1),
        (Format::Int16, Instructions::AvxVnni) => run!(int16_avx_vnni, 1),
        (Format::Int16, Instructions::Avx512) => run!(int16_avx512, 4),
        (Format::Int16, Instructions::Avx512Vnni) => run!(int16_avx512_vnni, 4),
        (Format::Int8, Instructions::Avx2) => run!(int8_avx2, 1),
        (Format::Int8, Instructions::AvxVnni) => run!(int8_avx_vnni, 1),
        (Format::Int8, Instructions::Avx512) => run!(int8_avx512, 4),
        (Format::Int8, Instructions::Avx512Vnni) => run!(int8_avx512_vnni, 4),
        (_, Instructions::NeonDot) => unreachable!("no x86 CPU has NEON"),
    }
    // SAFETY: the CPU has AVX. The compiler does not know that the assembly used the upper halves of the registers.
    unsafe { asm!("vzeroupper", clobber_abi("sysv64"), options(nostack, nomem)) };
}

const _: () = assert!(LINES == 6 + 5 + 5 && STRIPS.is_multiple_of(4));
