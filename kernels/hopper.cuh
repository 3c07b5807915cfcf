// The instructions that only sm_90a has: barriers in shared memory, bulk copies of tiles, and the matmuls of a
// warpgroup. They have no emulation on the host, so only a device tests a kernel that includes this file.
#pragma once

#include "mma.cuh"

namespace tsugi {

// ---- barriers -----------------------------------------------------------------------------------------------------

TSUGI_DEVICE void barrier_init(Shared barrier, int arrivals) {
  asm volatile("mbarrier.init.shared::cta.b64 [%0], %1;" ::"r"(barrier), "r"(arrivals) : "memory");
  asm volatile("fence.mbarrier_init.release.cluster;" ::: "memory");
}

// Arrives, and keeps the phase open until copies have also delivered so many bytes.
TSUGI_DEVICE void barrier_expect(Shared barrier, int bytes) {
  asm volatile("mbarrier.arrive.expect_tx.shared::cta.b64 _, [%0], %1;" ::"r"(barrier), "r"(bytes) : "memory");
}

// Arrives at the barrier that has this address in a block of the cluster.
TSUGI_DEVICE void barrier_arrive(Shared barrier, int block) {
  asm volatile("{ .reg .b32 at; mapa.shared::cluster.u32 at, %0, %1; mbarrier.arrive.shared::cluster.b64 _, [at]; }"
               :
               : "r"(barrier), "r"(block)
               : "memory");
}

// Waits for the end of a phase, of which only the lowest bit counts. Phase -1 has ended from the start.
TSUGI_DEVICE void barrier_wait(Shared barrier, uint32_t phase) {
  uint32_t has_ended;
  do {
    asm volatile("{ .reg .pred p; mbarrier.try_wait.parity.shared::cta.b64 p, [%1], %2; selp.b32 %0, 1, 0, p; }"
                 : "=r"(has_ended)
                 : "r"(barrier), "r"(phase & 1)
                 : "memory");
  } while (!has_ended);
}

TSUGI_DEVICE void sync_cluster() { asm volatile("barrier.cluster.arrive; barrier.cluster.wait;" ::: "memory"); }

// Like __syncthreads, for so many of the block's threads.
template <int THREADS>
TSUGI_DEVICE void sync_some() {
  asm volatile("bar.sync 1, %0;" ::"n"(THREADS) : "memory");
}

// ---- copies -------------------------------------------------------------------------------------------------------

// A tensor and the box that each copy takes from it, as cuTensorMapEncodeTiled describes them.
struct alignas(64) TensorMap {
  uint64_t opaque[16];
};

// Copies the box of a matrix that begins at these coordinates. Elements outside of the matrix are zeros.
TSUGI_DEVICE void copy_box(Shared to, const TensorMap& map, Shared barrier, int column, int row) {
  asm volatile("cp.async.bulk.tensor.2d.shared::cluster.global.mbarrier::complete_tx::bytes [%0], [%1, {%3, %4}], [%2];"
               :
               : "r"(to), "l"(&map), "r"(barrier), "r"(column), "r"(row)
               : "memory");
}

// The same for a box that has all of the three middle dimensions of five. It goes to both blocks of a cluster.
TSUGI_DEVICE void copy_box_to_both(Shared to, const TensorMap& map, Shared barrier, int innermost, int outermost) {
  asm volatile(
      "cp.async.bulk.tensor.5d.shared::cluster.global.mbarrier::complete_tx::bytes.multicast::cluster"
      " [%0], [%1, {%3, 0, 0, 0, %4}], [%2], %5;"
      :
      : "r"(to), "l"(&map), "r"(barrier), "r"(innermost), "r"(outermost), "h"(uint16_t{0b11})
      : "memory");
}

TSUGI_DEVICE void prefetch_to_l2(const void* at) { asm volatile("prefetch.global.L2 [%0];" ::"l"(at)); }

// ---- warpgroups ---------------------------------------------------------------------------------------------------

template <int REGISTERS>
TSUGI_DEVICE void release_registers() {
  asm volatile("setmaxnreg.dec.sync.aligned.u32 %0;" ::"n"(REGISTERS));
}

template <int REGISTERS>
TSUGI_DEVICE void claim_registers() {
  asm volatile("setmaxnreg.inc.sync.aligned.u32 %0;" ::"n"(REGISTERS));
}

// Describes a tile with swizzled rows of 128 bytes, which begins at a multiple of 1,024 bytes.
TSUGI_DEVICE uint64_t describe_tile(Shared tile) {
  constexpr uint64_t ROW_PITCH = 1ull << 16, PITCH_OF_8_ROWS = 64ull << 32, SWIZZLE = 1ull << 62;
  return (tile & 0x3ffff) >> 4 | ROW_PITCH | PITCH_OF_8_ROWS | SWIZZLE;
}

#define TSUGI_1(j) "+r"(sums[j][0]), "+r"(sums[j][1]), "+r"(sums[j][2]), "+r"(sums[j][3])
#define TSUGI_4(j) TSUGI_1(j), TSUGI_1(j + 1), TSUGI_1(j + 2), TSUGI_1(j + 3)
#define TSUGI_SUMS TSUGI_4(0), TSUGI_4(4), TSUGI_4(8), TSUGI_4(12), TSUGI_4(16), TSUGI_4(20), TSUGI_4(24), TSUGI_4(28)

// Begins sums += X W^T, for int8 tiles of 64 and of 256 rows. Each warp has 16 rows, as 32 results of m16n8.
TSUGI_DEVICE void begin_int8_matmul(int (&sums)[32][4], Shared x, Shared w) {
  const uint64_t of_x = describe_tile(x), of_w = describe_tile(w);
  asm volatile("wgmma.fence.sync.aligned;" ::: "memory");
#pragma unroll
  for (int byte = 0; byte < 128; byte += 32) {
    asm volatile(
        "wgmma.mma_async.sync.aligned.m64n256k32.s32.s8.s8 {"
        "%0, %1, %2, %3, %4, %5, %6, %7, %8, %9, %10, %11, %12, %13, %14, %15, %16, %17, %18, %19, %20, %21, %22, "
        "%23, %24, %25, %26, %27, %28, %29, %30, %31, %32, %33, %34, %35, %36, %37, %38, %39, %40, %41, %42, %43, "
        "%44, %45, %46, %47, %48, %49, %50, %51, %52, %53, %54, %55, %56, %57, %58, %59, %60, %61, %62, %63, %64, "
        "%65, %66, %67, %68, %69, %70, %71, %72, %73, %74, %75, %76, %77, %78, %79, %80, %81, %82, %83, %84, %85, "
        "%86, %87, %88, %89, %90, %91, %92, %93, %94, %95, %96, %97, %98, %99, %100, %101, %102, %103, %104, %105, "
        "%106, %107, %108, %109, %110, %111, %112, %113, %114, %115, %116, %117, %118, %119, %120, %121, %122, "
        "%123, %124, %125, %126, %127"
        "}, %128, %129, 1;"
        : TSUGI_SUMS
        : "l"(of_x + byte / 16), "l"(of_w + byte / 16));
  }
  asm volatile("wgmma.commit_group.sync.aligned;" ::: "memory");
}

// Waits until only the latest matmul may still be running.
TSUGI_DEVICE void wait_for_earlier_matmuls() { asm volatile("wgmma.wait_group.sync.aligned 1;" ::: "memory"); }

// The operands keep the compiler from reading the sums earlier.
TSUGI_DEVICE void wait_for_sums(int (&sums)[32][4]) {
  asm volatile("wgmma.wait_group.sync.aligned 0;" : TSUGI_SUMS::"memory");
}

#undef TSUGI_SUMS
#undef TSUGI_4
#undef TSUGI_1

}  // namespace tsugi
