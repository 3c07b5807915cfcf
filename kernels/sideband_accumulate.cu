// Adds w g to S for every tensor of an adapter and updates the trigger's scalars, unless a gradient is non-finite.
//
//   finite = every g[i] is finite
//   finite:  S[i] += w g[i];  m += 1;  n += w;  n2 += w^2;  Q += w sum g[i]^2          else:  nonfinite += 1 and nothing more
//   zero_grad: g[i] = 0 either way
//
// Two launches, no host sync. `inspect` writes a sum of squares and a flag per block. `accumulate` first reads the flags (2 KB,
// from L2), and its block 0 reduces the sums in order and writes the scalars. Every block reads all flags, so there is no
// inter-block waiting, cooperative launch, atomic counter or memset.
//
// With bf16 gradients, an element moves 12 bytes: g is read twice, and S is read and written. Up to about 20 M elements,
// the second read of g hits the L2 of an H100 (50 MB).
#include "tensor_table.cuh"

namespace tsugi {

struct AccumulateParams {
  TensorTable table;
  double* stats;
  double* squares;  // one per block of `inspect`
  int* flags;       // likewise; nonzero if the block saw a non-finite value
  int blocks;       // total over all launches of `inspect`
  int first_block;  // index of this launch's first block
  double weight;
  int zero_grad;
  int update_stats;  // set in the last launch
};

static_assert(sizeof(AccumulateParams) == 16448, "must match src/cuda/");

template <class T>
TSUGI_DEVICE void sideband_inspect(const AccumulateParams& p) {
  SHARED_ARRAY(double, scratch, TABLE_THREADS / 32);
  SHARED_ARRAY(int, bad, TABLE_THREADS / 32);
  double squares = 0;
  auto load = [&](const Place& place) { return place.load<T>(p.table.grad); };
  each_eight(p.table, load, [&](const Place&, const Eight<T>& g) {
#pragma unroll
    for (int i = 0; i < 8; ++i) {
      const float v = static_cast<float>(get_element(g, i));  // rounded as in S
      squares += static_cast<double>(v) * static_cast<double>(v);
    }
  });
  // The squares of finite floats cannot overflow a double, so only an infinity or a NaN makes the sum non-finite.
  const unsigned votes = __ballot_sync(0xffffffffu, !(squares < static_cast<double>(bits_float(0x7f800000u))));
  if (threadIdx.x % 32 == 0) bad[threadIdx.x / 32] = votes != 0;
  squares = block_sum(squares, scratch);  // includes a barrier
  if (threadIdx.x == 0) {
    int flag = 0;
    for (int i = 0; i < TABLE_THREADS / 32; ++i) flag |= bad[i];
    p.squares[p.first_block + static_cast<int>(blockIdx.x)] = squares;
    p.flags[p.first_block + static_cast<int>(blockIdx.x)] = flag;
  }
}

template <class T>
TSUGI_DEVICE void sideband_accumulate(const AccumulateParams& p) {
  SHARED_ARRAY(double, scratch, TABLE_THREADS / 32);
  SHARED_ARRAY(int, bad, TABLE_THREADS / 32);
  int mine = 0;
  for (int i = static_cast<int>(threadIdx.x); i < p.blocks; i += TABLE_THREADS) mine |= p.flags[i];
  const unsigned votes = __ballot_sync(0xffffffffu, mine != 0);
  if (threadIdx.x % 32 == 0) bad[threadIdx.x / 32] = votes != 0;
  __syncthreads();
  bool finite = true;
  for (int i = 0; i < TABLE_THREADS / 32; ++i) finite = finite && !bad[i];

  if (blockIdx.x == 0 && p.update_stats) {
    double q = 0;
    for (int i = static_cast<int>(threadIdx.x); i < p.blocks; i += TABLE_THREADS) q += p.squares[i];
    q = block_sum(q, scratch);
    if (threadIdx.x == 0 && finite) {
      p.stats[STATS_M] += 1.0;
      p.stats[STATS_N] += p.weight;
      p.stats[STATS_N2] += p.weight * p.weight;
      p.stats[STATS_Q] += p.weight * q;
    } else if (threadIdx.x == 0) {
      p.stats[STATS_NONFINITE] += 1.0;
    }
  }
  if (!finite && !p.zero_grad) return;
  const float weight = static_cast<float>(p.weight);
  struct Both {
    Eight<T> g;
    Eight<float> s;
  };
  auto load = [&](const Place& place) { return Both{place.load<T>(p.table.grad), place.load<float>(p.table.sum)}; };
  each_eight(p.table, load, [&](const Place& place, const Both& old) {
    float v[8];
#pragma unroll
    for (int i = 0; i < 8; ++i) v[i] = get_element(old.s, i) + weight * static_cast<float>(get_element(old.g, i));
    if (finite) place.store(p.table.sum, pack_eight<float>(v));
    if (p.zero_grad) place.store(p.table.grad, Eight<T>{});
  });
}

}  // namespace tsugi

#define TSUGI_KERNEL(T)                                                                \
  extern "C" __global__ void __launch_bounds__(tsugi::TABLE_THREADS, 4)                \
      tsugi_sideband_inspect_##T(const __grid_constant__ tsugi::AccumulateParams p) {  \
    tsugi::sideband_inspect<tsugi::T>(p);                                              \
  }                                                                                    \
  extern "C" __global__ void __launch_bounds__(tsugi::TABLE_THREADS, 4)                \
      tsugi_sideband_accumulate_##T(const __grid_constant__ tsugi::AccumulateParams p) {\
    tsugi::sideband_accumulate<tsugi::T>(p);                                           \
  }
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
TSUGI_KERNEL(f32)
TSUGI_KERNEL(f64)
#undef TSUGI_KERNEL
