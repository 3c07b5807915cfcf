// X W^T of two int8 operands on the tensor cores, with the epilogue of int8_result.cuh. The sums stay in registers,
// where the tensor cores also add the adapter to them in 16 bits.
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

static_assert(sizeof(Int8MatmulParams) == 216, "must match src/cuda/");

// Returns the offset of 16 bytes in a tile. The swizzle puts one chunk of 8 consecutive rows into all 32 banks.
TSUGI_DEVICE int chunk_at(int row, int chunk) { return row * INT8_STEP + (chunk ^ (row >> 1 & 3)) * 16; }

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

// A warp's 64 x 64 values of the result, in the fragments of the tensor cores. A lane has 8 columns in each half of
// them, and one row in each of their 8 parts.
struct WarpResult {
  const Int8Result& result;
  const Int8Output& output;
  int first_row, first_column;
  float values[4][8][4];

  TSUGI_DEVICE int row_of(int part) const { return first_row + 8 * part + threadIdx.x % 32 / 4; }
  TSUGI_DEVICE int row_to_read(int part) const { return smaller(row_of(part), result.rows - 1); }
  TSUGI_DEVICE int column_of(int half) const { return first_column + 32 * half + threadIdx.x % 4 * 8; }

  template <class Value>
  static TSUGI_DEVICE Value& at(Value (&fragments)[4][8][4], int part, int half, int i) {
    return fragments[part / 2][4 * half + i / 2][part % 2 * 2 + i % 2];
  }

  TSUGI_DEVICE void scale(const int (&sums)[4][8][4]) {
#pragma unroll
    for (int half = 0; half < 2; ++half) {
      const Eight<float> of_columns = load_eight(result.w_largest + column_of(half), 8, true);
#pragma unroll
      for (int part = 0; part < 8; ++part) {
        const float of_row = result.scale_of_row(row_to_read(part));
#pragma unroll
        for (int i = 0; i < 8; ++i)
          at(values, part, half, i) = static_cast<float>(at(sums, part, half, i)) * get_element(of_columns, i) * of_row;
      }
    }
  }

  template <class T>
  TSUGI_DEVICE void add_adapter() {
#pragma unroll 1
    for (int step = 0; step < output.rank; step += 16) {
      uint4 stored[8];
      FourValues of_h[8], of_b[8];
#pragma unroll
      for (int i = 0; i < 8; ++i) stored[i] = output.load_ranks(output.h, anew(row_to_read(i)), step);
#pragma unroll
      for (int i = 0; i < 8; ++i) of_h[i] = output.rounded<T>(stored[i], 1.0f);

      const int column = anew(first_column - output.first + row_of_weight(threadIdx.x % 32 / 4));
#pragma unroll
      for (int i = 0; i < 8; ++i) stored[i] = output.load_ranks(output.b, column + row_of_weight(8 * i), step);
#pragma unroll
      for (int i = 0; i < 8; ++i) of_b[i] = output.rounded<T>(stored[i], output.scaling_at(step));

#pragma unroll
      for (int i = 0; i < 4; ++i) {
        const uint32_t rows[4] = {of_h[2 * i].low, of_h[2 * i + 1].low, of_h[2 * i].high, of_h[2 * i + 1].high};
#pragma unroll
        for (int j = 0; j < 8; ++j) {
          const uint32_t columns[2] = {of_b[j].low, of_b[j].high};
          mma_m16n8k16(values[i][j], rows, columns, T{});
        }
      }
    }
  }

  template <class T>
  TSUGI_DEVICE void store() {
#pragma unroll
    for (int half = 0; half < 2; ++half) {
      // All loads come before the first store, so that their latencies overlap.
      Eight<T> base[8];
#pragma unroll
      for (int part = 0; part < 8; ++part) {
        if (row_of(part) < result.rows) base[part] = output.load_base<T>(row_of(part), column_of(half));
      }

#pragma unroll
      for (int part = 0; part < 8; ++part) {
        float eight[8];
#pragma unroll
        for (int i = 0; i < 8; ++i) eight[i] = at(values, part, half, i);
        if (row_of(part) < result.rows) output.store(row_of(part), column_of(half), eight, base[part]);
      }
    }
  }
};

// Writes a warp's part of the result, from this row and column on.
template <class T>
TSUGI_DEVICE void write_sums(const Int8Result& result, int first_row, int first_column, const int (&sums)[4][8][4]) {
  if (first_column >= result.columns) return;
  WarpResult own{result, result.output_of(first_column), first_row, first_column, {}};
  own.scale(sums);
  own.add_adapter<T>();
  own.store<T>();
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
  write_sums<T>(result, first_row + warp_row, first_column + warp_column, sums);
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
