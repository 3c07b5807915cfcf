// The variance trigger: packs the blocks of 8 values whose mean magnitude exceeds a threshold that fills the message.
//
//   clear     zeroes the histogram and the message
//   measure   the only pass over the values: keys, signs, their histogram, and the sum of squares
//   choose    one thread block finds the threshold, and writes the header and the statistics
//   count     blocks above and at the threshold, per thread block
//   emit      scans those counts and writes the entries
//
// The threshold never leaves the device. Atomics add integers only, so the bytes do not depend on their order.
// H100, 42 M elements: 168 MB of values and 3 x 21 MB of keys, 77 us at 3.0 TB/s.
#include "sparse.cuh"

namespace tsugi {

constexpr int SPARSE_KEYS = 4096;
constexpr int SPARSE_SMALLEST = 16;
constexpr int SPARSE_RANGE = 256;

struct SparsePackParams {
  SparseLayout layout;
  const float* values;
  uint8_t* message;  // aligned to 4 bytes
  long long bytes;
  float* statistics;
  uint32_t* keys;       // [blocks], with the signs in the upper half
  uint32_t* histogram;  // [SPARSE_KEYS]
  uint32_t* plan;       // threshold, step, and how many blocks at the threshold fire
  uint32_t* above;      // [groups]
  uint32_t* ties;       // [groups]
  float* squares;       // [groups]
  uint32_t groups;      // thread blocks of measure, count and emit
  uint32_t each;        // blocks of values per group
};

static_assert(sizeof(SparsePackParams) == 120, "must match src/cuda/");
static_assert(SPARSE_RANGE == SPARSE_THREADS, "choose has one thread per key that may fire");

// Deterministic sum over the thread block, valid in thread 0.
TSUGI_DEVICE float sum_of_floats(float value) {
  SHARED_ARRAY(float, of_warp, SPARSE_THREADS / 32);
#pragma unroll
  for (int d = 16; d; d /= 2) value += __shfl_xor_sync(0xffffffffu, value, d);
  if (threadIdx.x % 32 == 0) of_warp[threadIdx.x / 32] = value;
  __syncthreads();
#pragma unroll
  for (int i = 1; i < SPARSE_THREADS / 32; ++i) value += of_warp[i];
  return value;
}

TSUGI_DEVICE void sparse_clear(const SparsePackParams& p) {
  const uint32_t first = blockIdx.x * SPARSE_THREADS + threadIdx.x, threads = gridDim.x * SPARSE_THREADS;
  const uint32_t words = static_cast<uint32_t>(p.bytes >> 2);
  for (uint32_t i = first; i < SPARSE_KEYS; i += threads) p.histogram[i] = 0;
  for (uint32_t i = first; i < words; i += threads) reinterpret_cast<uint32_t*>(p.message)[i] = 0;
  if (first < (p.bytes & 3)) p.message[4ll * words + first] = 0;
}

TSUGI_DEVICE void sparse_measure(const SparsePackParams& p) {
  DYNAMIC_SHARED(memory);
  uint32_t* histogram = reinterpret_cast<uint32_t*>(memory);
  for (uint32_t i = threadIdx.x; i < SPARSE_KEYS; i += SPARSE_THREADS) histogram[i] = 0;
  __syncthreads();
  const bool aligned = aligned_rows(p.values, 0);
  float square = 0;
  each_in_range(p.each, p.layout.blocks, [&](uint32_t block) {
    if (block >= p.layout.blocks) return;
    const long long first = static_cast<long long>(block) * SPARSE_BLOCK;
    const Eight<float> v = load_eight(p.values + first, p.layout.numel - first, aligned);
    float m[SPARSE_BLOCK];
    uint32_t signs = 0;
#pragma unroll
    for (int i = 0; i < SPARSE_BLOCK; ++i) {
      m[i] = bits_float(v.word32(i) & 0x7fffffffu);
      signs |= v.word32(i) >> 31 << i;
      square += m[i] * m[i];
    }
    const float mean = (((m[0] + m[1]) + (m[2] + m[3])) + ((m[4] + m[5]) + (m[6] + m[7]))) * 0.125f;
    const uint32_t key = (float_bits(mean) >> SPARSE_KEY_SHIFT) % SPARSE_KEYS;
    p.keys[block] = key | signs << 16;
    atomicAdd(histogram + key, 1u);
  });
  square = sum_of_floats(square);  // its barrier also completes the histogram
  if (threadIdx.x == 0) p.squares[blockIdx.x] = square;
  for (uint32_t i = threadIdx.x; i < SPARSE_KEYS; i += SPARSE_THREADS) {
    if (histogram[i]) atomicAdd(p.histogram + i, histogram[i]);
  }
}

TSUGI_DEVICE void sparse_choose(const SparsePackParams& p) {
  // Each thread looks at consecutive keys, the largest first. The first that finds a block has the top key.
  constexpr int OWN = SPARSE_KEYS / SPARSE_THREADS;
  uint32_t found = 0;
  for (int i = 0; i < OWN; ++i) {
    const uint32_t key = SPARSE_KEYS - OWN * (threadIdx.x + 1) + i;
    if (p.histogram[key]) found = key;
  }
  const bool is_first = block_scan(found).before == 0;
  const int top = static_cast<int>(block_scan(is_first ? found : 0).total), key = top - static_cast<int>(threadIdx.x);
  const uint32_t here = top < SPARSE_NONFINITE && key >= SPARSE_SMALLEST ? p.histogram[key] : 0;
  const Scanned larger_ones = block_scan(here);
  const uint32_t count = smaller(larger_ones.total, p.layout.capacity);
  float square = 0;
  for (uint32_t i = threadIdx.x; i < p.groups; i += SPARSE_THREADS) square += p.squares[i];
  square = sum_of_floats(square);

  uint32_t* header = reinterpret_cast<uint32_t*>(p.message);
  if (threadIdx.x == 0) {
    header[0] = SPARSE_FORMAT, header[1] = static_cast<uint32_t>(p.layout.numel), header[2] = count;
    p.statistics[0] = square / static_cast<float>(larger(header[1], 1u));
    p.statistics[2] = static_cast<float>(count);
    if (count == 0) {
      p.plan[0] = SPARSE_KEYS, p.plan[1] = 1, p.plan[2] = 0;
      p.statistics[1] = bits_float(top < SPARSE_NONFINITE ? 0 : 0x7fc00000u);
    }
  }
  if (larger_ones.before < count && count <= larger_ones.before + here) {
    const uint32_t threshold = static_cast<uint32_t>(key), step = threadIdx.x / 4 + 1;
    p.plan[0] = threshold, p.plan[1] = step, p.plan[2] = count - larger_ones.before;
    header[3] = threshold | step << 16;
    p.statistics[1] = bits_float(threshold << SPARSE_KEY_SHIFT);
  }
}

TSUGI_DEVICE void sparse_count(const SparsePackParams& p) {
  const uint32_t threshold = p.plan[0];
  uint32_t above = 0, ties = 0;
  each_in_range(p.each, p.layout.blocks, [&](uint32_t block) {
    const uint32_t key = block < p.layout.blocks ? p.keys[block] & 0xffffu : 0;
    above += key > threshold, ties += key == threshold;
  });
  above = block_scan(above).total, ties = block_scan(ties).total;
  if (threadIdx.x == 0) p.above[blockIdx.x] = above, p.ties[blockIdx.x] = ties;
}

// Sets bits that no other thread sets, so adding them is the same as OR.
TSUGI_DEVICE void put_bits(uint8_t* message, long long at, uint32_t bits) {
  uint32_t* word = reinterpret_cast<uint32_t*>(message) + (at >> 5);
  const uint64_t moved = static_cast<uint64_t>(bits) << (at & 31);
  atomicAdd(word, static_cast<uint32_t>(moved));
  if (moved >> 32) atomicAdd(word + 1, static_cast<uint32_t>(moved >> 32));
}

TSUGI_DEVICE void sparse_emit(const SparsePackParams& p) {
  const uint32_t threshold = p.plan[0], step = p.plan[1], quota = p.plan[2], low_bits = p.layout.low_bits;
  uint32_t above = sum_of_first(p.above, blockIdx.x), ties = sum_of_first(p.ties, blockIdx.x);
  each_in_range(p.each, p.layout.blocks, [&](uint32_t block) {
    const uint32_t word = block < p.layout.blocks ? p.keys[block] : 0, key = word & 0xffffu;
    const Scanned both = block_scan(key > threshold ? 1u : key == threshold ? 1u << 16 : 0u);
    const uint32_t earlier_ties = ties + (both.before >> 16);
    if (key > threshold || (key == threshold && earlier_ties < quota)) {
      const uint32_t i = above + (both.before & 0xffffu) + smaller(earlier_ties, quota);
      const uint32_t low = block & ((1u << low_bits) - 1);
      put_bits(p.message, p.layout.entry(i), word >> 16 | (key - threshold) / step << 8 | low << SPARSE_CODE_BITS);
      put_bits(p.message, p.layout.first_mark + i + (block >> low_bits), 1);
    }
    above += both.total & 0xffffu, ties += both.total >> 16;
  });
}

}  // namespace tsugi

TSUGI_SPARSE_KERNEL(clear, SparsePackParams)
TSUGI_SPARSE_KERNEL(measure, SparsePackParams)
TSUGI_SPARSE_KERNEL(choose, SparsePackParams)
TSUGI_SPARSE_KERNEL(count, SparsePackParams)
TSUGI_SPARSE_KERNEL(emit, SparsePackParams)
