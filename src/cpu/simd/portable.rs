//! [`Simd`] in scalar code, for any CPU.

use super::{LANES, Lanes, MAX_WIDTH, NIBBLES, NibbleTable, Simd, transpose_by_zips};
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
        from_fn(|i| unsafe { from.add(i).read_unaligned() }.widen())
    }

    #[inline]
    unsafe fn write<E: Stored>(self, to: *mut E, value: Register) {
        for (i, value) in value.into_iter().enumerate() {
            // SAFETY: guaranteed by the caller.
            unsafe { to.add(i).write(E::narrow(value)) };
        }
    }

    #[inline]
    fn broadcast(self, value: f32) -> Register {
        [value; LANES]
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
        from_fn(|i| a[i] * b[i])
    }

    #[inline]
    fn div(self, a: Register, b: Register) -> Register {
        from_fn(|i| a[i] / b[i])
    }

    #[inline]
    fn fma(self, a: Register, b: Register, c: Register) -> Register {
        from_fn(|i| a[i] * b[i] + c[i])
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

    #[inline(always)]
    fn sums(self, vectors: [Register; 4]) -> [f32; 4] {
        vectors.map(|v| ((v[0] + v[1]) + (v[2] + v[3])) + ((v[4] + v[5]) + (v[6] + v[7])))
    }

    #[inline]
    fn transpose(self, rows: &mut [Register; MAX_WIDTH]) {
        transpose_by_zips(rows, LANES, |a, b| {
            from_fn(|half| from_fn(|i| [a, b][i % 2][(half * LANES + i) / 2]))
        });
    }

    #[inline(always)]
    fn look_up(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [Register; 4] {
        from_fn(|v| from_fn(|i| table.in_halves(bytes, v * LANES + i)))
    }
}

impl Lanes for Portable {
    #[inline(always)]
    fn decode_nibbles(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [Register; 4] {
        from_fn(|v| from_fn(|i| table.get(bytes, v * LANES + i)))
    }
}
