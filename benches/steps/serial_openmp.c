// Preloaded in front of libgomp, this runs the threads of each parallel region one after another, and times each.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <string.h>
#include <time.h>

// Set by threads.py.
int threads = 1;
// Read by threads.py: the seconds of all threads in regions, those of each region's slowest thread, and the regions.
double work, span, regions;

static int is_inside, thread_number;
// The threads of the current region, if they may take their tasks from a queue.
static int64_t takers;

static double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return time.tv_sec + 1e-9 * time.tv_nsec;
}

int omp_get_max_threads(void) { return threads; }

int omp_get_num_threads(void) { return is_inside ? threads : 1; }

int omp_get_thread_num(void) { return thread_number; }

int omp_in_parallel(void) { return is_inside; }

// The threads of torch's radix sort wait for each other, so it runs on one. dladdr is slow, so its answers are kept.
static int has_barriers(void* caller) {
  enum { MOST = 1024 };
  static void* callers[MOST];
  static int answers[MOST];

  int index = 0;
  while (index < MOST - 1 && callers[index] && callers[index] != caller) {
    index++;
  }
  if (callers[index] != caller) {
    Dl_info info;
    callers[index] = caller;
    answers[index] = dladdr(caller, &info) && info.dli_sname && strstr(info.dli_sname, "radix_sort");
  }
  return answers[index];
}

void GOMP_parallel(void (*body)(void*), void* data, unsigned count, unsigned flags) {
  (void)flags;
  if (is_inside || count == 1 || has_barriers(__builtin_return_address(0))) {
    body(data);
    return;
  }

  double seconds[2] = {0, 0}, slowest = 0;
  const double start = now();
  double last = start;
  is_inside = 1;
  for (thread_number = 0; thread_number < threads; thread_number++) {
    body(data);
    const double end = now(), took = end - last;
    last = end;
    slowest = took > slowest ? took : slowest;
    if (thread_number < 2) {
      seconds[thread_number] = took;
    }
  }
  is_inside = thread_number = 0;

  // Here the first thread empties a queue. Real threads would share it.
  const int is_queue = takers > 1 && seconds[0] > 8 * seconds[1];
  work += last - start;
  span += is_queue ? slowest / takers : slowest;
  regions += 1;
}

int32_t torch_parallel_for(int64_t begin, int64_t end, int64_t grain, void* body, void* context) {
  static int32_t (*real)(int64_t, int64_t, int64_t, void*, void*);
  if (!real) {
    real = dlsym(dlopen("libtorch_cpu.so", RTLD_NOW | RTLD_NOLOAD), "torch_parallel_for");
  }
  takers = grain == 1 && end <= threads ? end : 0;
  const int32_t status = real(begin, end, grain, body, context);
  takers = 0;
  return status;
}
