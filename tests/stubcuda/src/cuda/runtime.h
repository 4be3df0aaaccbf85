// The state of the stub CUDA runtime, and what its files share.
//
// Only the functions that torch uses are replaced. Any other call reaches the real libcudart, and fails there.
// A source such as "cuda_runtime_api.h, cudaFree" is the comment on that name in the headers of CUDA 13.0.
#pragma once

#include <cuda.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <random>
#include <thread>
#include <vector>

#include "../machine.h"
#include "../stub.h"

// CUDA's headers declare these types, and leave their contents to the runtime.
struct CUstream_st {
  int device;
  int priority;
  std::deque<stub::Task> tasks;
  size_t queued_count = 0;
  size_t finished_count = 0;
  cudaGraph_t capture = nullptr;  // the graph that receives the stream's work, during a capture
  std::mt19937 durations;         // draws the durations of kernels, with STUBCUDA_STREAM_SEED
};

struct CUgraph_st {
  unsigned long long id;
  cudaStreamCaptureMode mode;
  std::thread::id capturing_thread;
  bool is_invalidated = false;
  std::vector<stub::Task> tasks;
  std::vector<std::shared_ptr<void>> user_objects;
};

namespace stub {

using Clock = std::chrono::steady_clock;

struct Device {
  int index;  // among the visible devices
  int gpu;    // among the GPUs of the node, as in NVML
  size_t total_bytes;
  size_t used_bytes = 0;
  bool has_context = false;
  cudaError_t sticky_error = cudaSuccess;
  cudaStream_t default_stream = nullptr;
};

// Address ranges that do not overlap.
class Ranges {
 public:
  struct Range {
    const char* start;
    size_t size;
    int device;
  };

  void add(const void* start, size_t size, int device);
  void remove(const void* start);
  const Range* containing(const void* address) const;
  const Range* starting_at(const void* address) const;
  bool overlaps(const void* start, size_t size) const;

 private:
  std::map<const void*, Range> by_start;
};

struct Runtime {
  std::mutex mutex;  // guards all members that are not atomic
  std::condition_variable_any work_arrived;
  std::condition_variable_any work_finished;

  std::vector<Device> devices;
  std::vector<cudaStream_t> streams;
  std::map<unsigned long long, cudaGraph_t> captures;  // those in progress, by id
  Ranges device_memory;  // from cudaMalloc
  Ranges mapped_memory;  // from cuMemMap
  Ranges pinned_memory;

  unsigned stream_seed = 0;  // STUBCUDA_STREAM_SEED

  std::atomic<bool> is_initialised = false;
  std::atomic<bool> is_forked = false;
  bool is_exiting = false;
};

// The runtime is never destroyed, because torch's threads outlive static destructors.
inline Runtime& runtime() {
  static Runtime* state = new Runtime;
  return *state;
}

// ---- errors.cpp

// Ends the function that `runtime_call` runs, with this result.
struct CudaError {
  cudaError_t code;
};

// The frame of an API function: initialises the driver, runs `body` with the mutex held, and returns the code of the
// CudaError that it has thrown, if any. Unless they say otherwise, the functions below are only for such a body.
cudaError_t runtime_call(const std::function<void()>& body);

// The result of cudaPeekAtLastError in this thread.
cudaError_t& last_error();

// ---- driver_api.cpp

// Like `runtime_call`, for a function of the driver API.
CUresult once_initialised(const std::function<void()>& body);

// ---- devices.cpp

void initialise_driver();  // needs no mutex
Device& device_at(int index);
Device& current_device();

// These create the device's context if necessary, and throw its sticky error.
Device& use_device(int index);
Device& use_current_device();

void throw_sticky_error(const Device& device);
void notice_lost_gpu(Device& device);

// ---- device_thread.cpp

void start_device_thread();

// ---- streams.cpp

cudaStream_t create_stream(int device, int priority);

// Resolves the handles of the default stream, and uses the stream's device.
CUstream_st& use_stream(cudaStream_t handle);

void enqueue(CUstream_st& stream, Task task);

// These release the mutex while they wait, and throw the device's sticky error.
void wait_for_device(int device, const std::function<bool()>& is_done);
void synchronise_stream(CUstream_st& stream);
void synchronise_device(int device);

// ---- launches.cpp

// Like `enqueue`, for work that takes at least STUBCUDA_KERNEL_US.
void enqueue_kernel(CUstream_st& stream, Task task);

// ---- memory.cpp

constexpr size_t PAGE_BYTES = 2 << 20;

void reserve_address_space();
bool is_device_address(const void* address);

// Returns unused device addresses. Their bytes are not mapped yet.
char* take_addresses(size_t size);

// The file that holds the bytes of the device memory, and the position of an address in it.
int memory_file();
size_t offset_in_memory_file(const void* address);

// Returns the allocation that starts at `address`.
Ranges::Range allocation_at(const void* address);

// ---- graphs.cpp

// Called by the functions that a capture forbids.
void forbid_during_capture();

}  // namespace stub
