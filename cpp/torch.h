// The torch functions that Rust calls: tensor metadata, allocation, dense matmuls and threads.
// Only torch's stable ABI and C shim are used, so one binary serves every torch from 2.11 on.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include <torch/csrc/stable/tensor.h>

#include "rust/cxx.h"
#include "tsugi-kpool/cpp/system.h"

namespace tsugi {

// A reference to a torch tensor. The constructor reads all metadata and, if it cannot, throws an error that names the
// operator and the argument. The accessors never throw.
class Tensor {
 public:
  Tensor(const char* op, std::string name, torch::stable::Tensor tensor);

  // The argument's name in the op's schema, "A[1]" in a list.
  const std::string& name() const noexcept {
    return name_;
  }
  // The first element's address; null where the tensor has no memory.
  const uint8_t* data() const noexcept {
    return data_;
  }
  rust::Slice<const int64_t> sizes() const noexcept {
    return {sizes_, dimensions_};
  }
  rust::Slice<const int64_t> strides() const noexcept {
    return {strides_, dimensions_};
  }
  // Raw codes: converting them to the headers' enums would throw for types that the headers do not know.
  int32_t dtype() const noexcept {
    return dtype_;
  }
  int32_t device_type() const noexcept {
    return device_type_;
  }
  int32_t device_index() const noexcept {
    return device_index_;
  }
  // The storage offset in elements, and the storage size in bytes.
  int64_t storage_offset() const noexcept {
    return storage_offset_;
  }
  int64_t storage_bytes() const noexcept {
    return storage_bytes_;
  }
  const torch::stable::Tensor& torch() const noexcept {
    return tensor_;
  }

 private:
  std::string name_;
  torch::stable::Tensor tensor_;
  const uint8_t* data_ = nullptr;
  const int64_t* sizes_ = nullptr;
  const int64_t* strides_ = nullptr;
  size_t dimensions_ = 0;
  int32_t dtype_ = 0;
  int32_t device_type_ = 0;
  int32_t device_index_ = 0;
  int64_t storage_offset_ = 0;
  int64_t storage_bytes_ = 0;
};

// A new uninitialized contiguous tensor on `like`'s device; `dtype` is torch's scalar type code.
std::unique_ptr<Tensor> empty(rust::Slice<const int64_t> sizes, int32_t dtype, const Tensor& like);
// The same with these strides.
std::unique_ptr<Tensor> empty_strided(
    rust::Slice<const int64_t> sizes, rust::Slice<const int64_t> strides, int32_t dtype, const Tensor& like);
void copy_(const Tensor& destination, const Tensor& source);
void zero_(const Tensor& tensor);

std::unique_ptr<std::vector<Tensor>> list();
void push(std::vector<Tensor>& list, std::unique_ptr<Tensor> tensor);

// out = beta out + alpha a b on the CPU, all of one dtype, out [m, n], a [m, k], b [k, n], strides in elements. The memory
// behind the addresses is the caller's.
struct Matrix;
void dense_product(const Matrix& out, double beta, double alpha, const Matrix& a, const Matrix& b);
// The same on a CUDA device, where each matrix begins where its tensor does.
void product_on_cuda(
    const Tensor& out, const Matrix& out_shape, double beta, double alpha, const Tensor& a, const Matrix& a_shape,
    const Tensor& b, const Matrix& b_shape);

// body(begin, end, context) over chunks of [0, n) of at least `grain`, on torch's threads.
void parallel_for(int64_t n, int64_t grain, size_t context, rust::Fn<void(int64_t, int64_t, size_t)> body);
uint32_t num_threads();

// Torch's current stream on a CUDA device, as a cudaStream_t.
size_t cuda_stream(int32_t device);

} // namespace tsugi
