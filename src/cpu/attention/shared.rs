//! A value that the first of several users makes, and that the last one frees.

use crate::error::Result;
use std::sync::{Arc, Mutex, PoisonError};

pub(super) struct Shared<T>(Mutex<State<T>>);

struct State<T> {
    value: Option<Arc<T>>,
    /// The users who have not taken the value yet.
    users: usize,
}

impl<T> Shared<T> {
    pub fn new(users: usize) -> Self {
        Shared(Mutex::new(State { value: None, users }))
    }

    /// Makes the value before its users need it, unless they have come first.
    pub fn prepare(&self, make: impl FnOnce() -> Result<T>) -> Result<()> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.value.is_none() && state.users > 0 {
            state.value = Some(Arc::new(make()?));
        }
        Ok(())
    }

    /// Each user calls this once.
    pub fn take(&self, make: impl FnOnce() -> Result<T>) -> Result<Arc<T>> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let value = match state.value.take() {
            Some(value) => value,
            None => Arc::new(make()?),
        };
        state.users -= 1;
        if state.users > 0 {
            state.value = Some(Arc::clone(&value));
        }
        Ok(value)
    }
}
