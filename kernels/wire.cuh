// Message layout for wire_pack and wire_unpack. See src/ops/sync/wire_pack.rs for the format.
#pragma once

#include "common.cuh"

namespace tsugi {

// Elements per scale, and elements per group, whose 8 scales precede their codes.
constexpr int WIRE_BLOCK = 64;
constexpr int WIRE_GROUP = 512;
constexpr int WIRE_THREADS = 256;

// Eight threads share a quantization block. Lane l handles elements 4 l .. 4 l + 3 and the four 32 positions later, so a
// warp's accesses are coalesced and both 4-bit codes of a byte are in the same thread.
struct WirePlace {
  long long low, high;    // its first elements in either half
  long long scale, code;  // byte offsets in the message; with 8 bits, the second half's codes are 32 bytes later

  TSUGI_DEVICE WirePlace(long long block, int lane, int bits) {
    constexpr int BLOCKS = WIRE_GROUP / WIRE_BLOCK;
    const long long group = block / BLOCKS * (2 * BLOCKS + WIRE_GROUP * bits / 8), in_group = block % BLOCKS;
    low = block * WIRE_BLOCK + 4 * lane;
    high = low + WIRE_BLOCK / 2;
    scale = group + 2 * in_group;
    code = group + 2 * BLOCKS + in_group * (WIRE_BLOCK * bits / 8) + 4 * lane;
  }
};

// Calls f(place) for this thread's quantization blocks. Groups are whole, so all lanes of a warp take part in every call.
template <class F>
TSUGI_DEVICE void each_wire_block(long long numel, int bits, F&& f) {
  const long long blocks = (numel + WIRE_GROUP - 1) / WIRE_GROUP * (WIRE_GROUP / WIRE_BLOCK);
  const int lane = static_cast<int>(threadIdx.x) % 8;
  for (long long block = (static_cast<long long>(blockIdx.x) * WIRE_THREADS + threadIdx.x) / 8; block < blocks;
       block += static_cast<long long>(gridDim.x) * (WIRE_THREADS / 8)) {
    f(WirePlace(block, lane, bits));
  }
}

// Elements p[at .. at + 4), zeros from `numel` on.
TSUGI_DEVICE void load_four(float (&out)[4], const float* p, long long at, long long numel, bool aligned) {
  if (aligned && at + 4 <= numel) {
    const uint4 v = load_16(p + at);
    out[0] = bits_float(v.x), out[1] = bits_float(v.y), out[2] = bits_float(v.z), out[3] = bits_float(v.w);
  } else {
#pragma unroll
    for (int i = 0; i < 4; ++i) out[i] = at + i < numel ? p[at + i] : 0.0f;
  }
}

TSUGI_DEVICE void store_four(float* p, const float (&v)[4], long long at, long long numel, bool aligned) {
  if (aligned && at + 4 <= numel) {
    store_16(p + at, uint4{float_bits(v[0]), float_bits(v[1]), float_bits(v[2]), float_bits(v[3])});
  } else {
#pragma unroll
    for (int i = 0; i < 4; ++i) {
      if (at + i < numel) p[at + i] = v[i];
    }
  }
}

TSUGI_DEVICE bool aligned_to(const void* p, int bytes) { return reinterpret_cast<uintptr_t>(p) % static_cast<uintptr_t>(bytes) == 0; }

}  // namespace tsugi
