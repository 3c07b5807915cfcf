// Decodes blocks of GGUF into a dense tensor.
//
// A thread decodes 8 consecutive values, at the same place in each of several blocks. Each block is read once, and each
// value is written once.
#include "blocks.cuh"

namespace tsugi {

constexpr int DECODE_THREADS = 256;
constexpr int DECODE_ROUNDS = 8;

struct DecodeBlocksParams {
  const uint8_t* blocks;
  void* values;
  long long count;
  BlockFormat format;
};

static_assert(sizeof(DecodeBlocksParams) == 432, "must match src/cuda/");

template <class T>
TSUGI_DEVICE void decode_blocks(const DecodeBlocksParams& p) {
  const int size = p.format.size, position = static_cast<int>(threadIdx.x) * 8 % size;
  const BlockReader reader(p.format, position);
  const bool aligned = all_aligned(p.values);

  const int per_round = DECODE_THREADS * 8 / size;
  long long index = static_cast<long long>(blockIdx.x) * DECODE_ROUNDS * per_round + threadIdx.x * 8 / size;
  for (int round = 0; round < DECODE_ROUNDS && index < p.count; ++round, index += per_round) {
    float values[8];
    reader.read(p.blocks + index * p.format.bytes, values);
    store_eight(static_cast<T*>(p.values) + index * size + position, pack_eight<T>(values), 8, aligned);
  }
}

}  // namespace tsugi

#define TSUGI_KERNEL(T)                                                              \
  extern "C" __global__ void __launch_bounds__(tsugi::DECODE_THREADS, 4)             \
      tsugi_decode_blocks_##T(const __grid_constant__ tsugi::DecodeBlocksParams p) { \
    tsugi::decode_blocks<tsugi::T>(p);                                               \
  }
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
TSUGI_KERNEL(f32)
#undef TSUGI_KERNEL
