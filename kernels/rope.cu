// Rotary position embedding, x cos + rotate_half(x) sin, or its transpose, which is its gradient.
//
// Both products are rounded to the dtype, so the results are bitwise those of transformers' function and of its
// autograd. A block rotates all heads of one token. It reads each element twice, the second time from the L1 cache.
#include "common.cuh"

namespace tsugi {

constexpr int ROPE_THREADS = 128;

// out[begin + i] = x[begin + i] cos[begin + i] + sign x[other + i] sin[angle + i], for i < count.
struct RopePart {
  int begin, count, other, angle;
  float sign;
};

// The strides are in elements. cos and sin have no heads, and a batch stride of 0 if all rows share them.
struct RopeTensor {
  void* data;
  long long batch, head, position;
};

struct RopeParams {
  RopeTensor x, cos, sin, out;
  RopePart first, second;  // which differ in length if the width is odd
  int heads, length;
};

static_assert(sizeof(RopeParams) == 176, "must match src/cuda/");

template <class T>
TSUGI_DEVICE T* token_of(const RopeTensor& tensor, long long row, long long position) {
  return static_cast<T*>(tensor.data) + row * tensor.batch + position * tensor.position;
}

template <class T>
TSUGI_DEVICE Eight<T> load_any(const T* p, long long valid) {
  return load_eight(p, valid, all_aligned(p));
}

template <class T>
TSUGI_DEVICE void rope(const RopeParams& p) {
  const unsigned length = static_cast<unsigned>(p.length), row = blockIdx.x / length,
                 position = blockIdx.x - row * length;
  const T *x = token_of<T>(p.x, row, position), *cos = token_of<T>(p.cos, row, position),
          *sin = token_of<T>(p.sin, row, position);
  T* out = token_of<T>(p.out, row, position);

  const int in_first = (p.first.count + 7) / 8, per_head = in_first + (p.second.count + 7) / 8;
  for (int group = static_cast<int>(threadIdx.x); group < p.heads * per_head; group += ROPE_THREADS) {
    const int head = group / per_head, index = group - head * per_head;
    const RopePart part = index < in_first ? p.first : p.second;
    const int offset = 8 * (index < in_first ? index : index - in_first), valid = part.count - offset;

    const T* features = x + head * p.x.head + offset;
    const Eight<T> own = load_any(features + part.begin, valid), other = load_any(features + part.other, valid);
    const Eight<T> cosines = load_any(cos + part.begin + offset, valid),
                   sines = load_any(sin + part.angle + offset, valid);

    float rotated[8];
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      const float straight = rounded<T>(unfused_product(get_element(own, i), get_element(cosines, i)));
      const float crossed = rounded<T>(unfused_product(get_element(other, i), get_element(sines, i)));
      rotated[i] = straight + part.sign * crossed;
    }
    T* to = out + head * p.out.head + part.begin + offset;
    store_eight(to, pack_eight<T>(rotated), valid, all_aligned(to));
  }
}

}  // namespace tsugi

#define TSUGI_KERNEL(T)                                                \
  extern "C" __global__ void __launch_bounds__(tsugi::ROPE_THREADS, 6) \
      tsugi_rope_##T(const __grid_constant__ tsugi::RopeParams p) {    \
    tsugi::rope<tsugi::T>(p);                                          \
  }
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
TSUGI_KERNEL(f32)
#undef TSUGI_KERNEL
