// Registers the operators of a decoder layer and the quantizer. They are internal, and have no autograd or fake kernels.

#include <optional>
#include <tuple>
#include <vector>

#include "tsugi-kpool/cpp/register.h"
#include "tsugi-kpool/cpp/torch.h"
#include "tsugi-kpool/src/bridge/decode.rs.h"
#include "tsugi-kpool/src/bridge/experts.rs.h"
#include "tsugi-kpool/src/bridge/head.rs.h"
#include "tsugi-kpool/src/bridge/int8.rs.h"
#include "tsugi-kpool/src/bridge/layers.rs.h"
#include "tsugi-kpool/src/bridge/lora.rs.h"
#include "tsugi-kpool/src/bridge/recurrence.rs.h"

namespace tsugi {
namespace {

using Torch = torch::stable::Tensor;
using List = std::vector<Torch>;
using Maybe = std::optional<Torch>;
using MaybeList = std::optional<List>;
using Integers = std::vector<int64_t>;
using Floats = std::vector<double>;

// Borrows an argument of the operator that the enclosing function is named after, and keeps both names for error messages.
#define BORROW(argument) Tensor(__func__, #argument, std::move(argument))

// The same for a list, or for an optional argument. cxx has no optional reference, so an absent one is an empty list.
#define BORROW_ALL(argument) borrow_all(__func__, #argument, std::move(argument))

std::vector<Tensor> borrow_all(const char* op, const char* name, List tensors) {
  std::vector<Tensor> out;
  out.reserve(tensors.size());
  for (Torch& tensor : tensors) {
    out.emplace_back(op, name, std::move(tensor));
  }
  return out;
}

std::vector<Tensor> borrow_all(const char* op, const char* name, Maybe tensor) {
  return borrow_all(op, name, tensor ? List{*tensor} : List{});
}

std::vector<Tensor> borrow_all(const char* op, const char* name, MaybeList tensors) {
  return borrow_all(op, name, std::move(tensors).value_or(List{}));
}

template <class Number>
rust::Slice<const Number> borrow(const std::vector<Number>& values) {
  return {values.data(), values.size()};
}

std::tuple<Torch, Torch, Torch> triple(const std::vector<Tensor>& out) {
  return {out.at(0).torch(), out.at(1).torch(), out.at(2).torch()};
}

std::tuple<Torch, Torch> pair(const std::vector<Tensor>& out) {
  return {out.at(0).torch(), out.at(1).torch()};
}

List list(const std::vector<Tensor>& out) {
  List tensors;
  tensors.reserve(out.size());
  for (const Tensor& tensor : out) {
    tensors.push_back(tensor.torch());
  }
  return tensors;
}

std::tuple<Torch, Torch> _attention(
    Torch q, Torch k, Torch v, Integers ends, Integers parents, double scale, int64_t window, Integers key_ends,
    Maybe bias, double dropout_p, Maybe rng, bool allow_16_bit, bool has_sinks) {
  return pair(*bridge::attention(
      {BORROW(q), BORROW(k), BORROW(v), borrow(ends), borrow(parents), scale, window, borrow(key_ends),
       BORROW_ALL(bias), dropout_p, BORROW_ALL(rng), allow_16_bit, has_sinks}));
}

std::tuple<Torch, Torch, Torch> _attention_backward(
    Torch grad, Torch q, Torch k, Torch v, Torch out, Torch logsumexp, Integers ends, Integers parents, double scale,
    int64_t window, Integers key_ends, Maybe bias, double dropout_p, Maybe rng, bool allow_16_bit, bool has_sinks) {
  return triple(*bridge::attention_backward(
      {BORROW(q), BORROW(k), BORROW(v), borrow(ends), borrow(parents), scale, window, borrow(key_ends),
       BORROW_ALL(bias), dropout_p, BORROW_ALL(rng), allow_16_bit, has_sinks},
      BORROW(grad), BORROW(out), BORROW(logsumexp)));
}

std::tuple<Torch, Torch> _rms_norm(Torch x, Torch weight, double eps, bool add_one, bool round_once) {
  return pair(*bridge::rms_norm(BORROW(x), BORROW(weight), eps, add_one, round_once));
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

Torch _activation(Torch x, int64_t kind) {
  return bridge::activation(BORROW(x), kind)->torch();
}

Torch _activation_backward(Torch grad, Torch x, int64_t kind) {
  return bridge::activation_backward(BORROW(grad), BORROW(x), kind)->torch();
}

Torch _dropout(Torch x, double p, Torch rng) {
  return bridge::dropout(BORROW(x), p, BORROW(rng))->torch();
}

Torch _causal_conv(Torch x, Torch weight, Maybe bias, Integers ends, Integers parents, bool silu) {
  return bridge::causal_conv({BORROW(x), BORROW(weight), BORROW_ALL(bias), borrow(ends), borrow(parents), silu})
      ->torch();
}

Torch _causal_conv_backward(Torch grad, Torch x, Torch weight, Maybe bias, Integers ends, Integers parents, bool silu) {
  return bridge::causal_conv_backward(
             {BORROW(x), BORROW(weight), BORROW_ALL(bias), borrow(ends), borrow(parents), silu}, BORROW(grad))
      ->torch();
}

std::tuple<Torch, Torch> _delta_rule(
    Torch q, Torch k, Torch v, Torch g, Torch beta, Maybe initial, Integers ends, Integers parents, bool with_states) {
  return pair(*bridge::scan(
      {/*is_delta_rule=*/true, BORROW(q), BORROW(k), BORROW(v), BORROW(g), BORROW(beta), BORROW_ALL(initial),
       borrow(ends), borrow(parents)},
      with_states));
}

List _delta_rule_backward(
    Torch grad, Torch q, Torch k, Torch v, Torch g, Torch beta, Maybe initial, Integers ends, Integers parents) {
  return list(*bridge::scan_backward(
      {/*is_delta_rule=*/true, BORROW(q), BORROW(k), BORROW(v), BORROW(g), BORROW(beta), BORROW_ALL(initial),
       borrow(ends), borrow(parents)},
      BORROW(grad)));
}

std::tuple<Torch, Torch> _mamba2_scan(
    Torch q, Torch k, Torch v, Torch g, Torch beta, Maybe initial, Integers ends, Integers parents, bool with_states) {
  return pair(*bridge::scan(
      {/*is_delta_rule=*/false, BORROW(q), BORROW(k), BORROW(v), BORROW(g), BORROW(beta), BORROW_ALL(initial),
       borrow(ends), borrow(parents)},
      with_states));
}

List _mamba2_scan_backward(
    Torch grad, Torch q, Torch k, Torch v, Torch g, Torch beta, Maybe initial, Integers ends, Integers parents) {
  return list(*bridge::scan_backward(
      {/*is_delta_rule=*/false, BORROW(q), BORROW(k), BORROW(v), BORROW(g), BORROW(beta), BORROW_ALL(initial),
       borrow(ends), borrow(parents)},
      BORROW(grad)));
}

std::tuple<Torch, Torch> _experts(
    Torch x, Torch indices, Torch weights, List matrices, Integers block_sizes, List biases, List factors, int64_t kind,
    Floats constants, bool interleaved, bool allow_int16, bool allow_int8, Maybe column_scales, Maybe exact_rows) {
  return pair(*bridge::experts(
      {BORROW(x), BORROW(indices), BORROW(weights), BORROW_ALL(matrices), borrow(block_sizes), BORROW_ALL(biases),
       BORROW_ALL(factors), kind, borrow(constants), interleaved, allow_int16, allow_int8, BORROW_ALL(column_scales),
       BORROW_ALL(exact_rows)}));
}

List _experts_backward(
    Torch grad, Torch projected, Torch x, Torch indices, Torch weights, List matrices, Integers block_sizes,
    List biases, List factors, int64_t kind, Floats constants, bool interleaved, bool allow_int16, bool allow_int8) {
  const std::vector<Tensor> absent;
  return list(*bridge::experts_backward(
      {BORROW(x), BORROW(indices), BORROW(weights), BORROW_ALL(matrices), borrow(block_sizes), BORROW_ALL(biases),
       BORROW_ALL(factors), kind, borrow(constants), interleaved, allow_int16, allow_int8, absent, absent},
      BORROW(grad), BORROW(projected)));
}

List _decode(Torch x, Integers code, Floats numbers, List weights, List inputs, Integers rng) {
  return list(
      *bridge::decode({BORROW(x), borrow(code), borrow(numbers), BORROW_ALL(weights), BORROW_ALL(inputs), borrow(rng)}));
}

std::tuple<Torch, Torch> _softmax_gradient(Torch logits, Torch targets, double scale) {
  return pair(*bridge::softmax_gradient(BORROW(logits), BORROW(targets), scale));
}

std::tuple<Torch, Torch> _quantize_4bit(Torch values, Floats table, int64_t block_size) {
  return pair(*bridge::quantize_4bit(BORROW(values), borrow(table), block_size));
}

[[maybe_unused]] void _decode_blocks_(
    Torch values, Torch blocks, Integers codes, int64_t zero, Floats table, Integers step, Integers offset) {
  bridge::decode_blocks_(
      BORROW(values), BORROW(blocks), {borrow(codes), zero, borrow(table), borrow(step), borrow(offset)});
}

[[maybe_unused]] void _int8_operand_(
    Torch rounded, Torch largest, List stored, bool transposed, Maybe column_scales, bool divides, Integers codes,
    int64_t zero, Floats table, Integers step, Integers offset) {
  bridge::int8_operand_(
      BORROW(rounded), BORROW(largest), {BORROW_ALL(stored), transposed, BORROW_ALL(column_scales), divides},
      {borrow(codes), zero, borrow(table), borrow(step), borrow(offset)});
}

[[maybe_unused]] void _int8_gated_(
    Torch out, Torch rounded, Torch largest, Torch gate, Torch up, Maybe grad, int64_t kind, Maybe column_scales) {
  bridge::int8_gated_(
      BORROW(out), BORROW(rounded), BORROW(largest),
      {BORROW(gate), BORROW(up), BORROW_ALL(grad), kind, BORROW_ALL(column_scales)});
}

[[maybe_unused]] void _int8_matmul_(
    List out, List bias, bool accumulates, Torch x_largest, Torch w_largest, Torch x, Torch w, List h, List B,
    Floats scaling, int64_t tile) {
  bridge::int8_matmul_(
      {BORROW_ALL(out), BORROW_ALL(bias), accumulates, BORROW(x_largest), BORROW(w_largest)}, BORROW(x), BORROW(w),
      {BORROW_ALL(h), BORROW_ALL(B), borrow(scaling)}, tile);
}

[[maybe_unused]] void _int8_scale_(
    List out, List bias, bool accumulates, Torch x_largest, Torch w_largest, Torch sums) {
  bridge::int8_scale_(
      {BORROW_ALL(out), BORROW_ALL(bias), accumulates, BORROW(x_largest), BORROW(w_largest)}, BORROW(sums));
}

Torch _head_backward(Torch grad, Maybe weight, MaybeList quantized, Integers sizes) {
  return bridge::head_backward(BORROW(grad), {BORROW_ALL(weight), BORROW_ALL(quantized), borrow(sizes)})->torch();
}

std::tuple<Torch, Torch> _head_loss(
    Torch hidden, Maybe weight, Maybe bias, Torch targets, double scale, MaybeList quantized, Integers sizes) {
  return pair(*bridge::head_loss(
      BORROW(hidden), {BORROW_ALL(weight), BORROW_ALL(quantized), borrow(sizes)}, BORROW_ALL(bias), BORROW(targets), scale));
}

} // namespace
} // namespace tsugi

STABLE_TORCH_LIBRARY_FRAGMENT(tsugi, m) {
  m.def("_attention(Tensor q, Tensor k, Tensor v, int[] ends, int[] parents, float scale, int window, int[] key_ends=[], Tensor? bias=None, float dropout_p=0.0, Tensor? rng=None, bool allow_16_bit=False, bool has_sinks=False) -> (Tensor, Tensor)");
  m.def("_attention_backward(Tensor grad, Tensor q, Tensor k, Tensor v, Tensor out, Tensor logsumexp, int[] ends, int[] parents, float scale, int window, int[] key_ends=[], Tensor? bias=None, float dropout_p=0.0, Tensor? rng=None, bool allow_16_bit=False, bool has_sinks=False) -> (Tensor, Tensor, Tensor)");
  m.def("_rms_norm(Tensor x, Tensor weight, float eps, bool add_one, bool round_once=False) -> (Tensor, Tensor)");
  m.def("_rms_norm_backward(Tensor grad, Tensor x, Tensor weight, Tensor rstd, bool add_one) -> Tensor");
  m.def("_rope(Tensor x, Tensor cos, Tensor sin, bool inverse) -> Tensor");
  m.def("_gated(Tensor gate, Tensor up, int kind) -> Tensor");
  m.def("_gated_backward(Tensor grad, Tensor gate, Tensor up, int kind) -> (Tensor, Tensor)");
  m.def("_activation(Tensor x, int kind) -> Tensor");
  m.def("_activation_backward(Tensor grad, Tensor x, int kind) -> Tensor");
  m.def("_dropout(Tensor x, float p, Tensor rng) -> Tensor");
  m.def("_causal_conv(Tensor x, Tensor weight, Tensor? bias, int[] ends, int[] parents, bool silu) -> Tensor");
  m.def("_causal_conv_backward(Tensor grad, Tensor x, Tensor weight, Tensor? bias, int[] ends, int[] parents, bool silu) -> Tensor");
  m.def("_delta_rule(Tensor q, Tensor k, Tensor v, Tensor g, Tensor beta, Tensor? initial, int[] ends, int[] parents, bool with_states=False) -> (Tensor, Tensor)");
  m.def("_delta_rule_backward(Tensor grad, Tensor q, Tensor k, Tensor v, Tensor g, Tensor beta, Tensor? initial, int[] ends, int[] parents) -> Tensor[]");
  m.def("_mamba2_scan(Tensor q, Tensor k, Tensor v, Tensor g, Tensor beta, Tensor? initial, int[] ends, int[] parents, bool with_states=False) -> (Tensor, Tensor)");
  m.def("_mamba2_scan_backward(Tensor grad, Tensor q, Tensor k, Tensor v, Tensor g, Tensor beta, Tensor? initial, int[] ends, int[] parents) -> Tensor[]");
  m.def("_experts(Tensor x, Tensor indices, Tensor weights, Tensor[] matrices, int[] block_sizes, Tensor[] biases, Tensor[] factors, int kind, float[] constants, bool interleaved, bool allow_int16=False, bool allow_int8=False, Tensor? column_scales=None, Tensor? exact_rows=None) -> (Tensor, Tensor)");
  m.def("_experts_backward(Tensor grad, Tensor projected, Tensor x, Tensor indices, Tensor weights, Tensor[] matrices, int[] block_sizes, Tensor[] biases, Tensor[] factors, int kind, float[] constants, bool interleaved, bool allow_int16=False, bool allow_int8=False) -> Tensor[]");
  m.def("_decode(Tensor x, int[] code, float[] numbers, Tensor[] weights, Tensor[] inputs, int[] rng) -> Tensor[]");
  m.def("_head_backward(Tensor grad, Tensor? weight, Tensor[]? quantized=None, int[] sizes=[]) -> Tensor");
  m.def("_head_loss(Tensor hidden, Tensor? weight, Tensor? bias, Tensor targets, float scale, Tensor[]? quantized=None, int[] sizes=[]) -> (Tensor, Tensor)");
  m.def("_quantize_4bit(Tensor values, float[] table, int block_size) -> (Tensor, Tensor)");
  m.def("_decode_blocks_(Tensor(a!) values, Tensor blocks, int[] codes, int zero, float[] table, int[] step, int[] offset) -> ()");
  m.def("_int8_operand_(Tensor(a!) rounded, Tensor(b!) largest, Tensor[] stored, bool transposed, Tensor? column_scales, bool divides, int[] codes, int zero, float[] table, int[] step, int[] offset) -> ()");
  m.def("_int8_gated_(Tensor(a!) out, Tensor(b!) rounded, Tensor(c!) largest, Tensor gate, Tensor up, Tensor? grad, int kind, Tensor? column_scales) -> ()");
  m.def("_int8_matmul_(Tensor(a!)[] out, Tensor[] bias, bool accumulates, Tensor x_largest, Tensor w_largest, Tensor x, Tensor w, Tensor[] h, Tensor[] B, float[] scaling, int tile) -> ()");
  m.def("_int8_scale_(Tensor(a!)[] out, Tensor[] bias, bool accumulates, Tensor x_largest, Tensor w_largest, Tensor sums) -> ()");
  m.def("_softmax_gradient(Tensor logits, Tensor targets, float scale) -> (Tensor, Tensor)");
}

// The same wrappers serve CPU and CUDA: Rust dispatches on the tensors' device.
template <class Library>
static void implement_on_every_device(Library& m) {
  TSUGI_OP(m, _rope);
  TSUGI_OP(m, _gated);
  TSUGI_OP(m, _gated_backward);
  TSUGI_OP(m, _softmax_gradient);
}

STABLE_TORCH_LIBRARY_IMPL(tsugi, CPU, m) {
  TSUGI_OP(m, _attention);
  TSUGI_OP(m, _attention_backward);
  TSUGI_OP(m, _rms_norm);
  TSUGI_OP(m, _rms_norm_backward);
  TSUGI_OP(m, _activation);
  TSUGI_OP(m, _activation_backward);
  TSUGI_OP(m, _causal_conv);
  TSUGI_OP(m, _causal_conv_backward);
  TSUGI_OP(m, _delta_rule);
  TSUGI_OP(m, _delta_rule_backward);
  TSUGI_OP(m, _mamba2_scan);
  TSUGI_OP(m, _mamba2_scan_backward);
  TSUGI_OP(m, _experts);
  TSUGI_OP(m, _experts_backward);
  TSUGI_OP(m, _decode);
  TSUGI_OP(m, _dropout);
  TSUGI_OP(m, _head_backward);
  TSUGI_OP(m, _head_loss);
  TSUGI_OP(m, _quantize_4bit);
  implement_on_every_device(m);
}

#ifdef TSUGI_CUDA
STABLE_TORCH_LIBRARY_IMPL(tsugi, CUDA, m) {
  TSUGI_OP(m, _decode_blocks_);
  TSUGI_OP(m, _int8_operand_);
  TSUGI_OP(m, _int8_gated_);
  TSUGI_OP(m, _int8_matmul_);
  TSUGI_OP(m, _int8_scale_);
  implement_on_every_device(m);
}
#endif
