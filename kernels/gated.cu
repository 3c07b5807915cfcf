// The gated activation of an MLP and its gradients (gated.cuh), on contiguous tensors.
//
// Each element is read and written once. H100, 8192 x 14336 in bfloat16: 705 MB forward and 1174 MB backward.
#include "gated.cuh"

namespace tsugi {

constexpr int GATED_THREADS = 256;

struct GatedParams {
  const void* gate;
  const void* up;
  const void* grad;  // backward only
  void* out;         // d_gate in the backward pass
  void* d_up;        // backward only
  long long numel;
  int is_gelu;
};

static_assert(sizeof(GatedParams) == 56, "must match src/cuda/");

// The offset of this thread's 8 elements.
TSUGI_DEVICE long long gated_offset() { return (static_cast<long long>(blockIdx.x) * GATED_THREADS + threadIdx.x) * 8; }

template <class T>
TSUGI_DEVICE void gated(const GatedParams& p) {
  const long long at = gated_offset(), valid = p.numel - at;
  if (valid <= 0) return;
  const bool aligned = all_aligned(p.gate, p.up, p.out);
  const Eight<T> gate = load_eight(static_cast<const T*>(p.gate) + at, valid, aligned);
  const Eight<T> up = load_eight(static_cast<const T*>(p.up) + at, valid, aligned);

  float out[8];
#pragma unroll
  for (int i = 0; i < 8; ++i)
    out[i] = times_activation<T>(get_element(up, i), activation(get_element(gate, i), p.is_gelu));
  store_eight(static_cast<T*>(p.out) + at, pack_eight<T>(out), valid, aligned);
}

template <class T>
TSUGI_DEVICE void gated_backward(const GatedParams& p) {
  const long long at = gated_offset(), valid = p.numel - at;
  if (valid <= 0) return;
  const bool aligned = all_aligned(p.gate, p.up, p.grad, p.out, p.d_up);
  const Eight<T> gate = load_eight(static_cast<const T*>(p.gate) + at, valid, aligned);
  const Eight<T> up = load_eight(static_cast<const T*>(p.up) + at, valid, aligned);
  const Eight<T> grad = load_eight(static_cast<const T*>(p.grad) + at, valid, aligned);

  float d_gate[8], d_up[8];
#pragma unroll
  for (int i = 0; i < 8; ++i) {
    const Activation found = activation(get_element(gate, i), p.is_gelu);
    d_gate[i] = gate_gradient(get_element(grad, i), get_element(up, i), found);
    d_up[i] = times_activation<T>(get_element(grad, i), found);
  }
  store_eight(static_cast<T*>(p.out) + at, pack_eight<T>(d_gate), valid, aligned);
  store_eight(static_cast<T*>(p.d_up) + at, pack_eight<T>(d_up), valid, aligned);
}

}  // namespace tsugi

#define TSUGI_KERNEL(NAME, T)                                            \
  extern "C" __global__ void __launch_bounds__(tsugi::GATED_THREADS, 4)  \
      tsugi_##NAME##_##T(const __grid_constant__ tsugi::GatedParams p) { \
    tsugi::NAME<tsugi::T>(p);                                            \
  }
TSUGI_KERNEL(gated, bf16)
TSUGI_KERNEL(gated, f16)
TSUGI_KERNEL(gated, f32)
TSUGI_KERNEL(gated_backward, bf16)
TSUGI_KERNEL(gated_backward, f16)
TSUGI_KERNEL(gated_backward, f32)
#undef TSUGI_KERNEL
