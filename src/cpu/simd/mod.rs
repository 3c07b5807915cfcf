//! Float32 vectors of the CPU's full width, with loads and stores of 16-bit types, which `pulp` lacks.
//!
//! A kernel is an `#[inline(always)]` function that is generic over `Simd`, computes on `Vector`s, and is called through
//! `with_simd!`.

#[cfg(target_arch = "aarch64")]
mod arm;
mod lanes;
mod portable;
mod vector;
#[cfg(target_arch = "x86_64")]
mod x86;

#[cfg(target_arch = "aarch64")]
pub(crate) use arm::Neon;
pub use lanes::NibbleTable;
pub(crate) use lanes::{LANES, Lanes, NIBBLES, on_lanes};
pub(crate) use portable::Portable;
pub(crate) use vector::{Vector, copy_start};
#[cfg(target_arch = "x86_64")]
pub(crate) use x86::{Avx2, Avx512, transpose_words};

use crate::cpu::num::Stored;
use std::ops::{Index, IndexMut};

/// The number of lanes of the widest vector.
pub(crate) const MAX_WIDTH: usize = 16;

/// An instruction set that this CPU supports.
#[derive(Clone, Copy)]
pub enum Isa {
    #[cfg(target_arch = "x86_64")]
    Avx512(x86::Avx512),
    #[cfg(target_arch = "x86_64")]
    Avx2(x86::Avx2),
    #[cfg(target_arch = "aarch64")]
    Neon(arm::Neon),
    Portable(portable::Portable),
}

impl Isa {
    /// Lists the supported instruction sets, the fastest first.
    pub fn supported() -> impl Iterator<Item = Isa> {
        let all = [
            #[cfg(target_arch = "x86_64")]
            x86::Avx512::new().map(Isa::Avx512),
            #[cfg(target_arch = "x86_64")]
            x86::Avx2::new().map(Isa::Avx2),
            #[cfg(target_arch = "aarch64")]
            arm::Neon::new().map(Isa::Neon),
            Some(Isa::Portable(portable::Portable)),
        ];
        all.into_iter().flatten()
    }

    pub fn fastest() -> Isa {
        let fallback = Isa::Portable(portable::Portable);
        Isa::supported().next().unwrap_or(fallback)
    }

    pub fn name(self) -> &'static str {
        match self {
            #[cfg(target_arch = "x86_64")]
            Isa::Avx512(_) => "AVX-512",
            #[cfg(target_arch = "x86_64")]
            Isa::Avx2(_) => "AVX2",
            #[cfg(target_arch = "aarch64")]
            Isa::Neon(_) => "NEON",
            Isa::Portable(_) => "scalar",
        }
    }
}

/// Runs `$body` compiled for `$isa`, with `$simd` bound to its [`Simd`].
macro_rules! with_simd {
    ($isa:expr, $simd:ident => $body:expr) => {
        $crate::cpu::simd::with_simd!(@each $isa, $simd, $body,
            #[cfg(target_arch = "x86_64")] Avx512,
            #[cfg(target_arch = "x86_64")] Avx2,
            #[cfg(target_arch = "aarch64")] Neon,
            Portable
        )
    };
    (@each $isa:expr, $simd:ident, $body:expr, $($(#[$cfg:meta])? $variant:ident),*) => {
        match $isa {
            $($(#[$cfg])? $crate::cpu::simd::Isa::$variant($simd) => {
                $crate::cpu::simd::Simd::run($simd, #[inline(always)] || $body)
            })*
        }
    };
}
pub(crate) use with_simd;

/// Runs `$body` for each vector of a row of `$length` elements, with `$at` bound to its [`Span`].
///
/// The body is compiled twice, so that the loop over whole vectors has no code for a partial one.
macro_rules! for_vectors {
    ($simd:expr, $at:ident in $length:expr => $body:block) => {{
        let (length, width): (usize, usize) = ($length, $crate::cpu::simd::Simd::width($simd));
        let whole = length - length % width;
        for start in $crate::cpu::simd::Simd::offsets($simd, whole) {
            let $at = $crate::cpu::simd::Span {
                start,
                length: width,
            };
            $body
        }
        if whole < length {
            let $at = $crate::cpu::simd::Span {
                start: whole,
                length: length % width,
            };
            $body
        }
    }};
}
pub(crate) use for_vectors;

/// The elements of a row that one vector holds. It indexes slices as a range does, but is `Copy`.
#[derive(Clone, Copy)]
pub(crate) struct Span {
    pub start: usize,
    pub length: usize,
}

impl Span {
    /// The span of a whole vector, for a row that is padded.
    #[inline(always)]
    pub fn whole(self, simd: impl Simd) -> Span {
        let length = simd.width();
        Span { length, ..self }
    }
}

impl<E> Index<Span> for [E] {
    type Output = [E];
    #[inline(always)]
    fn index(&self, span: Span) -> &[E] {
        &self[span.start..span.start + span.length]
    }
}

impl<E> IndexMut<Span> for [E] {
    #[inline(always)]
    fn index_mut(&mut self, span: Span) -> &mut [E] {
        &mut self[span.start..span.start + span.length]
    }
}

/// The operations of one instruction set. A value of such a type proves that the CPU supports it.
pub(crate) trait Simd: Copy {
    /// The number of lanes: a power of two, and at most [`MAX_WIDTH`].
    const WIDTH: usize;
    /// The number of vector registers, which limits the size of a register tile.
    const REGISTERS: usize = 16;
    type Register: Copy;

    /// Runs `body`, an `#[inline(always)]` closure, compiled for this instruction set.
    fn run(self, body: impl FnOnce());

    /// # Safety
    /// `from` points to `WIDTH` elements, at any address.
    unsafe fn read<E: Stored>(self, from: *const E) -> Self::Register;
    /// # Safety
    /// `to` points to `WIDTH` elements that this thread may write.
    unsafe fn write<E: Stored>(self, to: *mut E, value: Self::Register);

    fn broadcast(self, value: f32) -> Self::Register;
    fn add(self, a: Self::Register, b: Self::Register) -> Self::Register;
    fn sub(self, a: Self::Register, b: Self::Register) -> Self::Register;
    fn mul(self, a: Self::Register, b: Self::Register) -> Self::Register;
    fn div(self, a: Self::Register, b: Self::Register) -> Self::Register;
    /// a b + c
    fn fma(self, a: Self::Register, b: Self::Register, c: Self::Register) -> Self::Register;
    /// The larger value. It is NaN if `b` is NaN, and may be `b` if `a` is NaN.
    fn max(self, a: Self::Register, b: Self::Register) -> Self::Register;
    /// `if a < 0 { then } else { otherwise }`
    fn if_negative(
        self,
        a: Self::Register,
        then: Self::Register,
        otherwise: Self::Register,
    ) -> Self::Register;
    /// Shifts each lane's lowest bits into its exponent field.
    fn shift_to_exponent(self, a: Self::Register) -> Self::Register;
    /// The sum of each vector's lanes.
    fn sums(self, vectors: [Self::Register; 4]) -> [f32; 4];
    /// Transposes the square matrix whose rows are the first `WIDTH` registers.
    fn transpose(self, rows: &mut [Self::Register; MAX_WIDTH]);
    /// The values of the low halves of the bytes, and then of their high halves, in the first `NIBBLES / WIDTH` registers.
    fn look_up(self, bytes: &[u8; NIBBLES / 2], table: &NibbleTable) -> [Self::Register; 4];

    /// A bit for each lane that is not zero.
    #[inline(always)]
    fn nonzero(self, a: Self::Register) -> u32 {
        let mut lanes = [0.0f32; MAX_WIDTH];
        // SAFETY: the array has at least `WIDTH` elements.
        unsafe { self.write(lanes.as_mut_ptr(), a) };
        (0..Self::WIDTH).fold(0, |bits, i| bits | u32::from(lanes[i] != 0.0) << i)
    }

    /// Rounds each lane to the nearest value of `E`.
    #[inline(always)]
    fn round<E: Stored>(self, a: Self::Register) -> Self::Register {
        let mut rounded = [E::narrow(0.0f32); MAX_WIDTH];
        // SAFETY: the array has at least `WIDTH` elements.
        unsafe {
            self.write(rounded.as_mut_ptr(), a);
            self.read(rounded.as_ptr())
        }
    }

    #[inline(always)]
    fn width(self) -> usize {
        Self::WIDTH
    }

    #[inline(always)]
    fn splat(self, value: f32) -> Vector<Self> {
        Vector::new(self, self.broadcast(value))
    }

    /// Loads the first `WIDTH` elements. Lanes beyond the end of the slice are zero.
    #[inline(always)]
    fn load<E: Stored>(self, from: &[E]) -> Vector<Self> {
        self.load_or(from, 0.0)
    }

    /// Loads the first `WIDTH` elements. Lanes beyond the end of the slice are `padding`.
    #[inline(always)]
    fn load_or<E: Stored>(self, from: &[E], padding: f32) -> Vector<Self> {
        let padded;
        let from = if from.len() >= Self::WIDTH {
            from
        } else {
            padded = pad(from, E::narrow(padding));
            &padded
        };
        // SAFETY: the slice has at least `WIDTH` elements.
        Vector::new(self, unsafe { self.read(from.as_ptr()) })
    }

    /// The index of each vector's first element in a row of `length` elements.
    #[inline(always)]
    fn offsets(self, length: usize) -> impl Iterator<Item = usize> {
        (0..length.div_ceil(Self::WIDTH)).map(|index| index * Self::WIDTH)
    }

    /// Sums all lanes of `term` over the vectors of a row. `term` must be an `#[inline(always)]` closure.
    #[inline(always)]
    fn sum(self, length: usize, term: impl Fn(Span) -> Vector<Self>) -> f32 {
        // Alternating between two sums hides the latency of the addition.
        let (mut older, mut newer) = (self.splat(0.0), self.splat(0.0));
        for_vectors!(self, at in length => {
            (older, newer) = (newer, older + term(at));
        });
        (older + newer).sum_of_lanes()
    }
}

/// Transposes `width` rows of `width` lanes. `zip` interleaves two rows into two: a0, b0, a1, b1, and so on.
///
/// Each round rotates the bits of an element's index by one, so log2(width) rounds swap row and column.
#[inline(always)]
fn transpose_by_zips<R: Copy>(
    rows: &mut [R; MAX_WIDTH],
    width: usize,
    zip: impl Fn(R, R) -> [R; 2],
) {
    for _ in 0..width.ilog2() {
        let before = *rows;
        for row in 0..width / 2 {
            [rows[2 * row], rows[2 * row + 1]] = zip(before[row], before[row + width / 2]);
        }
    }
}

#[cold]
fn pad<E: Copy>(values: &[E], padding: E) -> [E; MAX_WIDTH] {
    let mut padded = [padding; MAX_WIDTH];
    padded[..values.len()].copy_from_slice(values);
    padded
}
