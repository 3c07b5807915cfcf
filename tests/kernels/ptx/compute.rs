//! Per-thread arithmetic instructions with up to four operands. Values are raw bits in the low end of a u64.

use half::{bf16, f16};
use std::cmp::Ordering;

fn f(bits: u64) -> f32 {
    f32::from_bits(bits as u32)
}
fn d(bits: u64) -> f64 {
    f64::from_bits(bits)
}
fn of_f(value: f32) -> u64 {
    value.to_bits().into()
}
fn of_i(value: i32) -> u64 {
    value as u32 as u64
}

/// Rounds towards zero.
pub fn truncated(exact: f64) -> f32 {
    let near = exact as f32;
    if f64::from(near).abs() > exact.abs() && near.is_finite() {
        return f32::from_bits(near.to_bits() - 1);
    }
    near
}

/// The result of an `.approx.ftz` instruction, with the largest error that the ISA allows, in units in the last place.
/// Results of exactly 1 stay exact.
fn approximated(exact: f32, units: u32) -> u64 {
    match exact {
        _ if exact.is_subnormal() => 0,
        _ if exact.is_normal() && exact != 1.0 => (exact.to_bits() + units).into(),
        _ => of_f(exact),
    }
}

/// Packs two 16-bit halves into a word.
fn of_halves([low, high]: [u16; 2]) -> u64 {
    u64::from(low) | u64::from(high) << 16
}

/// Clamps a shift amount: shifting by the width or more yields zero or the sign.
fn shift(by: u64, bits: u32) -> u32 {
    (by as u32).min(bits)
}

/// prmt: each nibble of `how` selects one of eight bytes, or replicates that byte's sign if its top bit is set.
fn permute(low: u64, high: u64, how: u64) -> u64 {
    let bytes = (u64::from(high as u32) << 32 | u64::from(low as u32)).to_le_bytes();
    let chosen = [0, 4, 8, 12].map(|at| {
        let selector = how >> at & 0xf;
        let byte = bytes[(selector & 7) as usize];
        match selector >> 3 {
            0 => byte,
            _ => {
                if byte >> 7 == 1 {
                    0xff
                } else {
                    0
                }
            }
        }
    });
    u32::from_le_bytes(chosen).into()
}

/// bfi: replaces `count` bits of `b`, starting at `at`, with the low bits of `a`.
fn insert(a: u64, b: u64, at: u64, count: u64, bits: u32) -> u64 {
    let (at, count) = (at & 0xff, count & 0xff);
    let mask = (0..u64::from(bits))
        .filter(|i| (at..at + count).contains(i))
        .fold(0, |mask, i| mask | 1 << i);
    let moved = if at < 64 { a << at } else { 0 };
    b & !mask | moved & mask
}

/// A comparison of two values of one type.
macro_rules! compare {
    ($how:expr, $read:expr) => {
        match $how {
            "eq" => Some(|v| u64::from($read(v[0]) == $read(v[1]))),
            "ne" => Some(|v| u64::from($read(v[0]) != $read(v[1]))),
            "lt" => Some(|v| u64::from($read(v[0]) < $read(v[1]))),
            "le" => Some(|v| u64::from($read(v[0]) <= $read(v[1]))),
            "gt" => Some(|v| u64::from($read(v[0]) > $read(v[1]))),
            "ge" => Some(|v| u64::from($read(v[0]) >= $read(v[1]))),
            _ => None,
        }
    };
}

/// The comparisons of floats that are also true if either operand is NaN, and the tests for NaN.
macro_rules! compare_unordered {
    ($how:expr, $read:expr) => {{
        fn order(v: [u64; 4]) -> Option<Ordering> {
            $read(v[0]).partial_cmp(&$read(v[1]))
        }
        match $how {
            "equ" => Some(|v| u64::from(order(v).is_none_or(Ordering::is_eq))),
            "neu" => Some(|v| u64::from(order(v).is_none_or(Ordering::is_ne))),
            "ltu" => Some(|v| u64::from(order(v).is_none_or(Ordering::is_lt))),
            "leu" => Some(|v| u64::from(order(v).is_none_or(Ordering::is_le))),
            "gtu" => Some(|v| u64::from(order(v).is_none_or(Ordering::is_gt))),
            "geu" => Some(|v| u64::from(order(v).is_none_or(Ordering::is_ge))),
            "nan" => Some(|v| u64::from(order(v).is_none())),
            "num" => Some(|v| u64::from(order(v).is_some())),
            _ => None,
        }
    }};
}

type Function = fn([u64; 4]) -> u64;

fn comparison(how: &str, kind: &str) -> Option<Function> {
    let ordered: Option<Function> = match kind {
        "s16" => compare!(how, |v| v as i16),
        "u16" | "b16" => compare!(how, |v| v as u16),
        "s32" => compare!(how, |v| v as i32),
        "u32" | "b32" => compare!(how, |v| v as u32),
        "s64" => compare!(how, |v| v as i64),
        "u64" | "b64" => compare!(how, |v: u64| v),
        "f32" => compare!(how, f),
        "f64" => compare!(how, d),
        _ => None,
    };
    ordered.or(match kind {
        "f32" => compare_unordered!(how, f),
        "f64" => compare_unordered!(how, d),
        _ => None,
    })
}

/// Returns the implementation of the instruction `name`.
pub fn function(name: &str) -> Option<Function> {
    if let Some((how, kind)) = name
        .strip_prefix("setp.")
        .and_then(|rest| rest.split_once('.'))
    {
        return comparison(how, kind);
    }
    Some(match name {
        "mov.b16" | "mov.u16" | "mov.b32" | "mov.u32" | "mov.f32" | "mov.b64" | "mov.u64"
        | "mov.f64" => |v| v[0],
        "cvta.to.global.u64" | "cvt.u64.u32" | "cvt.u32.u16" => |v| v[0],
        "mov.pred" => |v| v[0] & 1,
        "selp.b16" | "selp.u16" | "selp.b32" | "selp.u32" | "selp.f32" | "selp.b64"
        | "selp.u64" | "selp.f64" => |v| if v[2] == 1 { v[0] } else { v[1] },
        // Integer arithmetic.
        "add.s32" => |v| of_i((v[0] as i32).wrapping_add(v[1] as i32)),
        "add.s64" => |v| v[0].wrapping_add(v[1]),
        "sub.s32" => |v| of_i((v[0] as i32).wrapping_sub(v[1] as i32)),
        "sub.s64" => |v| v[0].wrapping_sub(v[1]),
        "mul.lo.s32" => |v| of_i((v[0] as i32).wrapping_mul(v[1] as i32)),
        "mul.lo.s64" => |v| v[0].wrapping_mul(v[1]),
        "mul.wide.s32" => |v| (i64::from(v[0] as i32) * i64::from(v[1] as i32)) as u64,
        "mul.wide.u16" => |v| u64::from(v[0] as u16) * u64::from(v[1] as u16),
        "mul.wide.u32" => |v| u64::from(v[0] as u32) * u64::from(v[1] as u32),
        "mad.lo.s32" => |v| {
            of_i(
                (v[0] as i32)
                    .wrapping_mul(v[1] as i32)
                    .wrapping_add(v[2] as i32),
            )
        },
        "mad.wide.s32" => |v| ((v[0] as i32 as i64 * v[1] as i32 as i64) as u64).wrapping_add(v[2]),
        "mad.wide.u32" => |v| (u64::from(v[0] as u32) * u64::from(v[1] as u32)).wrapping_add(v[2]),
        "div.s32" => |v| of_i(v[0] as i32 / v[1] as i32),
        "div.u32" => |v| u64::from(v[0] as u32 / v[1] as u32),
        "rem.s32" => |v| of_i(v[0] as i32 % v[1] as i32),
        "div.s64" => |v| (v[0] as i64 / v[1] as i64) as u64,
        "div.u64" => |v| v[0] / v[1],
        "neg.s32" => |v| of_i((v[0] as i32).wrapping_neg()),
        "neg.s64" => |v| v[0].wrapping_neg(),
        "min.s32" => |v| of_i((v[0] as i32).min(v[1] as i32)),
        "max.s32" => |v| of_i((v[0] as i32).max(v[1] as i32)),
        "min.u32" => |v| u64::from((v[0] as u32).min(v[1] as u32)),
        "max.u32" => |v| u64::from((v[0] as u32).max(v[1] as u32)),
        "min.s64" => |v| (v[0] as i64).min(v[1] as i64) as u64,
        "max.s64" => |v| (v[0] as i64).max(v[1] as i64) as u64,
        // Bitwise operations.
        "and.b16" | "and.b32" | "and.b64" | "and.pred" => |v| v[0] & v[1],
        "or.b16" | "or.b32" | "or.b64" | "or.pred" => |v| v[0] | v[1],
        "xor.b32" | "xor.b64" | "xor.pred" => |v| v[0] ^ v[1],
        "not.b32" => |v| u64::from(!(v[0] as u32)),
        "not.b64" => |v| !v[0],
        "not.pred" => |v| v[0] ^ 1,
        "shl.b32" => |v| {
            (v[0] as u32)
                .checked_shl(shift(v[1], 32))
                .unwrap_or(0)
                .into()
        },
        "shl.b16" => |v| v[0] << shift(v[1], 16) & 0xffff,
        "shl.b64" => |v| v[0].checked_shl(shift(v[1], 64)).unwrap_or(0),
        "shr.u32" => |v| {
            (v[0] as u32)
                .checked_shr(shift(v[1], 32))
                .unwrap_or(0)
                .into()
        },
        "shr.u16" => |v| (v[0] & 0xffff) >> shift(v[1], 16),
        "shr.s32" => |v| of_i(v[0] as i32 >> shift(v[1], 31)),
        "shr.u64" => |v| v[0].checked_shr(shift(v[1], 64)).unwrap_or(0),
        "shr.s64" => |v| (v[0] as i64 >> shift(v[1], 63)) as u64,
        "shf.l.wrap.b32" => |v| ((v[1] << 32 | v[0]) << (v[2] & 31)) >> 32 & 0xffff_ffff,
        "clz.b32" => |v| (v[0] as u32).leading_zeros().into(),
        "popc.b32" => |v| (v[0] as u32).count_ones().into(),
        "brev.b32" => |v| (v[0] as u32).reverse_bits().into(),
        "bfe.u32" => |v| u64::from(v[0] as u32) >> v[1] & ((1 << v[2]) - 1),
        "bfe.s32" => |v| of_i((v[0] as i32) << (32 - v[1] - v[2]) >> (32 - v[2])),
        "bfi.b32" => |v| insert(v[0], v[1], v[2], v[3], 32),
        "bfi.b64" => |v| insert(v[0], v[1], v[2], v[3], 64),
        "prmt.b32" => |v| permute(v[0], v[1], v[2]),
        // Conversions.
        "cvt.u32.u64" => |v| u64::from(v[0] as u32),
        "cvt.u16.u32" | "cvt.u16.u64" => |v| u64::from(v[0] as u16),
        "cvt.s64.s32" => |v| i64::from(v[0] as i32) as u64,
        "cvt.s32.s8" => |v| of_i(i32::from(v[0] as i8)),
        "cvt.rn.f32.s32" => |v| of_f(v[0] as i32 as f32),
        "cvt.rn.f32.s64" => |v| of_f(v[0] as i64 as f32),
        "cvt.rn.f32.u32" => |v| of_f(v[0] as u32 as f32),
        "cvt.rn.f64.s32" => |v| f64::from(v[0] as i32).to_bits(),
        "cvt.f64.f32" => |v| f64::from(f(v[0])).to_bits(),
        "cvt.rn.f32.f64" => |v| of_f(d(v[0]) as f32),
        "cvt.f32.f16" => |v| of_f(f16::from_bits(v[0] as u16).to_f32()),
        "cvt.rn.f16.f32" => |v| f16::from_f32(f(v[0])).to_bits().into(),
        "cvt.rn.bf16.f32" => |v| bf16::from_f32(f(v[0])).to_bits().into(),
        // The first one becomes the upper half.
        "cvt.rn.f16x2.f32" => |v| of_halves([v[1], v[0]].map(|v| f16::from_f32(f(v)).to_bits())),
        "cvt.rn.bf16x2.f32" => |v| of_halves([v[1], v[0]].map(|v| bf16::from_f32(f(v)).to_bits())),
        // Floating-point arithmetic.
        "add.f32" => |v| of_f(f(v[0]) + f(v[1])),
        "sub.f32" => |v| of_f(f(v[0]) - f(v[1])),
        "add.rz.f32" => |v| of_f(truncated(f64::from(f(v[0])) + f64::from(f(v[1])))),
        "neg.f32" => |v| of_f(-f(v[0])),
        "mul.f32" | "mul.rn.f32" => |v| of_f(f(v[0]) * f(v[1])),
        "fma.rn.f32" => |v| of_f(f(v[0]).mul_add(f(v[1]), f(v[2]))),
        "div.rn.f32" => |v| of_f(f(v[0]) / f(v[1])),
        "rcp.rn.f32" => |v| of_f(1.0 / f(v[0])),
        "rcp.approx.ftz.f32" => |v| approximated(1.0 / f(v[0]), 1),
        "ex2.approx.ftz.f32" => |v| approximated(f(v[0]).exp2(), 2),
        "min.f32" => |v| of_f(f(v[0]).min(f(v[1]))),
        "max.f32" => |v| of_f(f(v[0]).max(f(v[1]))),
        "add.f64" => |v| (d(v[0]) + d(v[1])).to_bits(),
        "sub.f64" => |v| (d(v[0]) - d(v[1])).to_bits(),
        "mul.f64" => |v| (d(v[0]) * d(v[1])).to_bits(),
        "fma.rn.f64" => |v| d(v[0]).mul_add(d(v[1]), d(v[2])).to_bits(),
        "div.rn.f64" => |v| (d(v[0]) / d(v[1])).to_bits(),
        _ => return None,
    })
}
