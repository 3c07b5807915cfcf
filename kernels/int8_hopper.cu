// The matmul of int8_matmul.cu for sm_90, whose tensor cores reach their full rate only with a warpgroup's
// instructions.
//
// Each multiprocessor has one block, which computes tile after tile of 128 x 256 values. One thread copies the operands
// into a ring of stages, 128 bytes of the depth at a time, and so works ahead during an epilogue. Two warpgroups each
// multiply 64 rows. The two blocks of a cluster take tiles with the same columns, and each copies half of W for both.
#include "hopper.cuh"
#include "int8_result.cuh"

namespace tsugi {

constexpr int HOPPER_ROWS = 128;
constexpr int HOPPER_COLUMNS = 256;
constexpr int HOPPER_STEP = 128;
constexpr int HOPPER_STAGES = 4;
constexpr int HOPPER_CLUSTER = 2;
constexpr int HOPPER_BAND = 8;
constexpr int HOPPER_MULTIPLIERS = 256;
constexpr int HOPPER_THREADS = 128 + HOPPER_MULTIPLIERS;
// Shared memory has the stages, then 16 ranks of B and a scale for each column, and then two barriers for each stage.
constexpr int HOPPER_STAGE = (HOPPER_ROWS + HOPPER_COLUMNS) * HOPPER_STEP;
constexpr int HOPPER_EPILOGUE = HOPPER_COLUMNS * (16 * 2 + 4);

struct Int8HopperParams {
  TensorMap x;
  TensorMap w;  // whose boxes have their rows in the order of row_of_weight
  Int8Result result;
  int depth;
};

static_assert(sizeof(Int8HopperParams) == 512, "must match src/cuda/");

// A tile lies within one output, to which its column is relative.
struct Tile {
  const Int8Output& output;
  int first_row, first_column;
};

// Calls use(tile) for each tile of this block. Clusters go down a band and then to its next columns, so both operands
// stay in the L2 cache. A block whose rows lie below the result still copies for its partner.
template <class Use>
TSUGI_DEVICE void each_tile(const Int8Result& result, Use&& use) {
  const auto tiles_of = [&](int index) {
    return (result.outputs[index].columns + HOPPER_COLUMNS - 1) / HOPPER_COLUMNS;
  };
  const int second = tiles_of(0), third = second + tiles_of(1), across = third + tiles_of(2);
  const int down = (result.rows + HOPPER_CLUSTER * HOPPER_ROWS - 1) / (HOPPER_CLUSTER * HOPPER_ROWS);

  for (int index = blockIdx.x / HOPPER_CLUSTER; index < down * across; index += gridDim.x / HOPPER_CLUSTER) {
    const int top = index / (HOPPER_BAND * across) * HOPPER_BAND, within = index % (HOPPER_BAND * across);
    const int height = smaller(down - top, HOPPER_BAND);
    const int row = (top + within % height) * HOPPER_CLUSTER + blockIdx.x % HOPPER_CLUSTER, column = within / height;
    const int output = (column >= second) + (column >= third), first = output == 2 ? third : output * second;
    use(Tile{result.outputs[output], row * HOPPER_ROWS, (column - first) * HOPPER_COLUMNS});
  }
}

// A position in the ring. A stage is full when its copies have arrived, and empty when both blocks have multiplied it.
struct Stage {
  Shared memory;
  uint32_t count;

  TSUGI_DEVICE int index() const { return count % HOPPER_STAGES; }
  TSUGI_DEVICE uint32_t phase() const { return count / HOPPER_STAGES; }
  TSUGI_DEVICE Shared x() const { return memory + index() * HOPPER_STAGE; }
  TSUGI_DEVICE Shared w() const { return x() + HOPPER_ROWS * HOPPER_STEP; }
  TSUGI_DEVICE Shared full() const { return memory + HOPPER_STAGES * HOPPER_STAGE + HOPPER_EPILOGUE + 16 * index(); }
  TSUGI_DEVICE Shared empty() const { return full() + 8; }

  TSUGI_DEVICE void release_previous() const {
    if (threadIdx.x % 32 < HOPPER_CLUSTER) barrier_arrive(Stage{memory, count - 1}.empty(), threadIdx.x % 32);
  }
};

// Writes a warp's 16 rows of a tile. Its operands are loaded before the matmul, which hides their latency. All warps
// need the same columns of B, so each thread loads a part, and they share those.
template <class T>
struct HopperEpilogue {
  const Int8Result& result;
  const Int8Output& output;
  int first_row, first_column;
  Shared shared;

  float of_column, of_rows[2];
  uint4 h[2], b[4];

  // Any numbering of the threads serves that keeps their lanes.
  static TSUGI_DEVICE int own() { return threadIdx.x % HOPPER_MULTIPLIERS; }
  TSUGI_DEVICE int row_of(int part) const { return first_row + 8 * part + threadIdx.x % 32 / 4; }
  TSUGI_DEVICE int row_to_read(int part) const { return smaller(row_of(part), result.rows - 1); }
  TSUGI_DEVICE int column_to_read(int column) const { return smaller(first_column + column, output.columns - 1); }
  TSUGI_DEVICE Shared scales() const { return shared + HOPPER_COLUMNS * 32; }

  TSUGI_DEVICE void load() {
    of_column = result.w_largest[output.first + column_to_read(own())];
#pragma unroll
    for (int part = 0; part < 2; ++part) of_rows[part] = result.x_largest[row_to_read(part)];
    if (output.rank) load_adapter(0);
  }

  TSUGI_DEVICE void load_adapter(int step) {
#pragma unroll
    for (int part = 0; part < 2; ++part) h[part] = output.load_ranks(output.h, row_to_read(part), step);
#pragma unroll
    for (int i = 0; i < 4; ++i)
      b[i] = output.load_ranks(output.b, column_to_read(64 * i + row_of_weight(own() / 4)), step);
  }

  TSUGI_DEVICE void prefetch_base() const {
    if (!output.base_pitch) return;
    const T* base = static_cast<const T*>(output.base) + column_to_read(threadIdx.x % 4 * 64);
#pragma unroll
    for (int part = 0; part < 2; ++part)
      prefetch_to_l2(base + static_cast<size_t>(row_to_read(part)) * output.base_pitch);
  }

  TSUGI_DEVICE void share(int step) const {
    sync_some<HOPPER_MULTIPLIERS>();
    store_shared(scales() + 4 * own(), of_column);
    if (output.rank) {
#pragma unroll
      for (int i = 0; i < 4; ++i)
        store_shared(shared + 8 * (HOPPER_MULTIPLIERS * i + own()), output.rounded<T>(b[i], output.scaling_at(step)));
    }
    sync_some<HOPPER_MULTIPLIERS>();
  }

  // A lane has 8 consecutive columns of each group of 32.
  TSUGI_DEVICE void scale(const int (&sums)[32][4], float (&values)[32][4]) const {
#pragma unroll
    for (int group = 0; group < 8; ++group) {
      const Shared at = scales() + 4 * (32 * group + threadIdx.x % 4 * 8);
      const Eight<float> of_columns{{load_shared<uint4>(at), load_shared<uint4>(at + 16)}};
#pragma unroll
      for (int i = 0; i < 16; ++i) {
        const int j = 4 * group + i / 4, e = i % 4;
        const float sum = static_cast<float>(sums[j][e]);
        values[j][e] = sum * get_element(of_columns, j % 4 * 2 + e % 2) * (of_rows[e / 2] * INT8_UNIT);
      }
    }
  }

  TSUGI_DEVICE void add_adapter(float (&values)[32][4]) {
#pragma unroll 1
    for (int step = 0; step < output.rank; step += 16) {
      if (step) {
        load_adapter(step);
        share(step);
      }
      const FourValues top = output.rounded<T>(h[0], 1.0f), bottom = output.rounded<T>(h[1], 1.0f);
      const uint32_t rows[4] = {top.low, bottom.low, top.high, bottom.high};
#pragma unroll
      for (int j = 0; j < 32; ++j) {
        const FourValues four = load_shared<FourValues>(shared + 8 * (32 * j + threadIdx.x % 32));
        const uint32_t columns[2] = {four.low, four.high};
        mma_m16n8k16(values[j], rows, columns, T{});
      }
    }
  }

  TSUGI_DEVICE void store(const float (&values)[32][4]) const {
    const auto column_of = [&](int group) {
      return output.first + smaller(first_column + 32 * group, output.columns - 32) + threadIdx.x % 4 * 8;
    };

    // All loads come before the first store, so that their latencies overlap.
    Eight<T> base[8][2];
#pragma unroll
    for (int i = 0; i < 16; ++i) base[i / 2][i % 2] = output.load_base<T>(row_to_read(i % 2), column_of(i / 2));

#pragma unroll
    for (int i = 0; i < 16; ++i) {
      const int group = i / 2, part = i % 2;
      float eight[8];
#pragma unroll
      for (int k = 0; k < 8; ++k) eight[k] = values[4 * group + k / 2][2 * part + k % 2];
      if (row_of(part) < result.rows && first_column + 32 * group < output.columns)
        output.store(row_of(part), column_of(group), eight, base[group][part]);
    }
  }

  TSUGI_DEVICE void write(const int (&sums)[32][4]) {
    float values[32][4];
    share(0);
    scale(sums, values);
    add_adapter(values);
    store(values);
  }
};

TSUGI_DEVICE void copy_tiles(const Int8HopperParams& p, Stage stage) {
  const int own_half = blockIdx.x % HOPPER_CLUSTER * (HOPPER_COLUMNS / HOPPER_CLUSTER);
  each_tile(p.result, [&](const Tile& tile) {
    const int row_of_w = tile.output.first + tile.first_column + own_half;
    for (int byte = 0; byte < p.depth; byte += HOPPER_STEP, ++stage.count) {
      barrier_wait(stage.empty(), stage.phase() - 1);
      barrier_expect(stage.full(), HOPPER_STAGE);
      copy_box(stage.x(), p.x, stage.full(), byte, tile.first_row);
      copy_box_to_both(stage.w() + own_half * HOPPER_STEP, p.w, stage.full(), byte, row_of_w / 32);
    }
  });
}

// `warp` counts the warps that multiply.
template <class T>
TSUGI_DEVICE void multiply_tiles(const Int8HopperParams& p, Stage stage, int warp) {
  const int steps = (p.depth + HOPPER_STEP - 1) / HOPPER_STEP;
  const Shared of_epilogue = stage.memory + HOPPER_STAGES * HOPPER_STAGE;
  each_tile(p.result, [&](const Tile& tile) {
    HopperEpilogue<T> epilogue{p.result, tile.output, tile.first_row + 16 * warp, tile.first_column, of_epilogue};
    epilogue.load();

    int sums[32][4] = {};
#pragma unroll 1
    for (int step = 0; step < steps; ++step, ++stage.count) {
      barrier_wait(stage.full(), stage.phase());
      begin_int8_matmul(sums, stage.x() + warp / 4 * 64 * HOPPER_STEP, stage.w());
      if (step == steps - 8) epilogue.prefetch_base();
      wait_for_earlier_matmuls();
      if (step) stage.release_previous();
    }
    wait_for_sums(sums);
    stage.release_previous();
    epilogue.write(sums);
  });
}

template <class T>
TSUGI_DEVICE void int8_hopper(const Int8HopperParams& p) {
  extern __shared__ __align__(1024) unsigned char memory[];
  const Stage first{shared_address(memory), 0};
  if (threadIdx.x < HOPPER_STAGES) {
    const Stage own{first.memory, threadIdx.x};
    barrier_init(own.full(), 1);
    barrier_init(own.empty(), HOPPER_CLUSTER * HOPPER_MULTIPLIERS / 32);
  }
  sync_cluster();

  // The shuffle shows the compiler that a warp takes one branch. A block must outlive its partner's last arrival.
  const int warp = __shfl_sync(0xffffffffu, threadIdx.x / 32, 0);
  if (warp < 4) {
    release_registers<40>();
    if (threadIdx.x == 0) copy_tiles(p, first);
    __syncwarp();
    sync_cluster();
  } else {
    claim_registers<232>();
    multiply_tiles<T>(p, first, warp - 4);
    sync_cluster();
  }
}

}  // namespace tsugi

#define TSUGI_KERNEL(T)                                                                                          \
  extern "C" __global__ void __cluster_dims__(tsugi::HOPPER_CLUSTER) __launch_bounds__(tsugi::HOPPER_THREADS, 1) \
      tsugi_int8_hopper_##T(const __grid_constant__ tsugi::Int8HopperParams p) {                                 \
    tsugi::int8_hopper<tsugi::T>(p);                                                                             \
  }
TSUGI_KERNEL(bf16)
TSUGI_KERNEL(f16)
#undef TSUGI_KERNEL
