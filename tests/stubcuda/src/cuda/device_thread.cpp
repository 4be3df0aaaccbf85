// The thread that stands for all GPUs of the process. It polls the first task of each stream, so a task that waits
// holds up only its own stream.
#include <pthread.h>
#include <signal.h>

#include <algorithm>

#include "runtime.h"

namespace stub {
namespace {

constexpr std::chrono::microseconds SHORTEST_PAUSE{50};
constexpr std::chrono::microseconds LONGEST_PAUSE{2000};

cudaStream_t running_stream = nullptr;  // written only by the device thread, with the mutex held
bool has_progressed = false;            // only for the device thread

// Returns whether the stream's first task has ended. A device with a sticky error drops its tasks.
bool poll_first_task(CUstream_st& stream) {
  Task& task = stream.tasks.front();
  bool is_dropped = device_at(stream.device).sticky_error != cudaSuccess;

  // The task and its destructor may take long, or call the runtime.
  running_stream = &stream;
  runtime().mutex.unlock();
  bool has_ended = is_dropped || task();
  if (has_ended) {
    task = nullptr;
  }
  runtime().mutex.lock();
  running_stream = nullptr;

  if (has_ended) {
    stream.tasks.pop_front();
    stream.finished_count++;
    has_progressed = true;
  }
  if (has_ended || runtime().is_exiting) {
    runtime().work_finished.notify_all();
  }
  return has_ended;
}

// Returns the streams that have work: the oldest first, or in the next order of the seed.
//
// Rule: nothing orders the work of two streams unless one waits for the other (CUDA C++ Programming Guide, "Streams").
// The oldest stream is usually the one that computes, so the fixed order hides that another does not wait for it.
std::vector<cudaStream_t> streams_to_visit() {
  static std::mt19937 orders(runtime().stream_seed);
  std::vector<cudaStream_t> streams;
  std::ranges::copy_if(runtime().streams, back_inserter(streams), [](auto* stream) { return !stream->tasks.empty(); });
  if (runtime().stream_seed != 0) {
    std::ranges::shuffle(streams, orders);
  }
  return streams;
}

// Runs each stream as far as it goes. Returns whether a task is still waiting.
bool poll_streams() {
  bool is_waiting = false;
  for (cudaStream_t handle : streams_to_visit()) {
    CUstream_st& stream = *handle;
    while (!stream.tasks.empty() && !runtime().is_exiting) {
      if (!poll_first_task(stream)) {
        notice_lost_gpu(device_at(stream.device));
        is_waiting = true;
        break;
      }
    }
  }
  return is_waiting;
}

void run_devices() {
  pthread_setname_np(pthread_self(), "cuda-EvtHandlr");
  std::lock_guard lock(runtime().mutex);
  std::chrono::microseconds pause = SHORTEST_PAUSE;
  while (!runtime().is_exiting) {
    has_progressed = false;
    bool is_waiting = poll_streams();
    if (has_progressed) {
      pause = SHORTEST_PAUSE;
    } else if (is_waiting) {
      pause = std::min(2 * pause, LONGEST_PAUSE);
      runtime().work_arrived.wait_for(runtime().mutex, pause);
    } else {
      runtime().work_arrived.wait(runtime().mutex);
    }
  }
}

// No CPU kernel may run while torch's static objects are destroyed.
void stop_at_exit() {
  if (runtime().is_forked) {
    return;
  }
  std::lock_guard lock(runtime().mutex);
  runtime().is_exiting = true;
  runtime().work_finished.notify_all();
  runtime().work_finished.wait(runtime().mutex, [] { return running_stream == nullptr; });
}

}  // namespace

// The thread inherits a mask that leaves the process's signals to the other threads.
void start_device_thread() {
  sigset_t blocked;
  sigset_t before;
  sigfillset(&blocked);
  sigdelset(&blocked, SIGSEGV);
  pthread_sigmask(SIG_BLOCK, &blocked, &before);
  std::thread(run_devices).detach();
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
  atexit(stop_at_exit);
}

void note_progress() {
  has_progressed = true;
}

void fail_device(cudaError_t error) {
  std::lock_guard lock(runtime().mutex);
  device_at(running_stream->device).sticky_error = error;
}

}  // namespace stub
