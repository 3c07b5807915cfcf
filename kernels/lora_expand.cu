// out = src + H diag(s) B^T in the forward pass, and dX = mask(dH A) in the backward pass, for K adapters at once.
//
//   expand: out[m][o] = src[m][o] + sum over k of s_k * sum over j in adapter k of H[m][j] * B_k[o][j - begin_k]
//   dx:     out[m][i] = src[m][i] + sum over k of keep(k, m, i) / (1 - p) * sum over j in adapter k of dH[m][j] * A_k[j - begin_k][i]
//
// src may be null (out is write-only, and cuBLAS accumulates the base GEMM onto it), out itself, another tensor, or a broadcast bias
// row with stride 0. dx rarely has a src (the gradient from other consumers of X), so that case has separate kernel instances.
//
// A block computes a 128 x 128 tile and a warp 16 rows of it, with 64 accumulators per lane initialized from src. The K adapters form
// one matrix of R columns, processed 256 bytes per row at a time, so H and the weights are read once and K adds no cost. s is folded
// into the H operand. Weight columns are permuted within groups of 32 so that a lane holds eight consecutive outputs of a row: one
// 16-byte access and one dropout draw.
//
// H100, M=8192, O=4096, bf16, R=32: writing Y is 67 MB, 22 us at 3.0 TB/s (45 us with src), against 2.1 GFLOP, 3 us on tensor cores:
// memory-bound up to R = 256. Two short blocks per SM overlap one's loads with the other's stores. With dropout, each adapter has its
// own mask, saved by lora_x_pass, and is accumulated separately.
#include "parts.cuh"

namespace tsugi {

constexpr int EXPAND_COLUMNS = 128;
constexpr int EXPAND_THREADS = 256;
// Bytes per row of H and of the weights in one tile.
constexpr int EXPAND_INNER_BYTES = 256;

struct ExpandParams {
  const void* h;
  long long rows, columns, h_stride;
  const void* src;  // may be null
  long long src_stride;
  void* out;
  long long out_stride;
  const unsigned char* kept;  // mask bits saved by lora_x_pass, or null to regenerate them
  Adapters w;                 // B_k [O, r_k], or A_k [r_k, I]
  Dropout dropout;
  const RowTile* tiles;       // expert row tiles
  float reach, share;         // for float16 adapters, the power of two that divides the scales in `w`; 1 / reach
};

static_assert(sizeof(ExpandParams) == 1912, "must match src/cuda/");

// Tile position of output n's weights: within 32, output 8t + 2q + e is column 2t + e of the q-th 8-wide MMA.
TSUGI_DEVICE int expand_place(int n) { return (n & ~31) | (n >> 1 & 3) << 3 | (n >> 3 & 3) << 1 | (n & 1); }

// Two adjacent elements of an Eight<T>.
template <class T>
struct alignas(2 * sizeof(T)) Two {
  uint32_t word[sizeof(T) / 2];
};

// Stores the weights of outputs n to n + 7 into row r, in permuted order.
template <class E>
TSUGI_DEVICE void store_permuted(const Padded<E>& tile, int r, int n, const Eight<E>& v) {
#pragma unroll
  for (int q = 0; q < 4; ++q) {
    Two<E> two;
#pragma unroll
    for (int i = 0; i < static_cast<int>(sizeof(E)) / 2; ++i) two.word[i] = v.word32(q * static_cast<int>(sizeof(E)) / 2 + i);
    store_shared(tile.chunk(r, (n & ~31) + 8 * q + n / 8 % 4 * 2), two);
  }
}

template <class P>
struct ExpandShape {
  static constexpr int INNER = EXPAND_INNER_BYTES / static_cast<int>(sizeof(P));
};

template <class T, class P, bool DX, bool MASKED, bool SRC, bool EXPERTS>
TSUGI_DEVICE void lora_expand(const ExpandParams& p) {
  using Acc = typename Element<P>::Acc;
  using W = typename Multiplied<T, P, 2>::Type;
  constexpr bool SPLIT = IN_PARTS<T, P>;
  // s H could overflow float16 (max 65504), so s is at most 1 there and the epilogue rescales the accumulators.
  constexpr bool NARROW = !DX && std::is_same_v<P, f16>;
  constexpr int PER = 16 / sizeof(P), INNER = ExpandShape<P>::INNER, QS = EXPAND_COLUMNS / 32;
  DYNAMIC_SHARED(memory);
  SHARED_ARRAY(Acc, scales, INNER);
  const int tid = static_cast<int>(threadIdx.x), warp = tid / 32, g = lane_g(), t = lane_t();
  const unsigned column_tiles = static_cast<unsigned>((p.columns + EXPAND_COLUMNS - 1) / EXPAND_COLUMNS);
  const unsigned tile = blockIdx.x / column_tiles, column_tile = blockIdx.x - tile * column_tiles;
  const RowTile mine = row_tile(EXPERTS ? p.tiles : nullptr, tile, p.rows);
  if (EXPERTS && mine.count == 0) return;
  // Unrouted rows get an empty reduction (R = 0).
  const int R = EXPERTS && mine.expert == RowTile::NOBODY ? 0 : p.w.columns(), widest = larger(smaller((R + 15) & ~15, INNER), 16);
  // `columns` elements per row. For split operands, a row's high terms come first.
  auto tile_at = [](Shared base, int pitch, int columns) {
    if constexpr (SPLIT) {
      return InParts<Padded<bf16>>{{base, pitch}, columns * 2};
    } else {
      return Padded<P>{base, pitch};
    }
  };
  const Shared shared = shared_address(memory);
  const int pitch = Padded<P>::pitch_of(widest);
  const auto hs = tile_at(shared, pitch, widest);
  const auto ws = tile_at(shared + TILE_ROWS * pitch, DX ? Padded<P>::pitch_of(EXPAND_COLUMNS) : pitch, DX ? EXPAND_COLUMNS : widest);

  const long long row0 = mine.first, end = EXPERTS ? row0 + mine.count : p.rows, column0 = static_cast<long long>(column_tile) * EXPAND_COLUMNS;
  const long long row_g = row0 + warp * 16 + g, column_t = column0 + 8 * t;
  const int last_row = mine.count - 1;
  const int last_column = static_cast<int>(smaller<long long>(p.columns - column0, EXPAND_COLUMNS)) - 1;
  const bool inside = last_row == TILE_ROWS - 1 && last_column == EXPAND_COLUMNS - 1;

  // Loads the tiles for columns [r0, r0 + inner) of R. Columns are zero-padded; rows and outputs are clamped to the last one.
  auto load_tiles = [&](int r0, int inner) {
    // Recomputed: split operands leave no register to keep it in.
    const RowTile here = SPLIT ? row_tile(EXPERTS ? p.tiles : nullptr, anew(tile), p.rows) : mine;
    const int expert = EXPERTS ? larger(here.expert, 0) : 0;
    // Each thread copies 16 bytes of every step-th row, so it looks up the adapter only once.
    const int chunks = inner / PER, shift = 32 - leading_zeros(static_cast<uint32_t>(chunks - 1)), step = EXPAND_THREADS >> shift;
    const int j = (tid & ((1 << shift) - 1)) * PER, first = tid >> shift, left = R - r0 - j;
    if (j < inner) {
      const P* h = static_cast<const P*>(p.h) + here.first * p.h_stride + r0 + j;
      const bool aligned = aligned_rows(h, p.h_stride);
#pragma unroll 1
      for (int r = first; r < TILE_ROWS; r += step) {
        const P* row = h + smaller(r, last_row) * p.h_stride;
        if (aligned && left >= PER) {
          cp_async_16(place_of(hs, r, j), row);
        } else {
          stage_chunk(place_of(hs, r, j), row, left, aligned);
        }
      }
    }
    if constexpr (DX) {
      constexpr int EIGHTS = EXPAND_COLUMNS / 8;
      const int n = tid % EIGHTS * 8;
#pragma unroll 1
      for (int r = tid / EIGHTS; r < inner; r += EXPAND_THREADS / EIGHTS) {
        Eight<P> v{};
        if (r0 + r < R) {
          const int k = p.w.of(r0 + r);
          const P* row = static_cast<const P*>(p.w.ptr[k]) + (r0 + r - p.w.begin[k] + expert * (p.w.begin[k + 1] - p.w.begin[k])) * p.w.stride[k];
          v = load_eight(row + column0 + n, last_column + 1 - n, (reinterpret_cast<uintptr_t>(row) & 15) == 0);
        }
        if constexpr (SPLIT) {
          Eight<bf16> part[2];
          split_eight(v, part);
          store_permuted(ws.part(0), r, n, part[0]);
          store_permuted(ws.part(1), r, n, part[1]);
        } else {
          store_permuted(ws, r, n, v);
        }
      }
    } else {
      const long long above = expert * p.columns;  // skips the outputs of earlier experts
      const long long last_output = EXPERTS && R == 0 ? 0 : above + p.columns;
      stage_adapters<P, INNER, EXPAND_THREADS>(p.w, EXPAND_COLUMNS, above + column0, last_output, r0, inner, [&](int n, int at) { return place_of(ws, expand_place(n), at); });
    }
    if (!DX) {
      for (int i = tid; i < inner; i += EXPAND_THREADS) {
        scales[i] = r0 + i < R ? static_cast<Acc>(p.w.scale[p.w.of(r0 + i)]) : Acc(0);
      }
    }
    cp_async_commit();
  };

  load_tiles(0, widest);
  Acc sum[QS][4][4] = {};
  if (const T* const src = static_cast<const T*>(p.src); SRC && src) {
    const bool aligned = aligned_rows(src, p.src_stride);
    auto load = [&](bool whole) {
#pragma unroll
      for (int half = 0; half < 2; ++half) {
        const long long row = row_g + 8 * half;
#pragma unroll
        for (int q = 0; q < QS; ++q) {
          const long long valid = whole ? 8 : row < end ? p.columns - column_t - 32 * q : 0;
          const Eight<T> v = load_eight(src + row * p.src_stride + column_t + 32 * q, valid, whole || aligned);
#pragma unroll
          for (int i = 0; i < 8; ++i) {
            const Acc value = static_cast<Acc>(get_element(v, i));
            sum[q][i >> 1][2 * half + (i & 1)] = MASKED || NARROW ? value * p.share : value;
          }
        }
      }
    };
    if (inside && aligned) {
      load(true);
    } else {
      load(false);
    }
  }

  const DropoutState drop(p.dropout);
  for (int r0 = 0, inner = widest;;) {
    cp_async_wait<0>();
    __syncthreads();
    if constexpr (SPLIT) {
      // The rows of H, followed by those of B.
      split_in_place<EXPAND_THREADS>(hs, DX ? TILE_ROWS : TILE_ROWS + EXPAND_COLUMNS, inner, DX ? 0 : TILE_ROWS, shared_address(scales));
      __syncthreads();
    }
    auto step = [&](const Left<W>& left, int j, int q, Acc(&into)[4][4]) {
#pragma unroll
      for (int pair = 0; pair < 2; ++pair) {
        Right<W> right[2];
        if constexpr (DX) {
          load_right_pair_transposed(right[0], right[1], ws, j, 32 * q + 16 * pair);
        } else {
          load_right_pair(right[0], right[1], ws, 32 * q + 16 * pair, j);
        }
        multiply(into[2 * pair], left, right[0]);
        multiply(into[2 * pair + 1], left, right[1]);
      }
    };
    if constexpr (!MASKED) {
#pragma unroll 1
      for (int j = 0; j < inner; j += 16) {
        Left<W> left;
        load_left(left, hs, warp * 16, j);
        if constexpr (!DX && !SPLIT) scale_left(left, shared_address(scales) + j * static_cast<int>(sizeof(Acc)));
#pragma unroll
        for (int q = 0; q < QS; ++q) step(left, j, q, sum[q]);
      }
    } else {
#pragma unroll 1
      for (int k = p.w.of(r0); k < p.w.count && p.w.begin[k] < r0 + inner; ++k) {
        // This adapter's columns within the tile. Steps of 16 that reach beyond them are masked.
        const int begin = larger(p.w.begin[k] - r0, 0), end = smaller(p.w.begin[k + 1] - r0, inner);
        if (begin >= end) continue;
        const long long blocks = (p.rows + KEPT_ROWS - 1) / KEPT_ROWS;
        // Rows g and g + 8 are bytes 0 and 2 of this word, for the eight columns t of the first group of 32.
        const unsigned char* kept = p.kept;
        if (kept) {
          // Out-of-bounds rows are never stored, so they reuse the last valid row's bits. Their own may be unwritten.
          const int row = smaller(warp * 16 + g, last_row), block = row / KEPT_ROWS;
          kept += ((static_cast<long long>(column_tile) * p.w.count + k) * blocks + row0 / KEPT_ROWS + block) * 8 * KEPT_BYTES;
          kept += t / 2 * KEPT_BYTES + t % 2 * 4 + (kept_byte(row % KEPT_ROWS) & ~3);
        }
#pragma unroll
        for (int q = 0; q < QS; ++q) {
          Acc part[4][4] = {};
#pragma unroll 1
          for (int j = begin & ~15; j < end; j += 16) {
            Left<W> left;
            load_left(left, hs, warp * 16, j);
            if (j < begin || j + 16 > end) {
              uint32_t here = 0;
#pragma unroll
              for (int i = 0; i < 4; ++i) here |= j + lane_k(i) >= begin && j + lane_k(i) < end ? 17u << i : 0u;
              mask_left(left, here);
            }
            step(left, j, q, part);
          }
          uint32_t keep;  // the bits of row g in byte 0, of row g + 8 in byte 2
          if (kept) {
            keep = *reinterpret_cast<const uint32_t*>(kept + 2 * q * KEPT_BYTES) >> (g & 1) * 8;
          } else {
            keep = drop.keep(k, row_g, column_t / 8 + 4 * q) | drop.keep(k, row_g + 8, column_t / 8 + 4 * q) << 16;
          }
#pragma unroll
          for (int i = 0; i < 16; ++i) {
            const int at = 2 * (i >> 3) + (i & 1);
            if (keep >> ((i & 7) + 16 * (i >> 3)) & 1u) sum[q][i >> 1 & 3][at] += part[i >> 1 & 3][at];
          }
        }
      }
    }
    r0 += INNER;
    if (r0 >= R) break;
    __syncthreads();
    inner = smaller((R - r0 + 15) & ~15, INNER);
    load_tiles(r0, inner);
  }

  const Acc factor = MASKED ? static_cast<Acc>(p.dropout.factor) : p.reach;
  long long out_row = row_g, out_end = end;
  if constexpr (SPLIT && (DX || EXPERTS)) {  // recomputed to save registers
    const uint32_t thread = anew(threadIdx.x);
    const RowTile again = row_tile(EXPERTS ? p.tiles : nullptr, anew(tile), p.rows);
    out_row = again.first + thread / 32 * 16 + thread % 32 / 4;
    out_end = EXPERTS ? again.first + again.count : p.rows;
  }
  T* const out = static_cast<T*>(p.out) + out_row * p.out_stride + column_t;
  const bool aligned = aligned_rows(static_cast<const T*>(p.out), p.out_stride);
  auto store = [&](bool whole) {
#pragma unroll
    for (int half = 0; half < 2; ++half) {
#pragma unroll
      for (int q = 0; q < QS; ++q) {
        Acc v[8];
#pragma unroll
        for (int i = 0; i < 8; ++i) v[i] = MASKED || NARROW ? sum[q][i >> 1][2 * half + (i & 1)] * factor : sum[q][i >> 1][2 * half + (i & 1)];
        const long long valid = whole ? 8 : out_row + 8 * half < out_end ? p.columns - column_t - 32 * q : 0;
        store_eight(out + 8 * half * p.out_stride + 32 * q, pack_eight<T>(v), valid, whole || aligned);
      }
    }
  };
  // One branch for the whole tile, except for an accumulating dX with split operands, which has no registers for it.
  if (!(SPLIT && DX && SRC) && inside && aligned) {
    store(true);
  } else {
    store(false);
  }
}

}  // namespace tsugi

#define TSUGI_INSTANCE(NAME, T, P, DX, MASKED, SRC, EXPERTS)                                              \
  extern "C" __global__ void __launch_bounds__(tsugi::EXPAND_THREADS, tsugi::AT_ONCE<tsugi::T, tsugi::P>) \
      tsugi_##NAME##_##T##_##P(const __grid_constant__ tsugi::ExpandParams p) {                           \
    tsugi::lora_expand<tsugi::T, tsugi::P, DX, MASKED, SRC, EXPERTS>(p);                                  \
  }
#define TSUGI_ROWS(STEM, T, P, EXPERTS)                            \
  TSUGI_INSTANCE(STEM##_expand, T, P, false, false, true, EXPERTS) \
  TSUGI_INSTANCE(STEM##_dx_masked, T, P, true, true, false, EXPERTS)
#define TSUGI_KERNEL(T, P)                                           \
  TSUGI_ROWS(lora, T, P, false)                                      \
  TSUGI_INSTANCE(lora_dx, T, P, true, false, false, false)           \
  TSUGI_INSTANCE(lora_dx_onto, T, P, true, false, true, false)       \
  TSUGI_INSTANCE(lora_dx_masked_onto, T, P, true, true, true, false) \
  TSUGI_ROWS(lora_experts, T, P, true)
TSUGI_KERNEL(bf16, bf16)
TSUGI_KERNEL(f16, f16)
TSUGI_KERNEL(bf16, f32)
TSUGI_KERNEL(f16, f32)
TSUGI_KERNEL(f32, f32)
TSUGI_KERNEL(f64, f64)
#undef TSUGI_KERNEL
#undef TSUGI_ROWS
#undef TSUGI_INSTANCE
