// The gated activation of an MLP and its gradients, on contiguous tensors. act(gate) is rounded to the dtype, as in
// torch.
//
//   out = act(gate) up;   d_gate = grad up act'(gate);   d_up = grad act(gate)
//
// Each element is read and written once. H100, 8192 x 14336 in bfloat16: 705 MB forward and 1174 MB backward.
#include "common.cuh"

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

struct Activation {
  float value, derivative;
};

// SiLU and the tanh approximation of GELU are both x sigmoid(z(x)), since (1 + tanh(u)) / 2 = sigmoid(2 u).
TSUGI_DEVICE Activation activation(float x, bool is_gelu) {
  constexpr float LINEAR = 1.5957691216f, CUBIC = 0.044715f * LINEAR;  // 2 sqrt(2 / pi)
  const float cubic = x * x * CUBIC;
  const float z = is_gelu ? x * (cubic + LINEAR) : x;
  const float slope = is_gelu ? 3 * cubic + LINEAR : 1.0f;

  // With e^-|z|, nothing overflows, and neither sigmoid(z) nor 1 - sigmoid(z) suffers cancellation.
  const float power = fast_exp(z < 0 ? z : -z);
  const float high = fast_reciprocal(1 + power), low = power * high;
  const float sigmoid = z < 0 ? low : high;
  return {x * sigmoid, low * high * x * slope + sigmoid};
}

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
    out[i] = rounded<T>(activation(get_element(gate, i), p.is_gelu).value) * get_element(up, i);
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
    d_gate[i] = get_element(grad, i) * get_element(up, i) * found.derivative;
    d_up[i] = get_element(grad, i) * rounded<T>(found.value);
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
