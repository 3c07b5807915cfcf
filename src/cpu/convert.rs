//! Conversions of whole slices. The compiler vectorizes them for every stored type but float16.

use super::num::{Real, Stored};
use super::simd::{Isa, Simd, for_vectors, with_simd};
use crate::tensor::{Element, Loose};
use half::f16;

/// `dst[i] = src[i]` for equal lengths.
#[inline(always)]
pub fn widen_slice<E: Stored, T: Real>(src: &[Loose<E>], dst: &mut [T]) {
    let halves = Loose::aligned(src).and_then(typed::<E, f16>);
    let (Some(halves), Some(dst)) = (halves, typed_mut::<T, f32>(dst)) else {
        return widen_each(src, dst);
    };
    with_simd!(Isa::fastest(), simd => for_vectors!(simd, at in halves.len() => {
        simd.load(&halves[at]).store(&mut dst[at]);
    }));
}

/// Widens a few vectors' worth of values, which stay in registers.
#[inline(always)]
pub(crate) fn widen_array<S: Simd, E: Stored, T: Real, const N: usize>(
    simd: S,
    src: &[E; N],
) -> [T; N] {
    let mut wide = [T::default(); N];
    if let Some(halves) = typed::<E, f16>(src) {
        let mut singles = [0.0f32; N];
        for start in simd.offsets(N) {
            simd.load(&halves[start..]).store(&mut singles[start..]);
        }
        widen_each(Loose::of(&singles), &mut wide);
    } else {
        widen_each(Loose::of(src), &mut wide);
    }
    wide
}

/// `dst[i] = src[i]`, or `dst[i] += src[i]` with `accumulate`, for equal lengths.
#[inline(always)]
pub fn narrow_slice<E: Stored, T: Real>(src: &[T], dst: &mut [E], accumulate: bool) {
    let (Some(src), Some(dst)) = (typed::<T, f32>(src), typed_mut::<E, f16>(dst)) else {
        return narrow_each(src, dst, accumulate);
    };
    with_simd!(Isa::fastest(), simd => for_vectors!(simd, at in src.len() => {
        let value = simd.load(&src[at]);
        let sum = if accumulate { simd.load(&dst[at]) + value } else { value };
        sum.store(&mut dst[at]);
    }));
}

/// The slice itself, if its elements are of type `B`.
#[inline(always)]
pub fn typed<A: Element, B: Element>(values: &[A]) -> Option<&[B]> {
    // SAFETY: equal dtypes are one and the same Rust type.
    (A::DTYPE == B::DTYPE).then(|| unsafe { &*(std::ptr::from_ref(values) as *const [B]) })
}

#[inline(always)]
pub fn typed_mut<A: Element, B: Element>(values: &mut [A]) -> Option<&mut [B]> {
    // SAFETY: equal dtypes are one and the same Rust type.
    (A::DTYPE == B::DTYPE).then(|| unsafe { &mut *(std::ptr::from_mut(values) as *mut [B]) })
}

#[inline(always)]
fn widen_each<E: Stored, T: Real>(src: &[Loose<E>], dst: &mut [T]) {
    for (out, value) in dst.iter_mut().zip(src) {
        *out = value.get().widen();
    }
}

#[inline(always)]
fn narrow_each<E: Stored, T: Real>(src: &[T], dst: &mut [E], accumulate: bool) {
    if accumulate {
        for (out, value) in dst.iter_mut().zip(src) {
            *out = E::narrow(out.widen::<T>() + *value);
        }
    } else {
        for (out, value) in dst.iter_mut().zip(src) {
            *out = E::narrow(*value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_widen_like_elements() {
        let halves: Vec<f16> = (0..130)
            .map(|i| f16::from_f32(i as f32 * 0.37 - 20.0))
            .collect();
        let mut wide = vec![0.0f32; 130];
        widen_slice(Loose::of(&halves), &mut wide);
        for (half, value) in halves.iter().zip(&wide) {
            assert_eq!(half.to_f32(), *value);
        }
    }

    #[test]
    fn slices_narrow_like_elements() {
        let wide: Vec<f32> = (0..131).map(|i| (i as f32 - 60.3).powi(3)).collect();
        for accumulate in [false, true] {
            let mut halves = vec![f16::from_f32(0.7); wide.len()];
            let mut expected = halves.clone();
            narrow_slice(&wide, &mut halves, accumulate);
            narrow_each(&wide, &mut expected, accumulate);
            assert_eq!(halves, expected);
        }
    }
}
