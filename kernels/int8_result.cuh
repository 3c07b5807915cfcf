// The result of an int8 matmul: out = base + sums x_largest w_largest / 127^2 + scaling h B^T.
//
// Layers that read one input share a matmul. Their weights are consecutive rows of W, and each has its own output.
#pragma once

#include "common.cuh"

namespace tsugi {

constexpr int INT8_OUTPUTS = 3;

struct Int8Output {
  void* out;         // [rows, columns]
  const void* base;  // optional: a bias, or else `out` itself
  const void* h;     // [rows, rank]
  const void* b;     // [columns, rank]
  int first;         // the row of W at which this layer begins
  int columns;
  int base_pitch;
  int rank;  // a multiple of 4, and 0 without an adapter
  int has_float32_adapter;
  float scaling;

  // Each column below is a row of W.
  template <class T>
  TSUGI_DEVICE Eight<T> load_base(int row, int column) const {
    if (!base) return {};
    return load_eight(static_cast<const T*>(base) + static_cast<size_t>(row) * base_pitch + (column - first), 8, true);
  }

  template <class T>
  TSUGI_DEVICE void store(int row, int column, const float (&values)[8], const Eight<T>& of_base) const {
    float total[8];
#pragma unroll
    for (int i = 0; i < 8; ++i) total[i] = values[i] + get_element(of_base, i);
    T* at = static_cast<T*>(out) + static_cast<size_t>(row) * columns + (column - first);
    store_eight(at, pack_eight<T>(total), 8, true);
  }
};

struct Int8Result {
  Int8Output outputs[INT8_OUTPUTS];  // one that is not used begins at the end of W
  const float* x_largest;
  const float* w_largest;
  int rows, columns;

  TSUGI_DEVICE const Int8Output& output_of(int column) const {
    return outputs[(column >= outputs[1].first) + (column >= outputs[2].first)];
  }

  TSUGI_DEVICE float scale_of_row(int row) const { return x_largest[row] * (1.0f / (127 * 127)); }
};

}  // namespace tsugi
