// Validates a message of sparse_pack and adds its values, times a factor, to a tensor.
//
//   marks     counts the index marks, per thread block
//   decode    scans those counts and writes the indices
//   verify    checks the header, and that the indices increase and are in range
//   add       adds the blocks, or fills the tensor with NaN if any check failed: an error would need a host synchronization
//
// Reads of the message are bounded by the layout, which the host derives from its length, and not by its contents.
#include "sparse.cuh"

namespace tsugi {

struct SparseAddParams {
  SparseLayout layout;
  const uint8_t* message;
  float* sum;
  uint32_t* marks;    // [groups]
  uint32_t* faults;   // [groups]
  uint32_t* indices;  // [capacity]
  uint32_t groups;    // thread blocks of every launch
  uint32_t each;      // 32-bit words of marks per group
  float factor;
};

static_assert(sizeof(SparseAddParams) == 88, "must match src/cuda/");

// Reads 1 to 32 bits, and only the bytes that hold them.
TSUGI_DEVICE uint32_t read_bits(const uint8_t* message, long long at, uint32_t count) {
  const uint32_t skipped = static_cast<uint32_t>(at & 7);
  uint64_t bits = 0;
#pragma unroll
  for (uint32_t i = 0; i < 5; ++i) {
    if (8 * i < skipped + count) bits |= static_cast<uint64_t>(message[(at >> 3) + i]) << (8 * i);
  }
  return static_cast<uint32_t>(bits >> skipped) & 0xffffffffu >> (32 - count);
}

TSUGI_DEVICE uint32_t header_word(const SparseAddParams& p, int i) { return read_bits(p.message, 32 * i, 32); }
TSUGI_DEVICE uint32_t entry_at(const SparseAddParams& p, uint32_t i) {
  return read_bits(p.message, p.layout.entry(i), SPARSE_CODE_BITS + p.layout.low_bits);
}

// Calls f(position of the first mark, marks, how many are set) for this thread block's words of marks.
template <class F>
TSUGI_DEVICE void each_mark_word(const SparseAddParams& p, F&& f) {
  const uint32_t words = (p.layout.marks + 31) / 32;
  each_in_range(p.each, words, [&](uint32_t word) {
    const uint32_t at = 32 * word;
    const uint32_t marks = word < words ? read_bits(p.message, p.layout.first_mark + at, smaller(p.layout.marks - at, 32u)) : 0;
    uint32_t count = 0;
    for (uint32_t rest = marks; rest; rest &= rest - 1) ++count;
    f(at, marks, count);
  });
}

TSUGI_DEVICE void sparse_marks(const SparseAddParams& p) {
  uint32_t total = 0;
  each_mark_word(p, [&](uint32_t, uint32_t, uint32_t count) { total += count; });
  total = block_scan(total).total;
  if (threadIdx.x == 0) p.marks[blockIdx.x] = total;
}

TSUGI_DEVICE void sparse_decode(const SparseAddParams& p) {
  uint32_t earlier = sum_of_first(p.marks, blockIdx.x);
  each_mark_word(p, [&](uint32_t at, uint32_t marks, uint32_t count) {
    const Scanned scanned = block_scan(count);
    for (uint32_t i = earlier + scanned.before; marks && i < p.layout.capacity; marks >>= 1, ++at) {
      if (!(marks & 1)) continue;
      // Limiting the high part keeps an index that is out of range from wrapping around.
      const uint32_t high = smaller(at - i, (p.layout.blocks >> p.layout.low_bits) + 1);
      p.indices[i] = high << p.layout.low_bits | entry_at(p, i) >> SPARSE_CODE_BITS;
      ++i;
    }
    earlier += scanned.total;
  });
}

TSUGI_DEVICE void sparse_verify(const SparseAddParams& p) {
  const uint32_t count = sum_of_first(p.marks, p.groups), scale = header_word(p, 3);
  bool is_valid = header_word(p, 0) == SPARSE_FORMAT && header_word(p, 1) == p.layout.numel && header_word(p, 2) == count &&
                  count <= p.layout.capacity && (scale & 0xffffu) + 3 * (scale >> 16) + SPARSE_LEAD < SPARSE_NONFINITE;
  for (uint32_t i = blockIdx.x * SPARSE_THREADS + threadIdx.x; is_valid && i < count; i += p.groups * SPARSE_THREADS) {
    is_valid = p.indices[i] < p.layout.blocks && (i == 0 || p.indices[i - 1] < p.indices[i]);
  }
  const uint32_t faults = block_scan(!is_valid).total;
  if (threadIdx.x == 0) p.faults[blockIdx.x] = faults;
}

TSUGI_DEVICE void sparse_add(const SparseAddParams& p) {
  const uint32_t first = blockIdx.x * SPARSE_THREADS + threadIdx.x, threads = p.groups * SPARSE_THREADS;
  if (sum_of_first(p.faults, p.groups)) {
    for (long long i = first; i < p.layout.numel; i += threads) p.sum[i] = bits_float(0x7fc00000u);
    return;
  }
  const uint32_t count = header_word(p, 2), scale = header_word(p, 3);
  const bool aligned = aligned_rows(p.sum, 0);
  for (uint32_t i = first; i < count; i += threads) {
    const uint32_t entry = entry_at(p, i), key = (scale & 0xffffu) + (entry >> 8 & 3) * (scale >> 16) + SPARSE_LEAD;
    const uint32_t magnitude = float_bits(bits_float(key << SPARSE_KEY_SHIFT) * p.factor);
    const long long at = static_cast<long long>(p.indices[i]) * SPARSE_BLOCK;
    Eight<float> v = load_eight(p.sum + at, p.layout.numel - at, aligned);
#pragma unroll
    for (int j = 0; j < SPARSE_BLOCK; ++j) v.set_word32(j, float_bits(get_element(v, j) + bits_float(magnitude ^ entry >> j << 31)));
    store_eight(p.sum + at, v, p.layout.numel - at, aligned);
  }
}

}  // namespace tsugi

TSUGI_SPARSE_KERNEL(marks, SparseAddParams)
TSUGI_SPARSE_KERNEL(decode, SparseAddParams)
TSUGI_SPARSE_KERNEL(verify, SparseAddParams)
TSUGI_SPARSE_KERNEL(add, SparseAddParams)
