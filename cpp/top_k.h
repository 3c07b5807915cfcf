// torch's own top-k, whose choice among equal values depends on the C++ library that torch was built with.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>

#include <torch/csrc/stable/ops.h>

#include "rust/cxx.h"

namespace tsugi {

// Fills `indices` with those of the largest values.
inline void top_k(rust::Slice<const float> values, rust::Slice<int64_t> indices) {
  using torch::stable::detail::from;
  using torch::stable::detail::to;

  const auto size = static_cast<int64_t>(values.size());
  const auto count = static_cast<int64_t>(indices.size());
  const int64_t stride = 1;
  AtenTensorHandle handle = nullptr;
  TORCH_ERROR_CODE_CHECK(aoti_torch_create_tensor_from_blob(const_cast<float*>(values.data()), 1, &size, &stride, 0,
                                                            aoti_torch_dtype_float32(), aoti_torch_device_type_cpu(), 0,
                                                            &handle));
  const torch::stable::Tensor borrowed(handle);

  std::array<StableIValue, 5> stack{from(borrowed), from(count), from(int64_t{0}), from(true), from(true)};
  TORCH_ERROR_CODE_CHECK(torch_call_dispatcher("aten::topk", "", stack.data(), TORCH_ABI_VERSION));
  // The caller owns both results.
  const auto largest = to<torch::stable::Tensor>(stack[0]);
  const auto found = to<torch::stable::Tensor>(stack[1]);
  std::copy_n(static_cast<const int64_t*>(found.data_ptr()), count, indices.data());
}

}  // namespace tsugi
