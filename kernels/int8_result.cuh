// The epilogue of an int8 matmul: out += sums x_largest w_largest / 127^2, where `out` already has the adapters' term.
#pragma once

#include "common.cuh"

namespace tsugi {

struct Int8Result {
  void* out;  // [rows, columns]
  const float* x_largest;
  const float* w_largest;
  int rows, columns;

  template <class T>
  TSUGI_DEVICE T* at(int row, int column) const {
    return static_cast<T*>(out) + static_cast<size_t>(row) * columns + column;
  }

  // Stores 8 values. The caller has loaded what they are added to, and the largest values of their operands.
  template <class T>
  TSUGI_DEVICE void store(int row, int column, const int (&sums)[8], const Eight<T>& before, float of_row,
                          const Eight<float>& of_columns) const {
    const float scale = of_row * (1.0f / (127 * 127));
    float values[8];
#pragma unroll
    for (int i = 0; i < 8; ++i)
      values[i] = static_cast<float>(sums[i]) * get_element(of_columns, i) * scale + get_element(before, i);
    store_eight(at<T>(row, column), pack_eight<T>(values), 8, true);
  }
};

}  // namespace tsugi
