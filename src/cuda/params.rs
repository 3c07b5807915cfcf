//! Parameter structs shared by several kernels, mirroring those in `kernels/*.cuh`.
//!
//! Kernel-specific structs are defined next to their launchers. Rust and CUDA both assert each struct's size, and the
//! executor test runs every kernel through its struct.

use super::tile::TABLE_TENSORS;
use std::ffi::c_void;

/// Maximum adapters per call, as in `kernels/common.cuh`.
pub const MAX_ADAPTERS: usize = super::tile::MAX_ADAPTERS;

#[repr(C)]
#[derive(Clone, Copy)]
pub struct Adapters {
    pub ptr: [*mut c_void; MAX_ADAPTERS],
    pub stride: [i64; MAX_ADAPTERS],
    pub scale: [f64; MAX_ADAPTERS],
    pub begin: [i32; MAX_ADAPTERS + 1],
    pub count: i32,
}

impl Default for Adapters {
    fn default() -> Self {
        Adapters {
            ptr: [std::ptr::null_mut(); MAX_ADAPTERS],
            stride: [0; MAX_ADAPTERS],
            scale: [0.0; MAX_ADAPTERS],
            begin: [0; MAX_ADAPTERS + 1],
            count: 0,
        }
    }
}

#[repr(C)]
#[derive(Clone, Copy)]
pub struct Dropout {
    pub rng: *const c_void,
    pub factor: f64,
    pub threshold: u32,
}

#[repr(C)]
#[derive(Clone)]
pub struct TensorTable {
    pub sum: [*mut c_void; TABLE_TENSORS],
    pub grad: [*mut c_void; TABLE_TENSORS],
    pub first_chunk: [i64; TABLE_TENSORS + 1],
    pub numel: [i64; TABLE_TENSORS],
    pub count: i32,
}

impl Default for TensorTable {
    fn default() -> Self {
        TensorTable {
            sum: [std::ptr::null_mut(); TABLE_TENSORS],
            grad: [std::ptr::null_mut(); TABLE_TENSORS],
            first_chunk: [0; TABLE_TENSORS + 1],
            numel: [0; TABLE_TENSORS],
            count: 0,
        }
    }
}

/// The driver's encoding of a [`Tiled`], as in `kernels/hopper.cuh`.
#[repr(C, align(64))]
pub struct TensorMap(pub [u64; 16]);

/// A tensor of bytes, and the box that each copy takes from it. The innermost dimension comes first, and the box has
/// 128 bytes of it.
pub struct Tiled<'a> {
    pub data: *const c_void,
    pub sizes: &'a [u64],
    /// Of each dimension after the first.
    pub strides: &'a [u64],
    pub box_sizes: &'a [u32],
}
