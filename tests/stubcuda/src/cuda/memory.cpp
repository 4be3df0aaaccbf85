// Device memory.
//
// The stub reserves two address spaces of the same size, one after the other. Device addresses lie in the first, which
// is never accessible, so a host that dereferences one crashes as it does with a GPU. The bytes lie at the same offset
// in the second, which maps a file, so that ipc.cpp can share them. No address is used twice.
//
// Gap: each process has the whole memory of a GPU to itself, and a context needs none of it.
#include <sys/mman.h>
#include <unistd.h>

#include <cstdio>

#include "runtime.h"

namespace stub {
namespace {

// Each expandable segment takes more addresses than its GPU has memory.
constexpr size_t SPACE_BYTES = size_t(4) << 40;

char* device_space = nullptr;
size_t taken_bytes = 0;
int bytes_file = -1;

size_t in_whole_pages(size_t size) {
  return (size + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES;
}

}  // namespace

void reserve_address_space() {
  void* both = mmap(nullptr, 2 * SPACE_BYTES, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  bytes_file = memfd_create("stubcuda", MFD_CLOEXEC);
  if (both == MAP_FAILED || ftruncate(bytes_file, SPACE_BYTES) != 0) {
    perror("stubcuda: cannot reserve addresses for device memory");
    abort();
  }
  device_space = static_cast<char*>(both);
  mmap(device_space + SPACE_BYTES, SPACE_BYTES, PROT_NONE, MAP_SHARED | MAP_FIXED | MAP_NORESERVE, bytes_file, 0);
  madvise(both, 2 * SPACE_BYTES, MADV_DONTFORK);
}

bool is_device_address(const void* address) {
  return device_space && address >= device_space && address < device_space + SPACE_BYTES;
}

char* host_address(const void* address) {
  char* bytes = static_cast<char*>(const_cast<void*>(address));
  return is_device_address(address) ? bytes + SPACE_BYTES : bytes;
}

char* take_addresses(size_t size) {
  char* start = device_space + taken_bytes;
  taken_bytes += size + PAGE_BYTES;  // the gap makes an access beyond the end crash
  if (taken_bytes > SPACE_BYTES) {
    fputs("stubcuda: this process has used up the addresses for device memory\n", stderr);
    abort();
  }
  return start;
}

int memory_file() {
  return bytes_file;
}

size_t offset_in_memory_file(const void* address) {
  return static_cast<const char*>(address) - device_space;
}

Ranges::Range allocation_at(const void* address) {
  const Ranges::Range* allocation = runtime().device_memory.starting_at(address);
  if (!allocation) {
    throw CudaError{cudaErrorInvalidValue};
  }
  return *allocation;
}

API cudaError_t cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
  return runtime_call([&] {
    const Device& device = use_current_device();
    *total_bytes = device.total_bytes;
    *free_bytes = device.total_bytes - device.used_bytes;
  });
}

// Running out of memory is not sticky.
API cudaError_t cudaMalloc(void** address, size_t wanted_bytes) {
  return runtime_call([&] {
    Device& device = use_current_device();
    forbid_during_capture();
    size_t size = in_whole_pages(wanted_bytes);
    if (size > device.total_bytes - device.used_bytes) {
      throw CudaError{cudaErrorMemoryAllocation};
    }
    *address = take_addresses(size);
    mprotect(host_address(*address), size, PROT_READ | PROT_WRITE);
    runtime().device_memory.add(*address, size, device.index);
    device.used_bytes += size;
  });
}

// Rule: freeing may synchronise, and a null pointer does nothing (cuda_runtime_api.h, cudaFree). The stub always
// waits for the whole device, which is the worse case for a recovery.
API cudaError_t cudaFree(void* address) {
  return runtime_call([&] {
    use_current_device();
    if (!address) {
      return;
    }
    forbid_during_capture();
    Ranges::Range allocation = allocation_at(address);
    synchronise_device(allocation.device);
    madvise(host_address(address), allocation.size, MADV_REMOVE);
    mprotect(host_address(address), allocation.size, PROT_NONE);
    runtime().device_memory.remove(address);
    Device& device = device_at(allocation.device);
    device.used_bytes -= allocation.size;
    record("free", device.gpu, {{"nbytes", allocation.size}});
  });
}

API cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  return runtime_call([&] {
    use_current_device();
    *attributes = {};
    attributes->devicePointer = const_cast<void*>(address);
    for (const Ranges* ranges : {&runtime().device_memory, &runtime().mapped_memory}) {
      if (const Ranges::Range* allocation = ranges->containing(address)) {
        attributes->type = cudaMemoryTypeDevice;
        attributes->device = allocation->device;
        return;
      }
    }
    attributes->hostPointer = const_cast<void*>(address);
    if (const Ranges::Range* pinned = runtime().pinned_memory.containing(address)) {
      attributes->type = cudaMemoryTypeHost;
      attributes->device = pinned->device;
      return;
    }
    attributes->type = cudaMemoryTypeUnregistered;
    attributes->device = cudaInvalidDeviceId;
  });
}

}  // namespace stub
