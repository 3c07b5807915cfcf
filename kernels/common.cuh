// Shared kernel utilities: element types, 8-element access, Philox dropout, the adapter table and block reductions.
#pragma once

#include "mma.cuh"

namespace tsugi {

constexpr int MAX_ADAPTERS = 64;

using f32 = float;
using f64 = double;

// LoRA kernel instances: X(activation type, adapter type, columns of R per block). A larger R uses more blocks.
#define TSUGI_EACH_LOW_RANK(X)                          \
  X(bf16, bf16, 16) X(bf16, bf16, 32) X(bf16, bf16, 64) \
  X(f16, f16, 16) X(f16, f16, 32) X(f16, f16, 64)       \
  X(bf16, f32, 16) X(bf16, f32, 32)                     \
  X(f16, f32, 16) X(f16, f32, 32)                       \
  X(f32, f32, 16) X(f32, f32, 32)                       \
  X(f64, f64, 16)

// Wider instances for the passes over X. The 16-bit ones use fewer pipeline stages.
#define TSUGI_EACH_WIDE(X) X(bf16, bf16, 128) X(f16, f16, 128) X(bf16, f32, 64)
constexpr int WIDE_RANKS = 128;
constexpr int WIDE_STAGES = 3;

// ---- element types ------------------------------------------------------------------------------------------------

TSUGI_DEVICE float widen(bf16 v) { return bf16_to_f32(v.bits); }
TSUGI_DEVICE float widen(f16 v) { return f16_to_f32(v.bits); }
TSUGI_DEVICE float widen(float v) { return v; }
TSUGI_DEVICE double widen(double v) { return v; }

template <class T>
struct Element;
template <>
struct Element<bf16> {
  using Acc = float;
  static TSUGI_DEVICE bf16 from(float v) { return bf16{f32_to_bf16(v)}; }
  static TSUGI_DEVICE bf16 from(double v) { return from(static_cast<float>(v)); }
};
template <>
struct Element<f16> {
  using Acc = float;
  static TSUGI_DEVICE f16 from(float v) { return f16{f32_to_f16(v)}; }
  static TSUGI_DEVICE f16 from(double v) { return from(static_cast<float>(v)); }
};
template <>
struct Element<float> {
  using Acc = float;
  static TSUGI_DEVICE float from(float v) { return v; }
  static TSUGI_DEVICE float from(double v) { return static_cast<float>(v); }
};
template <>
struct Element<double> {
  using Acc = double;
  static TSUGI_DEVICE double from(double v) { return v; }
};

// Two 16-bit elements in a word, the first in the low half.
TSUGI_DEVICE uint32_t pack_two(bf16, float low, float high) { return f32_to_bf16x2(low, high); }
TSUGI_DEVICE uint32_t pack_two(f16, float low, float high) { return f32_to_f16x2(low, high); }

template <class T>
TSUGI_DEVICE T zero_of() {
  return Element<T>::from(typename Element<T>::Acc(0));
}

// Returns the nearest value of T. The conversion of a pair has four times the throughput of a single one.
template <class T>
TSUGI_DEVICE float rounded(float v) {
  if constexpr (sizeof(T) == 2) {
    return widen(T{static_cast<uint16_t>(pack_two(T{}, v, 0.0f))});
  } else {
    return v;
  }
}

template <class T>
TSUGI_DEVICE T smaller(T a, T b) {
  return a < b ? a : b;
}
template <class T>
TSUGI_DEVICE T larger(T a, T b) {
  return a > b ? a : b;
}

// ---- eight elements at a time -------------------------------------------------------------------------------------

// Eight consecutive elements as 16-byte words: 1 for 16-bit types, 2 for fp32, 4 for fp64.
template <class T>
struct Eight {
  static constexpr int WORDS = 8 * sizeof(T) / 16;
  uint4 w[WORDS];

  // i must be a compile-time constant after unrolling.
  TSUGI_DEVICE uint32_t word32(int i) const {
    const uint4& v = w[i / 4];
    return i % 4 == 0 ? v.x : i % 4 == 1 ? v.y : i % 4 == 2 ? v.z : v.w;
  }
  TSUGI_DEVICE void set_word32(int i, uint32_t b) {
    uint4& v = w[i / 4];
    (i % 4 == 0 ? v.x : i % 4 == 1 ? v.y : i % 4 == 2 ? v.z : v.w) = b;
  }
};

TSUGI_DEVICE float get_element(const Eight<bf16>& v, int i) { return bf16_to_f32(static_cast<uint16_t>(v.word32(i / 2) >> (16 * (i & 1)))); }
TSUGI_DEVICE float get_element(const Eight<f16>& v, int i) { return f16_to_f32(static_cast<uint16_t>(v.word32(i / 2) >> (16 * (i & 1)))); }
TSUGI_DEVICE float get_element(const Eight<float>& v, int i) { return bits_float(v.word32(i)); }
TSUGI_DEVICE double get_element(const Eight<double>& v, int i) {
  const uint64_t b = static_cast<uint64_t>(v.word32(2 * i + 1)) << 32 | v.word32(2 * i);
#ifdef __CUDACC__
  return __longlong_as_double(static_cast<long long>(b));
#else
  double d;
  memcpy(&d, &b, 8);
  return d;
#endif
}

template <class T, class A>
TSUGI_DEVICE Eight<T> pack_eight(const A (&v)[8]) {
  Eight<T> out;
  if constexpr (sizeof(T) == 2) {
#pragma unroll
    for (int i = 0; i < 4; ++i) out.set_word32(i, pack_two(T{}, static_cast<float>(v[2 * i]), static_cast<float>(v[2 * i + 1])));
  } else if constexpr (sizeof(T) == 4) {
#pragma unroll
    for (int i = 0; i < 8; ++i) out.set_word32(i, float_bits(static_cast<float>(v[i])));
  } else {
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      const double d = static_cast<double>(v[i]);
#ifdef __CUDACC__
      const uint64_t b = static_cast<uint64_t>(__double_as_longlong(d));
#else
      uint64_t b;
      memcpy(&b, &d, 8);
#endif
      out.set_word32(2 * i, static_cast<uint32_t>(b));
      out.set_word32(2 * i + 1, static_cast<uint32_t>(b >> 32));
    }
  }
  return out;
}

// Whether rows starting at p, `stride` elements apart, allow 16-byte accesses.
template <class T>
TSUGI_DEVICE bool aligned_rows(const T* p, long long stride) {
  return ((reinterpret_cast<uintptr_t>(p) | static_cast<uintptr_t>(stride * static_cast<long long>(sizeof(T)))) & 15) == 0;
}

// Whether all these addresses allow 16-byte accesses.
template <class... T>
TSUGI_DEVICE bool all_aligned(const T*... p) {
  return ((reinterpret_cast<uintptr_t>(p) | ...) & 15) == 0;
}

// Loads p[0..8), zero-filling the elements from `valid` on.
template <class T>
TSUGI_DEVICE Eight<T> load_eight(const T* p, long long valid, bool aligned) {
  Eight<T> out;
  if (aligned && valid >= 8) {
#pragma unroll
    for (int i = 0; i < Eight<T>::WORDS; ++i) out.w[i] = load_16(reinterpret_cast<const char*>(p) + 16 * i);
  } else {
    typename Element<T>::Acc v[8];
#pragma unroll
    for (int i = 0; i < 8; ++i) v[i] = i < valid ? widen(p[i]) : typename Element<T>::Acc(0);
    out = pack_eight<T>(v);
  }
  return out;
}

template <class T>
TSUGI_DEVICE void store_eight(T* p, const Eight<T>& v, long long valid, bool aligned) {
  if (aligned && valid >= 8) {
#pragma unroll
    for (int i = 0; i < Eight<T>::WORDS; ++i) store_16(reinterpret_cast<char*>(p) + 16 * i, v.w[i]);
  } else {
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      if (i < valid) p[i] = Element<T>::from(get_element(v, i));
    }
  }
}

// Copies one 16-byte chunk to a shared-memory tile: `valid` elements from global memory, then zeros. The caller commits and
// waits. Chunks that cp.async cannot copy are stored synchronously.
template <class T>
TSUGI_DEVICE void stage_chunk(Shared shared, const T* global, long long valid, bool aligned) {
  constexpr int PER = 16 / sizeof(T);
  if (aligned) {
    // An out-of-bounds address is never read, because its copy size is 0.
    cp_async_16(shared, global, static_cast<int>(larger<long long>(smaller<long long>(valid, PER), 0)) * static_cast<int>(sizeof(T)));
    return;
  }
#pragma unroll
  for (int i = 0; i < PER; ++i) store_shared(shared + i * static_cast<int>(sizeof(T)), i < valid ? global[i] : zero_of<T>());
}

// ---- adapters -----------------------------------------------------------------------------------------------------

// K adapters side by side, by value in the kernel's parameters: adapter k has the columns [begin[k], begin[k + 1]) of R.
struct Adapters {
  void* ptr[MAX_ADAPTERS];
  long long stride[MAX_ADAPTERS];  // elements between rows of adapter k
  double scale[MAX_ADAPTERS];
  int begin[MAX_ADAPTERS + 1];
  int count;

  TSUGI_DEVICE int of(int column) const {
    int k = 0;
    while (k + 1 < count && column >= begin[k + 1]) ++k;
    return k;
  }
  TSUGI_DEVICE int columns() const { return begin[count]; }
};

// ---- experts ------------------------------------------------------------------------------------------------------

// A block's consecutive rows and their expert: up to TILE_ROWS rows, as planned by lora_experts_plan. An adapter's matrices are
// stacked by expert.
struct RowTile {
  static constexpr int NOBODY = -1, REFUSED = -2;  // unrouted rows; invalid `ends`
  long long first;
  int count;
  int expert;
};

constexpr int TILE_ROWS = 128;

// Returns tile `index` from the table or, without a table, from `rows` rows of a dense layer.
TSUGI_DEVICE RowTile row_tile(const RowTile* tiles, unsigned index, long long rows) {
  if (tiles) return tiles[index];
  const long long first = static_cast<long long>(index) * TILE_ROWS;
  return {first, static_cast<int>(smaller<long long>(rows - first, TILE_ROWS)), 0};
}

// The rows [first, last) of one split: `each` rows, or one of `pieces` pieces of an expert's rows, bounds[e] to bounds[e + 1].
// The index after the last expert holds the unrouted rows.
struct RowRange {
  long long first, last;
};
template <bool EXPERTS>
TSUGI_DEVICE RowRange rows_of_split(int split, long long each, long long rows, const long long* bounds, int pieces) {
  if constexpr (EXPERTS) {
    const int expert = split / pieces, piece = split - expert * pieces;
    const long long begin = bounds[expert], end = bounds[expert + 1];
    const int part = (static_cast<int>(end - begin) + pieces - 1) / pieces;
    const long long first = smaller(begin + static_cast<long long>(piece) * part, end);
    return {first, smaller(first + part, end)};
  } else {
    return {split * each, smaller(split * each + each, rows)};
  }
}

// ---- dropout ------------------------------------------------------------------------------------------------------

// Element (adapter, row, column) is kept where its 16-bit draw is at least `threshold`; 0 keeps everything.
struct Dropout {
  const long long* rng;  // seed, offset
  double factor;         // 65536 / (65536 - threshold)
  unsigned threshold;
};

struct Philox {
  uint32_t x, y, z, w;
};

// Philox4x32 with 7 rounds (Salmon et al., 2011).
TSUGI_DEVICE Philox philox(uint32_t c0, uint32_t c1, uint32_t c2, uint32_t c3, uint32_t k0, uint32_t k1) {
#pragma unroll
  for (int round = 0; round < 7; ++round) {
    if (round) {
      k0 += 0x9E3779B9u;
      k1 += 0xBB67AE85u;
    }
    const WideProduct p0 = wide_product(0xD2511F53u, c0), p1 = wide_product(0xCD9E8D57u, c2);
    const uint32_t n0 = p1.high ^ c1 ^ k0, n2 = p0.high ^ c3 ^ k1;
    c1 = p1.low;
    c3 = p0.low;
    c0 = n0;
    c2 = n2;
  }
  return Philox{c0, c1, c2, c3};
}

struct DropoutState {
  uint32_t key0, key1, offset, high, threshold;

  TSUGI_DEVICE explicit DropoutState(const Dropout& d) : key0(0), key1(0), offset(0), high(0), threshold(d.threshold) {
    if (threshold) {
      const uint64_t seed = static_cast<uint64_t>(d.rng[0]), at = static_cast<uint64_t>(d.rng[1]);
      key0 = static_cast<uint32_t>(seed);
      key1 = static_cast<uint32_t>(seed >> 32);
      offset = static_cast<uint32_t>(at);
      high = (static_cast<uint32_t>(at >> 32) & 0xffffu) << 16;
    }
  }

  // The eight 16-bit draws of columns 8 group .. 8 group + 7 of a row, the low half of x first.
  TSUGI_DEVICE Philox draw(int adapter, long long row, long long group) const {
    return philox(static_cast<uint32_t>(group), static_cast<uint32_t>(row), static_cast<uint32_t>(adapter) | high, offset, key0, key1);
  }

  // Returns the keep mask of these columns, one bit each.
  TSUGI_DEVICE uint32_t keep(int adapter, long long row, long long group) const {
    const Philox p = draw(adapter, row, group);
    const uint32_t least = threshold << 16;  // comparing the whole word tests its high half
    uint32_t bits = 0;
#pragma unroll
    for (int i = 3; i >= 0; --i) {
      const uint32_t w = i == 0 ? p.x : i == 1 ? p.y : i == 2 ? p.z : p.w;
      bits = append_at_least(bits, w, least);
      bits = append_at_least(bits, w << 16, least);
    }
    return bits;
  }

  // Returns these columns with the dropped ones zeroed.
  template <class T>
  TSUGI_DEVICE Eight<T> masked(const Eight<T>& v, const Philox& p) const {
    const uint32_t least = threshold << 16;
    Eight<T> out = v;
#pragma unroll
    for (int i = 0; i < 4; ++i) {
      const uint32_t w = i == 0 ? p.x : i == 1 ? p.y : i == 2 ? p.z : p.w;
      const bool even = w << 16 >= least, odd = w >= least;
      if constexpr (sizeof(T) == 2) {
        const uint32_t two = v.word32(i), one = even ? two : two & 0xffff0000u;
        out.set_word32(i, odd ? one : one & 0xffffu);
      } else {
        constexpr int WORDS = sizeof(T) / 4;
#pragma unroll
        for (int j = 0; j < WORDS; ++j) {
          out.set_word32(2 * i * WORDS + j, even ? v.word32(2 * i * WORDS + j) : 0u);
          out.set_word32((2 * i + 1) * WORDS + j, odd ? v.word32((2 * i + 1) * WORDS + j) : 0u);
        }
      }
    }
    return out;
  }
};

// ---- reductions ---------------------------------------------------------------------------------------------------

// Deterministic block-wide sum, valid in thread 0. `scratch` holds one value per warp.
TSUGI_DEVICE double block_sum(double v, double* scratch) {
#pragma unroll
  for (int d = 16; d; d /= 2) v += __shfl_down_sync(0xffffffffu, v, d);
  const int warp = static_cast<int>(threadIdx.x) / 32, warps = static_cast<int>(blockDim.x) / 32;
  if (threadIdx.x % 32 == 0) scratch[warp] = v;
  __syncthreads();
  if (threadIdx.x == 0) {
    for (int i = 1; i < warps; ++i) v += scratch[i];
  }
  return v;
}

}  // namespace tsugi
