// A mock of NVIDIA's driver, libcuda.so.1, with the functions that src/cuda/driver.rs calls.
//
// It runs no kernels itself, but enforces the driver's rules (a fatbin needs code for the device, a function belongs to the context
// it was loaded in, a block's shared memory is limited to the opt-in size) and returns the real error codes. Tests read the call log and inject failures through
// the stand_in_* functions.

#include <cuda.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define DEVICES 8
#ifndef CAPABILITY
#define CAPABILITY 90
#endif
#define OPT_IN ((CAPABILITY == 75 ? 64 : CAPABILITY == 80 ? 163 : CAPABILITY == 90 || CAPABILITY == 100 ? 227 : 99) * 1024)
#define STATIC_SHARED 64

struct CUctx_st {
  int device;
};
struct CUlib_st {
  const void* code;
};
struct CUkern_st {
  char name[96];
  CUlibrary library;
};
struct CUfunc_st {
  const char* name;
  CUcontext context;
  int shared; // dynamic shared memory limit per block
};

static struct CUctx_st contexts[DEVICES];
static __thread CUcontext stack[16];
static __thread int depth;
static __thread CUstreamCaptureMode mode; // GLOBAL, as in a new thread

// ---- for tests ----

static char text[1 << 20];
static size_t length;
static int is_recording;
static char failing[64];
static CUresult failure;
long stand_in_launches;

// If launches.py has set it, this runs each kernel, and returns whether that has failed.
int (*stand_in_on_launch)(const char* name, int x, int y, int z, int threads, int shared, void* parameters);

// Launching a kernel whose name contains STAND_IN_FAULTS simulates an illegal address: every later call fails, here and in
// the runtime (runtime.c).
extern int stand_in_fault;

// Returns the calls since the last query, one per line.
const char* stand_in_record(int on) {
  static char last[sizeof text];
  memcpy(last, text, length + 1);
  text[length = 0] = 0;
  is_recording = on;
  return last;
}

// Makes later calls to `function` return `code`. Code 0 clears all injected failures.
void stand_in_fail(const char* function, int code) {
  snprintf(failing, sizeof failing, "%s", function);
  failure = (CUresult)code;
}

int stand_in_depth(void) {
  return depth;
}

int stand_in_mode(void) {
  return (int)mode;
}

__attribute__((format(printf, 2, 3))) static CUresult called(const char* function, const char* format, ...) {
  if (is_recording) {
    va_list arguments;
    va_start(arguments, format);
    length += (size_t)snprintf(text + length, sizeof text - length, "%s ", function);
    length += (size_t)vsnprintf(text + length, sizeof text - length, format, arguments);
    length += (size_t)snprintf(text + length, sizeof text - length, "\n");
    va_end(arguments);
    if (length > sizeof text / 2) abort(); // no correct test records this much
  }
  return failure && !strcmp(function, failing) ? failure : CUDA_SUCCESS;
}

#define CALLED(...)                                  \
  do {                                               \
    if (stand_in_fault) return (CUresult)stand_in_fault; \
    const CUresult code = called(__func__, __VA_ARGS__); \
    if (code) return code;                           \
  } while (0)

// ---- the driver ----

CUresult cuInit(unsigned int flags) {
  CALLED("%u", flags);
  return CUDA_SUCCESS;
}

CUresult cuDriverGetVersion(int* version) {
#ifdef STUB // like the toolkit's link-time stub: every function fails
  return CUDA_ERROR_STUB_LIBRARY;
#endif
#ifdef OLD_DRIVER
  *version = 11040;
#else
  *version = 13000;
#endif
  return CUDA_SUCCESS;
}

CUresult cuGetErrorString(CUresult error, const char** string) {
  *string = error == CUDA_ERROR_NO_BINARY_FOR_GPU        ? "no kernel image is available for execution on the device"
            : error == CUDA_ERROR_UNSUPPORTED_PTX_VERSION ? "the provided PTX was compiled with an unsupported toolchain."
            : error == CUDA_ERROR_ILLEGAL_ADDRESS         ? "an illegal memory access was encountered"
            : error == CUDA_ERROR_OUT_OF_MEMORY           ? "out of memory"
            : error == CUDA_ERROR_INVALID_VALUE           ? "invalid argument"
                                                          : NULL;
  return *string ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuDeviceGet(CUdevice* device, int ordinal) {
  CALLED("%d", ordinal);
  *device = ordinal;
  return ordinal >= 0 && ordinal < DEVICES ? CUDA_SUCCESS : CUDA_ERROR_INVALID_DEVICE;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute which, CUdevice device) {
  CALLED("%d of %d", (int)which, device);
  switch (which) {
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN:
      *value = OPT_IN;
      return CUDA_SUCCESS;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_MULTIPROCESSOR:
      *value = OPT_IN + (CAPABILITY >= 80 ? 1024 : 0);
      return CUDA_SUCCESS;
    case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT:
      *value = 132;
      return CUDA_SUCCESS;
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR:
      *value = CAPABILITY / 10;
      return CUDA_SUCCESS;
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR:
      *value = CAPABILITY % 10;
      return CUDA_SUCCESS;
    default:
      return CUDA_ERROR_INVALID_VALUE;
  }
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  CALLED("%d", device);
  contexts[device].device = device;
  *context = &contexts[device];
  return CUDA_SUCCESS;
}

// PyTorch calls this to find the devices in use.
CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned int* flags, int* active) {
  (void)device;
  *flags = 0;
  *active = 1;
  return CUDA_SUCCESS;
}

// The bottom of the stack is the context that the runtime made current for PyTorch.
CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = depth ? stack[depth - 1] : &contexts[0];
  return CUDA_SUCCESS;
}

CUresult cuCtxPushCurrent(CUcontext context) {
  CALLED("%d", context->device);
  stack[depth++] = context;
  return CUDA_SUCCESS;
}

CUresult cuCtxPopCurrent(CUcontext* context) {
  CALLED("%d", depth);
  if (!depth) return CUDA_ERROR_INVALID_CONTEXT;
  *context = stack[--depth];
  return CUDA_SUCCESS;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* other) {
  CALLED("%d", (int)*other);
  const CUstreamCaptureMode before = mode;
  mode = *other;
  *other = before;
  return CUDA_SUCCESS;
}

#ifndef OLD_DRIVER // the library API was added in CUDA 12.0
CUresult cuLibraryLoadData(
    CUlibrary* library, const void* code, CUjit_option* options, void** values, unsigned int count,
    CUlibraryOption* library_options, void** library_values, unsigned int library_count) {
  (void)options, (void)values, (void)count, (void)library_options, (void)library_values, (void)library_count;
  CALLED("%d", mode == CU_STREAM_CAPTURE_MODE_RELAXED);
  if ((size_t)code % 64 || *(const unsigned*)code != 0xBA55ED50) return CUDA_ERROR_INVALID_IMAGE;
  *library = malloc(sizeof **library);
  (*library)->code = code;
  return CUDA_SUCCESS;
}

CUresult cuLibraryGetKernel(CUkernel* kernel, CUlibrary library, const char* name) {
  CALLED("%s", name);
  *kernel = calloc(1, sizeof **kernel);
  (*kernel)->library = library;
  snprintf((*kernel)->name, sizeof (*kernel)->name, "%s", name);
  return CUDA_SUCCESS;
}

// Machine code runs on later devices of its major version, and PTX on all later ones. tools/machine_code.py reads the same fields.
static int has_code(const char* fatbin) {
  const char* const end = fatbin + 16 + *(const uint64_t*)(fatbin + 8);
  for (const char* image = fatbin + 16; image < end; image += *(const uint32_t*)(image + 4) + *(const uint64_t*)(image + 8)) {
    const int is_ptx = *(const uint16_t*)image == 1, made_for = *(const int32_t*)(image + 28);
    if (made_for <= CAPABILITY && (is_ptx || made_for / 10 == CAPABILITY / 10)) return 1;
  }
  return 0;
}

CUresult cuKernelGetFunction(CUfunction* function, CUkernel kernel) {
  CALLED("%s", kernel->name);
  if (!depth) return CUDA_ERROR_INVALID_CONTEXT;
  if (!has_code(kernel->library->code)) return CUDA_ERROR_NO_BINARY_FOR_GPU;
  *function = malloc(sizeof **function);
  **function = (struct CUfunc_st){kernel->name, stack[depth - 1], 48 * 1024 - STATIC_SHARED};
  return CUDA_SUCCESS;
}
#endif

CUresult cuFuncGetAttribute(int* value, CUfunction_attribute which, CUfunction function) {
  (void)function;
  if (which != CU_FUNC_ATTRIBUTE_SHARED_SIZE_BYTES) return CUDA_ERROR_INVALID_VALUE;
  *value = STATIC_SHARED;
  return CUDA_SUCCESS;
}

CUresult cuFuncSetAttribute(CUfunction function, CUfunction_attribute which, int value) {
  CALLED("%s %d", function->name, value);
  if (which != CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES || value > OPT_IN - STATIC_SHARED)
    return CUDA_ERROR_INVALID_VALUE;
  function->shared = value;
  return CUDA_SUCCESS;
}

CUresult cuTensorMapEncodeTiled(
    CUtensorMap* map, CUtensorMapDataType type, cuuint32_t rank, void* data, const cuuint64_t* sizes,
    const cuuint64_t* strides, const cuuint32_t* box, const cuuint32_t* steps, CUtensorMapInterleave interleave,
    CUtensorMapSwizzle swizzle, CUtensorMapL2promotion promotion, CUtensorMapFloatOOBfill fill) {
  (void)type, (void)steps, (void)interleave, (void)swizzle, (void)promotion, (void)fill;
  int is_valid = depth && (size_t)map % 64 == 0 && (size_t)data % 16 == 0;
  for (cuuint32_t i = 0; i < rank; ++i) is_valid &= sizes[i] && box[i] <= 256 && (i == 0 || strides[i - 1] % 16 == 0);
  return is_valid ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuLaunchKernel(
    CUfunction function, unsigned int x, unsigned int y, unsigned int z, unsigned int threads, unsigned int threads_y,
    unsigned int threads_z, unsigned int shared, CUstream stream, void** parameters, void** extra) {
  CALLED(
      "%s %u,%u,%u %u %u on %d stream %p", function->name, x, y, z, threads, shared, function->context->device,
      (void*)stream);
  ++stand_in_launches;
  if (!depth || stack[depth - 1] != function->context) return CUDA_ERROR_INVALID_HANDLE;
  const int fits = x && y && z && y <= 65535 && z <= 65535 && threads * threads_y * threads_z <= 1024;
  if (!fits || (int)shared > function->shared || !parameters || extra) return CUDA_ERROR_INVALID_VALUE;
  const char* const faults = getenv("STAND_IN_FAULTS");
  if (faults && strstr(function->name, faults)) stand_in_fault = CUDA_ERROR_ILLEGAL_ADDRESS;
  if (stand_in_on_launch && stand_in_on_launch(function->name, x, y, z, threads, shared, *parameters))
    return CUDA_ERROR_LAUNCH_FAILED;
  return CUDA_SUCCESS;
}
