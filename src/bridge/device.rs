//! The CUDA device of a call: its stream, its workspace and torch's GEMM.

use crate::cuda::{self, lora::Mask};
use crate::error::{Error, Result};
use crate::ops::arguments::{self};
use crate::tensor::{DType, DenseProduct, Device, Mat};
use crate::torch::{self, Tensor};
use cxx::UniquePtr;
use std::cell::{Cell, RefCell};
use std::ffi::c_void;

/// A call's device, torch's current stream on it, and the workspace allocated for the call.
pub(super) struct OnDevice<'a> {
    like: &'a Tensor,
    #[cfg_attr(not(feature = "cuda"), allow(dead_code))]
    index: i32,
    #[cfg_attr(not(feature = "cuda"), allow(dead_code))]
    stream: usize,
    /// The number of multiprocessors, and the shared memory of each.
    processors: (usize, usize),
    /// The operands and outputs of the vendor GEMM.
    multiplied: Vec<&'a Tensor>,
    held: RefCell<Vec<UniquePtr<Tensor>>>,
    /// The unused part of the current arena: address and size in bytes.
    left: Cell<(*mut u8, usize)>,
}

/// Arena size for small requests. A torch allocation costs as much as a launch, and a small call needs five.
const BORROWED: usize = 1 << 20;

/// The device that a call runs on; `None` is the CPU.
pub(super) fn device<'a>(op: &'static str, like: &'a Tensor) -> Result<Option<OnDevice<'a>>> {
    match like.device() {
        Device::Cpu => Ok(None),
        #[cfg(feature = "cuda")]
        Device::Cuda(index) => Ok(Some(OnDevice {
            like,
            index,
            stream: torch::stream(op, index)?,
            processors: cuda::driver::processors(op, index)?,
            multiplied: vec![],
            held: RefCell::default(),
            left: Cell::new((std::ptr::null_mut(), 0)),
        })),
        other => Err(arguments::unsupported(op, other)),
    }
}

impl<'a> OnDevice<'a> {
    pub(super) fn multiplying(mut self, tensors: impl IntoIterator<Item = &'a Tensor>) -> Self {
        self.multiplied.extend(tensors);
        self
    }
}

impl cuda::Machine for OnDevice<'_> {
    #[cfg(feature = "cuda")]
    unsafe fn launch(&self, op: &'static str, launch: &cuda::Launch<'_>) -> Result<()> {
        let stream = self.stream as *mut c_void;
        // SAFETY: guaranteed by the caller; torch returned this stream for this device.
        unsafe { cuda::driver::launch(op, self.index, stream, launch) }
    }

    #[cfg(not(feature = "cuda"))]
    unsafe fn launch(&self, op: &'static str, launch: &cuda::Launch<'_>) -> Result<()> {
        Err(Error::Internal {
            op,
            what: format!("this build has no kernel {}", launch.kernel),
        })
    }

    /// Allocates from torch's stream-ordered caching allocator. The memory may be reused once the call returns, since
    /// later users run after this call's kernels.
    fn scratch(&self, op: &'static str, bytes: usize) -> Result<*mut c_void> {
        let bytes = bytes.next_multiple_of(256);
        let (mut address, mut left) = self.left.get();
        if bytes > left {
            left = bytes.max(BORROWED);
            let tensor = torch::empty(op, &[left as i64], DType::U8, self.like)?;
            address = tensor.data().cast_mut();
            self.held.borrow_mut().push(tensor);
            if bytes >= BORROWED {
                return Ok(address.cast());
            }
        }
        self.left.set((address.wrapping_add(bytes), left - bytes));
        Ok(address.cast())
    }

    #[cfg(feature = "cuda")]
    fn tensor_map(
        &self,
        op: &'static str,
        tiled: &cuda::params::Tiled<'_>,
    ) -> Result<cuda::params::TensorMap> {
        cuda::driver::tensor_map(op, self.index, tiled)
    }

    fn processors(&self) -> usize {
        self.processors.0
    }

    fn shared_memory(&self) -> usize {
        self.processors.1
    }

    fn dense_product(&self, op: &'static str, product: &DenseProduct) -> Result<()> {
        let of = |mat: &Mat| {
            let mut there = self.multiplied.iter();
            let found = there.find(|tensor| tensor.data() == mat.data());
            found.copied().ok_or_else(|| Error::Internal {
                op,
                what: "a product of a matrix that is no tensor's".into(),
            })
        };
        let tensors = [of(product.out.mat())?, of(&product.a)?, of(&product.b)?];
        torch::product_on_cuda(op, tensors, product)
    }
}

/// The dropout of a call on a device.
pub(super) fn mask(dropout_p: f64, rng: Option<&Tensor>) -> Mask {
    Mask::new(dropout_p, rng.map_or(std::ptr::null(), |rng| rng.data()))
}
