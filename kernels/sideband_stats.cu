// Computes the trigger's statistics from S and the scalars. The result stays on the device.
//
//   norm2 = sum S[i]^2;   out = (m, n, Q, norm2, V, P, numel, nonfinite)
//   V = max(0, (Q - norm2 / n) / (n - n2 / n)), +inf where m < 2;   P = norm2 / n^2, 0 where n = 0
//
// Two launches: `norm` writes one fp64 sum per block, and the single-block `finish` reduces them in order. The sums
// in fp64 keep V accurate to 1e-12 when the signal is 1e3 times the noise. On a data center GPU, memory traffic hides them.
#include "tensor_table.cuh"

namespace tsugi {

constexpr int STATS_THREADS = 256;

struct StatsParams {
  TensorTable table;
  double* norms;  // one per block
  int first_block;
};

struct StatsFinishParams {
  const double* stats;
  const double* norms;
  int blocks;
  double numel;
  double* out;
};

static_assert(sizeof(StatsParams) == 16416 && sizeof(StatsFinishParams) == 40, "must match src/cuda/");

TSUGI_DEVICE void sideband_norm(const StatsParams& p) {
  SHARED_ARRAY(double, scratch, TABLE_THREADS / 32);
  double squares = 0;
  auto load = [&](const Place& place) { return place.load<float>(p.table.sum); };
  each_eight(p.table, load, [&](const Place&, const Eight<float>& s) {
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      const double v = static_cast<double>(get_element(s, i));
      squares += v * v;
    }
  });
  squares = block_sum(squares, scratch);
  if (threadIdx.x == 0) p.norms[p.first_block + static_cast<int>(blockIdx.x)] = squares;
}

TSUGI_DEVICE void sideband_finish(const StatsFinishParams& p) {
  SHARED_ARRAY(double, scratch, STATS_THREADS / 32);
  double norm2 = 0;
  for (int i = static_cast<int>(threadIdx.x); i < p.blocks; i += STATS_THREADS) norm2 += p.norms[i];
  norm2 = block_sum(norm2, scratch);
  if (threadIdx.x != 0) return;
  const double m = p.stats[STATS_M], n = p.stats[STATS_N], n2 = p.stats[STATS_N2], q = p.stats[STATS_Q];
  const double infinity = static_cast<double>(bits_float(0x7f800000u));
  p.out[0] = m;
  p.out[1] = n;
  p.out[2] = q;
  p.out[3] = norm2;
  const double degrees = n - n2 / n, variance = (q - norm2 / n) / degrees;
  p.out[4] = !(m >= 2 && degrees > 0) ? infinity : variance < 0 ? 0.0 : variance;  // NaN stays NaN
  p.out[5] = n > 0 ? norm2 / (n * n) : 0.0;
  p.out[6] = p.numel;
  p.out[7] = p.stats[STATS_NONFINITE];
}

}  // namespace tsugi

extern "C" __global__ void __launch_bounds__(tsugi::TABLE_THREADS, 4) tsugi_sideband_norm(const __grid_constant__ tsugi::StatsParams p) {
  tsugi::sideband_norm(p);
}
extern "C" __global__ void __launch_bounds__(tsugi::STATS_THREADS) tsugi_sideband_finish(const __grid_constant__ tsugi::StatsFinishParams p) {
  tsugi::sideband_finish(p);
}
