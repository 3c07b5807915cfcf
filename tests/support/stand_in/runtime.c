// A mock of the CUDA runtime and cuBLAS, preloaded so that PyTorch sees CUDA devices.
//
// Device memory is host memory. No kernel or GEMM runs here, so results are arbitrary unless computing.py provides them.
// PyTorch's allocator, streams, autograd and dispatcher are real and have the same host overhead as with a real GPU.

#define _GNU_SOURCE
#include <cublasLt.h>
#include <cublas_v2.h>
#include <cuda_runtime_api.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#define DEVICES 2
#ifndef CAPABILITY
#define CAPABILITY 90
#endif
// With SIZES_ONLY, device memory is never touched, so that a model need not fit into the host's. Freed addresses are not
// reused, so the address space is large, and torch.cuda.set_per_process_memory_fraction gives the device its size.
#ifdef SIZES_ONLY
#define MEMORY (1ul << 42)
#else
#define MEMORY (1ul << 36) // address space per device; pages are committed on first touch
#endif

static __thread int current;
static char* base;
static size_t used[DEVICES];

__attribute__((constructor)) static void reserve(void) {
  base = mmap(NULL, DEVICES * MEMORY, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
}

// The sticky error that every call returns after a kernel fault (driver.c).
int stand_in_fault;

#define DOES_NOTHING(name, ...) \
  cudaError_t name(__VA_ARGS__) { return (cudaError_t)stand_in_fault; }

// The stream being captured into a CUDA graph, and whether a synchronization has invalidated the capture.
static cudaStream_t captured;
static int has_waited;
// Whether the capture forbids synchronization in every thread, or else in this one.
static int is_global;
static __thread int has_begun;

// The number of host-device synchronizations.
long stand_in_waits;

// Records a host-device synchronization, explicit or through a copy to the host.
static cudaError_t waits(void) {
  ++stand_in_waits;
  if (stand_in_fault) return (cudaError_t)stand_in_fault;
  if (!captured || !(is_global || has_begun)) return cudaSuccess;
  has_waited = 1;
  return cudaErrorStreamCaptureUnsupported;
}

#define WAITS(name, ...) \
  cudaError_t name(__VA_ARGS__) { return waits(); }

#pragma GCC diagnostic ignored "-Wunused-parameter"

// ---- devices ----

cudaError_t cudaGetDeviceCount(int* count) {
  *count = DEVICES;
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
  *device = current;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  current = device;
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp* found, int device) {
  memset(found, 0, sizeof *found);
  strcpy(found->name, "stand-in");
  found->major = CAPABILITY / 10;
  found->minor = CAPABILITY % 10;
  found->multiProcessorCount = 132;
  found->warpSize = 32;
  found->maxThreadsPerBlock = 1024;
  found->maxThreadsPerMultiProcessor = 2048;
  found->totalGlobalMem = MEMORY;
  found->sharedMemPerBlock = 48 * 1024;
  found->sharedMemPerBlockOptin = (CAPABILITY == 75 ? 64 : CAPABILITY == 80 ? 163 : CAPABILITY == 90 ? 227 : 99) * 1024;
  found->sharedMemPerMultiprocessor = 228 * 1024;
  found->regsPerMultiprocessor = 65536;
  found->memoryBusWidth = 5120;
  found->l2CacheSize = 50 << 20;
  for (int i = 0; i < 3; ++i) found->maxGridSize[i] = i ? 65535 : 0x7fffffff;
  for (int i = 0; i < 3; ++i) found->maxThreadsDim[i] = i < 2 ? 1024 : 64;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, enum cudaDeviceAttr which, int device) {
  *value = which == cudaDevAttrComputeCapabilityMajor   ? CAPABILITY / 10
           : which == cudaDevAttrComputeCapabilityMinor ? CAPABILITY % 10
           : which == cudaDevAttrMultiProcessorCount    ? 132
           : which == cudaDevAttrMemoryClockRate        ? 2619000
           : which == cudaDevAttrGlobalMemoryBusWidth   ? 5120
                                                        : 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can, int device, int peer) {
  *can = 0;
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

WAITS(cudaDeviceSynchronize, void)
DOES_NOTHING(cudaGetLastError, void)
DOES_NOTHING(cudaPeekAtLastError, void)

// ---- memory ----

cudaError_t cudaMalloc(void** address, size_t bytes) {
  if (stand_in_fault) return (cudaError_t)stand_in_fault;
  bytes = (bytes + 511) / 512 * 512;
  if (bytes > MEMORY - used[current]) {
    *address = NULL;
    return cudaErrorMemoryAllocation;
  }
  *address = base + (size_t)current * MEMORY + used[current];
  used[current] += bytes;
  return cudaSuccess;
}

// PyTorch's caching allocator rarely frees, so leaking is acceptable.
DOES_NOTHING(cudaFree, void* address)

cudaError_t cudaMemGetInfo(size_t* available, size_t* total) {
  *total = MEMORY;
  *available = MEMORY - used[current];
  return cudaSuccess;
}

// This query is slow on a real device, and some drivers reject it during graph capture.
long stand_in_pointer_queries;

cudaError_t cudaPointerGetAttributes(struct cudaPointerAttributes* found, const void* address) {
  ++stand_in_pointer_queries;
  if (captured) return cudaErrorStreamCaptureUnsupported;
  const size_t at = (size_t)((const char*)address - base);
  memset(found, 0, sizeof *found);
  found->type = at < DEVICES * MEMORY ? cudaMemoryTypeDevice : cudaMemoryTypeUnregistered;
  found->device = at < DEVICES * MEMORY ? (int)(at / MEMORY) : 0;
  found->devicePointer = (void*)address;
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t bytes, enum cudaMemcpyKind kind, cudaStream_t stream) {
  if (kind == cudaMemcpyDeviceToHost && captured && stream == captured) return waits();
#ifdef SIZES_ONLY
  // A single bool reads as true, and all else as zero.
  if (kind == cudaMemcpyDeviceToHost) memset(to, bytes == 1, bytes);
#else
  memcpy(to, from, bytes);
#endif
  return cudaSuccess;
}

cudaError_t cudaMemsetAsync(void* to, int value, size_t bytes, cudaStream_t stream) {
#ifndef SIZES_ONLY
  memset(to, value, bytes);
#endif
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** address, size_t bytes, unsigned int flags) {
  *address = malloc(bytes);
  return cudaSuccess;
}

DOES_NOTHING(cudaFreeHost, void* address)
DOES_NOTHING(cudaFuncSetAttribute, const void* function, enum cudaFuncAttribute which, int value)

// ---- streams, events and launches ----

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned int flags, int priority) {
  *stream = malloc(16);
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus* status) {
  const int is_captured = captured && stream == captured;
  *status = is_captured ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(
    cudaStream_t stream, enum cudaStreamCaptureStatus* status, unsigned long long* id, cudaGraph_t* graph,
    const cudaGraphNode_t** nodes, const cudaGraphEdgeData** edges, size_t* count) {
  if (id) *id = 1;
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, enum cudaStreamCaptureMode mode) {
  captured = stream;
  has_waited = 0;
  is_global = mode == cudaStreamCaptureModeGlobal;
  has_begun = 1;
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  captured = NULL;
  has_begun = 0;
  *graph = malloc(16);
  return has_waited ? cudaErrorStreamCaptureInvalidated : cudaSuccess;
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t* nodes, size_t* count) {
  *count = 1;
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* made, cudaGraph_t graph, unsigned long long flags) {
  *made = malloc(16);
  return cudaSuccess;
}

DOES_NOTHING(cudaGraphLaunch, cudaGraphExec_t graph, cudaStream_t stream)
DOES_NOTHING(cudaGraphDestroy, cudaGraph_t graph)
DOES_NOTHING(cudaGraphExecDestroy, cudaGraphExec_t graph)

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned int flags) {
  *event = malloc(16);
  return cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t begin, cudaEvent_t end) {
  *milliseconds = 1;
  return cudaSuccess;
}

WAITS(cudaStreamSynchronize, cudaStream_t stream)
DOES_NOTHING(cudaStreamQuery, cudaStream_t stream)
DOES_NOTHING(cudaStreamWaitEvent, cudaStream_t stream, cudaEvent_t event, unsigned int flags)
DOES_NOTHING(cudaEventDestroy, cudaEvent_t event)
DOES_NOTHING(cudaEventQuery, cudaEvent_t event)
DOES_NOTHING(cudaEventRecord, cudaEvent_t event, cudaStream_t stream)
DOES_NOTHING(cudaEventRecordWithFlags, cudaEvent_t event, cudaStream_t stream, unsigned int flags)
WAITS(cudaEventSynchronize, cudaEvent_t event)
DOES_NOTHING(cudaThreadExchangeStreamCaptureMode, enum cudaStreamCaptureMode* mode)
DOES_NOTHING(cudaLaunchKernelExC, const cudaLaunchConfig_t* how, const void* function, void** arguments)

// If launches.py has set it, this sees each launch of a kernel of torch.
void (*stand_in_on_torch_launch)(void** arguments);

cudaError_t __cudaLaunchKernel(
    cudaKernel_t kernel, dim3 grid, dim3 block, void** arguments, size_t shared, cudaStream_t stream) {
  if (stand_in_on_torch_launch) stand_in_on_torch_launch(arguments);
  return (cudaError_t)stand_in_fault;
}

cudaError_t __cudaGetKernel(cudaKernel_t* kernel, const void* function) {
  *kernel = (cudaKernel_t)function;
  return cudaSuccess;
}

cudaError_t cudaFuncGetAttributes(struct cudaFuncAttributes* found, const void* function) {
  memset(found, 0, sizeof *found);
  found->maxThreadsPerBlock = 1024;
  found->binaryVersion = found->ptxVersion = 90;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(
    int* blocks, const void* function, int threads, size_t shared, unsigned int flags) {
  *blocks = 2;
  return cudaSuccess;
}

// ---- cuBLAS ----

#define PRODUCT(name, ...) \
  cublasStatus_t name(__VA_ARGS__) { return CUBLAS_STATUS_SUCCESS; }

cublasStatus_t cublasCreate_v2(cublasHandle_t* handle) {
  *handle = malloc(16);
  return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasGetMathMode(cublasHandle_t handle, cublasMath_t* mode) {
  *mode = CUBLAS_DEFAULT_MATH;
  return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasGetPointerMode_v2(cublasHandle_t handle, cublasPointerMode_t* mode) {
  *mode = CUBLAS_POINTER_MODE_HOST;
  return CUBLAS_STATUS_SUCCESS;
}

PRODUCT(cublasSetMathMode, cublasHandle_t handle, cublasMath_t mode)
PRODUCT(cublasSetPointerMode_v2, cublasHandle_t handle, cublasPointerMode_t mode)
PRODUCT(cublasSetStream_v2, cublasHandle_t handle, cudaStream_t stream)
PRODUCT(cublasSetWorkspace_v2, cublasHandle_t handle, void* workspace, size_t bytes)

// If launches.py has set it, this computes each GEMM.
void (*stand_in_on_gemm)(
    cudaDataType type, int transa, int transb, int m, int n, int k, const void* alpha, const void* A, int lda,
    const void* B, int ldb, const void* beta, void* C, int ldc);

cublasStatus_t cublasGemmEx(
    cublasHandle_t handle, cublasOperation_t transa, cublasOperation_t transb, int m, int n, int k, const void* alpha,
    const void* A, cudaDataType Atype, int lda, const void* B, cudaDataType Btype, int ldb, const void* beta, void* C,
    cudaDataType Ctype, int ldc, cublasComputeType_t compute, cublasGemmAlgo_t algorithm) {
  if (stand_in_on_gemm) stand_in_on_gemm(Atype, transa, transb, m, n, k, alpha, A, lda, B, ldb, beta, C, ldc);
  return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasSgemm_v2(
    cublasHandle_t handle, cublasOperation_t transa, cublasOperation_t transb, int m, int n, int k, const float* alpha,
    const float* A, int lda, const float* B, int ldb, const float* beta, float* C, int ldc) {
  if (stand_in_on_gemm) stand_in_on_gemm(CUDA_R_32F, transa, transb, m, n, k, alpha, A, lda, B, ldb, beta, C, ldc);
  return CUBLAS_STATUS_SUCCESS;
}

PRODUCT(
    cublasSgemmStridedBatched, cublasHandle_t handle, cublasOperation_t transa, cublasOperation_t transb, int m, int n,
    int k, const float* alpha, const float* A, int lda, long long strideA, const float* B, int ldb, long long strideB,
    const float* beta, float* C, int ldc, long long strideC, int count)

PRODUCT(
    cublasDgemmStridedBatched, cublasHandle_t handle, cublasOperation_t transa, cublasOperation_t transb, int m, int n,
    int k, const double* alpha, const double* A, int lda, long long strideA, const double* B, int ldb, long long strideB,
    const double* beta, double* C, int ldc, long long strideC, int batchCount)

cublasStatus_t cublasDgemm_v2(
    cublasHandle_t handle, cublasOperation_t transa, cublasOperation_t transb, int m, int n, int k, const double* alpha,
    const double* A, int lda, const double* B, int ldb, const double* beta, double* C, int ldc) {
  if (stand_in_on_gemm) stand_in_on_gemm(CUDA_R_64F, transa, transb, m, n, k, alpha, A, lda, B, ldb, beta, C, ldc);
  return CUBLAS_STATUS_SUCCESS;
}

// Used for single-row matmuls and matmuls with a bias.
cublasStatus_t cublasLtMatmulAlgoGetHeuristic(
    cublasLtHandle_t handle, cublasLtMatmulDesc_t operation, cublasLtMatrixLayout_t A, cublasLtMatrixLayout_t B,
    cublasLtMatrixLayout_t C, cublasLtMatrixLayout_t D, cublasLtMatmulPreference_t preference, int wanted,
    cublasLtMatmulHeuristicResult_t results[], int* found) {
  memset(results, 0, sizeof *results);
  *found = 1;
  return CUBLAS_STATUS_SUCCESS;
}

PRODUCT(
    cublasLtMatmul, cublasLtHandle_t handle, cublasLtMatmulDesc_t operation, const void* alpha, const void* A,
    cublasLtMatrixLayout_t of_A, const void* B, cublasLtMatrixLayout_t of_B, const void* beta, const void* C,
    cublasLtMatrixLayout_t of_C, void* D, cublasLtMatrixLayout_t of_D, const cublasLtMatmulAlgo_t* algorithm,
    void* workspace, size_t bytes, cudaStream_t stream)
