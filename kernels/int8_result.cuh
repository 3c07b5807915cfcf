// The result of an int8 matmul: out = base + sums x_largest w_largest / 127^2 + scaling h B^T.
//
// Layers that read one input share a matmul. Their weights are consecutive rows of W, and each has its own output.
#pragma once

#include "common.cuh"

namespace tsugi {

constexpr int INT8_OUTPUTS = 3;
constexpr float INT8_UNIT = 1.0f / (127 * 127);

// Returns the row of W that lies in this row of its tile. A lane has 2 columns in each of 4 neighboring fragments, and
// this order makes them 8 consecutive ones, which it stores at once.
TSUGI_DEVICE int row_of_weight(int row) { return (row & ~30) | (row & 6) << 2 | (row & 24) >> 2; }

// Two registers of a fragment in 16 bits.
struct alignas(8) FourValues {
  uint32_t low, high;
};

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

  // A sum over the rank may have any order, so a lane takes 4 consecutive ranks of the 16 from `step` on, from both
  // factors. Beyond the last rank, it reads others, and their scaling is 0.
  static TSUGI_DEVICE int rank_of_lane(int step) { return step + threadIdx.x % 4 * 4; }
  TSUGI_DEVICE float scaling_at(int step) const { return rank_of_lane(step) < rank ? scaling : 0.0f; }

  // Returns those ranks of a row of h or B, as they are stored.
  TSUGI_DEVICE uint4 load_ranks(const void* factor, int row, int step) const {
    const size_t index = static_cast<size_t>(row) * rank + smaller(rank_of_lane(step), rank - 4);
    if (has_float32_adapter) return load_16(static_cast<const float*>(factor) + index);
    const FourValues four = static_cast<const FourValues*>(factor)[index / 4];
    return {four.low, four.high, 0, 0};
  }

  template <class T>
  TSUGI_DEVICE FourValues rounded(const uint4& ranks, float factor) const {
    float v[4] = {bits_float(ranks.x), bits_float(ranks.y), bits_float(ranks.z), bits_float(ranks.w)};
    if (!has_float32_adapter) {
#pragma unroll
      for (int i = 0; i < 4; ++i) v[i] = widen(T{static_cast<uint16_t>((i < 2 ? ranks.x : ranks.y) >> i % 2 * 16)});
    }
    return {pack_two(T{}, v[0] * factor, v[1] * factor), pack_two(T{}, v[2] * factor, v[3] * factor)};
  }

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

  TSUGI_DEVICE float scale_of_row(int row) const { return x_largest[row] * INT8_UNIT; }
};

}  // namespace tsugi
