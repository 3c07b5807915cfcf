// Executor tests of gated, rope and softmax_gradient, on buffers of exactly their size, aligned and not.
#include "gated.cu"
#include "harness.h"
#include "rope.cu"
#include "softmax_gradient.cu"

using namespace harness;
using namespace tsugi;

namespace {

template <class T>
std::string label(const char* kernel, long long size, int shift) {
  return std::string(kernel) + " " + name_of<T>() + " size=" + std::to_string(size) + " shift=" + std::to_string(shift);
}

template <class T>
void silu_gated(long long numel, int shift) {
  const std::string what = label<T>("gated", numel, shift);
  Matrix<T> gate(1, numel), up(1, numel, 0, shift), grad(1, numel), out(1, numel), d_gate(1, numel),
      d_up(1, numel, 0, shift);
  gate.random(3);
  up.random();
  grad.random();

  const unsigned blocks = tiles(numel, 8 * GATED_THREADS);
  run_orders(what, {span(out)}, [&](int seed) {
    const GatedParams p{gate.data, up.data, nullptr, out.data, nullptr, numel, 0};
    return simt::launch({blocks}, {GATED_THREADS}, 0, seed, [&] { gated<T>(p); });
  });
  run_orders(what, {span(d_gate), span(d_up)}, [&](int seed) {
    const GatedParams p{gate.data, up.data, grad.data, d_gate.data, d_up.data, numel, 0};
    return simt::launch({blocks}, {GATED_THREADS}, 0, seed, [&] { gated_backward<T>(p); });
  });

  const auto sigmoid = [&](long long i) { return 1 / (1 + std::exp(-gate.value(0, i))); };
  const auto silu = [&](long long i) { return gate.value(0, i) * sigmoid(i); };
  const auto slope = [&](long long i) { return sigmoid(i) + silu(i) * (1 - sigmoid(i)); };
  compare(out, [&](long long, long long i) { return silu(i) * up.value(0, i); }, 2 * tolerance<T>(), what);
  compare(
      d_gate, [&](long long, long long i) { return grad.value(0, i) * up.value(0, i) * slope(i); }, tolerance<T>(),
      what + " d_gate");
  compare(d_up, [&](long long, long long i) { return grad.value(0, i) * silu(i); }, 2 * tolerance<T>(), what + " d_up");
}

// The rows of x are [head, position], and those of the result [position, head].
template <class T>
void rotation(int width, int shift) {
  constexpr int HEADS = 11, LENGTH = 2;
  const std::string what = label<T>("rope", width, shift);
  Matrix<T> x(HEADS * LENGTH, width, shift, shift), cos(LENGTH, width), sin(LENGTH, width, 0, shift),
      out(LENGTH * HEADS, width);
  x.random();
  cos.random();
  sin.random();

  const int half = width / 2, rest = width - half;
  const RopeParams p{{x.data, 0, LENGTH * x.stride, x.stride},
                     {cos.data, 0, 0, width},
                     {sin.data, 0, 0, width},
                     {out.data, 0, width, HEADS * width},
                     {0, rest, half, 0, -1},
                     {rest, half, 0, rest, 1},
                     HEADS,
                     LENGTH};
  run_orders(what, {span(out)},
             [&](int seed) { return simt::launch({LENGTH}, {ROPE_THREADS}, 0, seed, [&] { rope<T>(p); }); });

  const auto exact = [&](long long row, long long i) {
    const long long position = row / HEADS, from = row % HEADS * LENGTH + position;
    const double rotated = i < rest ? -x.value(from, i + half) : x.value(from, i - rest);
    return x.value(from, i) * cos.value(position, i) + rotated * sin.value(position, i);
  };
  compare(out, exact, 2 * tolerance<T>(), what);
}

template <class T>
void cross_entropy(long long classes, int shift) {
  constexpr int ROWS = 2;
  const std::string what = label<T>("softmax_gradient", classes, shift);
  Matrix<T> logits(ROWS, classes, shift, shift), gradient(ROWS, classes);
  Matrix<float> statistics(ROWS, SOFTMAX_STATISTICS);
  logits.random(2);

  std::vector<long long> targets = {0, classes - 1};
  const SoftmaxParams p{logits.data, logits.stride, targets.data(), 1, gradient.data, statistics.data, classes, 64};
  const auto once = [&](int seed) {
    return simt::launch({ROWS}, {SOFTMAX_THREADS}, 0, seed, [&] { softmax_gradient<T>(p); });
  };
  run_orders(what, {span(gradient), span(statistics)}, once);

  double sums[ROWS] = {};
  for (int row = 0; row < ROWS; ++row) {
    for (long long i = 0; i < classes; ++i) sums[row] += std::exp(logits.value(row, i));
  }
  const auto exact = [&](long long row, long long i) {
    return 64 * (std::exp(logits.value(row, i)) / sums[row] - (i == targets[static_cast<size_t>(row)]));
  };
  compare(gradient, exact, tolerance<T>(), what);

  targets = {-1, classes};  // neither may be read
  run_orders(what, {span(gradient), span(statistics)}, once);
  report(std::isnan(statistics.value(0, 0)) && std::isnan(gradient.value(1, 0)), what + " has no such class");
}

template <class T>
void each_size() {
  for (int shift : {0, 1}) {
    for (long long numel : {7, 8, 2049, 4096}) silu_gated<T>(numel, shift);
    for (int width : {6, 37, 128}) rotation<T>(width, shift);
    for (long long classes : {1, 9, 2048, 4099}) cross_entropy<T>(classes, shift);
  }
}

}  // namespace

int main() {
  each_size<bf16>();
  each_size<f16>();
  each_size<float>();
  return finish("decoder");
}
