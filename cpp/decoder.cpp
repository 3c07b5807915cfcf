// Registers the operators of a decoder layer. They are internal, and have no autograd or fake kernels.

#include <tuple>
#include <vector>

#include <torch/csrc/stable/library.h>

#include "tsugi-kpool/cpp/torch.h"
#include "tsugi-kpool/src/bridge/decoder.rs.h"

namespace tsugi {
namespace {

using Torch = torch::stable::Tensor;
using Integers = std::vector<int64_t>;

// Borrows an argument of the operator that the enclosing function is named after, and keeps both names for error messages.
#define BORROW(argument) Tensor(__func__, #argument, std::move(argument))

rust::Slice<const int64_t> borrow(const Integers& values) {
  return {values.data(), values.size()};
}

std::tuple<Torch, Torch> pair(const std::vector<Tensor>& out) {
  return {out.at(0).torch(), out.at(1).torch()};
}

std::tuple<Torch, Torch> _attention(
    Torch q, Torch k, Torch v, Integers ends, Integers parents, double scale, int64_t window) {
  return pair(*bridge::attention({BORROW(q), BORROW(k), BORROW(v), borrow(ends), borrow(parents), scale, window}));
}

std::tuple<Torch, Torch, Torch> _attention_backward(
    Torch grad, Torch q, Torch k, Torch v, Torch out, Torch logsumexp, Integers ends, Integers parents, double scale,
    int64_t window) {
  const auto gradients = bridge::attention_backward(
      {BORROW(q), BORROW(k), BORROW(v), borrow(ends), borrow(parents), scale, window}, BORROW(grad), BORROW(out),
      BORROW(logsumexp));
  return {gradients->at(0).torch(), gradients->at(1).torch(), gradients->at(2).torch()};
}

std::tuple<Torch, Torch> _rms_norm(Torch x, Torch weight, double eps, bool add_one) {
  return pair(*bridge::rms_norm(BORROW(x), BORROW(weight), eps, add_one));
}

Torch _rms_norm_backward(Torch grad, Torch x, Torch weight, Torch rstd, bool add_one) {
  return bridge::rms_norm_backward(BORROW(grad), BORROW(x), BORROW(weight), BORROW(rstd), add_one)->torch();
}

Torch _rope(Torch x, Torch cos, Torch sin, bool inverse) {
  return bridge::rope(BORROW(x), BORROW(cos), BORROW(sin), inverse)->torch();
}

Torch _gated(Torch gate, Torch up, int64_t kind) {
  return bridge::gated(BORROW(gate), BORROW(up), kind)->torch();
}

std::tuple<Torch, Torch> _gated_backward(Torch grad, Torch gate, Torch up, int64_t kind) {
  return pair(*bridge::gated_backward(BORROW(grad), BORROW(gate), BORROW(up), kind));
}

std::tuple<Torch, Torch> _softmax_gradient(Torch logits, Torch targets, double scale) {
  return pair(*bridge::softmax_gradient(BORROW(logits), BORROW(targets), scale));
}

} // namespace
} // namespace tsugi

STABLE_TORCH_LIBRARY_FRAGMENT(tsugi, m) {
  m.def("_attention(Tensor q, Tensor k, Tensor v, int[] ends, int[] parents, float scale, int window) -> (Tensor, Tensor)");
  m.def("_attention_backward(Tensor grad, Tensor q, Tensor k, Tensor v, Tensor out, Tensor logsumexp, int[] ends, int[] parents, float scale, int window) -> (Tensor, Tensor, Tensor)");
  m.def("_rms_norm(Tensor x, Tensor weight, float eps, bool add_one) -> (Tensor, Tensor)");
  m.def("_rms_norm_backward(Tensor grad, Tensor x, Tensor weight, Tensor rstd, bool add_one) -> Tensor");
  m.def("_rope(Tensor x, Tensor cos, Tensor sin, bool inverse) -> Tensor");
  m.def("_gated(Tensor gate, Tensor up, int kind) -> Tensor");
  m.def("_gated_backward(Tensor grad, Tensor gate, Tensor up, int kind) -> (Tensor, Tensor)");
  m.def("_softmax_gradient(Tensor logits, Tensor targets, float scale) -> (Tensor, Tensor)");
}

// The same wrappers serve CPU and CUDA: Rust dispatches on the tensors' device.
template <class Library>
static void implement_on_every_device(Library& m) {
  m.impl("_rope", TORCH_BOX(&tsugi::_rope));
  m.impl("_gated", TORCH_BOX(&tsugi::_gated));
  m.impl("_gated_backward", TORCH_BOX(&tsugi::_gated_backward));
  m.impl("_softmax_gradient", TORCH_BOX(&tsugi::_softmax_gradient));
}

STABLE_TORCH_LIBRARY_IMPL(tsugi, CPU, m) {
  m.impl("_attention", TORCH_BOX(&tsugi::_attention));
  m.impl("_attention_backward", TORCH_BOX(&tsugi::_attention_backward));
  m.impl("_rms_norm", TORCH_BOX(&tsugi::_rms_norm));
  m.impl("_rms_norm_backward", TORCH_BOX(&tsugi::_rms_norm_backward));
  implement_on_every_device(m);
}

#ifdef TSUGI_CUDA
STABLE_TORCH_LIBRARY_IMPL(tsugi, CUDA, m) {
  implement_on_every_device(m);
}
#endif
