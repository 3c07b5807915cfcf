//! Chooses the instructions of attention's matmuls, by the table and the rules of the frozen matmuls (`cpu::choice`).
//!
//! Attention uses no int8, not even for keys with small probabilities. Those would need a scale for each block, which costs about
//! as much as int8 would save.

#[cfg(target_arch = "x86_64")]
use super::paired::Paired;
use crate::tensor::{DType, Precision};
use std::fmt;

#[derive(Clone, Copy)]
pub enum Kernel {
    Float32,
    #[cfg(target_arch = "x86_64")]
    Paired(Paired),
}

impl Kernel {
    /// The fastest kernel for tensors of this dtype, among those that pass their self-test.
    #[cfg(target_arch = "x86_64")]
    pub fn fastest(dtype: DType, precision: Precision) -> Self {
        Paired::fastest(dtype, precision).map_or(Kernel::Float32, Kernel::Paired)
    }

    #[cfg(not(target_arch = "x86_64"))]
    pub fn fastest(_: DType, _: Precision) -> Self {
        Kernel::Float32
    }
}

impl fmt::Display for Kernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kernel::Float32 => f.write_str("float32"),
            #[cfg(target_arch = "x86_64")]
            Kernel::Paired(paired) => paired.fmt(f),
        }
    }
}
