// Checks for performance bugs that do not affect results: redundant memory traffic and bank conflicts.
#include "lora_test.h"

namespace {

// Runs a kernel's test and compares its memory traffic with the required minimum.
void lean(const char* what, double floor, const std::function<void()>& run) {
  simt::Traffic traffic;
  simt::traffic = &traffic;
  run();
  simt::traffic = nullptr;
  const double moved = static_cast<double>(traffic.read + traffic.written) / harness::ORDERS;
  const double passes = static_cast<double>(traffic.passes) / static_cast<double>(traffic.needed);
  harness::report(moved <= 1.05 * floor, std::string(what) + " moves " + std::to_string(moved / floor) + " times the minimum bytes");
  harness::report(passes <= 1.25, std::string(what) + " takes " + std::to_string(passes) + " times the ideal shared memory transactions");
}

}  // namespace

int main() {
  using namespace harness;
  // Whole tiles, aligned; R = 32, and R = 128 which the weights' tile holds at once.
  const char* all = std::getenv("TSUGI_TEST_ALL");
  for (int r : {16, 64}) {
    if (r == 64 && !(all && all[0] == '1')) continue;  // it takes most of the time, so only `make test-all` runs it
    Case c{256, 512, 512, {r, r}};
    const double M = 256, I = 512, O = 512, R = 2 * r, bytes = 2;
    // Each block reads the weight tiles once.
    lean("shrink", bytes * (M * I * std::ceil(R / 64) + M / 128 * R * I), [&] { Shrink<bf16, bf16>::one(c); });
    lean("expand", bytes * (2 * M * O + O / 128 * M * R + M / 128 * O * R), [&] { Expand<bf16, bf16>::one(c, 2); });
    lean("dx", bytes * (M * I + I / 128 * M * R + M / 128 * I * R), [&] { Dx<bf16, bf16>::one(c); });
    lean("shrink, fp32 adapters", bytes * M * I * std::ceil(R / 32) + 4 * (M / 128 * R * I), [&] { Shrink<bf16, f32>::one(c); });
    lean("expand, fp32 adapters", bytes * 2 * M * O + 4 * (O / 128 * M * R + M / 128 * O * R), [&] { Expand<bf16, f32>::one(c, 2); });
    lean("dx, fp32 adapters", bytes * M * I + 4 * (I / 128 * M * R + M / 128 * I * R), [&] { Dx<bf16, f32>::one(c); });
    lean("dy_pass, fp32 adapters", bytes * M * O * std::ceil(R / 32) + 4 * (O / 128 * M * R + O * R), [&] { DyPass<bf16, f32>::one(c); });
    lean("x_pass, fp32 adapters", bytes * M * I * std::ceil(R / 32) + 4 * (I / 128 * M * R), [&] { XPass<bf16, f32>::one(c); });
    const double strips = O / (32768 / (2 * smaller(static_cast<int>(R), 64)));
    lean("dy_pass", bytes * (M * O * std::ceil(R / 64) + strips * M * R + O * R), [&] { DyPass<bf16, bf16>::one(c); });
    lean("x_pass", bytes * (M * I * std::ceil(R / 64) + I / 128 * M * R), [&] { XPass<bf16, bf16>::one(c); });
  }
  return finish("lean");
}
