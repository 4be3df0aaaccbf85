// The driver's virtual memory, which torch uses with `expandable_segments:True`.
//
// Rule: addresses and memory are separate. Only `cuMemCreate` takes memory from the GPU, and an address becomes usable
// with `cuMemMap` and `cuMemSetAccess` (cuda.h, cuMemMap).
//
// The machine forbids sharing this memory between processes, as a container without CAP_SYS_PTRACE does. The exporter
// notices nothing, and the importer fails to fetch the exporter's file descriptor.
#include <cuda.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>
#include <cstdarg>

#include "runtime.h"

namespace stub {
namespace {

// Rule: the memory is freed when its handle is released and all its mappings are gone (cuda.h, cuMemRelease).
struct PhysicalMemory {
  Device& device;
  size_t size;
  size_t offset;  // in the memory file
  CUmemAllocationHandleType shareable_as;

  ~PhysicalMemory() {
    fallocate(memory_file(), FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, offset, size);
    device.used_bytes -= size;
    record("free", device.gpu, {{"nbytes", size}});
  }
};

struct VirtualMemory {
  Ranges reservations;
  std::map<CUmemGenericAllocationHandle, std::shared_ptr<PhysicalMemory>> by_handle;
  std::map<CUdeviceptr, std::shared_ptr<PhysicalMemory>> by_address;
  CUmemGenericAllocationHandle last_handle = 0;
};

// Guarded by the runtime's mutex.
VirtualMemory& virtual_memory() {
  static VirtualMemory* state = new VirtualMemory;
  return *state;
}

void require_valid(bool is_valid) {
  if (!is_valid) {
    throw CudaError{cudaErrorInvalidValue};
  }
}

char* as_pointer(CUdeviceptr address) {
  return reinterpret_cast<char*>(address);
}

std::shared_ptr<PhysicalMemory> memory_of(CUmemGenericAllocationHandle handle) {
  require_valid(virtual_memory().by_handle.contains(handle));
  return virtual_memory().by_handle.at(handle);
}

// Returns the first addresses of the mappings that fill a range exactly.
std::vector<CUdeviceptr> mappings_in(CUdeviceptr start, size_t size) {
  std::vector<CUdeviceptr> mappings;
  CUdeviceptr address = start;
  while (address < start + size) {
    require_valid(virtual_memory().by_address.contains(address));
    mappings.push_back(address);
    address += virtual_memory().by_address.at(address)->size;
  }
  require_valid(address == start + size);
  return mappings;
}

// Puts a part of the memory file behind device addresses, which stay inaccessible.
void map_bytes(CUdeviceptr address, size_t size, size_t offset) {
  char* bytes = host_address(as_pointer(address));
  mmap(bytes, size, PROT_NONE, MAP_SHARED | MAP_FIXED | MAP_NORESERVE, memory_file(), offset);
  madvise(bytes, size, MADV_DONTFORK);
}

}  // namespace

API CUresult cuMemGetAllocationGranularity(size_t* granularity, const CUmemAllocationProp*,
                                           CUmemAllocationGranularity_flags) {
  *granularity = PAGE_BYTES;
  return CUDA_SUCCESS;
}

// Gap: the alignment and the wished address are ignored.
API CUresult cuMemAddressReserve(CUdeviceptr* address, size_t size, size_t /*alignment*/, CUdeviceptr /*wished*/,
                                 unsigned long long /*flags*/) {
  return once_initialised([&] {
    require_valid(size % PAGE_BYTES == 0);
    char* start = take_addresses(size);
    virtual_memory().reservations.add(start, size, cudaInvalidDeviceId);
    *address = reinterpret_cast<CUdeviceptr>(start);
  });
}

API CUresult cuMemAddressFree(CUdeviceptr address, size_t size) {
  return once_initialised([&] {
    const Ranges::Range* reservation = virtual_memory().reservations.starting_at(as_pointer(address));
    require_valid(reservation && reservation->size == size);
    virtual_memory().reservations.remove(as_pointer(address));
  });
}

// Rule: a handle for the NVLink fabric needs an IMEX channel, which the machine lacks (cuda.h, cuMemCreate).
// Running out of memory is not sticky.
API CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t size, const CUmemAllocationProp* properties,
                         unsigned long long /*flags*/) {
  return once_initialised([&] {
    require_valid(size % PAGE_BYTES == 0 && properties->location.type == CU_MEM_LOCATION_TYPE_DEVICE);
    Device& device = use_device(properties->location.id);
    if (properties->requestedHandleTypes & CU_MEM_HANDLE_TYPE_FABRIC) {
      throw CudaError{cudaErrorNotPermitted};
    }
    if (size > device.total_bytes - device.used_bytes) {
      throw CudaError{cudaErrorMemoryAllocation};
    }
    size_t offset = offset_in_memory_file(take_addresses(size));
    *handle = ++virtual_memory().last_handle;
    auto* memory = new PhysicalMemory{device, size, offset, properties->requestedHandleTypes};
    virtual_memory().by_handle[*handle].reset(memory);
    device.used_bytes += size;
    record("expand", device.gpu, {{"nbytes", size}});
  });
}

API CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  return once_initialised([&] { require_valid(virtual_memory().by_handle.erase(handle)); });
}

// Rule: the addresses must be reserved and not mapped yet, and the offset must be zero (cuda.h, cuMemMap).
// Gap: only the whole memory of a handle can be mapped.
API CUresult cuMemMap(CUdeviceptr address, size_t size, size_t offset, CUmemGenericAllocationHandle handle,
                      unsigned long long /*flags*/) {
  return once_initialised([&] {
    std::shared_ptr<PhysicalMemory> memory = memory_of(handle);
    char* start = as_pointer(address);
    const Ranges::Range* reservation = virtual_memory().reservations.containing(start);
    require_valid(reservation && start + size <= reservation->start + reservation->size);
    require_valid(!runtime().mapped_memory.overlaps(start, size));
    require_valid(offset == 0 && size == memory->size);
    map_bytes(address, size, memory->offset);
    runtime().mapped_memory.add(start, size, memory->device.index);
    virtual_memory().by_address[address] = memory;
  });
}

// Gap: any access for one device is full access for all.
API CUresult cuMemSetAccess(CUdeviceptr address, size_t size, const CUmemAccessDesc*, size_t /*count*/) {
  return once_initialised([&] {
    mappings_in(address, size);
    mprotect(host_address(as_pointer(address)), size, PROT_READ | PROT_WRITE);
  });
}

// Rule: unlike cudaFree, this may not wait for the device (c10/cuda/CUDACachingAllocator.cpp, `unmapHandles`). The stub
// never waits, which is the worse case: a kernel that still uses the memory crashes the process.
API CUresult cuMemUnmap(CUdeviceptr address, size_t size) {
  return once_initialised([&] {
    std::vector<CUdeviceptr> mappings = mappings_in(address, size);
    map_bytes(address, size, offset_in_memory_file(as_pointer(address)));
    for (CUdeviceptr mapping : mappings) {
      runtime().mapped_memory.remove(as_pointer(mapping));
      virtual_memory().by_address.erase(mapping);
    }
  });
}

// ---- Sharing, which fails in the importer.

API CUresult cuMemExportToShareableHandle(void* shareable, CUmemGenericAllocationHandle handle,
                                          CUmemAllocationHandleType type, unsigned long long /*flags*/) {
  return once_initialised([&] {
    require_valid(type == CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR && memory_of(handle)->shareable_as == type);
    *static_cast<int*>(shareable) = open("/dev/null", O_RDWR | O_CLOEXEC);
  });
}

// For an importer that has received the file descriptor through a socket.
API CUresult cuMemImportFromShareableHandle(CUmemGenericAllocationHandle*, void*, CUmemAllocationHandleType) {
  return CUDA_ERROR_NOT_PERMITTED;
}

// Rule: torch's importer calls pidfd_getfd through this function of the C library, and raises its error
// (c10/cuda/CUDACachingAllocator.cpp, `fromShared`). All other calls go to the kernel. They do so directly, because
// looking up the C library's function could itself wait on a futex.
API long syscall(long number, ...) noexcept {
  if (number == SYS_pidfd_getfd) {
    errno = EPERM;
    return -1;
  }
  long arguments[6];
  va_list list;
  va_start(list, number);
  for (long& argument : arguments) {
    argument = va_arg(list, long);
  }
  va_end(list);

  register long fourth asm("r10") = arguments[3];
  register long fifth asm("r8") = arguments[4];
  register long sixth asm("r9") = arguments[5];
  long result;
  asm volatile("syscall"
               : "=a"(result)
               : "a"(number), "D"(arguments[0]), "S"(arguments[1]), "d"(arguments[2]), "r"(fourth), "r"(fifth),
                 "r"(sixth)
               : "rcx", "r11", "memory");
  constexpr long LARGEST_ERROR = 4095;
  if (result < 0 && result >= -LARGEST_ERROR) {
    errno = -result;
    return -1;
  }
  return result;
}

}  // namespace stub
