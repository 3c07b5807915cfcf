// X W^T of two int8 operands on the tensor cores, with the epilogue of int8_result.cuh. The sums stay in registers.
//
// A block computes 128 rows of 128 or 256 columns, and each of its warps 64 x 64 of them. It steps through the depth by
// 64 bytes. The copies of two later steps are in flight, and each warp loads the fragments of half a step ahead.
#include "int8_result.cuh"

namespace tsugi {

constexpr int INT8_TILE_ROWS = 128;
constexpr int INT8_STEP = 64;
constexpr int INT8_STAGES = 3;
constexpr int INT8_BAND = 16;

struct Int8MatmulParams {
  Int8Result result;
  const uint8_t* x;  // [rows, depth]
  const uint8_t* w;  // [columns, depth]
  int depth;
};

static_assert(sizeof(Int8MatmulParams) == 56, "must match src/cuda/");

// Returns the offset of 16 bytes in a tile. The swizzle puts one chunk of 8 consecutive rows into all 32 banks.
TSUGI_DEVICE int chunk_at(int row, int chunk) { return row * INT8_STEP + (chunk ^ (row >> 1 & 3)) * 16; }

// Returns the row of W that lies in this row of its tile. A lane has 2 columns in each of 4 neighboring fragments, and
// this order makes them 8 consecutive ones, which it stores at once.
TSUGI_DEVICE int row_of_weight(int row) { return (row & ~30) | (row & 6) << 2 | (row & 24) >> 2; }

// Copies one thread's chunks of a tile. A row beyond the matrix repeats its last one, and its sums are not stored.
template <int ROWS, int THREADS>
struct TileCopier {
  static constexpr int CHUNKS = 4 * ROWS / THREADS;
  const uint8_t* from[CHUNKS];

  TSUGI_DEVICE TileCopier(const uint8_t* matrix, int first, int rows, int depth, bool is_weight) {
#pragma unroll
    for (int i = 0; i < CHUNKS; ++i) {
      const int row = threadIdx.x / 4 + i * THREADS / 4;
      const int source = smaller(first + (is_weight ? row_of_weight(row) : row), rows - 1);
      from[i] = matrix + static_cast<size_t>(source) * depth + threadIdx.x % 4 * 16;
    }
  }

  TSUGI_DEVICE void copy_next(Shared tile) {
    const Shared to = tile + chunk_at(threadIdx.x / 4, threadIdx.x % 4);
#pragma unroll
    for (int i = 0; i < CHUNKS; ++i) {
      cp_async_16(to + i * THREADS / 4 * INT8_STEP, from[i]);
      from[i] += INT8_STEP;
    }
  }
};

// A warp's operands for half a step.
struct Fragments {
  uint32_t x[4][4], w[4][4];  // of 16 rows each

  // The addresses are those of this lane in the first 16 rows.
  TSUGI_DEVICE void load(Shared of_x, Shared of_w) {
#pragma unroll
    for (int i = 0; i < 4; ++i) {
      ldmatrix_x4(x[i], of_x + i * 16 * INT8_STEP);
      ldmatrix_x4(w[i], of_w + i * 16 * INT8_STEP);
    }
  }

  TSUGI_DEVICE void multiply(int (&sums)[4][8][4]) const {
#pragma unroll
    for (int j = 0; j < 8; ++j) {
      const uint32_t columns[2] = {w[j / 2][j % 2 * 2], w[j / 2][j % 2 * 2 + 1]};
#pragma unroll
      for (int i = 0; i < 4; ++i) mma_m16n8k32_int8(sums[i][j], x[i], columns);
    }
  }
};

// Adds a warp's sums to the result, from this row and column on.
template <class T>
TSUGI_DEVICE void add_sums(const Int8Result& result, int first_row, int first_column, const int (&sums)[4][8][4]) {
  if (first_column >= result.columns) return;
  const int lane = threadIdx.x % 32;
  const auto row_of = [&](int part) { return first_row + 8 * part + lane / 4; };

#pragma unroll
  for (int half = 0; half < 2; ++half) {
    // All loads come before the first store, so that their latencies overlap.
    const int column = first_column + 32 * half + lane % 4 * 8;
    const Eight<float> of_columns = load_eight(result.w_largest + column, 8, true);
    Eight<T> before[8];
    float of_rows[8];
#pragma unroll
    for (int part = 0; part < 8; ++part) {
      if (row_of(part) >= result.rows) continue;
      before[part] = load_eight(result.at<T>(row_of(part), column), 8, true);
      of_rows[part] = result.x_largest[row_of(part)];
    }

#pragma unroll
    for (int part = 0; part < 8; ++part) {
      int eight[8];
#pragma unroll
      for (int i = 0; i < 8; ++i) eight[i] = sums[part / 2][4 * half + i / 2][part % 2 * 2 + i % 2];
      if (row_of(part) < result.rows)
        result.store(row_of(part), column, eight, before[part], of_rows[part], of_columns);
    }
  }
}

template <class T, int COLUMNS>
TSUGI_DEVICE void int8_matmul(const Int8MatmulParams& p) {
  constexpr int THREADS = COLUMNS, OF_X = INT8_TILE_ROWS * INT8_STEP, STAGE = OF_X + COLUMNS * INT8_STEP;
  DYNAMIC_SHARED(memory);
  const Shared stages = shared_address(memory);
  const Int8Result& result = p.result;

  // Consecutive blocks go down a band of tiles and then to its next columns, so both operands stay in the L2 cache.
  const int row_tiles = (result.rows + INT8_TILE_ROWS - 1) / INT8_TILE_ROWS;
  const int per_band = INT8_BAND * ((result.columns + COLUMNS - 1) / COLUMNS);
  const int top = blockIdx.x / per_band * INT8_BAND, within = blockIdx.x % per_band;
  const int height = smaller(row_tiles - top, INT8_BAND);
  const int first_row = (top + within % height) * INT8_TILE_ROWS, first_column = within / height * COLUMNS;

  TileCopier<INT8_TILE_ROWS, THREADS> x(p.x, first_row, result.rows, p.depth, false);
  TileCopier<COLUMNS, THREADS> w(p.w, first_column, result.columns, p.depth, true);
  const int steps = p.depth / INT8_STEP;
  const auto copy = [&](int step, int stage) {
    if (step < steps) {
      x.copy_next(stages + stage);
      w.copy_next(stages + stage + OF_X);
    }
    cp_async_commit();
  };

  const int lane = threadIdx.x % 32, warp_row = threadIdx.x / 32 % 2 * 64, warp_column = threadIdx.x / 64 * 64;
  const int of_x = chunk_at(warp_row + lane % 16, lane / 16);
  const int of_w = OF_X + chunk_at(warp_column + lane / 16 * 8 + lane % 8, lane / 8 % 2);
  constexpr int OTHER_HALF = 32;  // the bit of an offset that selects half a step

#pragma unroll
  for (int step = 0; step < INT8_STAGES - 1; ++step) copy(step, step * STAGE);
  cp_async_wait<INT8_STAGES - 2>();
  __syncthreads();

  int sums[4][8][4] = {};
  Fragments first, second;
  first.load(stages + of_x, stages + of_w);
  int stage = 0, spent = (INT8_STAGES - 1) * STAGE;
#pragma unroll 1
  for (int step = 0; step < steps; ++step) {
    second.load(stages + stage + (of_x ^ OTHER_HALF), stages + stage + (of_w ^ OTHER_HALF));
    copy(step + INT8_STAGES - 1, spent);
    first.multiply(sums);

    // Behind this barrier, the next stage has arrived, and every warp has read this one.
    cp_async_wait<INT8_STAGES - 2>();
    __syncthreads();
    spent = stage;
    stage = stage == (INT8_STAGES - 1) * STAGE ? 0 : stage + STAGE;
    first.load(stages + stage + of_x, stages + stage + of_w);  // which is not used after the last step
    second.multiply(sums);
  }
  add_sums<T>(result, first_row + warp_row, first_column + warp_column, sums);
}

}  // namespace tsugi

#define TSUGI_KERNEL(T, COLUMNS)                                                              \
  extern "C" __global__ void __launch_bounds__(COLUMNS, 256 / COLUMNS)                        \
      tsugi_int8_matmul_##T##_n##COLUMNS(const __grid_constant__ tsugi::Int8MatmulParams p) { \
    tsugi::int8_matmul<tsugi::T, COLUMNS>(p);                                                 \
  }
TSUGI_KERNEL(bf16, 128)
TSUGI_KERNEL(bf16, 256)
TSUGI_KERNEL(f16, 128)
TSUGI_KERNEL(f16, 256)
#undef TSUGI_KERNEL
