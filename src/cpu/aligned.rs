//! Buffers that begin at a cache line. In an ordinary `Vec`, every load of an AVX-512 vector may span two.

use super::room;
use crate::error::Result;
use std::ops::{Deref, DerefMut};

const CACHE_LINE: usize = 64;

/// A slice of numbers, which are initially zero.
#[derive(Default)]
pub(crate) struct Aligned<T> {
    values: Vec<T>,
    start: usize,
}

impl<T: Clone + Default> Aligned<T> {
    const PADDING: usize = CACHE_LINE / size_of::<T>();

    /// Returns an error instead of aborting if memory runs out.
    pub fn new(op: &'static str, count: usize) -> Result<Self> {
        let memory = room(op, count.saturating_add(Self::PADDING))?;
        Ok(Self::within(memory, count))
    }

    /// For the buffer of one task, whose size is bounded.
    pub fn small(count: usize) -> Self {
        Self::within(Vec::with_capacity(count + Self::PADDING), count)
    }

    fn within(mut values: Vec<T>, count: usize) -> Self {
        let start = values.as_ptr().addr().wrapping_neg() % CACHE_LINE / size_of::<T>();
        values.resize(start + count, T::default());
        Aligned { values, start }
    }
}

impl<T> Deref for Aligned<T> {
    type Target = [T];

    #[inline(always)]
    fn deref(&self) -> &[T] {
        &self.values[self.start..]
    }
}

impl<T> DerefMut for Aligned<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [T] {
        &mut self.values[self.start..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_its_length_and_begins_at_a_cache_line() {
        let buffers: Vec<_> = (0..40).map(Aligned::<f32>::small).collect();
        for (count, buffer) in buffers.iter().enumerate() {
            assert_eq!(**buffer, vec![0.0; count]);
            assert!(buffer.as_ptr().addr().is_multiple_of(CACHE_LINE));
        }
    }

    #[test]
    fn too_much_memory_is_an_error() {
        assert!(Aligned::<f64>::new("test", usize::MAX).is_err());
    }
}
