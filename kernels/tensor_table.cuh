// The multi-tensor table: an adapter's tensors, passed by value and split into chunks that the blocks share.
#pragma once

#include "common.cuh"

namespace tsugi {

constexpr int TABLE_TENSORS = 512;
constexpr int TABLE_CHUNK = 8192;
constexpr int TABLE_THREADS = 256;

// The fields of stats, float64 [8]. The last three are reserved.
enum StatsField { STATS_M, STATS_N, STATS_N2, STATS_Q, STATS_NONFINITE, STATS_FIELDS = 8 };

// The table takes 16 KB of kernel parameters; more than 4 KB requires a CUDA 12.1 driver. Parameters are copied with
// the launch, so there is nothing to upload and a captured graph keeps its own copy.
struct TensorTable {
  void* sum[TABLE_TENSORS];   // fp32
  void* grad[TABLE_TENSORS];  // null where the kernel takes no gradient
  long long first_chunk[TABLE_TENSORS + 1];
  long long numel[TABLE_TENSORS];
  int count;

  TSUGI_DEVICE int of(long long chunk) const {
    int low = 0, high = count - 1;  // binary search for the tensor that contains this chunk
    while (low < high) {
      const int middle = (low + high + 1) / 2;
      if (first_chunk[middle] <= chunk) {
        low = middle;
      } else {
        high = middle - 1;
      }
    }
    return low;
  }
  TSUGI_DEVICE long long chunks() const { return first_chunk[count]; }
};

// Up to eight consecutive elements of one of the table's tensors.
struct Place {
  int tensor;
  long long at, valid;
  bool aligned;  // for 16-byte accesses, in the sum and in the gradient

  template <class T>
  TSUGI_DEVICE Eight<T> load(void* const* tensors) const {
    return load_eight(static_cast<const T*>(tensors[tensor]) + at, valid, aligned);
  }
  template <class T>
  TSUGI_DEVICE void store(void* const* tensors, const Eight<T>& values) const {
    store_eight(static_cast<T*>(tensors[tensor]) + at, values, valid, aligned);
  }
};

// Calls use(place, load(place)) for every eight elements of this block's chunks, in a fixed order.
//
// The memory's latency is hidden only if each thread has 64 bytes or more in flight. So a thread loads several places
// before it uses the first, and a block takes consecutive chunks, which need no further search of the table.
template <class Load, class Use>
TSUGI_DEVICE void each_eight(const TensorTable& table, Load&& load, Use&& use) {
  using Values = decltype(load(Place{}));
  constexpr int AHEAD = sizeof(Values) <= 16 ? 4 : sizeof(Values) <= 64 ? 2 : 1, STEP = 8 * TABLE_THREADS;
  const long long first = table.chunks() * blockIdx.x / gridDim.x, last = table.chunks() * (blockIdx.x + 1) / gridDim.x;

  int tensor = table.of(first);
  for (long long chunk = first; chunk < last; ++chunk) {
    while (chunk >= table.first_chunk[tensor + 1]) ++tensor;
    const long long begin = (chunk - table.first_chunk[tensor]) * TABLE_CHUNK;
    const int count = static_cast<int>(smaller<long long>(table.numel[tensor] - begin, TABLE_CHUNK));
    const bool aligned = all_aligned(table.sum[tensor], table.grad[tensor]);

    int at = 8 * static_cast<int>(threadIdx.x);
#pragma unroll 1
    for (; aligned && at + (AHEAD - 1) * STEP + 8 <= count; at += AHEAD * STEP) {
      Values values[AHEAD];
#pragma unroll
      for (int i = 0; i < AHEAD; ++i) values[i] = load(Place{tensor, begin + at + i * STEP, 8, true});
#pragma unroll
      for (int i = 0; i < AHEAD; ++i) use(Place{tensor, begin + at + i * STEP, 8, true}, values[i]);
    }
#pragma unroll 1
    for (; at < count; at += STEP) {
      const Place place{tensor, begin + at, count - at, aligned};
      use(place, load(place));
    }
  }
}

}  // namespace tsugi
