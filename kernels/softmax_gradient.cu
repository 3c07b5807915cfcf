// gradient = scale (softmax(logits) - one_hot(target)), with the cross entropy of each row and the statistics that TRL
// logs.
//
// A block reads one row twice and writes it once. The first pass keeps sums relative to a running maximum. It leaves
// the target out, because the loss of a confident row would otherwise be lost to rounding. A target outside the row
// makes its results NaN, because an error would need a host synchronization.
#include "common.cuh"

namespace tsugi {

constexpr int SOFTMAX_THREADS = 256;
constexpr int SOFTMAX_STATISTICS = 5;

struct SoftmaxParams {
  const void* logits;
  long long stride;  // between rows of the logits
  const long long* targets;
  long long target_stride;
  void* gradient;     // contiguous
  float* statistics;  // per row: the loss, the entropy, log sum p^2, the mean logit, and whether the target is the
                      // first maximum
  long long classes;
  float scale;
};

static_assert(sizeof(SoftmaxParams) == 64, "must match src/cuda/");

// e^x is 0 below this bound, which keeps -inf out of products. NaN passes.
TSUGI_DEVICE float bounded(float x) { return x < -110.0f ? -110.0f : x; }

// With x = logit - max over some logits other than the target, the sums of e^x, x e^x and e^2x.
struct SoftmaxSums {
  float max, powers, weighted, squares;
  float total;   // of the logits, including the target
  float rivals;  // positive if the target is not the first maximum

  TSUGI_DEVICE void raise_max(float to) {
    const float shift = bounded(max - to), factor = fast_exp(shift);
    weighted = (weighted + shift * powers) * factor;
    powers *= factor;
    squares *= factor * factor;
    max = to;
  }

  TSUGI_DEVICE void add(SoftmaxSums other) {
    const float both = larger(max, other.max);
    raise_max(both);
    other.raise_max(both);
    powers += other.powers;
    weighted += other.weighted;
    squares += other.squares;
    total += other.total;
    rivals += other.rivals;
  }
};

TSUGI_DEVICE float lane_below(float v, int distance) { return __shfl_down_sync(0xffffffffu, v, distance); }

// Returns the sums of the block in every thread. Their order is fixed.
TSUGI_DEVICE SoftmaxSums block_sums(SoftmaxSums own) {
  SHARED_ARRAY(SoftmaxSums, of_warp, SOFTMAX_THREADS / 32);
#pragma unroll
  for (int d = 16; d; d /= 2) {
    own.add({lane_below(own.max, d), lane_below(own.powers, d), lane_below(own.weighted, d), lane_below(own.squares, d),
             lane_below(own.total, d), lane_below(own.rivals, d)});
  }
  if (threadIdx.x % 32 == 0) of_warp[threadIdx.x / 32] = own;
  __syncthreads();

  SoftmaxSums all = of_warp[0];
  for (int warp = 1; warp < SOFTMAX_THREADS / 32; ++warp) all.add(of_warp[warp]);
  return all;
}

// The position of the target among the 8 elements from `at`: -1 before them, and 8 after them.
TSUGI_DEVICE int target_place(long long target, long long at) {
  return static_cast<int>(smaller(larger(target - at, -1ll), 8ll));
}

template <class T>
TSUGI_DEVICE SoftmaxSums thread_sums(const T* logits, long long classes, long long target, float target_logit) {
  const float masked = -bits_float(0x7f800000u), lowest = -bits_float(0x7f7fffffu);
  SoftmaxSums sums{lowest, 0, 0, 0, 0, 0};
  for (long long at = 8 * threadIdx.x; at < classes; at += 8 * SOFTMAX_THREADS) {
    const Eight<T> loaded = load_eight(logits + at, classes - at, all_aligned(logits));
    const int place = target_place(target, at), valid = static_cast<int>(smaller(classes - at, 8ll));

    float others[8], max = sums.max;
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      sums.total += get_element(loaded, i);
      others[i] = i < valid && i != place ? get_element(loaded, i) : masked;
      if (i < place ? others[i] >= target_logit : others[i] > target_logit) sums.rivals = 1;
      max = larger(others[i], max);
    }

    sums.raise_max(max);
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      const float x = bounded(others[i] - max), power = fast_exp(x);
      sums.powers += power;
      sums.weighted += x * power;
      sums.squares += power * power;
    }
  }
  return sums;
}

template <class T>
TSUGI_DEVICE void softmax_gradient(const SoftmaxParams& p) {
  const long long row = blockIdx.x, target = p.targets[row * p.target_stride];
  const T* logits = static_cast<const T*>(p.logits) + row * p.stride;
  const float target_logit = 0 <= target && target < p.classes ? widen(logits[target]) : bits_float(0x7fc00000u);

  SoftmaxSums others = block_sums(thread_sums(logits, p.classes, target, target_logit));
  others.raise_max(larger(target_logit, others.max));
  const float shifted = target_logit - others.max, own = fast_exp(shifted), sum = own + others.powers;

  if (threadIdx.x == 0) {
    float* statistics = p.statistics + row * SOFTMAX_STATISTICS;
    const float log_sum = log1pf(shifted == 0 ? others.powers : sum - 1);
    statistics[0] = log_sum - shifted;
    statistics[1] = log_sum - (others.weighted + own * bounded(shifted)) / sum;
    statistics[2] = logf(others.squares + own * own) - 2 * log_sum;
    statistics[3] = others.total / static_cast<float>(p.classes);
    statistics[4] = others.rivals == 0 && shifted == 0 ? 1.0f : 0.0f;
  }

  T* gradient = static_cast<T*>(p.gradient) + row * p.classes;
  const float factor = p.scale / sum;
  for (long long at = 8 * threadIdx.x; at < p.classes; at += 8 * SOFTMAX_THREADS) {
    const Eight<T> loaded = load_eight(logits + at, p.classes - at, all_aligned(logits));
    const int place = target_place(target, at);
    float out[8];
#pragma unroll
    for (int i = 0; i < 8; ++i)
      out[i] = factor * (i == place ? -others.powers : fast_exp(get_element(loaded, i) - others.max));
    store_eight(gradient + at, pack_eight<T>(out), p.classes - at, all_aligned(gradient));
  }
}

}  // namespace tsugi

#define TSUGI_KERNEL(T)                                                            \
  extern "C" __global__ void __launch_bounds__(tsugi::SOFTMAX_THREADS, 4)          \
      tsugi_softmax_gradient_##T(const __grid_constant__ tsugi::SoftmaxParams p) { \
    tsugi::softmax_gradient<tsugi::T>(p);                                          \
  }
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
TSUGI_KERNEL(f32)
#undef TSUGI_KERNEL
