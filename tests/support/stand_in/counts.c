// Preloaded before runtime.c, this counts the launches of a step, and lets the host read true values of small tensors.
//
// Copies of up to 512 KB take place, and larger ones do not. Copies to the host are also recorded. While they are
// replayed, a step takes the same branches without the dispatch mode that computed the values (values.py), so its host
// time can be measured.

#define _GNU_SOURCE
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <string.h>

long stand_in_kernels, stand_in_gemms;
// Whether copies to the host come from the tape, and the position on it.
long stand_in_replays, stand_in_position;
// If it is not negative, the value of the next scalar that is copied to the host.
long stand_in_scalar = -1;

static char tape[1 << 24];

// These functions ignore their arguments, so they need no prototypes.
#define COUNTS(name, counter)              \
  int counted_##name(void) __asm__(#name); \
  int counted_##name(void) {               \
    ++counter;                             \
    return 0;                              \
  }

COUNTS(cudaLaunchKernelExC, stand_in_kernels)
COUNTS(__cudaLaunchKernel, stand_in_kernels)
COUNTS(cudaMemcpy2DAsync, stand_in_kernels)
COUNTS(cublasGemmEx, stand_in_gemms)
COUNTS(cublasSgemm_v2, stand_in_gemms)
COUNTS(cublasDgemm_v2, stand_in_gemms)
COUNTS(cublasLtMatmul, stand_in_gemms)
COUNTS(cublasSgemmStridedBatched, stand_in_gemms)
COUNTS(cublasGemmStridedBatchedEx, stand_in_gemms)

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t bytes, enum cudaMemcpyKind kind, cudaStream_t stream) {
  (void)stream;
  ++stand_in_kernels;
  if (bytes > 1 << 19) return cudaSuccess;
  if (kind != cudaMemcpyDeviceToHost) {
    if (!stand_in_replays) memcpy(to, from, bytes);
    return cudaSuccess;
  }

  if (stand_in_position + bytes > sizeof tape) stand_in_position = 0;
  const int is_given = stand_in_scalar >= 0 && bytes <= sizeof stand_in_scalar;
  if (!stand_in_replays) memcpy(tape + stand_in_position, is_given ? (const void*)&stand_in_scalar : from, bytes);
  memcpy(to, tape + stand_in_position, bytes);
  stand_in_position += (long)bytes;
  return cudaSuccess;
}

// CUB's scans, which a model's masks need, and the sorts of a router divide by these attributes.
cudaError_t cudaDeviceGetAttribute(int* value, enum cudaDeviceAttr which, int device) {
  *value = which == cudaDevAttrMaxGridDimX                    ? 0x7fffffff
           : which == cudaDevAttrMaxSharedMemoryPerBlockOptin ? 163 << 10
           : which == cudaDevAttrMaxThreadsPerMultiProcessor  ? 2048
           : which == cudaDevAttrMaxThreadsPerBlock           ? 1024
           : which == cudaDevAttrWarpSize                     ? 32
                                                              : 0;
  if (*value) return cudaSuccess;
  __typeof__(cudaDeviceGetAttribute)* const of_runtime = dlsym(RTLD_NEXT, "cudaDeviceGetAttribute");
  return of_runtime(value, which, device);
}
