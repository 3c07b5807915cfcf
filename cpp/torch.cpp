// Implements torch.h with torch's stable ABI and C shim.

// Declares the shim's CUDA functions, whose types are needed below. Nothing links to them.
#define USE_CUDA 1

#include "tsugi-kpool/cpp/torch.h"

#include <algorithm>
#include <array>
#include <stdexcept>
#include <string>

#include <torch/csrc/inductor/aoti_torch/generated/c_shim_cpu.h>
#include <torch/csrc/inductor/aoti_torch/generated/c_shim_cuda.h>
#include <torch/csrc/stable/ops.h>

#include "tsugi-kpool/src/torch.rs.h"

namespace tsugi {

using Torch = torch::stable::Tensor;

Tensor::Tensor(const char* op, std::string name, Torch tensor) : name_(std::move(name)), tensor_(std::move(tensor)) {
  const auto refuse = [&](const char* what) {
    throw std::runtime_error(std::string(op) + ": " + name_ + " " + what);
  };
  if (!tensor_.defined()) {
    refuse("is None; it must be a tensor");
  }
  const AtenTensorHandle handle = tensor_.get();
  int32_t layout = 0;
  if (aoti_torch_get_layout(handle, &layout) || layout != aoti_torch_layout_strided()) {
    refuse("is sparse, nested or in an opaque layout; it must be a strided tensor, as to_dense() returns");
  }
  int64_t dimensions = 0;
  int64_t* sizes = nullptr;
  int64_t* strides = nullptr;
  void* data = nullptr;
  if (aoti_torch_get_dtype(handle, &dtype_) || aoti_torch_get_device_type(handle, &device_type_) ||
      aoti_torch_get_device_index(handle, &device_index_) || aoti_torch_get_dim(handle, &dimensions) ||
      aoti_torch_get_sizes(handle, &sizes) || aoti_torch_get_strides(handle, &strides) ||
      aoti_torch_get_storage_offset(handle, &storage_offset_) || aoti_torch_get_storage_size(handle, &storage_bytes_) ||
      aoti_torch_get_data_ptr(handle, &data)) {
    refuse("has no memory of its own that an operation could read; it must be a plain strided tensor");
  }
  sizes_ = sizes;
  strides_ = strides;
  dimensions_ = static_cast<size_t>(dimensions);
  data_ = static_cast<const uint8_t*>(data);
}

// Avoids `torch::stable::empty`, which looks up the operator by name on every call.
std::unique_ptr<Tensor> empty(rust::Slice<const int64_t> sizes, int32_t dtype, const Tensor& like) {
  std::vector<int64_t> strides(sizes.size());
  int64_t next = 1;
  for (size_t i = sizes.size(); i-- > 0;) {
    strides[i] = next;
    next *= std::max<int64_t>(sizes[i], 1);
  }
  return empty_strided(sizes, {strides.data(), strides.size()}, dtype, like);
}

std::unique_ptr<Tensor> empty_strided(
    rust::Slice<const int64_t> sizes, rust::Slice<const int64_t> strides, int32_t dtype, const Tensor& like) {
  AtenTensorHandle handle = nullptr;
  TORCH_ERROR_CODE_CHECK(aoti_torch_empty_strided(
      static_cast<int64_t>(sizes.size()), sizes.data(), strides.data(), dtype, like.device_type(), like.device_index(),
      &handle));
  return std::make_unique<Tensor>("empty_strided", like.name(), torch::stable::Tensor(handle));
}

void copy_(const Tensor& destination, const Tensor& source) {
  Torch target = destination.torch();
  torch::stable::copy_(target, source.torch());
}

void zero_(const Tensor& tensor) {
  Torch target = tensor.torch();
  torch::stable::zero_(target);
}

std::unique_ptr<std::vector<Tensor>> list() {
  return std::make_unique<std::vector<Tensor>>();
}

void push(std::vector<Tensor>& list, std::unique_ptr<Tensor> tensor) {
  list.push_back(std::move(*tensor));
}

namespace {

// A tensor over memory that is borrowed for one call.
class Borrowed {
 public:
  explicit Borrowed(const Matrix& matrix) {
    const std::array<int64_t, 2> sizes{matrix.rows, matrix.cols};
    const std::array<int64_t, 2> strides{matrix.row_stride, matrix.col_stride};
    TORCH_ERROR_CODE_CHECK(aoti_torch_create_tensor_from_blob(
        reinterpret_cast<void*>(matrix.data), 2, sizes.data(), strides.data(), 0, matrix.dtype,
        aoti_torch_device_type_cpu(), 0, &handle_));
  }
  // A view of an existing tensor. For a raw device address torch would query the driver, which is slow and not allowed
  // during graph capture.
  Borrowed(const Tensor& tensor, const Matrix& matrix) {
    const std::array<int64_t, 2> sizes{matrix.rows, matrix.cols};
    const std::array<int64_t, 2> strides{matrix.row_stride, matrix.col_stride};
    TORCH_ERROR_CODE_CHECK(
        aoti_torch__reinterpret_tensor(tensor.torch().get(), 2, sizes.data(), strides.data(), 0, &handle_));
  }
  Borrowed(const Borrowed&) = delete;
  Borrowed& operator=(const Borrowed&) = delete;
  ~Borrowed() {
    aoti_torch_delete_tensor_object(handle_);
  }
  AtenTensorHandle get() const {
    return handle_;
  }

 private:
  AtenTensorHandle handle_ = nullptr;
};

// Looks up a function in torch's CUDA library. Not linking to it lets one binary serve CPU and CUDA builds of torch.
// The type comes from torch's declaration.
template <class Function>
Function cuda_function(const char* name) {
  void* const function = find_in_torch_cuda(name);
  if (!function) {
    throw std::runtime_error(std::string("this torch has no ") + name);
  }
  return reinterpret_cast<Function>(function);
}

} // namespace

size_t cuda_stream(int32_t device) {
  using Current = decltype(&aoti_torch_get_current_cuda_stream);
  static const auto current = cuda_function<Current>("aoti_torch_get_current_cuda_stream");
  void* stream = nullptr;
  TORCH_ERROR_CODE_CHECK(current(device, &stream));
  return reinterpret_cast<size_t>(stream);
}

void dense_product(const Matrix& out, double beta, double alpha, const Matrix& a, const Matrix& b) {
  const Borrowed y(out), left(a), right(b);
  if (beta == 0.0 && alpha == 1.0) {
    TORCH_ERROR_CODE_CHECK(aoti_torch_cpu_mm_out(y.get(), left.get(), right.get()));
  } else {
    TORCH_ERROR_CODE_CHECK(
        aoti_torch_cpu_addmm_out(y.get(), y.get(), left.get(), right.get(), beta, alpha));
  }
}

void product_on_cuda(
    const Tensor& out, const Matrix& out_shape, double beta, double alpha, const Tensor& a, const Matrix& a_shape,
    const Tensor& b, const Matrix& b_shape) {
  using AddmmOut = decltype(&aoti_torch_cuda_addmm_out);
  static const auto addmm_out = cuda_function<AddmmOut>("aoti_torch_cuda_addmm_out");
  const Borrowed y(out, out_shape), left(a, a_shape), right(b, b_shape);
  TORCH_ERROR_CODE_CHECK(addmm_out(y.get(), y.get(), left.get(), right.get(), beta, alpha));
}

void parallel_for(int64_t n, int64_t grain, size_t context, rust::Fn<void(int64_t, int64_t, size_t)> body) {
  torch::stable::parallel_for(
      0, n, grain, [&](int64_t begin, int64_t end) { body(begin, end, context); });
}

uint32_t num_threads() {
  return torch::stable::get_num_threads();
}

} // namespace tsugi
