//! [`Simd`] for NEON, with two registers per vector.

use super::{MAX_WIDTH, Simd, transpose_by_zips};
use crate::cpu::lanes::{self, LANES, Lanes};
use crate::cpu::num::Stored;
use std::arch::aarch64::*;

#[derive(Clone, Copy)]
pub struct Neon(lanes::Neon);

impl Neon {
    pub(super) fn new() -> Option<Self> {
        lanes::Neon::new().map(Neon)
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
        unsafe { self.0.load(from) }
    }

    #[inline(always)]
    unsafe fn write<E: Stored>(self, to: *mut E, value: Register) {
        unsafe { self.0.store(to, value) }
    }

    #[inline(always)]
    fn broadcast(self, value: f32) -> Register {
        self.0.splat(value)
    }

    #[inline(always)]
    fn fma(self, a: Register, b: Register, c: Register) -> Register {
        self.0.fma(a, b, c)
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
    fn transpose(self, rows: &mut [Register; MAX_WIDTH]) {
        transpose_by_zips(rows, LANES, |a, b| {
            [0, 1].map(|i| unsafe { [vzip1q_f32(a[i], b[i]), vzip2q_f32(a[i], b[i])] })
        });
    }
}
