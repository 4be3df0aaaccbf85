// Streams: ordered queues of tasks, which run behind the host.
//
// Rule: a stream with the flag cudaStreamNonBlocking is not ordered against the default stream (cuda_runtime_api.h,
// cudaStreamCreateWithFlags). Gap: the stub treats every stream as such.
#include "runtime.h"

namespace stub {
namespace {

// Assumption: a launch blocks while this many tasks are queued. CUDA documents only that any call may block when
// internal resources run out (CUDA Runtime API, "API synchronization behavior").
constexpr size_t QUEUE_DEPTH = 1024;

bool is_default_stream(cudaStream_t handle) {
  return handle == nullptr || handle == cudaStreamLegacy || handle == cudaStreamPerThread;
}

// A wait ends early when the device fails or the process exits.
void wait_without_reading(const Device& device, const std::function<bool()>& is_done) {
  runtime().work_finished.wait(runtime().mutex, [&] {
    return device.sticky_error != cudaSuccess || runtime().is_exiting || is_done();
  });
  throw_sticky_error(device);
}

// Returns a test of whether the tasks that are queued now have ended.
std::function<bool()> has_caught_up(const CUstream_st& stream) {
  return [&stream, queued_count = stream.queued_count] { return stream.finished_count >= queued_count; };
}

}  // namespace

cudaStream_t create_stream(int device, int priority) {
  cudaStream_t stream = new CUstream_st{.device = device, .priority = priority};
  std::seed_seq seeds{runtime().stream_seed, unsigned(device_at(device).gpu), unsigned(runtime().streams.size())};
  stream->durations.seed(seeds);
  runtime().streams.push_back(stream);
  return stream;
}

CUstream_st& use_stream(cudaStream_t handle) {
  if (is_default_stream(handle)) {
    return *use_current_device().default_stream;
  }
  use_device(handle->device);
  return *handle;
}

// Rule: during a capture, work goes into the graph and does not run. An invalidated capture accepts no more
// (cuda_runtime_api.h, cudaStreamIsCapturing).
void enqueue(CUstream_st& stream, Task task) {
  if (stream.capture) {
    if (stream.capture->is_invalidated) {
      throw CudaError{cudaErrorStreamCaptureInvalidated};
    }
    stream.capture->tasks.push_back(std::move(task));
    return;
  }
  wait_without_reading(device_at(stream.device), [&] { return stream.tasks.size() < QUEUE_DEPTH; });
  stream.tasks.push_back(std::move(task));
  stream.queued_count++;
  runtime().work_arrived.notify_one();
}

void wait_for_device(int device, const std::function<bool()>& is_done) {
  // During a capture, an operator waits only to set up a generator, and reads nothing.
  if (muting().is_on && runtime().captures.empty()) {
    throw ReadsBack();
  }
  wait_without_reading(device_at(device), is_done);
}

void synchronise_stream(CUstream_st& stream) {
  wait_for_device(stream.device, has_caught_up(stream));
}

// This is no read even inside a muted operator, where torch's allocator may free memory.
void synchronise_device(int device) {
  std::vector<std::function<bool()>> conditions;
  for (cudaStream_t stream : runtime().streams) {
    if (stream->device == device) {
      conditions.push_back(has_caught_up(*stream));
    }
  }
  for (const auto& is_done : conditions) {
    wait_without_reading(device_at(device), is_done);
  }
}

API cudaError_t cudaStreamCreateWithPriority(cudaStream_t* created, unsigned /*flags*/, int priority) {
  return runtime_call([&] { *created = create_stream(use_current_device().index, priority); });
}

API cudaError_t cudaStreamCreateWithFlags(cudaStream_t* created, unsigned flags) {
  return cudaStreamCreateWithPriority(created, flags, 0);
}

// The stream stays, so that its queued tasks can end.
API cudaError_t cudaStreamDestroy(cudaStream_t handle) {
  return runtime_call([&] { use_stream(handle); });
}

API cudaError_t cudaStreamGetPriority(cudaStream_t handle, int* priority) {
  return runtime_call([&] { *priority = use_stream(handle).priority; });
}

API cudaError_t cudaStreamQuery(cudaStream_t handle) {
  return runtime_call([&] {
    CUstream_st& stream = use_stream(handle);
    forbid_during_capture();
    if (!stream.tasks.empty()) {
      throw CudaError{cudaErrorNotReady};
    }
  });
}

API cudaError_t cudaStreamSynchronize(cudaStream_t handle) {
  return runtime_call([&] {
    CUstream_st& stream = use_stream(handle);
    forbid_during_capture();
    synchronise_stream(stream);
  });
}

// Rule: waits for all work that was requested before (cuda_runtime_api.h, cudaDeviceSynchronize).
// Assumption: that conflicts with a capture in any thread and mode, because it includes the capturing stream.
API cudaError_t cudaDeviceSynchronize() {
  return runtime_call([] {
    int device = use_current_device().index;
    for (cudaStream_t stream : runtime().streams) {
      if (stream->device == device && stream->capture) {
        stream->capture->is_invalidated = true;
        throw CudaError{cudaErrorStreamCaptureUnsupported};
      }
    }
    synchronise_device(device);
  });
}

// Rule: the function runs in the stream's order, and not after an error on the device (cuda_runtime_api.h,
// cudaLaunchHostFunc).
API cudaError_t cudaLaunchHostFunc(cudaStream_t handle, cudaHostFn_t function, void* data) {
  return runtime_call([&] {
    enqueue(use_stream(handle), [function, data] {
      function(data);
      return true;
    });
  });
}

}  // namespace stub
