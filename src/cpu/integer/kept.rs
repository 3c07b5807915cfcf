//! Packed copies of frozen weights that outlive a call.
//!
//! torch does not notice every change of a tensor: PEFT merges adapters through `.data`, for example. So nothing here trusts an
//! address. Each use of a copy first compares a checksum of all the weight's values (`columns.rs`), which takes a fraction of
//! the time of packing them.

use super::Kernel;
use crate::cpu::weight::Weight;
use crate::tensor::DType;
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

/// Everything but the values that a packed copy depends on.
#[derive(Clone, Copy, PartialEq)]
struct Form {
    kernel: Kernel,
    dtype: DType,
    sizes: [usize; 2],
    strides: [isize; 2],
}

/// A weight's copies for the forward and the backward pass, which read it along different dimensions.
type Copies = [Option<(Form, Box<dyn Any + Send>)>; 2];

/// By the address of the weight. Calls never wait for this lock, which a forked child may have inherited.
static WEIGHTS: Mutex<BTreeMap<usize, Copies>> = Mutex::new(BTreeMap::new());

/// Starts or stops keeping the packed copies of the weight whose first element has this address.
pub fn set_kept(address: usize, is_kept: bool) {
    let mut weights = WEIGHTS.lock().unwrap_or_else(PoisonError::into_inner);
    if is_kept {
        weights.entry(address).or_default();
    } else {
        weights.remove(&address);
    }
}

/// A copy that one call has to itself. Dropping it gives it back.
pub(super) struct Taken<T: Any + Send + Default> {
    address: usize,
    place: usize,
    form: Form,
    copy: T,
}

/// Returns the weight's copy, which is empty at first, or `None` if the weight is not kept.
pub(super) fn take<T: Any + Send + Default>(
    kernel: Kernel,
    weight: &Weight<'_>,
) -> Option<Taken<T>> {
    let Weight::Dense(mat) = weight else {
        return None;
    };
    let is_column_major = weight.is_column_major();
    if (if is_column_major { mat.rs } else { mat.cs }) != 1 {
        return None;
    }

    let (address, place) = (mat.data().addr(), usize::from(is_column_major));
    let form = Form {
        kernel,
        dtype: mat.dtype,
        sizes: [mat.rows, mat.cols],
        strides: [mat.rs, mat.cs],
    };
    let stored = WEIGHTS.try_lock().ok()?.get_mut(&address)?[place].take();
    let fitting = stored.filter(|(stored, _)| *stored == form);
    let copy = fitting.and_then(|(_, copy)| copy.downcast().ok());
    Some(Taken {
        address,
        place,
        form,
        copy: *copy.unwrap_or_default(),
    })
}

impl<T: Any + Send + Default> Taken<T> {
    pub fn get(&mut self) -> &mut T {
        &mut self.copy
    }
}

impl<T: Any + Send + Default> Drop for Taken<T> {
    fn drop(&mut self) {
        if let Ok(mut weights) = WEIGHTS.try_lock()
            && let Some(copies) = weights.get_mut(&self.address)
        {
            copies[self.place] = Some((self.form, Box::new(std::mem::take(&mut self.copy))));
        }
    }
}
