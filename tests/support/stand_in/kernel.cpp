// Runs the kernel KERNEL of the file SOURCE on the host executor. launches.py builds this for each kernel.

#include SOURCE

template <class Parameters>
void call(void (*kernel)(Parameters), void* parameters) {
  kernel(*static_cast<Parameters*>(parameters));
}

template <class Parameters>
constexpr int size_of(void (*)(Parameters)) {
  return sizeof(Parameters);
}

extern "C" __attribute__((visibility("default"))) int parameter_bytes() { return size_of(KERNEL); }

extern "C" __attribute__((visibility("default"))) int run(unsigned x, unsigned y, unsigned z, unsigned threads,
                                                          unsigned shared, void* parameters) {
  const std::string fault = simt::launch({x, y, z}, {threads}, shared, 0, [&] { call(KERNEL, parameters); });
  fputs(fault.c_str(), stderr);
  return !fault.empty();
}
