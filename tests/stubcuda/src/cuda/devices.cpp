// The driver's initialisation, the current device, contexts and sticky errors.
#include <pthread.h>

#include <cstdio>
#include <sstream>

#include "runtime.h"

namespace stub {
namespace {

// Rule: each thread has its own current device (cuda_runtime_api.h, cudaSetDevice).
thread_local int current_index = 0;

// Rule: CUDA_VISIBLE_DEVICES selects and renumbers GPUs by index or UUID, up to its first invalid entry
// (torch/cuda/__init__.py, `_parse_visible_devices`). The UUID of a stub GPU begins with its index.
std::vector<int> visible_gpus() {
  const char* chosen = getenv("CUDA_VISIBLE_DEVICES");
  std::istringstream names(chosen ? chosen : "0,1,2,3,4,5,6,7");
  std::vector<int> gpus;
  for (std::string name; getline(names, name, ',');) {
    int gpu = -1;
    sscanf(name.c_str(), name.starts_with("GPU-") ? "GPU-%x" : "%d", &gpu);
    if (gpu < 0 || gpu >= gpus_per_node()) {
      break;
    }
    gpus.push_back(gpu);
  }
  return gpus;
}

void initialise_once() {
  size_t total_bytes = setting("MEMORY_MB", 1024) << 20;
  std::vector<Device>& devices = runtime().devices;
  for (int gpu : visible_gpus()) {
    devices.push_back({.index = int(devices.size()), .gpu = gpu, .total_bytes = total_bytes});
  }
  pthread_atfork(nullptr, nullptr, [] { runtime().is_forked = true; });
  if (devices.empty()) {
    return;
  }
  runtime().stream_seed = setting("STREAM_SEED", 0);
  reserve_address_space();
  start_device_thread();
  runtime().is_initialised = true;
}

void create_context(Device& device) {
  if (device.has_context) {
    return;
  }
  device.has_context = true;
  device.default_stream = create_stream(device.index, 0);
  record("context", device.gpu);
}

}  // namespace

// Rule: a process that is forked after the driver's initialisation cannot use CUDA (torch/cuda/__init__.py,
// `_lazy_init` and `is_available`).
void initialise_driver() {
  static std::once_flag once;
  if (runtime().is_forked) {
    throw CudaError{cudaErrorInitializationError};
  }
  std::call_once(once, initialise_once);
  if (runtime().devices.empty()) {
    throw CudaError{cudaErrorNoDevice};
  }
}

Device& device_at(int index) {
  if (index < 0 || index >= int(runtime().devices.size())) {
    throw CudaError{cudaErrorInvalidDevice};
  }
  return runtime().devices[index];
}

Device& current_device() {
  return device_at(current_index);
}

// Rule: the first call that needs a device's context creates it (cuda_runtime_api.h, cudaStreamCreateWithFlags).
Device& use_device(int index) {
  Device& device = device_at(index);
  create_context(device);
  notice_lost_gpu(device);
  throw_sticky_error(device);
  return device;
}

Device& use_current_device() {
  return use_device(current_index);
}

// Rule: after an error in a kernel, the device is unusable until the process ends (driver_types.h, cudaErrorAssert).
// Gap: for an illegal address, that header speaks of the whole process. Here the other devices keep working.
void throw_sticky_error(const Device& device) {
  if (device.sticky_error != cudaSuccess) {
    throw CudaError{device.sticky_error};
  }
}

// Assumption: a GPU that has fallen off the bus gives a sticky cudaErrorUnknown. CUDA documents no code for it.
void notice_lost_gpu(Device& device) {
  if (device.sticky_error == cudaSuccess && gpu_has_fault(device.gpu, "lost")) {
    device.sticky_error = cudaErrorUnknown;
    runtime().work_finished.notify_all();
  }
}

API cudaError_t cudaGetDeviceCount(int* count) {
  *count = 0;
  return runtime_call([&] { *count = runtime().devices.size(); });
}

API cudaError_t cudaGetDevice(int* index) {
  return runtime_call([&] { *index = current_index; });
}

// Rule: selecting a device creates its context at once, and waits for nothing (cuda_runtime_api.h, cudaSetDevice).
API cudaError_t cudaSetDevice(int index) {
  return runtime_call([&] {
    create_context(device_at(index));
    current_index = index;
  });
}

}  // namespace stub
