//! [`Simd`] in scalar code, for any CPU.

use super::{MAX_WIDTH, Simd, transpose_by_zips};
use crate::cpu::lanes::{self, LANES, Lanes};
use crate::cpu::num::Stored;
use std::array::from_fn;

#[derive(Clone, Copy)]
pub struct Portable;

type Register = [f32; LANES];

impl Simd for Portable {
    const WIDTH: usize = LANES;
    type Register = Register;

    #[inline(always)]
    fn run(self, body: impl FnOnce()) {
        body();
    }

    #[inline]
    unsafe fn read<E: Stored>(self, from: *const E) -> Register {
        // SAFETY: guaranteed by the caller.
        unsafe { lanes::Portable.load(from) }
    }

    #[inline]
    unsafe fn write<E: Stored>(self, to: *mut E, value: Register) {
        // SAFETY: guaranteed by the caller.
        unsafe { lanes::Portable.store(to, value) }
    }

    #[inline]
    fn broadcast(self, value: f32) -> Register {
        lanes::Portable.splat(value)
    }

    #[inline]
    fn add(self, a: Register, b: Register) -> Register {
        from_fn(|i| a[i] + b[i])
    }

    #[inline]
    fn sub(self, a: Register, b: Register) -> Register {
        from_fn(|i| a[i] - b[i])
    }

    #[inline]
    fn mul(self, a: Register, b: Register) -> Register {
        lanes::Portable.mul(a, b)
    }

    #[inline]
    fn div(self, a: Register, b: Register) -> Register {
        from_fn(|i| a[i] / b[i])
    }

    #[inline]
    fn fma(self, a: Register, b: Register, c: Register) -> Register {
        lanes::Portable.fma(a, b, c)
    }

    #[inline]
    fn max(self, a: Register, b: Register) -> Register {
        from_fn(|i| if a[i] > b[i] { a[i] } else { b[i] })
    }

    #[inline]
    fn if_negative(self, a: Register, then: Register, otherwise: Register) -> Register {
        from_fn(|i| if a[i] < 0.0 { then[i] } else { otherwise[i] })
    }

    #[inline]
    fn shift_to_exponent(self, a: Register) -> Register {
        a.map(|value| f32::from_bits(value.to_bits() << 23))
    }

    #[inline]
    fn transpose(self, rows: &mut [Register; MAX_WIDTH]) {
        transpose_by_zips(rows, LANES, |a, b| {
            from_fn(|half| from_fn(|i| [a, b][i % 2][(half * LANES + i) / 2]))
        });
    }
}
