// The epilogue of an int8 matmul as a kernel of its own, for the int32 sums of cuBLASLt.
#include "int8_result.cuh"

namespace tsugi {

constexpr int INT8_SCALE_THREADS = 128;

struct Int8ScaleParams {
  Int8Result result;
  const int* sums;
};

static_assert(sizeof(Int8ScaleParams) == 40, "must match src/cuda/");

template <class T>
TSUGI_DEVICE void int8_scale(const Int8ScaleParams& p) {
  const int row = blockIdx.x, column = (blockIdx.y * INT8_SCALE_THREADS + threadIdx.x) * 8;
  if (column >= p.result.columns) return;

  const int* at = p.sums + static_cast<size_t>(row) * p.result.columns + column;
  const Eight<int> eight{{load_16(at), load_16(at + 4)}};
  int sums[8];
#pragma unroll
  for (int i = 0; i < 8; ++i) sums[i] = static_cast<int>(eight.word32(i));

  const Int8Result& result = p.result;
  const Eight<T> before = load_eight(result.at<T>(row, column), 8, true);
  result.store(row, column, sums, before, result.x_largest[row], load_eight(result.w_largest + column, 8, true));
}

}  // namespace tsugi

#define TSUGI_KERNEL(T)                                                        \
  extern "C" __global__ void __launch_bounds__(tsugi::INT8_SCALE_THREADS)      \
      tsugi_int8_scale_##T(const __grid_constant__ tsugi::Int8ScaleParams p) { \
    tsugi::int8_scale<tsugi::T>(p);                                            \
  }
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
#undef TSUGI_KERNEL
