// Tensor core, copy and conversion instructions. Each has a host emulation. Only hopper.cuh has other inline PTX.
//
// Fragment layouts are those of the PTX manual. With g = lane / 4 and t = lane % 4:
//   m16n8k16, 16-bit: a[0] = A[g][2t,2t+1]  a[1] = A[g+8][2t,2t+1]  a[2] = A[g][2t+8,2t+9]  a[3] = A[g+8][2t+8,2t+9]
//                     b[0] = B[2t,2t+1][g]  b[1] = B[2t+8,2t+9][g]
//   m16n8k8, tf32:    a[0] = A[g][t]  a[1] = A[g+8][t]  a[2] = A[g][t+4]  a[3] = A[g+8][t+4]   b[0] = B[t][g]  b[1] = B[t+4][g]
//   m16n8k32, int8:   as m16n8k16, with two elements in place of each
//   m8n8k4, fp64:     a = A[g][t]  b = B[t][g]  c[0,1] = C[g][2t,2t+1]
//   C of m16n8:       c[0,1] = C[g][2t,2t+1]  c[2,3] = C[g+8][2t,2t+1]
#pragma once

#ifdef __CUDACC__
#include <cstdint>
#define TSUGI_DEVICE __device__ __forceinline__
#define SHARED_ARRAY(T, name, n) __shared__ __align__(16) T name[n]
#define DYNAMIC_SHARED(name) extern __shared__ __align__(128) unsigned char name[]
#else
#include "simt.h"
#include <cmath>
#define TSUGI_DEVICE inline
#endif

// sm_75 has no conversions to bfloat16 or of pairs, so it uses the host's code for them.
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
#define TSUGI_CONVERTS_PAIRS
#endif

namespace tsugi {

// 16-bit floats are stored as raw bits; the kernels only need the conversions below.
struct bf16 {
  uint16_t bits;
};
struct f16 {
  uint16_t bits;
};

TSUGI_DEVICE uint32_t float_bits(float v) {
#ifdef __CUDACC__
  return __float_as_uint(v);
#else
  uint32_t b;
  memcpy(&b, &v, 4);
  return b;
#endif
}

TSUGI_DEVICE float bits_float(uint32_t b) {
#ifdef __CUDACC__
  return __uint_as_float(b);
#else
  float v;
  memcpy(&v, &b, 4);
  return v;
#endif
}

TSUGI_DEVICE float bf16_to_f32(uint16_t b) { return bits_float(static_cast<uint32_t>(b) << 16); }

TSUGI_DEVICE uint16_t f32_to_bf16(float v) {
#ifdef TSUGI_CONVERTS_PAIRS
  uint16_t r;
  asm("cvt.rn.bf16.f32 %0, %1;" : "=h"(r) : "f"(v));
  return r;
#else
  const uint32_t b = float_bits(v);
  if ((b & 0x7fffffffu) > 0x7f800000u) return 0x7fff;
  return static_cast<uint16_t>((b + 0x7fffu + (b >> 16 & 1u)) >> 16);
#endif
}

// Converts two floats, the first into the low half.
TSUGI_DEVICE uint32_t f32_to_bf16x2(float low, float high) {
#ifdef TSUGI_CONVERTS_PAIRS
  uint32_t r;
  asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(r) : "f"(high), "f"(low));
  return r;
#else
  return static_cast<uint32_t>(f32_to_bf16(low)) | static_cast<uint32_t>(f32_to_bf16(high)) << 16;
#endif
}

TSUGI_DEVICE float f16_to_f32(uint16_t b) {
#ifdef __CUDACC__
  float r;
  asm("cvt.f32.f16 %0, %1;" : "=f"(r) : "h"(b));
  return r;
#else
  const uint32_t sign = static_cast<uint32_t>(b & 0x8000u) << 16, exponent = b >> 10 & 31u, fraction = b & 0x3ffu;
  if (exponent == 31) return bits_float(sign | 0x7f800000u | fraction << 13);
  if (exponent == 0) {
    const float v = static_cast<float>(fraction) * 5.9604644775390625e-8f;  // 2^-24
    return sign ? -v : v;
  }
  return bits_float(sign | (exponent + 112) << 23 | fraction << 13);
#endif
}

TSUGI_DEVICE uint16_t f32_to_f16(float v) {
#ifdef __CUDACC__
  uint16_t r;
  asm("cvt.rn.f16.f32 %0, %1;" : "=h"(r) : "f"(v));
  return r;
#else
  const uint32_t b = float_bits(v), magnitude = b & 0x7fffffffu;
  const uint16_t sign = static_cast<uint16_t>(b >> 16 & 0x8000u);
  if (magnitude > 0x7f800000u) return 0x7fff;
  if (magnitude >= 0x477ff000u) return static_cast<uint16_t>(sign | 0x7c00u);  // 65520 and above
  if (magnitude < 0x38800000u) {                                               // below 2^-14: a multiple of 2^-24
    const float scaled = bits_float(magnitude) * 16777216.0f;                  // exact
    const uint32_t whole = static_cast<uint32_t>(scaled);
    const float rest = scaled - static_cast<float>(whole);
    const uint32_t up = rest > 0.5f || (rest == 0.5f && (whole & 1u)) ? 1u : 0u;
    return static_cast<uint16_t>(sign | (whole + up));
  }
  const uint32_t rounded = magnitude + 0xfffu + (magnitude >> 13 & 1u) - 0x38000000u;
  return static_cast<uint16_t>(sign | rounded >> 13);
#endif
}

TSUGI_DEVICE uint32_t f32_to_f16x2(float low, float high) {
#ifdef TSUGI_CONVERTS_PAIRS
  uint32_t r;
  asm("cvt.rn.f16x2.f32 %0, %1, %2;" : "=r"(r) : "f"(high), "f"(low));
  return r;
#else
  return static_cast<uint32_t>(f32_to_f16(low)) | static_cast<uint32_t>(f32_to_f16(high)) << 16;
#endif
}

// e^x, with a relative error of about 2^-22 + 2^-24 |x|. Subnormal results become 0.
TSUGI_DEVICE float fast_exp(float x) {
  const float exponent = x * 1.4426950409f;
#ifdef __CUDACC__
  float r;
  asm("ex2.approx.ftz.f32 %0, %1;" : "=f"(r) : "f"(exponent));
  return r;
#else
  return exponent < -126 ? 0.0f : std::exp2(exponent);
#endif
}

// 1 / x within one unit in the last place, for a normal x.
TSUGI_DEVICE float fast_reciprocal(float x) {
#ifdef __CUDACC__
  float r;
  asm("rcp.approx.ftz.f32 %0, %1;" : "=f"(r) : "f"(x));
  return r;
#else
  return 1 / x;
#endif
}

// A product that the compiler does not fuse with an addition.
TSUGI_DEVICE float unfused_product(float a, float b) {
#ifdef __CUDACC__
  return __fmul_rn(a, b);
#else
  const volatile float product = a * b;
  return product;
#endif
}

// Optimization barrier: returns v as an opaque value, so that derived values are recomputed instead of kept in registers.
TSUGI_DEVICE uint32_t anew(uint32_t v) {
#ifdef __CUDACC__
  asm volatile("" : "+r"(v));
#endif
  return v;
}

// Packs the high half of a into the low half of the result, and the high half of b into the high half.
TSUGI_DEVICE uint32_t high_halves(uint32_t a, uint32_t b) {
#ifdef __CUDACC__
  return __byte_perm(a, b, 0x7632);
#else
  return a >> 16 | (b & 0xffff0000u);
#endif
}

// Packs the lowest byte of each argument into a word, the first one lowest.
TSUGI_DEVICE uint32_t low_bytes(uint32_t a, uint32_t b, uint32_t c, uint32_t d) {
#ifdef __CUDACC__
  return __byte_perm(__byte_perm(a, b, 0x40), __byte_perm(c, d, 0x40), 0x5410);
#else
  return (a & 0xff) | (b & 0xff) << 8 | (c & 0xff) << 16 | d << 24;
#endif
}

TSUGI_DEVICE int leading_zeros(uint32_t v) {
#ifdef __CUDACC__
  return __clz(static_cast<int>(v));
#else
  return v ? __builtin_clz(v) : 32;
#endif
}

struct WideProduct {
  uint32_t low, high;
};

// 32 x 32 -> 64-bit multiply. With widened C++ operands, the compiler also emits adds for the zero upper halves.
TSUGI_DEVICE WideProduct wide_product(uint32_t a, uint32_t b) {
#ifdef __CUDACC__
  WideProduct r;
  asm("{ .reg .u64 t; mul.wide.u32 t, %2, %3; mov.b64 {%0, %1}, t; }" : "=r"(r.low), "=r"(r.high) : "r"(a), "r"(b));
  return r;
#else
  const uint64_t product = static_cast<uint64_t>(a) * b;
  return {static_cast<uint32_t>(product), static_cast<uint32_t>(product >> 32)};
#endif
}

// Returns 2 bits + (v >= least), for least > 0, in two instructions using the carry.
TSUGI_DEVICE uint32_t append_at_least(uint32_t bits, uint32_t v, uint32_t least) {
#ifdef __CUDACC__
  uint32_t r;
  asm("{ .reg .u32 t; add.cc.u32 t, %1, %2; addc.u32 %0, %3, %3; }" : "=r"(r) : "r"(v), "r"(0u - least), "r"(bits));
  return r;
#else
  return 2 * bits + (v >= least ? 1u : 0u);
#endif
}

// Bytes 2i and 2i + 1 of `bits` (i = 0, 1) as the two halves of a word: all ones where the byte's highest bit is set.
template <int I>
TSUGI_DEVICE uint32_t halves_of_signs(uint32_t bits) {
#ifdef __CUDACC__
  uint32_t r;
  asm("prmt.b32 %0, %1, 0, %2;" : "=r"(r) : "r"(bits), "n"(I ? 0xbbaa : 0x9988));
  return r;
#else
  const uint32_t two = bits >> (16 * I);
  return (two & 0x80u ? 0xffffu : 0u) | (two & 0x8000u ? 0xffff0000u : 0u);
#endif
}

// fp32 rounded to the 10 fraction bits of tf32, as fp32 bits. (cvt.rna.tf32 takes five instructions for the same.)
TSUGI_DEVICE uint32_t f32_to_tf32(float v) { return (float_bits(v) + 0x1000u) & ~0x1fffu; }

#ifndef __CUDACC__
namespace host {

template <class Acc>
struct MmaArgs {
  Acc* c;
  const uint32_t *a, *b;
  double a64, b64;
};

template <class Acc>
using MmaRun = void (*)(MmaArgs<Acc>**, unsigned);

// c + sum of a[k] b[k] with tensor core rounding (Fasi, Higham, Mikaitis, Pranesh, 2021): each addend is truncated at 2^-24 of
// the largest, and the sum to 24 bits. There is no round-to-nearest, so long sums are biased.
template <int K>
inline float unit_sum(float c, const float* a, const float* b) {
  double add[K + 1];
  uint64_t top = 0;  // bits of the largest magnitude; NaN orders above every number
  for (int k = 0; k <= K; ++k) {
    add[k] = k == K ? c : static_cast<double>(a[k]) * static_cast<double>(b[k]);
    uint64_t bits;
    memcpy(&bits, &add[k], 8);
    bits &= ~0ull >> 1;
    top = bits > top ? bits : top;
  }
  if (top == 0) return 0;  // common for padded rows and columns
  const uint64_t exponent = top >> 52;
  if (exponent < 100 || exponent > 1023 + 100) {
    float plain = c;
    for (int k = 0; k < K; ++k) plain += a[k] * b[k];
    if (exponent < 100 || exponent == 2047 || !std::isfinite(plain)) return plain;  // tiny, infinite or NaN
  }
  const uint64_t up = (2046 + 24 - exponent) << 52, down = (exponent - 24) << 52;  // 2^(24 - e) and its inverse
  double scale, unit;
  memcpy(&scale, &up, 8);
  memcpy(&unit, &down, 8);
  int32_t sum = 0;
  for (int k = 0; k <= K; ++k) sum += static_cast<int32_t>(add[k] * scale);
  const uint32_t magnitude = static_cast<uint32_t>(sum < 0 ? -sum : sum);
  const int extra = magnitude >> 24 ? 8 - __builtin_clz(magnitude) : 0;
  const double cut = static_cast<double>(magnitude >> extra << extra) * unit;
  return static_cast<float>(sum < 0 ? -cut : cut);
}

// One 16-bit m16n8k16 for a whole warp; `widen` turns 16 bits into a float.
template <float (*widen)(uint16_t)>
inline void mma_16bit(MmaArgs<float>** lanes, unsigned) {
  float a[16][16], b[8][16];
  for (int lane = 0; lane < 32; ++lane) {
    const int g = lane / 4, t = lane % 4;
    for (int i = 0; i < 4; ++i) {
      for (int e = 0; e < 2; ++e) {
        const uint16_t bits = static_cast<uint16_t>(lanes[lane]->a[i] >> (16 * e));
        a[g + 8 * (i & 1)][2 * t + e + 8 * (i >> 1)] = widen(bits);
        if (i < 2) b[g][2 * t + e + 8 * i] = widen(static_cast<uint16_t>(lanes[lane]->b[i] >> (16 * e)));
      }
    }
  }
  for (int lane = 0; lane < 32; ++lane) {
    const int g = lane / 4, t = lane % 4;
    for (int i = 0; i < 4; ++i) lanes[lane]->c[i] = unit_sum<16>(lanes[lane]->c[i], a[g + 8 * (i >> 1)], b[2 * t + (i & 1)]);
  }
}

inline void mma_tf32(MmaArgs<float>** lanes, unsigned) {
  float a[16][8], b[8][8];  // b[n][k]
  for (int lane = 0; lane < 32; ++lane) {
    const int g = lane / 4, t = lane % 4;
    // Tensor cores read 10 fraction bits and ignore the rest.
    for (int i = 0; i < 4; ++i) a[g + 8 * (i & 1)][t + 4 * (i >> 1)] = bits_float(lanes[lane]->a[i] & ~0x1fffu);
    for (int i = 0; i < 2; ++i) b[g][t + 4 * i] = bits_float(lanes[lane]->b[i] & ~0x1fffu);
  }
  for (int lane = 0; lane < 32; ++lane) {
    const int g = lane / 4, t = lane % 4;
    for (int i = 0; i < 4; ++i) lanes[lane]->c[i] = unit_sum<8>(lanes[lane]->c[i], a[g + 8 * (i >> 1)], b[2 * t + (i & 1)]);
  }
}

inline void mma_f64(MmaArgs<double>** lanes, unsigned) {
  double a[8][4], b[4][8];
  for (int lane = 0; lane < 32; ++lane) {
    a[lane / 4][lane % 4] = lanes[lane]->a64;
    b[lane % 4][lane / 4] = lanes[lane]->b64;
  }
  for (int lane = 0; lane < 32; ++lane) {
    for (int e = 0; e < 2; ++e) {
      double sum = 0;
      for (int k = 0; k < 4; ++k) sum += a[lane / 4][k] * b[k][2 * (lane % 4) + e];
      lanes[lane]->c[e] += sum;
    }
  }
}

inline void mma_int8(MmaArgs<int>** lanes, unsigned) {
  int8_t a[16][32], b[8][32];
  for (int lane = 0; lane < 32; ++lane) {
    const int g = lane / 4, t = lane % 4;
    for (int i = 0; i < 4; ++i) memcpy(&a[g + 8 * (i & 1)][4 * t + 16 * (i >> 1)], &lanes[lane]->a[i], 4);
    for (int i = 0; i < 2; ++i) memcpy(&b[g][4 * t + 16 * i], &lanes[lane]->b[i], 4);
  }
  for (int lane = 0; lane < 32; ++lane) {
    const int g = lane / 4, t = lane % 4;
    for (int i = 0; i < 4; ++i) {
      for (int k = 0; k < 32; ++k) lanes[lane]->c[i] += a[g + 8 * (i >> 1)][k] * b[2 * t + (i & 1)][k];
    }
  }
}

struct LdmatrixArgs {
  uint32_t* r;
  const void* row;
};

template <bool TRANS>
inline void ldmatrix(LdmatrixArgs** lanes, unsigned) {
  for (int i = 0; i < 4; ++i) {
    uint16_t m[8][8];
    for (int j = 0; j < 8; ++j) memcpy(m[j], lanes[8 * i + j]->row, 16);
    for (int lane = 0; lane < 32; ++lane) {
      const int g = lane / 4, t = lane % 4;
      const uint32_t low = TRANS ? m[2 * t][g] : m[g][2 * t], high = TRANS ? m[2 * t + 1][g] : m[g][2 * t + 1];
      lanes[lane]->r[i] = low | high << 16;
    }
  }
}

}  // namespace host
#endif

TSUGI_DEVICE void mma_m16n8k16(float (&c)[4], const uint32_t (&a)[4], const uint32_t (&b)[2], bf16) {
#ifdef __CUDACC__
  asm volatile("mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
      : "+f"(c[0]), "+f"(c[1]), "+f"(c[2]), "+f"(c[3])
      : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]));
#else
  host::MmaArgs<float> args{c, a, b, 0, 0};
  simt::collective<host::MmaArgs<float>>(~0u, "mma.bf16", SIMT_SITE, &args, &host::mma_16bit<bf16_to_f32>);
#endif
}

TSUGI_DEVICE void mma_m16n8k16(float (&c)[4], const uint32_t (&a)[4], const uint32_t (&b)[2], f16) {
#ifdef __CUDACC__
  asm volatile("mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
      : "+f"(c[0]), "+f"(c[1]), "+f"(c[2]), "+f"(c[3])
      : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]));
#else
  host::MmaArgs<float> args{c, a, b, 0, 0};
  simt::collective<host::MmaArgs<float>>(~0u, "mma.f16", SIMT_SITE, &args, &host::mma_16bit<f16_to_f32>);
#endif
}

TSUGI_DEVICE void mma_m16n8k8_tf32(float (&c)[4], const uint32_t (&a)[4], const uint32_t (&b)[2]) {
#ifdef __CUDACC__
  asm volatile("mma.sync.aligned.m16n8k8.row.col.f32.tf32.tf32.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
      : "+f"(c[0]), "+f"(c[1]), "+f"(c[2]), "+f"(c[3])
      : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]));
#else
  host::MmaArgs<float> args{c, a, b, 0, 0};
  simt::collective<host::MmaArgs<float>>(~0u, "mma.tf32", SIMT_SITE, &args, &host::mma_tf32);
#endif
}

TSUGI_DEVICE void mma_m16n8k32_int8(int (&c)[4], const uint32_t (&a)[4], const uint32_t (&b)[2]) {
#ifdef __CUDACC__
  asm volatile("mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
      : "+r"(c[0]), "+r"(c[1]), "+r"(c[2]), "+r"(c[3])
      : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]));
#else
  host::MmaArgs<int> args{c, a, b, 0, 0};
  simt::collective<host::MmaArgs<int>>(~0u, "mma.s8", SIMT_SITE, &args, &host::mma_int8);
#endif
}

TSUGI_DEVICE void mma_m8n8k4_f64(double& c0, double& c1, double a, double b) {
#ifdef __CUDACC__
  asm volatile("mma.sync.aligned.m8n8k4.row.col.f64.f64.f64.f64 {%0,%1}, {%2}, {%3}, {%0,%1};" : "+d"(c0), "+d"(c1) : "d"(a), "d"(b));
#else
  double c[2] = {c0, c1};
  host::MmaArgs<double> args{c, nullptr, nullptr, a, b};
  simt::collective<host::MmaArgs<double>>(~0u, "mma.f64", SIMT_SITE, &args, &host::mma_f64);
  c0 = c[0];
  c1 = c[1];
#endif
}

// A shared memory address: 32 bits on the device, which avoids converting a generic pointer at each use.
#ifdef __CUDACC__
using Shared = uint32_t;
TSUGI_DEVICE Shared shared_address(const void* p) { return static_cast<uint32_t>(__cvta_generic_to_shared(p)); }
#else
using Shared = unsigned char*;
TSUGI_DEVICE Shared shared_address(void* p) { return static_cast<unsigned char*>(p); }
#endif

template <class T>
TSUGI_DEVICE T load_shared(Shared at) {
  static_assert(sizeof(T) == 2 || sizeof(T) == 4 || sizeof(T) == 8 || sizeof(T) == 16);
#ifdef __CUDACC__
  T v;
  if constexpr (sizeof(T) == 2) {
    asm volatile("ld.shared.b16 %0, [%1];" : "=h"(reinterpret_cast<uint16_t&>(v)) : "r"(at) : "memory");
  } else if constexpr (sizeof(T) == 4) {
    asm volatile("ld.shared.b32 %0, [%1];" : "=r"(reinterpret_cast<uint32_t&>(v)) : "r"(at) : "memory");
  } else if constexpr (sizeof(T) == 8) {
    asm volatile("ld.shared.b64 %0, [%1];" : "=l"(reinterpret_cast<uint64_t&>(v)) : "r"(at) : "memory");
  } else {
    uint4& w = reinterpret_cast<uint4&>(v);
    asm volatile("ld.shared.v4.b32 {%0, %1, %2, %3}, [%4];" : "=r"(w.x), "=r"(w.y), "=r"(w.z), "=r"(w.w) : "r"(at) : "memory");
  }
  return v;
#else
  simt::check_aligned(at, sizeof(T), "a load from shared memory");
  T v;
  memcpy(&v, at, sizeof(T));
  return v;
#endif
}

template <class T>
TSUGI_DEVICE void store_shared(Shared at, const T& v) {
  static_assert(sizeof(T) == 2 || sizeof(T) == 4 || sizeof(T) == 8 || sizeof(T) == 16);
#ifdef __CUDACC__
  if constexpr (sizeof(T) == 2) {
    asm volatile("st.shared.b16 [%0], %1;" ::"r"(at), "h"(reinterpret_cast<const uint16_t&>(v)) : "memory");
  } else if constexpr (sizeof(T) == 4) {
    asm volatile("st.shared.b32 [%0], %1;" ::"r"(at), "r"(reinterpret_cast<const uint32_t&>(v)) : "memory");
  } else if constexpr (sizeof(T) == 8) {
    asm volatile("st.shared.b64 [%0], %1;" ::"r"(at), "l"(reinterpret_cast<const uint64_t&>(v)) : "memory");
  } else {
    const uint4& w = reinterpret_cast<const uint4&>(v);
    asm volatile("st.shared.v4.b32 [%0], {%1, %2, %3, %4};" ::"r"(at), "r"(w.x), "r"(w.y), "r"(w.z), "r"(w.w) : "memory");
  }
#else
  simt::check_aligned(at, sizeof(T), "a store to shared memory");
  memcpy(at, &v, sizeof(T));
#endif
}

TSUGI_DEVICE void store_byte(Shared at, uint32_t v) {
#ifdef __CUDACC__
  asm volatile("st.shared.u8 [%0], %1;" ::"r"(at), "r"(v) : "memory");
#else
  *at = static_cast<unsigned char>(v);
#endif
}

// Loads four 8x8 matrices of 16-bit elements from shared memory. Lane l supplies the address of row l % 8 of matrix l / 8.
TSUGI_DEVICE void ldmatrix_x4(uint32_t (&r)[4], Shared row) {
#ifdef __CUDACC__
  asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0,%1,%2,%3}, [%4];"
               : "=r"(r[0]), "=r"(r[1]), "=r"(r[2]), "=r"(r[3])
               : "r"(row)
               : "memory");
#else
  simt::check_aligned(row, 16, "ldmatrix");
  host::LdmatrixArgs args{r, row};
  simt::collective<host::LdmatrixArgs>(~0u, "ldmatrix", SIMT_SITE, &args, &host::ldmatrix<false>);
#endif
}

TSUGI_DEVICE void ldmatrix_x4_trans(uint32_t (&r)[4], Shared row) {
#ifdef __CUDACC__
  asm volatile("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 {%0,%1,%2,%3}, [%4];"
               : "=r"(r[0]), "=r"(r[1]), "=r"(r[2]), "=r"(r[3])
               : "r"(row)
               : "memory");
#else
  simt::check_aligned(row, 16, "ldmatrix.trans");
  host::LdmatrixArgs args{r, row};
  simt::collective<host::LdmatrixArgs>(~0u, "ldmatrix.trans", SIMT_SITE, &args, &host::ldmatrix<true>);
#endif
}

// Asynchronously copies 16 bytes from global to shared memory, zero-filling those beyond `bytes`.
TSUGI_DEVICE void cp_async_16(Shared shared, const void* global, int bytes) {
#ifdef __CUDACC__
  asm volatile("cp.async.cg.shared.global [%0], [%1], 16, %2;" ::"r"(shared), "l"(global), "r"(bytes) : "memory");
#else
  simt::copy_async(shared, global, bytes);
#endif
}

TSUGI_DEVICE void cp_async_16(Shared shared, const void* global) {
#ifdef __CUDACC__
  asm volatile("cp.async.cg.shared.global [%0], [%1], 16;" ::"r"(shared), "l"(global) : "memory");
#else
  simt::copy_async(shared, global, 16);
#endif
}

TSUGI_DEVICE void cp_async_commit() {
#ifdef __CUDACC__
  asm volatile("cp.async.commit_group;" ::: "memory");
#else
  simt::copy_async_commit();
#endif
}

// Waits until at most LEAVE of this thread's groups are in flight.
template <int LEAVE>
TSUGI_DEVICE void cp_async_wait() {
#ifdef __CUDACC__
  asm volatile("cp.async.wait_group %0;" ::"n"(LEAVE) : "memory");
#else
  simt::copy_async_wait(LEAVE);
#endif
}

TSUGI_DEVICE uint4 load_16(const void* p) {
#ifdef __CUDACC__
  return *static_cast<const uint4*>(p);
#else
  simt::check_aligned(p, 16, "a 16-byte load");
  uint4 v;
  memcpy(&v, p, 16);
  return v;
#endif
}

TSUGI_DEVICE void store_16(void* p, uint4 v) {
#ifdef __CUDACC__
  // The compiler would split a store through uint4 into four 32-bit stores.
  asm volatile("st.v4.b32 [%0], {%1, %2, %3, %4};" ::"l"(p), "r"(v.x), "r"(v.y), "r"(v.z), "r"(v.w) : "memory");
#else
  simt::check_aligned(p, 16, "a 16-byte store");
  memcpy(p, &v, 16);
#endif
}

}  // namespace tsugi
