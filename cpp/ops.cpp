// Registers torch.ops.tsugi: the schemas, and wrappers that pass borrowed tensors to Rust.

#include <optional>
#include <string>
#include <tuple>

#include "tsugi-kpool/cpp/register.h"
#include "tsugi-kpool/cpp/torch.h"
#include "tsugi-kpool/src/bridge/lora.rs.h"
#include "tsugi-kpool/src/bridge/sync.rs.h"

namespace tsugi {

using Torch = torch::stable::Tensor;
using List = std::vector<Torch>;
using Maybe = std::optional<Torch>;
using MaybeList = std::optional<List>;

namespace {

// Borrows one operator's arguments, and keeps its name for error messages.
class Borrow {
 public:
  explicit Borrow(const char* op) : op_(op) {}

  Tensor operator()(const char* name, Torch tensor) const {
    return Tensor(op_, name, std::move(tensor));
  }

  std::vector<Tensor> operator()(const char* name, const List& tensors) const {
    std::vector<Tensor> out;
    out.reserve(tensors.size());
    for (size_t i = 0; i < tensors.size(); ++i) {
      out.emplace_back(op_, std::string(name) + "[" + std::to_string(i) + "]", tensors[i]);
    }
    return out;
  }

  // cxx has no optional reference: an absent argument is an empty list.
  std::vector<Tensor> operator()(const char* name, const Maybe& tensor) const {
    std::vector<Tensor> out;
    if (tensor) {
      out.emplace_back(op_, name, *tensor);
    }
    return out;
  }

 private:
  const char* op_;
};

template <class T>
rust::Slice<const T> borrow(const std::vector<T>& values) {
  return {values.data(), values.size()};
}

List release(const std::vector<Tensor>& tensors, size_t start, size_t count) {
  List out;
  out.reserve(count);
  for (size_t i = start; i < start + count; ++i) {
    out.push_back(tensors.at(i).torch());
  }
  return out;
}

// dx, dA, dB and the gradient of the row weights, which is a list of at most one tensor.
std::tuple<Torch, List, List, List> gradients(const std::vector<Tensor>& out, size_t for_a, size_t for_b) {
  const size_t known = 1 + for_a + for_b;
  return {
      out.at(0).torch(), release(out, 1, for_a), release(out, 1 + for_a, for_b),
      release(out, known, out.size() - known)};
}

// ---- one wrapper per operator, in schema order ----

std::tuple<Torch, Torch> _lora_apply(
    Maybe base, Torch x, Maybe weight, Maybe bias, List a, List b, std::vector<double> scaling,
    double dropout_p, Maybe rng, Maybe row_weights, bool every_row, bool allow_int8, Maybe column_scales, Maybe exact_rows,
    MaybeList quantized, std::vector<int64_t> sizes) {
  const Borrow borrow_of(weight || quantized ? "lora_linear" : "lora_delta");
  const auto out = bridge::lora_apply({
      .base = borrow_of("base", base),
      .x = borrow_of("x", x),
      .weight = borrow_of("weight", weight),
      .bias = borrow_of("bias", bias),
      .a = borrow_of("A", a),
      .b = borrow_of("B", b),
      .scaling = borrow(scaling),
      .dropout_p = dropout_p,
      .rng = borrow_of("rng", rng),
      .row_weights = borrow_of("row_weights", row_weights),
      .every_row = every_row,
      .allow_int8 = allow_int8,
      .column_scales = borrow_of("column_scales", column_scales),
      .exact_rows = borrow_of("exact_rows", exact_rows),
      .quantized = borrow_of("quantized", quantized.value_or(List{})),
      .sizes = borrow(sizes),
  });
  return {out->at(0).torch(), out->at(1).torch()};
}

Torch lora_linear(
    Torch x, Torch weight, Maybe bias, List a, List b, std::vector<double> scaling,
    double dropout_p, Maybe rng, Maybe row_weights) {
  return std::get<0>(_lora_apply(
      std::nullopt, std::move(x), std::move(weight), std::move(bias), std::move(a), std::move(b),
      std::move(scaling), dropout_p, std::move(rng), std::move(row_weights), false, false, std::nullopt, std::nullopt, {}, {}));
}

Torch lora_delta(
    Torch base, Torch x, List a, List b, std::vector<double> scaling, double dropout_p, Maybe rng,
    Maybe row_weights) {
  return std::get<0>(_lora_apply(
      std::move(base), std::move(x), std::nullopt, std::nullopt, std::move(a), std::move(b),
      std::move(scaling), dropout_p, std::move(rng), std::move(row_weights), false, false, std::nullopt, std::nullopt, {}, {}));
}

Torch lora_shrink(Torch x, List a, double dropout_p, Maybe rng) {
  const Borrow borrow_of("lora_shrink");
  return bridge::lora_shrink(borrow_of("x", x), borrow_of("A", a), dropout_p, borrow_of("rng", rng))
      ->at(0)
      .torch();
}

void lora_expand_(Torch y, Torch h, List b, std::vector<double> scaling) {
  const Borrow borrow_of("lora_expand_");
  bridge::lora_expand_(borrow_of("y", y), borrow_of("h", h), borrow_of("B", b), borrow(scaling));
}

// The gradients in the order of gradients(); without dx where it is added to `onto`.
std::unique_ptr<std::vector<Tensor>> backward(
    Maybe onto, Torch grad, Maybe x, Maybe h, Maybe weight, const List& a, const List& b,
    const std::vector<double>& scaling, double dropout_p, Maybe rng, bool need_x, bool need_a, bool need_b,
    Maybe row_weights, bool need_weights, bool allow_int8, const MaybeList& quantized, const std::vector<int64_t>& sizes) {
  const Borrow borrow_of("lora_backward");
  return bridge::lora_backward({
      .onto = borrow_of("dx", onto),
      .grad = borrow_of("grad", grad),
      .x = borrow_of("x", x),
      .h = borrow_of("h", h),
      .weight = borrow_of("weight", weight),
      .a = borrow_of("A", a),
      .b = borrow_of("B", b),
      .scaling = borrow(scaling),
      .dropout_p = dropout_p,
      .rng = borrow_of("rng", rng),
      .row_weights = borrow_of("row_weights", row_weights),
      .need_x = need_x,
      .need_a = need_a,
      .need_b = need_b,
      .need_weights = need_weights,
      .allow_int8 = allow_int8,
      .quantized = borrow_of("quantized", quantized.value_or(List{})),
      .sizes = borrow(sizes),
  });
}

std::tuple<Torch, List, List, List> _lora_backward(
    Torch grad, Maybe x, Maybe h, Maybe weight, List a, List b, std::vector<double> scaling,
    double dropout_p, Maybe rng, bool need_x, bool need_a, bool need_b, Maybe row_weights,
    bool need_weights, bool allow_int8, MaybeList quantized, std::vector<int64_t> sizes) {
  const auto out = backward(
      std::nullopt, std::move(grad), std::move(x), std::move(h), std::move(weight), a, b, scaling, dropout_p,
      std::move(rng), need_x, need_a, need_b, std::move(row_weights), need_weights, allow_int8, quantized, sizes);
  return gradients(*out, need_a ? a.size() : 0, need_b ? b.size() : 0);
}

std::tuple<List, List, List> _lora_backward_onto_(
    Torch dx, Torch grad, Maybe x, Maybe h, Maybe weight, List a, List b, std::vector<double> scaling,
    double dropout_p, Maybe rng, bool need_a, bool need_b, Maybe row_weights, bool need_weights, bool allow_int8,
    MaybeList quantized, std::vector<int64_t> sizes) {
  const auto out = backward(
      std::move(dx), std::move(grad), std::move(x), std::move(h), std::move(weight), a, b, scaling, dropout_p,
      std::move(rng), true, need_a, need_b, std::move(row_weights), need_weights, allow_int8, quantized, sizes);
  const size_t for_a = need_a ? a.size() : 0, for_b = need_b ? b.size() : 0;
  return {release(*out, 0, for_a), release(*out, for_a, for_b), release(*out, for_a + for_b, out->size() - for_a - for_b)};
}

std::tuple<Torch, List, List> lora_backward(
    Torch grad, Torch x, Torch h, Maybe weight, List a, List b, std::vector<double> scaling,
    double dropout_p, Maybe rng) {
  auto [dx, da, db, none] = _lora_backward(
      std::move(grad), std::move(x), std::move(h), std::move(weight), std::move(a), std::move(b),
      std::move(scaling), dropout_p, std::move(rng), true, true, true, std::nullopt, false, false, {}, {});
  return {std::move(dx), std::move(da), std::move(db)};
}

// Returns H, and Y unless it is updated in place.
List experts(
    Torch base, Torch x, Torch ends, List a, List b, std::vector<double> scaling, double dropout_p, Maybe rng,
    Maybe row_weights, bool every_row, bool in_place) {
  const Borrow borrow_of("lora_experts");
  const auto out = bridge::lora_experts_apply({
      .base = borrow_of("base", base),
      .x = borrow_of("x", x),
      .ends = borrow_of("ends", ends),
      .a = borrow_of("A", a),
      .b = borrow_of("B", b),
      .scaling = borrow(scaling),
      .dropout_p = dropout_p,
      .rng = borrow_of("rng", rng),
      .row_weights = borrow_of("row_weights", row_weights),
      .every_row = every_row,
      .in_place = in_place,
  });
  return release(*out, 0, out->size());
}

std::tuple<Torch, Torch> _lora_experts_apply(
    Torch base, Torch x, Torch ends, List a, List b, std::vector<double> scaling, double dropout_p, Maybe rng,
    Maybe row_weights, bool every_row) {
  List out = experts(
      std::move(base), std::move(x), std::move(ends), std::move(a), std::move(b), std::move(scaling), dropout_p,
      std::move(rng), std::move(row_weights), every_row, false);
  return {std::move(out.at(1)), std::move(out.at(0))};
}

Torch _lora_experts_add_(
    Torch y, Torch x, Torch ends, List a, List b, std::vector<double> scaling) {
  return experts(
             std::move(y), std::move(x), std::move(ends), std::move(a), std::move(b), std::move(scaling), 0.0,
             std::nullopt, std::nullopt, false, true)
      .at(0);
}

Torch lora_experts(
    Torch base, Torch x, Torch ends, List a, List b, std::vector<double> scaling, double dropout_p, Maybe rng,
    Maybe row_weights) {
  return std::get<0>(_lora_experts_apply(
      std::move(base), std::move(x), std::move(ends), std::move(a), std::move(b), std::move(scaling), dropout_p,
      std::move(rng), std::move(row_weights), false));
}

// Like backward(), for experts.
std::unique_ptr<std::vector<Tensor>> experts_backward(
    Maybe onto, Torch grad, Maybe x, Maybe h, Torch ends, const List& a, const List& b, const std::vector<double>& scaling,
    double dropout_p, Maybe rng, bool need_x, bool need_a, bool need_b, Maybe row_weights, bool need_weights) {
  const Borrow borrow_of("lora_experts");
  return bridge::lora_experts_backward({
      .onto = borrow_of("dx", onto),
      .grad = borrow_of("grad", grad),
      .x = borrow_of("x", x),
      .h = borrow_of("h", h),
      .ends = borrow_of("ends", ends),
      .a = borrow_of("A", a),
      .b = borrow_of("B", b),
      .scaling = borrow(scaling),
      .dropout_p = dropout_p,
      .rng = borrow_of("rng", rng),
      .row_weights = borrow_of("row_weights", row_weights),
      .need_x = need_x,
      .need_a = need_a,
      .need_b = need_b,
      .need_weights = need_weights,
  });
}

std::tuple<Torch, List, List, List> _lora_experts_backward(
    Torch grad, Maybe x, Maybe h, Torch ends, List a, List b, std::vector<double> scaling, double dropout_p,
    Maybe rng, bool need_x, bool need_a, bool need_b, Maybe row_weights, bool need_weights) {
  const auto out = experts_backward(
      std::nullopt, std::move(grad), std::move(x), std::move(h), std::move(ends), a, b, scaling, dropout_p,
      std::move(rng), need_x, need_a, need_b, std::move(row_weights), need_weights);
  return gradients(*out, need_a ? a.size() : 0, need_b ? b.size() : 0);
}

std::tuple<List, List> _lora_experts_backward_onto_(
    Torch dx, Torch grad, Maybe x, Maybe h, Torch ends, List a, List b, std::vector<double> scaling, bool need_a,
    bool need_b) {
  const auto out = experts_backward(
      std::move(dx), std::move(grad), std::move(x), std::move(h), std::move(ends), a, b, scaling, 0.0, std::nullopt,
      true, need_a, need_b, std::nullopt, false);
  const size_t for_a = need_a ? a.size() : 0;
  return {release(*out, 0, for_a), release(*out, for_a, out->size() - for_a)};
}

// With adapters, followed by lora_delta: for one token a second call from Python costs as much as the matmul.
Torch _quantized_linear(
    Torch x, List weight, Maybe bias, int64_t out_features, int64_t in_features, int64_t block_size, bool backward,
    bool allow_int16, List a, List b, std::vector<double> scaling, bool allow_int8, Maybe column_scales, Maybe exact_rows) {
  const Borrow borrow_of("quantized_linear");
  const auto out = bridge::quantized_linear({
      .x = borrow_of("x", x),
      .weight = borrow_of("weight", weight),
      .bias = borrow_of("bias", bias),
      .out_features = out_features,
      .in_features = in_features,
      .block_size = block_size,
      .backward = backward,
      .allow_int16 = allow_int16,
      .allow_int8 = allow_int8,
      .column_scales = borrow_of("column_scales", column_scales),
      .exact_rows = borrow_of("exact_rows", exact_rows),
  });
  if (a.empty()) {
    return out->at(0).torch();
  }
  return lora_delta(
      out->at(0).torch(), std::move(x), std::move(a), std::move(b), std::move(scaling), 0.0, std::nullopt, std::nullopt);
}

void sideband_accumulate_(List sum, Torch stats, List grad, double weight, bool zero_grad) {
  const Borrow borrow_of("sideband_accumulate_");
  bridge::sideband_accumulate_(
      borrow_of("sum", sum), borrow_of("stats", stats), borrow_of("grad", grad), weight, zero_grad);
}

Torch sideband_stats(List sum, Torch stats) {
  const Borrow borrow_of("sideband_stats");
  return bridge::sideband_stats(borrow_of("sum", sum), borrow_of("stats", stats))->at(0).torch();
}

void sideband_drain_(List sum, Torch stats, List grad, double scale) {
  const Borrow borrow_of("sideband_drain_");
  bridge::sideband_drain_(
      borrow_of("sum", sum), borrow_of("stats", stats), borrow_of("grad", grad), scale);
}

Torch buffer_variance(Torch ring, int64_t filled) {
  return bridge::buffer_variance(Borrow("buffer_variance")("ring", ring), filled)->at(0).torch();
}

std::tuple<Torch, Torch> wire_pack(Torch sum, Torch rest, int64_t bits) {
  const Borrow borrow_of("wire_pack");
  const auto out = bridge::wire_pack(borrow_of("sum", sum), borrow_of("rest", rest), bits);
  return {out->at(0).torch(), out->at(1).torch()};
}

Torch wire_unpack(Torch codes, int64_t numel, int64_t bits) {
  return bridge::wire_unpack(Borrow("wire_unpack")("codes", codes), numel, bits)->at(0).torch();
}

std::tuple<Torch, Torch> sparse_pack(Torch values, int64_t nbytes) {
  const auto out = bridge::sparse_pack(Borrow("sparse_pack")("values", values), nbytes);
  return {out->at(0).torch(), out->at(1).torch()};
}

void sparse_add_(Torch sum, Torch message, double factor) {
  const Borrow borrow_of("sparse_add_");
  bridge::sparse_add_(borrow_of("sum", sum), borrow_of("message", message), factor);
}

} // namespace
} // namespace tsugi

// Operators with a leading underscore are internal, called by the autograd kernels in ops/.
STABLE_TORCH_LIBRARY(tsugi, m) {
  m.def("lora_linear(Tensor x, Tensor weight, Tensor? bias, Tensor[] A, Tensor[] B, float[] scaling, float dropout_p=0.0, Tensor? rng=None, Tensor? row_weights=None) -> Tensor");
  m.def("lora_delta(Tensor base, Tensor x, Tensor[] A, Tensor[] B, float[] scaling, float dropout_p=0.0, Tensor? rng=None, Tensor? row_weights=None) -> Tensor");
  m.def("_lora_apply(Tensor? base, Tensor x, Tensor? weight, Tensor? bias, Tensor[] A, Tensor[] B, float[] scaling, float dropout_p, Tensor? rng, Tensor? row_weights=None, bool every_row=False, bool allow_int8=False, Tensor? column_scales=None, Tensor? exact_rows=None, Tensor[]? quantized=None, int[] sizes=[]) -> (Tensor, Tensor)");
  m.def("lora_shrink(Tensor x, Tensor[] A, float dropout_p=0.0, Tensor? rng=None) -> Tensor");
  m.def("lora_expand_(Tensor(a!) y, Tensor h, Tensor[] B, float[] scaling) -> ()");
  m.def("lora_backward(Tensor grad, Tensor x, Tensor h, Tensor? weight, Tensor[] A, Tensor[] B, float[] scaling, float dropout_p=0.0, Tensor? rng=None) -> (Tensor, Tensor[], Tensor[])");
  m.def("_lora_backward(Tensor grad, Tensor? x, Tensor? h, Tensor? weight, Tensor[] A, Tensor[] B, float[] scaling, float dropout_p, Tensor? rng, bool need_x, bool need_A, bool need_B, Tensor? row_weights=None, bool need_weights=False, bool allow_int8=False, Tensor[]? quantized=None, int[] sizes=[]) -> (Tensor, Tensor[], Tensor[], Tensor[])");
  m.def("_lora_backward_onto_(Tensor(a!) dx, Tensor grad, Tensor? x, Tensor? h, Tensor? weight, Tensor[] A, Tensor[] B, float[] scaling, float dropout_p, Tensor? rng, bool need_A, bool need_B, Tensor? row_weights=None, bool need_weights=False, bool allow_int8=False, Tensor[]? quantized=None, int[] sizes=[]) -> (Tensor[], Tensor[], Tensor[])");
  m.def("lora_experts(Tensor base, Tensor x, Tensor ends, Tensor[] A, Tensor[] B, float[] scaling, float dropout_p=0.0, Tensor? rng=None, Tensor? row_weights=None) -> Tensor");
  m.def("_lora_experts_apply(Tensor base, Tensor x, Tensor ends, Tensor[] A, Tensor[] B, float[] scaling, float dropout_p, Tensor? rng, Tensor? row_weights=None, bool every_row=False) -> (Tensor, Tensor)");
  m.def("_lora_experts_add_(Tensor(a!) y, Tensor x, Tensor ends, Tensor[] A, Tensor[] B, float[] scaling) -> Tensor");
  m.def("_lora_experts_backward(Tensor grad, Tensor? x, Tensor? h, Tensor ends, Tensor[] A, Tensor[] B, float[] scaling, float dropout_p, Tensor? rng, bool need_x, bool need_A, bool need_B, Tensor? row_weights=None, bool need_weights=False) -> (Tensor, Tensor[], Tensor[], Tensor[])");
  m.def("_lora_experts_backward_onto_(Tensor(a!) dx, Tensor grad, Tensor? x, Tensor? h, Tensor ends, Tensor[] A, Tensor[] B, float[] scaling, bool need_A, bool need_B) -> (Tensor[], Tensor[])");
  m.def("_quantized_linear(Tensor x, Tensor[] weight, Tensor? bias, int out_features, int in_features, int block_size, bool backward, bool allow_int16, Tensor[] A, Tensor[] B, float[] scaling, bool allow_int8=False, Tensor? column_scales=None, Tensor? exact_rows=None) -> Tensor");
  m.def("sideband_accumulate_(Tensor(a!)[] sum, Tensor(b!) stats, Tensor(c!)[] grad, float weight=1.0, bool zero_grad=False) -> ()");
  m.def("sideband_stats(Tensor[] sum, Tensor stats) -> Tensor");
  m.def("sideband_drain_(Tensor(a!)[] sum, Tensor(b!) stats, Tensor(c!)[] grad, float scale) -> ()");
  m.def("buffer_variance(Tensor ring, int filled) -> Tensor");
  m.def("wire_pack(Tensor sum, Tensor rest, int bits) -> (Tensor, Tensor)");
  m.def("wire_unpack(Tensor codes, int numel, int bits) -> Tensor");
  m.def("sparse_pack(Tensor values, int nbytes) -> (Tensor, Tensor)");
  m.def("sparse_add_(Tensor(a!) sum, Tensor message, float factor=1.0) -> ()");
}

// The same wrappers serve CPU and CUDA: Rust dispatches on the tensors' device.
#define TSUGI_IMPLEMENT(m)             \
  TSUGI_OP(m, lora_linear);            \
  TSUGI_OP(m, lora_delta);             \
  TSUGI_OP(m, _lora_apply);            \
  TSUGI_OP(m, lora_shrink);            \
  TSUGI_OP(m, lora_expand_);           \
  TSUGI_OP(m, lora_backward);          \
  TSUGI_OP(m, _lora_backward);         \
  TSUGI_OP(m, _lora_backward_onto_);   \
  TSUGI_OP(m, lora_experts);           \
  TSUGI_OP(m, _lora_experts_apply);    \
  TSUGI_OP(m, _lora_experts_add_);     \
  TSUGI_OP(m, _lora_experts_backward); \
  TSUGI_OP(m, _lora_experts_backward_onto_); \
  TSUGI_OP(m, _quantized_linear);      \
  TSUGI_OP(m, sideband_accumulate_);   \
  TSUGI_OP(m, sideband_stats);         \
  TSUGI_OP(m, sideband_drain_);        \
  TSUGI_OP(m, buffer_variance);        \
  TSUGI_OP(m, wire_pack);              \
  TSUGI_OP(m, wire_unpack);            \
  TSUGI_OP(m, sparse_pack);            \
  TSUGI_OP(m, sparse_add_);

STABLE_TORCH_LIBRARY_IMPL(tsugi, CPU, m) {
  TSUGI_IMPLEMENT(m)
}

#ifdef TSUGI_CUDA
STABLE_TORCH_LIBRARY_IMPL(tsugi, CUDA, m) {
  TSUGI_IMPLEMENT(m)
}
#endif
