// The epilogue of an int8 matmul: out += sums x_largest w_largest / 127^2, where `out` already has the adapters' term.
#pragma once

#include "common.cuh"

namespace tsugi {

struct Int8Result {
  void* out;  // [rows, columns]
  const float* x_largest;
  const float* w_largest;
  int rows, columns;

  // `of_columns` is 8 values of w_largest.
  template <class T>
  TSUGI_DEVICE void add(int row, int column, const Eight<float>& of_columns, const int (&sums)[8]) const {
    T* at = static_cast<T*>(out) + static_cast<size_t>(row) * columns + column;
    const Eight<T> before = load_eight(at, 8, true);
    const float of_row = x_largest[row] * (1.0f / (127 * 127));

    float values[8];
#pragma unroll
    for (int i = 0; i < 8; ++i)
      values[i] = static_cast<float>(sums[i]) * get_element(of_columns, i) * of_row + get_element(before, i);
    store_eight(at, pack_eight<T>(values), 8, true);
  }
};

}  // namespace tsugi
