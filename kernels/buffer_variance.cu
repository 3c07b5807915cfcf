// The mean over elements of the unbiased variance over the first `filled` slots of a ring [window, numel].
//
//   d(s) = ring[s][i] - ring[0][i];  var_i = (sum d^2 - (sum d)^2 / filled) / (filled - 1);  out = sum var_i / numel;  +inf, filled < 2
//
// Single pass over data shifted by slot 0, which keeps the squares on the order of the variance however large the mean is: slot 0 is
// itself a sample, so the variance is at least about its squared distance from the mean divided by `filled`. Sums over slots are fp32
// for inputs up to fp32, and sums across elements are fp64. A second launch reduces the blocks in order.
//
// Each thread handles eight columns, and loads 128 bytes of them before it uses any, which hides the memory's latency.
#include "common.cuh"

namespace tsugi {

constexpr int VARIANCE_THREADS = 256;

struct VarianceParams {
  const void* ring;
  long long numel, slot_stride;
  int filled;
  double* partial;  // one per block
};

struct VarianceFinishParams {
  const double* partial;
  int blocks;
  int filled;
  double numel;
  double* out;
};

static_assert(sizeof(VarianceParams) == 40 && sizeof(VarianceFinishParams) == 32, "must match src/cuda/");

template <class T>
TSUGI_DEVICE void buffer_variance(const VarianceParams& p) {
  using Acc = typename Element<T>::Acc;
  SHARED_ARRAY(double, scratch, VARIANCE_THREADS / 32);
  const T* ring = static_cast<const T*>(p.ring);
  const bool aligned = aligned_rows(ring, p.slot_stride);
  double total = 0;
  const long long step = static_cast<long long>(gridDim.x) * VARIANCE_THREADS * 8;
  for (long long at = (static_cast<long long>(blockIdx.x) * VARIANCE_THREADS + threadIdx.x) * 8; at < p.numel; at += step) {
    const long long valid = p.numel - at;
    const T* const first = ring + at;
    Acc sum[8] = {}, squares[8] = {};
    auto add = [&](const Eight<T>& v, const Eight<T>& origin) {
#pragma unroll
      for (int i = 0; i < 8; ++i) {
        const Acc d = get_element(v, i) - get_element(origin, i);
        sum[i] += d;
        squares[i] += d * d;
      }
    };
    if (aligned && valid >= 8) {  // hoisted: a branch per load would serialize the loads
      constexpr int AHEAD = 16 / sizeof(T);
      const Eight<T> origin = load_eight(first, 8, true);
#pragma unroll 1
      for (int s = 1; s < p.filled; s += AHEAD) {
        Eight<T> slots[AHEAD];
#pragma unroll
        for (int i = 0; i < AHEAD; ++i) {
          // Slot 0 adds nothing, so it stands for those beyond the last.
          slots[i] = load_eight(first + (s + i < p.filled ? s + i : 0) * p.slot_stride, 8, true);
        }
#pragma unroll
        for (int i = 0; i < AHEAD; ++i) add(slots[i], origin);
      }
    } else {
      const Eight<T> origin = load_eight(first, valid, aligned);
#pragma unroll 1
      for (int s = 1; s < p.filled; ++s) add(load_eight(first + s * p.slot_stride, valid, aligned), origin);
    }
    const Acc n = static_cast<Acc>(p.filled);
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      const Acc spread = squares[i] - sum[i] * (sum[i] / n);
      // Clamp negative rounding error for constant elements; NaN propagates.
      total += static_cast<double>(spread < Acc(0) ? Acc(0) : spread);
    }
  }
  total = block_sum(total, scratch);
  if (threadIdx.x == 0) p.partial[blockIdx.x] = total;
}

TSUGI_DEVICE void buffer_variance_finish(const VarianceFinishParams& p) {
  SHARED_ARRAY(double, scratch, VARIANCE_THREADS / 32);
  double total = 0;
  for (int i = static_cast<int>(threadIdx.x); i < p.blocks; i += VARIANCE_THREADS) total += p.partial[i];
  total = block_sum(total, scratch);
  if (threadIdx.x != 0) return;
  *p.out = p.filled < 2 ? static_cast<double>(bits_float(0x7f800000u)) : total / ((p.filled - 1) * p.numel);
}

}  // namespace tsugi

#define TSUGI_KERNEL(T)                                                                      \
  extern "C" __global__ void __launch_bounds__(tsugi::VARIANCE_THREADS, sizeof(tsugi::T) == 8 ? 2 : 3) \
      tsugi_buffer_variance_##T(const __grid_constant__ tsugi::VarianceParams p) {           \
    tsugi::buffer_variance<tsugi::T>(p);                                                     \
  }
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
TSUGI_KERNEL(f32)
TSUGI_KERNEL(f64)
#undef TSUGI_KERNEL
extern "C" __global__ void __launch_bounds__(tsugi::VARIANCE_THREADS)
    tsugi_buffer_variance_finish(const __grid_constant__ tsugi::VarianceFinishParams p) {
  tsugi::buffer_variance_finish(p);
}
