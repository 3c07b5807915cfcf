// Message layout and block-wide scan for sparse_pack and sparse_add. See src/ops/sync/sparse_format.rs for the format.
#pragma once

#include "common.cuh"

namespace tsugi {

constexpr int SPARSE_THREADS = 256;
constexpr int SPARSE_BLOCK = 8;
constexpr int SPARSE_HEADER = 16;
constexpr int SPARSE_FORMAT = 1;
constexpr int SPARSE_CODE_BITS = 10;
constexpr int SPARSE_KEY_SHIFT = 19;
constexpr int SPARSE_NONFINITE = 4080;
constexpr int SPARSE_LEAD = 5;

// Positions and counts fit in 32 bits, because there are fewer than 2^29 blocks. Only bit offsets need 64.
struct SparseLayout {
  long long numel;
  long long first_mark;
  uint32_t marks;
  uint32_t blocks;
  uint32_t capacity;
  uint32_t low_bits;

  TSUGI_DEVICE long long entry(uint32_t i) const { return 8 * SPARSE_HEADER + static_cast<long long>(i) * (SPARSE_CODE_BITS + low_bits); }
};

// Calls f(item) for this thread block's `each` consecutive items, a multiple of SPARSE_THREADS, until the first round from
// `count` on. All threads take part in every round, so f must check item < count.
template <class F>
TSUGI_DEVICE void each_in_range(uint32_t each, uint32_t count, F&& f) {
  const uint32_t first = blockIdx.x * each;
  for (uint32_t at = first; at < first + each && at < count; at += SPARSE_THREADS) f(at + threadIdx.x);
}

struct Scanned {
  uint32_t before, total;
};

// Sums `value` over the threads before this one, and over all threads of the block.
TSUGI_DEVICE Scanned block_scan(uint32_t value) {
  SHARED_ARRAY(uint32_t, of_warp, SPARSE_THREADS / 32);
  const int lane = static_cast<int>(threadIdx.x) % 32, warp = static_cast<int>(threadIdx.x) / 32;
  uint32_t sum = value;
#pragma unroll
  for (int d = 1; d < 32; d *= 2) {
    const uint32_t other = __shfl_sync(0xffffffffu, sum, (lane - d) & 31);
    if (lane >= d) sum += other;
  }
  __syncthreads();  // the previous scan has been read
  if (lane == 31) of_warp[warp] = sum;
  __syncthreads();
  Scanned out{sum - value, 0};
#pragma unroll
  for (int i = 0; i < SPARSE_THREADS / 32; ++i) {
    out.before += i < warp ? of_warp[i] : 0;
    out.total += of_warp[i];
  }
  return out;
}

// Sums the first `count` elements, in every thread.
TSUGI_DEVICE uint32_t sum_of_first(const uint32_t* values, uint32_t count) {
  uint32_t sum = 0;
  for (uint32_t i = threadIdx.x; i < count; i += SPARSE_THREADS) sum += values[i];
  return block_scan(sum).total;
}

}  // namespace tsugi

#define TSUGI_SPARSE_KERNEL(NAME, PARAMS)                                \
  extern "C" __global__ void __launch_bounds__(tsugi::SPARSE_THREADS)    \
      tsugi_sparse_##NAME(const __grid_constant__ tsugi::PARAMS p) {     \
    tsugi::sparse_##NAME(p);                                             \
  }
