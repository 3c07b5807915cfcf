// The gated activation of an MLP and its gradients. act(gate) is rounded to the dtype, as in torch.
//
//   out = act(gate) up;   d_gate = grad up act'(gate);   d_up = grad act(gate)
#pragma once

#include "common.cuh"

namespace tsugi {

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

// Returns out if the factor is up, and d_up if it is grad.
template <class T>
TSUGI_DEVICE float times_activation(float factor, Activation of_gate) {
  return factor * rounded<T>(of_gate.value);
}

TSUGI_DEVICE float gate_gradient(float grad, float up, Activation of_gate) { return grad * up * of_gate.derivative; }

}  // namespace tsugi
