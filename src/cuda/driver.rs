//! CUDA driver API wrapper: loads each fatbin when it is first needed, and launches kernels on PyTorch's stream.
//!
//! The fatbins are embedded and libcuda is loaded lazily for the first CUDA tensor, so the same binary works on hosts without
//! a GPU or driver. PyTorch owns the contexts, streams and memory; this module only borrows them.

use super::Launch;
use super::params::{TensorMap, Tiled};
use crate::error::{Error, Result};
use cudarc::driver::sys;
use std::cell::Cell;
use std::collections::HashMap;
use std::ffi::{CStr, CString, c_void};
use std::num::NonZero;
use std::ptr::null_mut;
use std::sync::{LazyLock, Mutex, MutexGuard, OnceLock};

mod resources {
    /// Aligns device code as the driver requires.
    #[repr(C, align(64))]
    pub struct Aligned<T: ?Sized>(pub T);

    include!(concat!(env!("OUT_DIR"), "/resources.rs"));
}

fn error(op: &'static str, doing: &str, code: sys::CUresult) -> Error {
    let mut text = std::ptr::null();
    // SAFETY: the driver writes a pointer to its own constant string, or leaves null.
    let described = unsafe { sys::cuGetErrorString(code, &mut text) };
    let words = if described == sys::CUresult::CUDA_SUCCESS && !text.is_null() {
        // SAFETY: a static, NUL-terminated string owned by the driver.
        unsafe { CStr::from_ptr(text) }
            .to_string_lossy()
            .into_owned()
    } else {
        "no description".into()
    };
    Error::Cuda {
        op,
        what: format!("{doing}: {words} ({code:?})"),
    }
}

fn checked(op: &'static str, doing: &str, code: sys::CUresult) -> Result<()> {
    if code == sys::CUresult::CUDA_SUCCESS {
        Ok(())
    } else {
        Err(error(op, doing, code))
    }
}

/// Per-device state, cached for the lifetime of the process.
struct Ready {
    device: sys::CUdevice,
    context: sys::CUcontext,
    processors: usize,
    shared_memory: usize,
    /// The kernels that are loaded so far.
    kernels: Mutex<HashMap<&'static str, Kernel>>,
}

/// A kernel that is loaded on a device.
struct Kernel {
    function: sys::CUfunction,
    launches: u64,
}

static DEVICES: LazyLock<Mutex<HashMap<i32, &'static Ready>>> = LazyLock::new(Mutex::default);

// SAFETY: the driver's handles may be used from any thread, and are never destroyed.
unsafe impl Send for Ready {}
// SAFETY: as above; the only mutable field has a lock.
unsafe impl Sync for Ready {}

/// Context guard: makes a device's context current until dropped, so that launches go to the tensors' device.
struct Current;

impl Current {
    fn of(op: &'static str, context: sys::CUcontext) -> Result<Self> {
        // SAFETY: `context` is a retained primary context.
        checked(op, "cuCtxPushCurrent", unsafe {
            sys::cuCtxPushCurrent_v2(context)
        })?;
        Ok(Current)
    }
}

impl Drop for Current {
    fn drop(&mut self) {
        let mut popped = null_mut();
        // SAFETY: pops what `of` pushed; there is nothing to do about a failure here.
        let _ = unsafe { sys::cuCtxPopCurrent_v2(&mut popped) };
    }
}

/// Relaxes this thread's stream capture mode until dropped, so that kernels can load during CUDA graph capture.
struct Uncaptured(sys::CUstreamCaptureMode);

impl Uncaptured {
    fn new() -> Self {
        let mut mode = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_RELAXED;
        // SAFETY: exchanges this thread's mode with the one in `mode`.
        let _ = unsafe { sys::cuThreadExchangeStreamCaptureMode(&mut mode) };
        Uncaptured(mode)
    }
}

impl Drop for Uncaptured {
    fn drop(&mut self) {
        // SAFETY: puts back the mode that `new` found.
        let _ = unsafe { sys::cuThreadExchangeStreamCaptureMode(&mut self.0) };
    }
}

/// Locks a cache, which a panic cannot leave inconsistent.
fn locked<T>(cache: &Mutex<T>) -> MutexGuard<'_, T> {
    cache
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Returns the device's state.
fn ready(op: &'static str, device: i32) -> Result<&'static Ready> {
    let mut devices = locked(&DEVICES);
    if let Some(ready) = devices.get(&device) {
        return Ok(ready);
    }
    let refused = |what: String| Err(Error::Cuda { op, what });
    // SAFETY: only looks up the library.
    if !unsafe { sys::is_culib_present() } {
        return refused("the NVIDIA driver library (libcuda) was not found".into());
    }
    // Detect the CUDA toolkit's link-time stub on the library search path.
    if driver_version() == 0 {
        return refused(
            "libcuda.so resolves to the CUDA toolkit's link-time stub, not to a driver; \
             remove its directory from LD_LIBRARY_PATH"
                .into(),
        );
    }
    // An older library lacks functions that are called below.
    if driver_version() < resources::OLDEST_DRIVER {
        return refused(format!(
            "the NVIDIA driver is for CUDA {}, and {} or later is needed; update the driver",
            release(driver_version()),
            release(resources::OLDEST_DRIVER)
        ));
    }
    let _uncaptured = Uncaptured::new();
    // Leaked on purpose: torch keeps the primary context for as long as the process lives.
    let ready: &'static Ready = Box::leak(Box::new(open(op, device)?));
    devices.insert(device, ready);
    Ok(ready)
}

/// Returns the latest CUDA version that the driver supports, or 0 if the query fails.
fn driver_version() -> i32 {
    let mut version = 0;
    // SAFETY: writes one int; every driver has this function.
    let _ = unsafe { sys::cuDriverGetVersion(&mut version) };
    version
}

/// Formats 12080 as "12.8".
fn release(version: i32) -> String {
    format!("{}.{}", version / 1000, version % 1000 / 10)
}

fn attribute(op: &'static str, device: i32, which: sys::CUdevice_attribute) -> Result<i32> {
    let mut value = 0;
    // SAFETY: writes one int; `device` is an ordinal that cuDeviceGet accepted.
    checked(op, "cuDeviceGetAttribute", unsafe {
        sys::cuDeviceGetAttribute(&mut value, which, device)
    })?;
    Ok(value)
}

fn open(op: &'static str, ordinal: i32) -> Result<Ready> {
    use sys::CUdevice_attribute as Attribute;
    let mut device = 0;
    // SAFETY: writes the handle.
    checked(op, "cuDeviceGet", unsafe {
        sys::cuDeviceGet(&mut device, ordinal)
    })?;
    let mut context = null_mut();
    // SAFETY: writes the handle of the primary context, which PyTorch also uses, and retains it permanently.
    checked(op, "cuDevicePrimaryCtxRetain", unsafe {
        sys::cuDevicePrimaryCtxRetain(&mut context, device)
    })?;
    let processors = attribute(
        op,
        device,
        Attribute::CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT,
    )?;
    let shared_memory = attribute(
        op,
        device,
        Attribute::CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_MULTIPROCESSOR,
    )?;
    Ok(Ready {
        device,
        context,
        processors: processors.max(1) as usize,
        shared_memory: shared_memory.max(0) as usize,
        kernels: Mutex::default(),
    })
}

impl Ready {
    /// Returns a kernel for one launch, which it counts. The first call for a file of `kernels/` loads all its kernels, so a
    /// file that this device refuses does not affect the others. The device's context must be current.
    fn function(&self, op: &'static str, name: &str) -> Result<sys::CUfunction> {
        let mut kernels = locked(&self.kernels);
        if let Some(kernel) = kernels.get_mut(name) {
            kernel.launches += 1;
            return Ok(kernel.function);
        }
        let has_it = |(_, names): &(_, &[&str])| names.contains(&name);
        let Some(file) = resources::FATBINS.iter().position(has_it) else {
            return Err(Error::Internal {
                op,
                what: format!("no kernel is called {name}"),
            });
        };

        let _uncaptured = Uncaptured::new();
        let explained = |found| no_code(op, self.device, found);
        let library = library(op, file).map_err(explained)?;
        for &each in resources::FATBINS[file].1 {
            let function = self.load(op, library, each).map_err(explained)?;
            let launches = u64::from(each == name);
            kernels.insert(each, Kernel { function, launches });
        }
        Ok(kernels[name].function)
    }

    /// Loads a kernel into the current context, and allows it all shared memory.
    fn load(&self, op: &'static str, library: Library, name: &str) -> Result<sys::CUfunction> {
        use sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN;
        use sys::CUfunction_attribute as Attribute;
        let symbol = CString::new(name).map_err(|_| Error::Internal {
            op,
            what: format!("{name:?} is not a symbol"),
        })?;
        let (mut kernel, mut function) = (null_mut(), null_mut());
        // SAFETY: `symbol` is NUL-terminated; the driver writes the handle.
        checked(op, name, unsafe {
            sys::cuLibraryGetKernel(&mut kernel, library.0, symbol.as_ptr())
        })?;
        // SAFETY: a kernel of this library; its code is loaded into the current context here, not at the first launch.
        checked(op, name, unsafe {
            sys::cuKernelGetFunction(&mut function, kernel)
        })?;

        let mut used = 0;
        // SAFETY: writes one int for a function of the current context.
        checked(op, name, unsafe {
            sys::cuFuncGetAttribute(
                &mut used,
                Attribute::CU_FUNC_ATTRIBUTE_SHARED_SIZE_BYTES,
                function,
            )
        })?;
        // Dynamic shared memory above 48 KB requires this opt-in. All kernels but those for sm_90 stay below 99 KB.
        let largest = attribute(
            op,
            self.device,
            CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN,
        )?;
        // SAFETY: a function of the current context.
        checked(op, name, unsafe {
            sys::cuFuncSetAttribute(
                function,
                Attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES,
                largest - used,
            )
        })?;
        Ok(function)
    }
}

/// A loaded fatbin. It is never unloaded.
#[derive(Clone, Copy)]
struct Library(sys::CUlibrary);
// SAFETY: a handle of the driver, which any thread may use.
unsafe impl Send for Library {}

/// Returns the fatbin with this index as a CUDA library, which all devices share.
fn library(op: &'static str, file: usize) -> Result<Library> {
    static LIBRARIES: OnceLock<Mutex<HashMap<usize, Library>>> = OnceLock::new();
    let mut libraries = locked(LIBRARIES.get_or_init(Mutex::default));
    if let Some(&library) = libraries.get(&file) {
        return Ok(library);
    }
    let mut handle = null_mut();
    // SAFETY: a whole fatbin, aligned, that lives as long as the process; no options.
    checked(op, "loading the kernels", unsafe {
        sys::cuLibraryLoadData(
            &mut handle,
            resources::FATBINS[file].0.0.as_ptr().cast(),
            null_mut(),
            null_mut(),
            0,
            null_mut(),
            null_mut(),
            0,
        )
    })?;
    libraries.insert(file, Library(handle));
    Ok(Library(handle))
}

/// Adds the device's and the build's architectures to a load error, since a mismatch is the likely cause.
fn no_code(op: &'static str, device: i32, found: Error) -> Error {
    use sys::CUdevice_attribute as Attribute;
    let version = |which| attribute(op, device, which).unwrap_or(-1);
    let (major, minor) = (
        version(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR),
        version(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR),
    );
    let Error::Cuda { what, .. } = found else {
        return found;
    };
    Error::Cuda {
        op,
        what: format!(
            "{what}; cuda:{device} has compute capability {major}.{minor} and a driver for CUDA {}, this build has code for {}",
            release(driver_version()),
            resources::ARCHITECTURES
        ),
    }
}

/// The files of `kernels/` as PTX, with the architecture of each.
#[cfg(feature = "executor")]
pub fn ptx() -> &'static [(u32, &'static str)] {
    resources::PTX
}

/// Returns the ptxas statistics: (kernel, architecture, registers, bytes spilled, bytes of static shared memory).
pub fn resources() -> &'static [(&'static str, &'static str, u32, u32, u32)] {
    resources::RESOURCES
}

/// Returns how often this process has launched each loaded kernel, on all devices. Replays of a CUDA graph do not count.
pub fn launch_counts() -> HashMap<&'static str, u64> {
    let mut counts = HashMap::new();
    for device in locked(&DEVICES).values() {
        for (&name, kernel) in locked(&device.kernels).iter() {
            *counts.entry(name).or_default() += kernel.launches;
        }
    }
    counts
}

thread_local! {
    static PLANNED: Cell<Option<NonZero<usize>>> = const { Cell::new(None) };
}

/// Overrides the SM count that this thread's launches are planned for. `None` restores the device's own count.
///
/// On a large GPU, a small tensor gives each block too little work to exercise its loops. A low SM count lets small test
/// tensors cover the code paths of large ones.
pub fn plan_for(processors: Option<NonZero<usize>>) {
    PLANNED.set(processors);
}

/// Returns the SM count (or this thread's override) and the bytes of shared memory per SM.
pub fn processors(op: &'static str, device: i32) -> Result<(usize, usize)> {
    let ready = ready(op, device)?;
    let processors = PLANNED.get().map_or(ready.processors, NonZero::get);
    Ok((processors, ready.shared_memory))
}

/// Encodes a tensor whose boxes arrive in shared memory as swizzled rows of 128 bytes.
pub fn tensor_map(op: &'static str, device: i32, tiled: &Tiled<'_>) -> Result<TensorMap> {
    let rank = tiled.sizes.len();
    let every_element = [1; 5];
    let lengths = [tiled.strides.len() + 1, tiled.box_sizes.len()];
    if lengths != [rank; 2] || rank > every_element.len() {
        let what = format!("a tensor map of {rank} dimensions has {lengths:?} strides and sizes");
        return Err(Error::Internal { op, what });
    }

    let _current = Current::of(op, ready(op, device)?.context)?;
    let mut map = TensorMap([0; 16]);
    // SAFETY: the driver reads as many values as the rank says, and writes 128 aligned bytes. It does not read `data`.
    checked(op, "cuTensorMapEncodeTiled", unsafe {
        sys::cuTensorMapEncodeTiled(
            (&raw mut map).cast(),
            sys::CUtensorMapDataType::CU_TENSOR_MAP_DATA_TYPE_UINT8,
            rank as u32,
            tiled.data.cast_mut(),
            tiled.sizes.as_ptr(),
            tiled.strides.as_ptr(),
            tiled.box_sizes.as_ptr(),
            every_element.as_ptr(),
            sys::CUtensorMapInterleave::CU_TENSOR_MAP_INTERLEAVE_NONE,
            sys::CUtensorMapSwizzle::CU_TENSOR_MAP_SWIZZLE_128B,
            sys::CUtensorMapL2promotion::CU_TENSOR_MAP_L2_PROMOTION_L2_128B,
            sys::CUtensorMapFloatOOBfill::CU_TENSOR_MAP_FLOAT_OOB_FILL_NONE,
        )
    })?;
    Ok(map)
}

/// Launches asynchronously on `stream`, a CUstream of the device's primary context.
///
/// # Safety
/// As [`super::Machine::launch`], and `stream` is a stream of this device.
pub unsafe fn launch(
    op: &'static str,
    device: i32,
    stream: *mut c_void,
    launch: &Launch<'_>,
) -> Result<()> {
    let ready = ready(op, device)?;
    let _current = Current::of(op, ready.context)?;
    let function = ready.function(op, launch.kernel)?;
    let mut params = [launch.params.cast_mut()];
    let [x, y, z] = launch.grid.map(|n| n as u32);
    // SAFETY: the function belongs to the current context. The caller guarantees the type of its single parameter, which the
    // driver copies before returning.
    checked(op, launch.kernel, unsafe {
        sys::cuLaunchKernel(
            function,
            x,
            y,
            z,
            launch.threads as u32,
            1,
            1,
            launch.shared as u32,
            stream.cast(),
            params.as_mut_ptr(),
            null_mut(),
        )
    })
}
