// Warp-wide algorithms of NVIDIA's CUB, and nvcc's own 128-bit addition. others_kernels.py compiles them for 128
// threads.
#include <cub/util_ptx.cuh>
#include <cub/warp/warp_reduce.cuh>
#include <cub/warp/warp_scan.cuh>

// The sum of each run of lanes, at its first lane. A run begins at a negative value.
extern "C" __global__ void segmented_sum(const float* in, float* out) {
  __shared__ cub::WarpReduce<float>::TempStorage storage[4];
  const float value = in[threadIdx.x];
  const float sum = cub::WarpReduce<float>(storage[threadIdx.x / 32]).HeadSegmentedSum(value, value < 0);
  out[threadIdx.x] = value < 0 ? sum : 0;
}

// Lane 5 of each group of 8 lanes.
extern "C" __global__ void broadcast(const float* in, float* out) {
  __shared__ cub::WarpScan<float, 8>::TempStorage storage[16];
  out[threadIdx.x] = cub::WarpScan<float, 8>(storage[threadIdx.x / 8]).Broadcast(in[threadIdx.x], 5);
}

// The mask of the lanes that have the same 3 bits.
extern "C" __global__ void match(const unsigned* in, unsigned* out) {
  out[threadIdx.x] = cub::MatchAny<3>(in[threadIdx.x]);
}

extern "C" __global__ void wide_sum(const unsigned __int128* in, unsigned __int128* out) {
  out[threadIdx.x] = in[threadIdx.x] + in[threadIdx.x + 128];
}
