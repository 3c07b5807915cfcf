//! What differs between Linux and Windows.

use std::ffi::{CStr, c_void};

/// Asks for huge pages behind a large new tensor, as NumPy does for its arrays.
///
/// glibc maps each allocation anew from 32 MiB on, and from 4 MiB in `train`. It would then fault in one small page at a time.
#[cfg(target_os = "linux")]
pub fn advise_huge_pages(data: *const u8, bytes: usize) {
    const HUGE_PAGE: usize = 2 << 20;
    if bytes >= 2 * HUGE_PAGE {
        let skipped = data.align_offset(HUGE_PAGE);
        let length = (bytes - skipped) / HUGE_PAGE * HUGE_PAGE;
        // SAFETY: the range is inside the allocation, and the advice changes no data. It fails harmlessly without huge pages.
        unsafe {
            libc::madvise(
                data.add(skipped).cast_mut().cast(),
                length,
                libc::MADV_HUGEPAGE,
            )
        };
    }
}

#[cfg(not(target_os = "linux"))]
pub fn advise_huge_pages(_data: *const u8, _bytes: usize) {}

/// Returns the address of a function that torch's CPU library exports, or null.
#[cfg(target_os = "linux")]
pub fn find_in_torch(name: &CStr) -> *mut c_void {
    // SAFETY: both strings end in NUL, and no library is loaded.
    unsafe {
        let library = libc::dlopen(
            c"libtorch_cpu.so".as_ptr(),
            libc::RTLD_LAZY | libc::RTLD_NOLOAD,
        );
        if library.is_null() {
            library
        } else {
            libc::dlsym(library, name.as_ptr())
        }
    }
}

/// On Windows, torch exports only its own functions.
#[cfg(not(target_os = "linux"))]
pub fn find_in_torch(_name: &CStr) -> *mut c_void {
    std::ptr::null_mut()
}

/// Replaces the functions of MinGW's math library that the methods of `f32` and `f64` call.
///
/// Its `fma` and `fmaf` round more than once, so they differ from the instruction that the kernels are checked against.
/// The others use slow x87 instructions.
#[cfg(all(windows, target_env = "gnu"))]
mod math {
    macro_rules! replace {
        ($float:ty: $($name:ident($($argument:ident),+)),+) => {$(
            // SAFETY: the function has the signature and the meaning of C's function of this name.
            #[unsafe(no_mangle)]
            extern "C" fn $name($($argument: $float),+) -> $float {
                libm::$name($($argument),+)
            }
        )+};
    }

    replace!(f32: fmaf(x, y, z), expf(x), logf(x), log1pf(x));
    replace!(f64: fma(x, y, z), exp(x), expm1(x), log(x), log1p(x));
}
