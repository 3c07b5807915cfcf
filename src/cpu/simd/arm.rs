//! [`Simd`] for NEON, with two registers per vector.

use super::{LANES, Lanes, MAX_WIDTH, NIBBLES, NibbleTable, Simd, transpose_by_zips};
use crate::cpu::num::Stored;
use crate::tensor::DType;
use std::arch::{aarch64::*, asm};

#[derive(Clone, Copy)]
pub struct Neon(());

impl Neon {
    pub(crate) fn new() -> Option<Self> {
        cfg!(target_feature = "neon").then_some(Neon(()))
    }

    /// Looks up each byte of the values of 32 codes, and then interleaves the bytes.
    #[inline(always)]
    fn values_of(self, codes: [uint8x16_t; 2], table: &NibbleTable) -> [Register; 4] {
        // SAFETY: `self` exists, so the processor has the instructions. A plane has 16 bytes.
        unsafe {
            let decode = |codes: uint8x16_t| {
                let plane = |i: usize| vqtbl1q_u8(vld1q_u8(table.planes[i].as_ptr()), codes);
                let (low, high) = (vzipq_u8(plane(0), plane(1)), vzipq_u8(plane(2), plane(3)));
                let values = |low, high| {
                    let words = vzipq_u16(vreinterpretq_u16_u8(low), vreinterpretq_u16_u8(high));
                    [
                        vreinterpretq_f32_u16(words.0),
                        vreinterpretq_f32_u16(words.1),
                    ]
                };
                [values(low.0, high.0), values(low.1, high.1)]
            };
            let ([a, b], [c, d]) = (decode(codes[0]), decode(codes[1]));
            [a, b, c, d]
        }
    }
}

type Register = [float32x4_t; 2];

/// Defines binary operations that are one intrinsic per register.
macro_rules! binary {
    ($($name:ident => $intrinsic:ident),*) => {$(
        #[inline(always)]
        fn $name(self, a: Register, b: Register) -> Register {
            unsafe { [$intrinsic(a[0], b[0]), $intrinsic(a[1], b[1])] }
        }
    )*};
}

// SAFETY of every block here: `self` exists, so the processor has the instructions; pointers are the callers'.
// The float16 conversions are assembly because their intrinsics need Rust 1.94.
impl Simd for Neon {
    const WIDTH: usize = LANES;
    type Register = Register;

    binary!(add => vaddq_f32, sub => vsubq_f32, mul => vmulq_f32, div => vdivq_f32, max => vmaxq_f32);

    #[inline(always)]
    fn run(self, body: impl FnOnce()) {
        body();
    }

    #[inline(always)]
    unsafe fn read<E: Stored>(self, from: *const E) -> Register {
        unsafe {
            match E::DTYPE {
                DType::F32 => from.cast::<Register>().read_unaligned(),
                DType::BF16 => {
                    let bits = from.cast::<uint16x8_t>().read_unaligned();
                    [
                        vreinterpretq_f32_u32(vshll_n_u16::<16>(vget_low_u16(bits))),
                        vreinterpretq_f32_u32(vshll_high_n_u16::<16>(bits)),
                    ]
                }
                DType::F16 => {
                    let (low, high);
                    asm!(
                        "fcvtl {low:v}.4s, {bits:v}.4h",
                        "fcvtl2 {high:v}.4s, {bits:v}.8h",
                        bits = in(vreg) from.cast::<uint16x8_t>().read_unaligned(),
                        low = out(vreg) low,
                        high = lateout(vreg) high,
                        options(pure, nomem, nostack),
                    );
                    [low, high]
                }
                _ => std::mem::transmute::<[f32; LANES], Register>(std::array::from_fn(|i| {
                    from.add(i).read_unaligned().widen()
                })),
            }
        }
    }

    #[inline(always)]
    unsafe fn write<E: Stored>(self, to: *mut E, value: Register) {
        unsafe {
            match E::DTYPE {
                DType::F32 => to.cast::<Register>().write_unaligned(value),
                DType::F16 => {
                    let bits: uint16x8_t;
                    asm!(
                        "fcvtn {bits:v}.4h, {low:v}.4s",
                        "fcvtn2 {bits:v}.8h, {high:v}.4s",
                        bits = out(vreg) bits,
                        low = in(vreg) value[0],
                        high = in(vreg) value[1],
                        options(pure, nomem, nostack),
                    );
                    to.cast::<uint16x8_t>().write_unaligned(bits);
                }
                _ => {
                    let wide = std::mem::transmute::<Register, [f32; LANES]>(value);
                    to.cast::<[E; LANES]>().write_unaligned(wide.map(E::narrow));
                }
            }
        }
    }

    #[inline(always)]
    fn broadcast(self, value: f32) -> Register {
        unsafe { [vdupq_n_f32(value); 2] }
    }

    #[inline(always)]
    fn fma(self, a: Register, b: Register, c: Register) -> Register {
        unsafe { [vfmaq_f32(c[0], a[0], b[0]), vfmaq_f32(c[1], a[1], b[1])] }
    }

    #[inline(always)]
    fn if_negative(self, a: Register, then: Register, otherwise: Register) -> Register {
        [0, 1].map(|i| unsafe { vbslq_f32(vcltzq_f32(a[i]), then[i], otherwise[i]) })
    }

    #[inline(always)]
    fn shift_to_exponent(self, a: Register) -> Register {
        a.map(|a| unsafe { vreinterpretq_f32_u32(vshlq_n_u32::<23>(vreinterpretq_u32_f32(a))) })
    }

    #[inline(always)]
    fn sums(self, [a, b, c, d]: [Register; 4]) -> [f32; 4] {
        unsafe {
            let pairs = |[low, high]: Register| vpaddq_f32(low, high);
            let halves = [pairs([pairs(a), pairs(b)]), pairs([pairs(c), pairs(d)])];
            std::mem::transmute::<float32x4_t, [f32; 4]>(pairs(halves))
        }
    }

    #[inline(always)]
    fn transpose(self, rows: &mut [Register; MAX_WIDTH]) {
        transpose_by_zips(rows, LANES, |a, b| {
            [0, 1].map(|i| unsafe { [vzip1q_f32(a[i], b[i]), vzip2q_f32(a[i], b[i])] })
        });
    }

    #[inline(always)]
    fn look_up(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [Register; 4] {
        unsafe {
            let bytes = vld1q_u8(bytes.as_ptr());
            let low = vandq_u8(bytes, vdupq_n_u8(15));
            self.values_of([low, vshrq_n_u8::<4>(bytes)], table)
        }
    }
}

// SAFETY of every block here: `self` exists, so the processor has the instructions; pointers are the callers'.
impl Lanes for Neon {
    #[inline(always)]
    fn decode_nibbles(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [Register; 4] {
        unsafe {
            let bytes = vld1q_u8(bytes.as_ptr());
            let codes = vzipq_u8(vshrq_n_u8::<4>(bytes), vandq_u8(bytes, vdupq_n_u8(15)));
            self.values_of([codes.0, codes.1], table)
        }
    }
}
