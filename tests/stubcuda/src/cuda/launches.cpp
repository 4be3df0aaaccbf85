// Kernel launches. The stub cannot run GPU code: inside an aten operator a launch is only counted, because the CPU
// kernel takes its place, and elsewhere it is an error.
//
// Rule: a launch does not wait for the kernel (cuda_runtime_api.h, "API synchronization behavior").
#include <cstdio>
#include <cstring>

#include "runtime.h"

namespace stub {
namespace {

struct KernelName {
  const void* kernel;
  const char* name;
};

// Libraries register their kernels while they are loaded, which must not initialise the driver.
std::vector<KernelName>& kernel_names() {
  static auto* names = new std::vector<KernelName>;
  return *names;
}

const char* name_of(const void* kernel) {
  for (const KernelName& each : kernel_names()) {
    if (each.kernel == kernel) {
      return each.name;
    }
  }
  return "of cuBLAS, NVRTC or Triton";
}

// Returns a task that ends `duration` after its stream has reached it.
Task pause_of(std::chrono::nanoseconds duration) {
  return [duration, end = Clock::time_point()]() mutable {
    if (end == Clock::time_point()) {
      end = Clock::now() + duration;
    }
    return Clock::now() >= end;
  };
}

// Returns a task that lasts as long as `count` kernels in a row. One long pause would not do that on a busy machine,
// where even the shortest pause lasts until the device thread runs again.
Task pauses_of(std::chrono::nanoseconds duration, int count) {
  return [duration, count, pause = pause_of(duration)]() mutable {
    while (count > 0 && pause()) {
      count--;
      pause = pause_of(duration);
      note_progress();
    }
    return count == 0;
  };
}

// With equal durations, the stream that has less work would always be ahead. With a seed, a few kernels therefore take
// much longer, so that any stream falls behind the others at times.
int draw_slowdown(CUstream_st& stream) {
  constexpr unsigned KERNELS_PER_SLOW_ONE = 16;
  constexpr int SLOWDOWN = 16;
  if (runtime().stream_seed != 0 && stream.durations() % KERNELS_PER_SLOW_ONE == 0) {
    return SLOWDOWN;
  }
  return 1;
}

cudaError_t launch_gpu_code(const void* kernel, void** arguments, cudaStream_t handle) {
  return runtime_call([&] {
    CUstream_st& stream = use_stream(handle);
    if (muting().is_on) {
      muting().launches++;
      return;
    }
    const char* name = name_of(kernel);
    if (strstr(name, "spin_kernel")) {  // torch.cuda._sleep, on a GPU with a clock of 1 GHz
      int64_t cycles = *static_cast<int64_t*>(arguments[0]);
      enqueue(stream, pause_of(std::chrono::nanoseconds(cycles)));
      return;
    }
    fprintf(stderr, "stubcuda: cannot run the kernel %.200s\n", name);
    throw CudaError{cudaErrorNotSupported};
  });
}

thread_local cudaStream_t configured_stream;

}  // namespace

Muting& muting() {
  static thread_local Muting state;
  return state;
}

void enqueue_kernel(CUstream_st& stream, Task task) {
  std::chrono::microseconds duration(setting("KERNEL_US", 0));
  if (duration.count() == 0) {
    enqueue(stream, std::move(task));
    return;
  }
  Task pause = pauses_of(duration, draw_slowdown(stream));
  enqueue(stream, [pause, task = std::move(task)] { return pause() && task(); });
}

cudaError_t launch(cudaStream_t handle, Task task) {
  return runtime_call([&] { enqueue_kernel(use_stream(handle), std::move(task)); });
}

cudaError_t launch_unknown_kernel() {
  return launch_gpu_code(nullptr, nullptr, cudaStreamLegacy);
}

API cudaError_t cudaLaunchKernel(const void* kernel, dim3, dim3, void** arguments, size_t, cudaStream_t handle) {
  return launch_gpu_code(kernel, arguments, handle);
}

API cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void* kernel, void** arguments) {
  return launch_gpu_code(kernel, arguments, config->stream);
}

// ---- The calls that nvcc generates to register kernels, and for `kernel<<<...>>>(...)`.

API void** __cudaRegisterFatBinary(void* /*binary*/) {
  static void* module;
  return &module;
}

API void __cudaRegisterFatBinaryEnd(void** /*module*/) {}

API void __cudaUnregisterFatBinary(void** /*module*/) {}

API void __cudaRegisterVar(void** /*module*/) {}

API void __cudaRegisterFunction(void** /*module*/, const char* kernel, char* /*device_function*/, const char* name) {
  kernel_names().push_back({kernel, name});
}

API unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, cudaStream_t handle) {
  configured_stream = handle;
  return 0;
}

API cudaError_t __cudaPopCallConfiguration(dim3*, dim3*, size_t*, cudaStream_t* handle) {
  *handle = configured_stream;
  return cudaSuccess;
}

API cudaError_t __cudaGetKernel(const void** kernel, const void* function) {
  *kernel = function;
  return cudaSuccess;
}

API cudaError_t __cudaLaunchKernel(const void* kernel, dim3, dim3, void** arguments, size_t, cudaStream_t handle) {
  return launch_gpu_code(kernel, arguments, handle);
}

}  // namespace stub
