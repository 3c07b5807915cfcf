//! Arithmetic on vectors, written once for all instruction sets.

use super::{MAX_WIDTH, Simd};
use crate::cpu::num::Stored;
use std::ops::{Add, Div, Mul, Sub};

/// `S::WIDTH` float32 values.
#[derive(Clone, Copy)]
pub(crate) struct Vector<S: Simd> {
    simd: S,
    register: S::Register,
}

macro_rules! operators {
    ($($operator:ident::$method:ident),*) => {$(
        impl<S: Simd> $operator for Vector<S> {
            type Output = Self;
            #[inline(always)]
            fn $method(self, other: Self) -> Self {
                self.with(self.simd.$method(self.register, other.register))
            }
        }

        impl<S: Simd> $operator<f32> for Vector<S> {
            type Output = Self;
            #[inline(always)]
            fn $method(self, other: f32) -> Self {
                self.$method(self.simd.splat(other))
            }
        }
    )*};
}
operators!(Add::add, Sub::sub, Mul::mul, Div::div);

impl<S: Simd> Vector<S> {
    #[inline(always)]
    pub(super) fn new(simd: S, register: S::Register) -> Self {
        Vector { simd, register }
    }

    #[inline(always)]
    pub fn with(self, register: S::Register) -> Self {
        Vector { register, ..self }
    }

    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    pub fn register(self) -> S::Register {
        self.register
    }

    /// The magnitude. NaN stays NaN.
    #[inline(always)]
    pub fn abs(self) -> Self {
        self.max(self.simd.splat(0.0) - self)
    }

    /// Stores as many lanes as the slice has room for.
    #[inline(always)]
    pub fn store<E: Stored>(self, to: &mut [E]) {
        if to.len() >= S::WIDTH {
            // SAFETY: the slice has at least `WIDTH` elements.
            return unsafe { self.simd.write(to.as_mut_ptr(), self.register) };
        }
        let mut all = [E::narrow(0.0f32); MAX_WIDTH];
        // SAFETY: the array has at least `WIDTH` elements.
        unsafe { self.simd.write(all.as_mut_ptr(), self.register) };
        copy_start(&all, to);
    }

    /// Rounds each lane to the nearest value of `E`.
    #[inline(always)]
    pub fn round<E: Stored>(self) -> Self {
        self.with(self.simd.round::<E>(self.register))
    }

    /// self b + c
    #[inline(always)]
    pub fn mul_add(self, b: Self, c: Self) -> Self {
        self.with(self.simd.fma(self.register, b.register, c.register))
    }

    /// The larger value. It is NaN if `other` is NaN, and may be `other` if `self` is NaN.
    #[inline(always)]
    pub fn max(self, other: Self) -> Self {
        self.with(self.simd.max(self.register, other.register))
    }

    /// `if self < 0 { then } else { otherwise }`
    #[inline(always)]
    pub fn if_negative(self, then: Self, otherwise: Self) -> Self {
        let (then, otherwise) = (then.register, otherwise.register);
        self.with(self.simd.if_negative(self.register, then, otherwise))
    }

    /// Computes e^x for x <= 88, within 3 ulp. The result is 0 for x <= -88, including -inf, and NaN for NaN.
    #[inline(always)]
    pub fn exp(self) -> Self {
        self.exp_with_bias::<127>()
    }

    /// Like [`Vector::exp`], but 0 for x <= -44.1, where e^x is below 1e-19.
    ///
    /// Products with smaller values could be subnormal, which Intel's CPUs multiply very slowly. That took a tenth of ViT's step.
    #[inline(always)]
    pub fn flushed_exp(self) -> Self {
        self.exp_with_bias::<64>()
    }

    /// Like [`Vector::flushed_exp`], with a relative error of 1e-4, and in two thirds of the instructions.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    pub fn rough_exp(self) -> Self {
        /// A minimax polynomial for 2^r with |r| <= 1/2 whose constant term is 1, from the highest degree down.
        const POLYNOMIAL: [f32; 4] = [0.055_008_93, 0.242_210_98, 0.693_282_9, 1.0];
        const BIAS: f32 = 64.0;
        const ROUNDER: f32 = 12_582_912.0 + BIAS;
        const FACTOR: f32 = (1u64 << 63) as f32;

        let (simd, log2_e) = (self.simd, self.simd.splat(std::f32::consts::LOG2_E));
        let x = simd.splat(-BIAS * std::f32::consts::LN_2).max(self);
        let biased = x.mul_add(log2_e, simd.splat(ROUNDER));
        let r = x.mul_add(log2_e, simd.splat(ROUNDER) - biased);
        let mut power = simd.splat(POLYNOMIAL[0] * FACTOR);
        for &coefficient in &POLYNOMIAL[1..] {
            power = power.mul_add(r, simd.splat(coefficient * FACTOR));
        }
        power * self.with(simd.shift_to_exponent(biased.register))
    }

    /// Computes e^x = 2^n e^r, where x = n ln 2 + r. The result is 0 where n <= -BIAS, and `BIAS` is at most 127.
    #[inline(always)]
    fn exp_with_bias<const BIAS: u32>(self) -> Self {
        /// ln 2 as a sum whose first term has so few bits that its multiples are exact.
        const LN_2: [f32; 2] = [355.0 / 512.0, -2.121_944_4e-4];
        /// A minimax polynomial for e^r with |r| <= ln(2) / 2, from the highest degree down.
        const POLYNOMIAL: [f32; 6] = [
            0.008_290_297,
            0.041_898_023,
            0.166_676_37,
            0.499_991_48,
            0.999_999_7,
            1.0,
        ];

        // Adding 1.5 * 2^23 rounds to an integer and leaves it in the lowest bits.
        let rounder = 12_582_912.0 + BIAS as f32;
        // n + BIAS becomes an exponent field, in which 0 encodes 0. This factor makes up for a bias below that of float32.
        let factor = (1u128 << (127 - BIAS)) as f32;

        let simd = self.simd;
        let x = simd
            .splat(-(BIAS as f32) * std::f32::consts::LN_2)
            .max(self);
        let biased = x.mul_add(simd.splat(std::f32::consts::LOG2_E), simd.splat(rounder));
        let n = biased - rounder;
        let r = n.mul_add(simd.splat(-LN_2[1]), n.mul_add(simd.splat(-LN_2[0]), x));
        let mut power = simd.splat(POLYNOMIAL[0] * factor);
        for &coefficient in &POLYNOMIAL[1..] {
            power = power.mul_add(r, simd.splat(coefficient * factor));
        }
        power * self.with(simd.shift_to_exponent(biased.register))
    }

    #[inline(always)]
    pub fn sum_of_lanes(self) -> f32 {
        self.reduce(|a, b| a + b)
    }

    /// [`Vector::sum_of_lanes`] of four vectors at once.
    #[inline(always)]
    pub fn sums_of_lanes([a, b, c, d]: [Self; 4]) -> [f32; 4] {
        a.simd
            .sums([a.register, b.register, c.register, d.register])
    }

    /// A bit for each lane that is not zero.
    #[inline(always)]
    pub fn nonzero_lanes(self) -> u32 {
        self.simd.nonzero(self.register)
    }

    /// The largest lane. A NaN may be ignored.
    #[inline(always)]
    pub fn max_of_lanes(self) -> f32 {
        self.reduce(|a, b| if a > b { a } else { b })
    }

    #[inline(always)]
    fn reduce(self, combine: impl Fn(f32, f32) -> f32) -> f32 {
        let mut lanes = [0.0; MAX_WIDTH];
        self.store(&mut lanes);
        for level in (0..S::WIDTH.ilog2()).rev() {
            for lane in 0..1 << level {
                lanes[lane] = combine(lanes[lane], lanes[lane + (1 << level)]);
            }
        }
        lanes[0]
    }
}

#[cold]
#[inline(never)]
pub(crate) fn copy_start<E: Copy>(from: &[E], to: &mut [E]) {
    to.copy_from_slice(&from[..to.len()]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::simd::{Isa, with_simd};
    use half::{bf16, f16};

    /// Runs the generic function `$check` on every supported instruction set.
    macro_rules! on_every_isa {
        ($check:expr) => {
            for isa in Isa::supported() {
                with_simd!(isa, simd => $check(simd));
            }
        };
    }

    fn same(a: f32, b: f32) -> bool {
        a.to_bits() == b.to_bits() || a.is_nan() && b.is_nan()
    }

    #[inline(always)]
    fn exp<S: Simd>(simd: S, x: f32) -> f32 {
        let mut out = [0.0];
        simd.splat(x).exp().store(&mut out);
        out[0]
    }

    #[test]
    fn exp_is_within_3_ulp() {
        fn check<S: Simd>(simd: S) {
            for bits in (0..87f32.to_bits()).step_by(4099) {
                for x in [f32::from_bits(bits), -f32::from_bits(bits)] {
                    let exact = f64::from(x).exp();
                    let ulp = f64::from((exact as f32).next_up() - exact as f32);
                    let error = (f64::from(exp(simd, x)) - exact).abs() / ulp;
                    assert!(error <= 3.0, "{error} ulp at {x}");
                }
            }
        }
        on_every_isa!(check);
    }

    #[test]
    fn exp_handles_special_values() {
        fn check<S: Simd>(simd: S) {
            assert_eq!(exp(simd, 0.0), 1.0);
            for x in [-88.0, -1e4, f32::MIN, f32::NEG_INFINITY] {
                assert_eq!(exp(simd, x), 0.0);
            }
            assert!(exp(simd, f32::NAN).is_nan() && exp(simd, -f32::NAN).is_nan());
        }
        on_every_isa!(check);
    }

    #[test]
    fn flushed_exp_differs_only_by_its_zeros() {
        fn check<S: Simd>(simd: S) {
            let ordinary = (-900..880).map(|tenths| tenths as f32 / 10.0);
            for x in ordinary.chain([f32::NEG_INFINITY, f32::NAN]) {
                let mut out = [1.0];
                simd.splat(x).flushed_exp().store(&mut out);
                let expected = if x <= -44.1 { 0.0 } else { exp(simd, x) };
                assert!(same(out[0], expected), "{x}");
            }
        }
        on_every_isa!(check);
    }

    #[cfg(target_arch = "x86_64")]
    #[test]
    fn rough_exp_is_close_to_flushed_exp() {
        fn check<S: Simd>(simd: S) {
            let ordinary = (-9000..8000).map(|hundredths| hundredths as f32 / 100.0);
            for x in ordinary.chain([f32::NEG_INFINITY, f32::NAN]) {
                let (mut found, mut expected) = ([1.0f32], [1.0f32]);
                simd.splat(x).rough_exp().store(&mut found);
                simd.splat(x).flushed_exp().store(&mut expected);
                let is_close = (found[0] / expected[0] - 1.0).abs() < 1.1e-4;
                assert!(is_close || same(found[0], expected[0]), "{x}");
            }
        }
        on_every_isa!(check);
    }

    #[test]
    fn conversions_match_the_scalar_ones() {
        fn converts<S: Simd, E: Stored>(simd: S) {
            for high in 0..=u32::from(u16::MAX) {
                let wide = [0, 0x1000, 0x1001, 0x7fff, 0x8000, 0x8001, 0xffff]
                    .map(|low| f32::from_bits(high << 16 | low));
                let (mut narrow, mut loaded, mut rounded) = (wide.map(E::narrow), wide, wide);
                simd.load(&wide).store(&mut narrow);
                simd.load(&narrow).store(&mut loaded);
                simd.load(&wide).round::<E>().store(&mut rounded);
                for (lane, value) in wide.into_iter().enumerate() {
                    let expected = E::narrow(value).widen();
                    assert!(same(loaded[lane], expected), "{value:e}");
                    assert!(same(rounded[lane], expected), "{value:e}");
                }
            }
        }
        on_every_isa!(converts::<_, bf16>);
        on_every_isa!(converts::<_, f16>);
    }

    #[test]
    fn transposes_and_reduces() {
        fn check<S: Simd>(simd: S) {
            let values: Vec<f32> = (0..MAX_WIDTH * MAX_WIDTH).map(|i| i as f32).collect();
            let mut rows =
                std::array::from_fn(|row| simd.load(&values[row * MAX_WIDTH..]).register);
            simd.transpose(&mut rows);
            for (row, register) in rows.into_iter().enumerate().take(S::WIDTH) {
                let vector = Vector::new(simd, register);
                let expected: Vec<f32> = (0..S::WIDTH)
                    .map(|column| values[column * MAX_WIDTH + row])
                    .collect();
                let mut found = vec![0.0f32; S::WIDTH];
                vector.store(&mut found);
                assert_eq!(found, expected);
                assert_eq!(vector.sum_of_lanes(), expected.iter().sum::<f32>());
                assert_eq!(vector.max_of_lanes(), expected[S::WIDTH - 1]);
            }
        }
        on_every_isa!(check);
    }
}
