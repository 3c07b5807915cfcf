// Rounds a matrix to the operand of an int8 matmul: an activation, a gradient, or a weight as it is stored. The gated
// activation of an MLP and its gradients are computed here too, so that they need not be read again.
//
// A line is a row, or a column for the transposed operand of the backward pass. Each 64 values of a line get fixed
// signs and are rotated by a Hadamard matrix, which spreads an outlier over all of them. Both operands of a matmul are
// rotated alike, so their product stays the same. Each line then has one scale:
//
//   code = round(127 value / largest),   where largest is the line's greatest magnitude
//
// A line with an infinity or a NaN has that as its `largest`, so all its products are not finite either.
#include "blocks.cuh"
#include "gated.cuh"

namespace tsugi {

constexpr int INT8_ROTATED = 64;
constexpr int INT8_ROW_THREADS = 512;
constexpr int INT8_ROW_ROUNDS = 8;
constexpr int INT8_STRIP = 128;
constexpr int INT8_STRIP_PITCH = 129;

// The 4-bit weights of bitsandbytes: value = table[code] scale, with the first code in the high half of a byte.
struct FourBits {
  const void* scales;  // float32, or else indexes into `nested_table`
  const float* table;
  const float* nested_table;  // if not null, scale = nested_table[index] nested_scales[block / 256] + offset
  const float* nested_scales;
  const float* offset;
  int block_shift;  // a block has 2^block_shift values
};

// The stored matrix is the gate. With `grad`, the operand and `out` have the rows of d_gate, and then those of d_up.
struct GatedSource {
  const void* up;
  const void* grad;
  void* out;
  int is_gelu;
};

struct Int8OperandParams {
  const void* stored;
  const bf16* column_scales;  // optional, and only for rows
  uint8_t* codes;
  uint32_t* largest;  // float32, whose bits are ordered as integers
  int rows, columns;
  int divides;   // by the column scales, as an activation does. A weight multiplies
  int measures;  // whether this is the first of the two launches for columns
  GatedSource gated;
  FourBits four_bits;
  BlockFormat format;
};

static_assert(sizeof(Int8OperandParams) == 536, "must match src/cuda/");

// ---- stored matrices ----------------------------------------------------------------------------------------------

// Each reader returns the 8 values from an index of the flattened matrix on. One thread's indexes are equal modulo the
// size of a GGUF block, and the constructor gets the first.
template <class T>
struct ReadDense {
  const T* values;

  TSUGI_DEVICE ReadDense(const Int8OperandParams& p, uint32_t) : values(static_cast<const T*>(p.stored)) {}

  TSUGI_DEVICE void read(uint32_t index, float (&v)[8]) const {
    const Eight<T> eight = load_eight(values + index, 8, true);
#pragma unroll
    for (int i = 0; i < 8; ++i) v[i] = get_element(eight, i);
  }
};

struct ReadFourBits {
  const FourBits& of;
  const uint32_t* codes;
  const float* table;

  TSUGI_DEVICE ReadFourBits(const Int8OperandParams& p, uint32_t)
      : of(p.four_bits), codes(static_cast<const uint32_t*>(p.stored)), table(shared_table(of.table)) {}

  TSUGI_DEVICE float scale_of(uint32_t block) const {
    if (!of.nested_table) return static_cast<const float*>(of.scales)[block];
    const float level = of.nested_table[static_cast<const uint8_t*>(of.scales)[block]];
    return unfused_product(level, of.nested_scales[block / 256]) + *of.offset;
  }

  TSUGI_DEVICE void read(uint32_t index, float (&v)[8]) const {
    const uint32_t eight = codes[index / 8];
    const float scale = scale_of(index >> of.block_shift);
#pragma unroll
    for (int i = 0; i < 8; ++i) v[i] = table[eight >> 4 * (i ^ 1) & 15] * scale;
  }
};

struct ReadBlocks {
  const uint8_t* blocks;
  int shift;
  BlockReader reader;

  TSUGI_DEVICE ReadBlocks(const Int8OperandParams& p, uint32_t first)
      : blocks(static_cast<const uint8_t*>(p.stored)),
        shift(31 - leading_zeros(p.format.size)),
        reader(p.format, first & (p.format.size - 1)) {}

  TSUGI_DEVICE void read(uint32_t index, float (&v)[8]) const {
    reader.read(blocks + static_cast<size_t>(index >> shift) * reader.format.bytes, v);
  }
};

// Computes the values, and also writes them in 16 bits.
template <class T>
struct ReadGated {
  const Int8OperandParams& p;
  bool is_of_gate;
  uint32_t skipped;  // the elements of the result before this half of it

  TSUGI_DEVICE ReadGated(const Int8OperandParams& p, uint32_t first) : p(p) {
    const uint32_t half = p.gated.grad ? static_cast<uint32_t>(p.rows / 2) * p.columns : 0;
    is_of_gate = first < half;
    skipped = is_of_gate ? 0 : half;
  }

  TSUGI_DEVICE void read(uint32_t index, float (&v)[8]) const {
    const auto load = [&](const void* of) {
      return load_eight(static_cast<const T*>(of) + (index - skipped), 8, true);
    };
    const Eight<T> gate = load(p.stored), factor = load(p.gated.grad ? p.gated.grad : p.gated.up);
    const Eight<T> up = is_of_gate ? load(p.gated.up) : factor;
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      const Activation found = activation(get_element(gate, i), p.gated.is_gelu);
      const float own = get_element(factor, i);
      v[i] = is_of_gate ? gate_gradient(own, get_element(up, i), found) : times_activation<T>(own, found);
    }

    // The operand is that of the rounded values. So an overflow of float16 reaches it.
    const Eight<T> result = pack_eight<T>(v);
    store_eight(static_cast<T*>(p.gated.out) + index, result, 8, true);
#pragma unroll
    for (int i = 0; i < 8; ++i) v[i] = get_element(result, i);
  }
};

// ---- rotation and rounding ----------------------------------------------------------------------------------------

// Without these signs, the mean of 64 values would go into a single one.
constexpr uint64_t INT8_SIGNS = 0x9e3779b97f4a7c15ull;
// 2^-100, so that a line of zeros divides by no zero.
constexpr uint32_t LEAST_MAGNITUDE = 27u << 23;

// Rotates the part of 64 values that a thread has, without its lanes' share. The lowest bits of `signs` are its own.
template <int N>
TSUGI_DEVICE void rotate_in_thread(float (&v)[N], uint64_t signs) {
#pragma unroll
  for (int i = 0; i < N; ++i) v[i] *= signs >> i & 1 ? -0.125f : 0.125f;

#pragma unroll
  for (int distance = 1; distance < N; distance *= 2) {
#pragma unroll
    for (int i = 0; i < N; ++i) {
      if (i & distance) continue;
      const float first = v[i], second = v[i + distance];
      v[i] = first + second;
      v[i + distance] = first - second;
    }
  }
}

// Rotates the 64 values of 8 consecutive lanes.
TSUGI_DEVICE void rotate_in_lanes(float (&v)[8]) {
  rotate_in_thread(v, INT8_SIGNS >> threadIdx.x % 8 * 8);
#pragma unroll
  for (int distance = 1; distance < 8; distance *= 2) {
    const float sign = threadIdx.x & distance ? -1.0f : 1.0f;
#pragma unroll
    for (int i = 0; i < 8; ++i) v[i] = sign * v[i] + __shfl_xor_sync(0xffffffffu, v[i], distance);
  }
}

// Unlike fmaxf, the comparison of bits keeps a NaN.
template <int N>
TSUGI_DEVICE uint32_t with_magnitudes(uint32_t largest, const float (&v)[N]) {
#pragma unroll
  for (int i = 0; i < N; ++i) largest = larger(largest, float_bits(v[i]) & 0x7fffffffu);
  return largest;
}

// Adding 1.5 x 2^23 rounds to an integer, which is then the low byte of the sum.
TSUGI_DEVICE uint32_t four_codes(const float* v, float factor) {
  const auto code = [=](int i) { return float_bits(v[i] * factor + 12582912.0f); };
  return low_bytes(code(0), code(1), code(2), code(3));
}

// Returns the greatest value of the block to all its threads.
TSUGI_DEVICE uint32_t largest_of_block(uint32_t own) {
  SHARED_ARRAY(uint32_t, of_warps, INT8_ROW_THREADS / 32);
#pragma unroll
  for (int distance = 16; distance; distance /= 2) own = larger(own, __shfl_xor_sync(0xffffffffu, own, distance));
  if (threadIdx.x % 32 == 0) of_warps[threadIdx.x / 32] = own;
  __syncthreads();

#pragma unroll 1
  for (unsigned warp = 0; warp < blockDim.x / 32; ++warp) own = larger(own, of_warps[warp]);
  return own;
}

// ---- kernels ------------------------------------------------------------------------------------------------------

TSUGI_DEVICE void balance(const Int8OperandParams& p, int column, float (&v)[8]) {
  const Eight<bf16> scales = load_eight(p.column_scales + column, 8, true);
#pragma unroll
  for (int i = 0; i < 8; ++i) v[i] *= p.divides ? fast_reciprocal(get_element(scales, i)) : get_element(scales, i);
}

// A block rounds one row, which it keeps in registers. So each value is read once.
template <class Reader>
TSUGI_DEVICE void int8_rows(const Int8OperandParams& p, uint32_t row) {
  const uint32_t start = row * p.columns;
  const auto column_of = [](int round) { return static_cast<int>(round * blockDim.x + threadIdx.x) * 8; };
  const Reader reader(p, start + column_of(0));

  float values[INT8_ROW_ROUNDS][8] = {};
#pragma unroll
  for (int round = 0; round < INT8_ROW_ROUNDS; ++round) {
    if (column_of(round) < p.columns) reader.read(start + column_of(round), values[round]);
  }

  uint32_t largest = LEAST_MAGNITUDE;
#pragma unroll
  for (int round = 0; round < INT8_ROW_ROUNDS; ++round) {
    if (static_cast<int>(round * blockDim.x) * 8 >= p.columns) break;
    if (p.column_scales && column_of(round) < p.columns) balance(p, column_of(round), values[round]);
    rotate_in_lanes(values[round]);
    largest = with_magnitudes(largest, values[round]);
  }
  largest = largest_of_block(largest);
  if (threadIdx.x == 0) p.largest[row] = largest;

  const float factor = 127 * fast_reciprocal(bits_float(largest));
#pragma unroll
  for (int round = 0; round < INT8_ROW_ROUNDS; ++round) {
    const uint64_t low = four_codes(values[round], factor), high = four_codes(values[round] + 4, factor);
    if (column_of(round) < p.columns)
      *reinterpret_cast<uint64_t*>(p.codes + start + column_of(round)) = low | high << 32;
  }
}

// Neighboring blocks take the two gradients of one row, so that the second finds its inputs in the cache.
template <class T>
TSUGI_DEVICE void int8_gated(const Int8OperandParams& p) {
  int8_rows<ReadGated<T>>(p, p.gated.grad ? blockIdx.x / 2 + blockIdx.x % 2 * (p.rows / 2) : blockIdx.x);
}

// A block takes 64 rows of a strip of columns, and each thread one column of those. A column spans many blocks, so the
// first launch only raises `largest`, and the second writes the codes, transposed.
template <class Reader>
TSUGI_DEVICE void int8_columns(const Int8OperandParams& p) {
  DYNAMIC_SHARED(memory);
  float* tile = reinterpret_cast<float*>(memory);
  const int first_row = blockIdx.x * INT8_ROTATED, first_column = blockIdx.y * INT8_STRIP;

  // A warp reads 8 rows of 32 columns at a time. With the odd pitch, each of its stores goes to 32 banks.
  const int lane = threadIdx.x % 32, within = threadIdx.x / 32 * 32 + lane % 4 * 8;
  const Reader reader(p, first_column + within);
  if (first_column + within < p.columns) {
#pragma unroll
    for (int round = 0; round < INT8_ROTATED / 8; ++round) {
      const int row = 8 * round + lane / 4;
      float v[8];
      reader.read(static_cast<uint32_t>(first_row + row) * p.columns + first_column + within, v);
#pragma unroll
      for (int i = 0; i < 8; ++i) tile[row * INT8_STRIP_PITCH + within + i] = v[i];
    }
  }
  __syncthreads();

  const int column = first_column + threadIdx.x;
  if (column >= p.columns) return;
  float line[INT8_ROTATED];
#pragma unroll
  for (int row = 0; row < INT8_ROTATED; ++row) line[row] = tile[row * INT8_STRIP_PITCH + threadIdx.x];
  rotate_in_thread(line, INT8_SIGNS);
  if (p.measures) {
    atomicMax(p.largest + column, with_magnitudes(LEAST_MAGNITUDE, line));
    return;
  }

  const float factor = 127 * fast_reciprocal(bits_float(p.largest[column]));
  const auto codes = [&](int row) { return four_codes(line + row, factor); };
  uint8_t* out = p.codes + static_cast<size_t>(column) * p.rows + first_row;
#pragma unroll
  for (int row = 0; row < INT8_ROTATED; row += 16)
    store_16(out + row, {codes(row), codes(row + 4), codes(row + 8), codes(row + 12)});
}

}  // namespace tsugi

#define TSUGI_KERNELS(NAME, READER)                                                   \
  extern "C" __global__ void __launch_bounds__(tsugi::INT8_ROW_THREADS, 1)            \
      tsugi_int8_rows_##NAME(const __grid_constant__ tsugi::Int8OperandParams p) {    \
    tsugi::int8_rows<tsugi::READER>(p, blockIdx.x);                                   \
  }                                                                                   \
  extern "C" __global__ void __launch_bounds__(tsugi::INT8_STRIP, 4)                  \
      tsugi_int8_columns_##NAME(const __grid_constant__ tsugi::Int8OperandParams p) { \
    tsugi::int8_columns<tsugi::READER>(p);                                            \
  }
TSUGI_KERNELS(bf16, ReadDense<tsugi::bf16>)
TSUGI_KERNELS(f16, ReadDense<tsugi::f16>)
TSUGI_KERNELS(4bit, ReadFourBits)
TSUGI_KERNELS(blocks, ReadBlocks)
#undef TSUGI_KERNELS

#define TSUGI_KERNEL(T)                                                          \
  extern "C" __global__ void __launch_bounds__(tsugi::INT8_ROW_THREADS, 1)       \
      tsugi_int8_gated_##T(const __grid_constant__ tsugi::Int8OperandParams p) { \
    tsugi::int8_gated<tsugi::T>(p);                                              \
  }
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
#undef TSUGI_KERNEL
