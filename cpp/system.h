// What differs between Linux and Windows.
#pragma once

namespace tsugi {

// Returns a function of torch's CUDA library, or null. The library is loaded whenever a CUDA tensor exists.
void* find_in_torch_cuda(const char* name) noexcept;

// Whether this process is a forked child, in which torch's threads do not exist.
bool forked() noexcept;

}  // namespace tsugi
