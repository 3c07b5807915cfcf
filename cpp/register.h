// Registers a function as an operator's kernel, so that none of our exceptions reaches torch.
//
// On Windows, torch has another C++ runtime than this library, and ends the process on an exception of ours. So the
// exception is caught here, and torch throws its own. Linux takes the same path, which keeps it tested.
#pragma once

#include <array>
#include <cstring>
#include <exception>

#include <torch/csrc/stable/library.h>

namespace tsugi {

using Kernel = void (*)(StableIValue* stack, uint64_t arguments, uint64_t outputs);
using Message = std::array<char, 4096>;

// Returns whether the kernel succeeded. Otherwise `error` has the reason.
[[gnu::noinline]] inline bool try_kernel(Kernel kernel, StableIValue* stack, uint64_t arguments, uint64_t outputs,
                                         Message& error) noexcept {
  try {
    kernel(stack, arguments, outputs);
    return true;
  } catch (const std::exception& exception) {
    std::strncpy(error.data(), exception.what(), error.size() - 1);
    error.back() = '\0';
    return false;
  }
}

// torch's exception unwinds this frame, which therefore must have no handler and nothing to destroy.
template <Kernel kernel>
void guarded(StableIValue* stack, uint64_t arguments, uint64_t outputs) {
  Message error;
  if (!try_kernel(kernel, stack, arguments, outputs, error)) {
    aoti_torch_check(false, __func__, __FILE__, __LINE__, error.data());
  }
}

}  // namespace tsugi

// The function has its operator's name.
#define TSUGI_OP(m, name) m.impl(#name, &tsugi::guarded<TORCH_BOX(&tsugi::name)>)
