// FIRE: grad = scale S in grad's dtype, S = 0, stats = 0, for every tensor of an adapter in one launch.
//
//   g[i] = scale * S[i];  S[i] = 0;  stats[0..8) = 0
//
// With bf16 gradients, an element moves 10 bytes: S is read and written, and g is written.
#include "tensor_table.cuh"

namespace tsugi {

struct DrainParams {
  TensorTable table;
  double* stats;
  double scale;
};

static_assert(sizeof(DrainParams) == 16416, "must match src/cuda/");

template <class T>
TSUGI_DEVICE void sideband_drain(const DrainParams& p) {
  if (blockIdx.x == 0 && threadIdx.x < STATS_FIELDS) p.stats[threadIdx.x] = 0.0;
  const float scale = static_cast<float>(p.scale);
  auto load = [&](const Place& place) { return place.load<float>(p.table.sum); };
  each_eight(p.table, load, [&](const Place& place, const Eight<float>& s) {
    float v[8];
#pragma unroll
    for (int i = 0; i < 8; ++i) v[i] = scale * get_element(s, i);
    place.store(p.table.grad, pack_eight<T>(v));
    place.store(p.table.sum, Eight<float>{});
  });
}

}  // namespace tsugi

#define TSUGI_KERNEL(T)                                                                \
  extern "C" __global__ void __launch_bounds__(tsugi::TABLE_THREADS, 4)                \
      tsugi_sideband_drain_##T(const __grid_constant__ tsugi::DrainParams p) {         \
    tsugi::sideband_drain<tsugi::T>(p);                                                \
  }
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
TSUGI_KERNEL(f32)
TSUGI_KERNEL(f64)
#undef TSUGI_KERNEL
