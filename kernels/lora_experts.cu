// Support kernels for LoRA on MoE layers, where rows are sorted by expert and each expert has its own factors.
//
// plan:    computes each expert's row range and single-expert row tiles from `ends`, on the device
// pack:    copies factors of any layout into matrices stacked by expert
//   unpack:  F_ke(j, n) = s_k * sum over the pieces of e's rows of partial[piece][j][n], in the factors' own layout
//
// The LoRA kernels have MoE instances (tsugi_lora_experts_shrink etc.), which take their rows from the tables that plan builds.
//
// Expert e owns the rows ends[e-1] .. ends[e], and later rows are unrouted. If ends decreases or exceeds the row count, every
// expert is left empty and all tiles are marked invalid, which fills H and out with NaN.
//
// PEFT's B has strides (r E, E) and an expert stride of 1, so a 32-byte sector holds one element of 16 experts. pack reads each
// sector once and transposes 32 experts x 32 elements through shared memory; unpack does the reverse. Qwen3-30B-A3B (128 experts,
// 2048 -> 1536, r = 16, bf16): B is 6.3 MB, 4 us to read and write, against 170 us for the activations.
#include "common.cuh"

namespace tsugi {

constexpr int FACTORS_THREADS = 256;
// Side of the transposed tile: experts, and elements per expert.
constexpr int FACTORS_SIDE = 32;

struct PlanParams {
  const void* ends;
  long long ends_stride;
  int ends_bytes;  // 4 or 8
  int experts;
  long long rows;
  RowTile* tiles;     // [tile_count]: unused ones at the end have no rows
  long long tile_count;
  long long* bounds;  // [experts + 2]
};

static_assert(sizeof(PlanParams) == 56, "must match src/cuda/");

// Runs on one warp. Each lane handles every 32nd expert.
TSUGI_DEVICE void lora_experts_plan(const PlanParams& p) {
  const int lane = static_cast<int>(threadIdx.x);
  auto end_of = [&](int e) -> long long {
    if (e < 0) return 0;
    return p.ends_bytes == 8 ? static_cast<const long long*>(p.ends)[e * p.ends_stride] : static_cast<const int*>(p.ends)[e * p.ends_stride];
  };
  bool in_order = true;
  for (int e = lane; e < p.experts; e += 32) in_order = in_order && end_of(e - 1) <= end_of(e) && end_of(e) <= p.rows;
  const bool valid = __ballot_sync(0xffffffffu, !in_order) == 0;
  long long done = 0;  // tiles of the experts before these 32
  // Writes every step-th tile of the rows [first, last), starting at `tile`.
  auto write = [&](long long at, long long first, long long last, int expert, int tile, int step) {
    for (long long i = tile; first + i * TILE_ROWS < last; i += step) {
      const long long from = first + i * TILE_ROWS;
      p.tiles[at + i] = {from, static_cast<int>(smaller<long long>(last - from, TILE_ROWS)), expert};
    }
  };
  for (int e0 = 0; e0 < p.experts; e0 += 32) {
    const int e = e0 + lane;
    const bool there = valid && e < p.experts;
    const long long first = there ? end_of(e - 1) : 0, last = there ? end_of(e) : 0;
    if (e < p.experts) p.bounds[e] = first;
    // Warp prefix sum of the tile counts.
    const int own = static_cast<int>((last - first + TILE_ROWS - 1) / TILE_ROWS);
    int before = own;
    for (int d = 1; d < 32; d *= 2) {
      const int other = __shfl_sync(0xffffffffu, before, larger(lane - d, 0));
      if (lane >= d) before += other;
    }
    write(done + before - own, first, last, e, 0, 1);
    done += __shfl_sync(0xffffffffu, before, 31);
  }
  const long long rest = valid ? end_of(p.experts - 1) : 0;
  if (lane == 0) {
    p.bounds[p.experts] = rest;
    p.bounds[p.experts + 1] = p.rows;
  }
  write(done, rest, p.rows, valid ? RowTile::NOBODY : RowTile::REFUSED, lane, 32);
  for (long long at = done + (p.rows - rest + TILE_ROWS - 1) / TILE_ROWS + lane; at < p.tile_count; at += 32) p.tiles[at] = {0, 0, RowTile::NOBODY};
}

struct FactorsParams {
  Adapters f;                      // F_k of the first expert; stride: elements from one j to the next
  long long column[MAX_ADAPTERS];  // from one n to the next
  long long expert[MAX_ADAPTERS];  // from one expert to the next
  int experts;
  int ranks_inside;  // element order within an expert: whether j varies faster than n
  long long features;
  void* packed;         // pack: [experts][r_k * features] of each adapter, one after the other
  const void* partial;  // unpack: [experts][pieces][R][features], or [..][features][R], in the accumulator's type
  int pieces;
};

static_assert(sizeof(FactorsParams) == 2864, "must match src/cuda/");

// A block's tile of an adapter's factors: 32 experts x 32 elements.
template <class P>
struct FactorsShare {
  const FactorsParams& p;
  const int k = static_cast<int>(blockIdx.z), r = p.f.begin[k + 1] - p.f.begin[k], e0 = static_cast<int>(blockIdx.y) * FACTORS_SIDE;
  const unsigned size = static_cast<unsigned>(r * p.features), at0 = blockIdx.x * FACTORS_SIDE;

  // Returns the offset of element `at` in a matrix with these strides.
  TSUGI_DEVICE long long offset(unsigned at, long long of_j, long long of_n) const {
    const unsigned inner = static_cast<unsigned>(p.ranks_inside ? r : p.features), outer = at / inner, within = at - outer * inner;
    return p.ranks_inside ? within * of_j + outer * of_n : outer * of_j + within * of_n;
  }
  // Element `at` of expert e, in the factors' own layout.
  TSUGI_DEVICE P& at(int e, unsigned at) const { return static_cast<P*>(p.f.ptr[k])[e * p.expert[k] + offset(at, p.f.stride[k], p.column[k])]; }
  // Calls f(expert, element, position in the tile) in an order that coalesces a warp's accesses, either in the factors' own layout
  // or along an expert's elements.
  template <class F>
  TSUGI_DEVICE void each(bool own_layout, F&& f) const {
    const bool along_experts = own_layout && p.expert[k] == 1;
    const int lane = static_cast<int>(threadIdx.x) % 32;
    for (int i = static_cast<int>(threadIdx.x) / 32; i < FACTORS_SIDE; i += FACTORS_THREADS / 32) {
      const int e = along_experts ? lane : i, a = along_experts ? i : lane;
      if (e0 + e < p.experts && at0 + a < size) f(e0 + e, at0 + a, e * (FACTORS_SIDE + 1) + a);
    }
  }
};

template <class P>
TSUGI_DEVICE void lora_experts_pack(const FactorsParams& p) {
  DYNAMIC_SHARED(shared);
  P* const square = reinterpret_cast<P*>(shared);
  const FactorsShare<P> mine{p};
  mine.each(true, [&](int e, unsigned at, int place) { square[place] = mine.at(e, at); });
  __syncthreads();
  P* const packed = static_cast<P*>(p.packed) + p.experts * p.features * p.f.begin[mine.k];
  mine.each(false, [&](int e, unsigned at, int place) { packed[static_cast<long long>(e) * mine.size + at] = square[place]; });
}

template <class P>
TSUGI_DEVICE void lora_experts_unpack(const FactorsParams& p) {
  using Acc = typename Element<P>::Acc;
  DYNAMIC_SHARED(shared);
  P* const square = reinterpret_cast<P*>(shared);
  const FactorsShare<P> mine{p};
  const long long R = p.f.columns(), all = R * p.features, of_j = p.ranks_inside ? 1 : p.features, of_n = p.ranks_inside ? R : 1;
  const Acc* const partial = static_cast<const Acc*>(p.partial) + p.f.begin[mine.k] * of_j;
  mine.each(false, [&](int e, unsigned at, int place) {
    const long long within = mine.offset(at, of_j, of_n);
    Acc sum = 0;
#pragma unroll 1
    for (int piece = 0; piece < p.pieces; ++piece) sum += partial[(static_cast<long long>(e) * p.pieces + piece) * all + within];
    square[place] = Element<P>::from(sum * static_cast<Acc>(p.f.scale[mine.k]));
  });
  __syncthreads();
  mine.each(true, [&](int e, unsigned at, int place) { mine.at(e, at) = square[place]; });
}

}  // namespace tsugi

extern "C" __global__ void __launch_bounds__(32) tsugi_lora_experts_plan(const __grid_constant__ tsugi::PlanParams p) { tsugi::lora_experts_plan(p); }

#define TSUGI_INSTANCE(NAME, P)                                            \
  extern "C" __global__ void __launch_bounds__(tsugi::FACTORS_THREADS)     \
      tsugi_##NAME##_##P(const __grid_constant__ tsugi::FactorsParams p) { \
    tsugi::NAME<tsugi::P>(p);                                              \
  }
#define TSUGI_KERNEL(P)                  \
  TSUGI_INSTANCE(lora_experts_pack, P)   \
  TSUGI_INSTANCE(lora_experts_unpack, P)
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
TSUGI_KERNEL(f32)
TSUGI_KERNEL(f64)
#undef TSUGI_KERNEL
#undef TSUGI_INSTANCE
