// The epilogue of an int8 matmul as a kernel of its own, for the int32 sums of cuBLASLt. It adds no adapter.
#include "int8_result.cuh"

namespace tsugi {

constexpr int INT8_SCALE_THREADS = 128;

struct Int8ScaleParams {
  Int8Result result;
  const int* sums;
};

static_assert(sizeof(Int8ScaleParams) == 200, "must match src/cuda/");

template <class T>
TSUGI_DEVICE void int8_scale(const Int8ScaleParams& p) {
  const Int8Result& result = p.result;
  const int row = blockIdx.x, column = (blockIdx.y * INT8_SCALE_THREADS + threadIdx.x) * 8;
  if (column >= result.columns) return;
  const Int8Output& output = result.output_of(column);

  const int* at = p.sums + static_cast<size_t>(row) * result.columns + column;
  const Eight<int> sums{{load_16(at), load_16(at + 4)}};
  const Eight<float> of_columns = load_eight(result.w_largest + column, 8, true);
  const float of_row = result.scale_of_row(row);
  const Eight<T> base = output.load_base<T>(row, column);

  float values[8];
#pragma unroll
  for (int i = 0; i < 8; ++i)
    values[i] = static_cast<float>(static_cast<int>(sums.word32(i))) * get_element(of_columns, i) * of_row;
  output.store(row, column, values, base);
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
