#include "tsugi-kpool/cpp/system.h"

#ifdef _WIN32

#include <cstddef>
#include <new>

#include <windows.h>

namespace {

void* find_in(const wchar_t* library, const char* name) noexcept {
  const HMODULE module = GetModuleHandleW(library);
  return module ? reinterpret_cast<void*>(GetProcAddress(module, name)) : nullptr;
}

// The C runtime of Python and torch. MinGW's is msvcrt.dll, which has another heap.
constexpr const wchar_t* TORCH_RUNTIME = L"ucrtbase.dll";

}  // namespace

void* tsugi::find_in_torch_cuda(const char* name) noexcept { return find_in(L"torch_cuda.dll", name); }

bool tsugi::forked() noexcept { return false; }

// torch allocates each optional argument with its `new`, and its headers free it with this library's `delete`. So both
// must use one heap. These definitions apply only to this library, and the array forms call them.
void* operator new(std::size_t bytes) {
  static const auto allocate = reinterpret_cast<void* (*)(std::size_t)>(find_in(TORCH_RUNTIME, "malloc"));
  void* const memory = allocate(bytes);
  if (!memory) {
    throw std::bad_alloc();
  }
  return memory;
}

void operator delete(void* memory) noexcept {
  static const auto release = reinterpret_cast<void (*)(void*)>(find_in(TORCH_RUNTIME, "free"));
  release(memory);
}

void operator delete(void* memory, std::size_t) noexcept { operator delete(memory); }

#else

#include <dlfcn.h>
#include <pthread.h>

namespace {

bool is_forked = false;
// Set in the child by a fork handler, so that checking it is free.
[[maybe_unused]] const int fork_handler = pthread_atfork(nullptr, nullptr, [] { is_forked = true; });

}  // namespace

void* tsugi::find_in_torch_cuda(const char* name) noexcept {
  static void* const library = dlopen("libtorch_cuda.so", RTLD_LAZY | RTLD_NOLOAD);
  return library ? dlsym(library, name) : nullptr;
}

bool tsugi::forked() noexcept { return is_forked; }

#endif
