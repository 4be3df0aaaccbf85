// What a stub GPU reports about itself. The figures only have to be plausible enough for torch to plan its launches.
#include <cstdio>
#include <cstring>

#include "runtime.h"

namespace stub {
namespace {

constexpr int COMPUTE_CAPABILITY = 8;  // the first with bfloat16
constexpr int MULTIPROCESSORS = 4;
constexpr int WARP_SIZE = 32;
constexpr int THREADS_PER_BLOCK = 1024;
constexpr int THREADS_PER_MULTIPROCESSOR = 2048;
constexpr int BLOCKS_PER_MULTIPROCESSOR = 32;
constexpr int REGISTERS = 65536;
constexpr int SHARED_MEMORY_BYTES = 48 << 10;

cudaDeviceProp properties_of(const Device& device) {
  cudaDeviceProp properties = {};
  strcpy(properties.name, "Stub GPU");
  properties.uuid.bytes[3] = device.gpu;
  properties.pciBusID = device.gpu;
  properties.totalGlobalMem = device.total_bytes;
  properties.major = COMPUTE_CAPABILITY;
  properties.unifiedAddressing = 1;
  properties.l2CacheSize = 4 << 20;
  properties.warpSize = WARP_SIZE;
  properties.multiProcessorCount = MULTIPROCESSORS;
  properties.maxThreadsPerBlock = THREADS_PER_BLOCK;
  properties.maxThreadsPerMultiProcessor = THREADS_PER_MULTIPROCESSOR;
  properties.maxBlocksPerMultiProcessor = BLOCKS_PER_MULTIPROCESSOR;
  properties.maxThreadsDim[0] = THREADS_PER_BLOCK;
  properties.maxThreadsDim[1] = THREADS_PER_BLOCK;
  properties.maxThreadsDim[2] = 64;
  properties.maxGridSize[0] = INT32_MAX;
  properties.maxGridSize[1] = UINT16_MAX;
  properties.maxGridSize[2] = UINT16_MAX;
  properties.sharedMemPerBlock = SHARED_MEMORY_BYTES;
  properties.sharedMemPerBlockOptin = SHARED_MEMORY_BYTES;
  properties.sharedMemPerMultiprocessor = SHARED_MEMORY_BYTES;
  properties.regsPerBlock = REGISTERS;
  properties.regsPerMultiprocessor = REGISTERS;
  return properties;
}

int value_of(cudaDeviceAttr attribute) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor:
      return COMPUTE_CAPABILITY;
    case cudaDevAttrMultiProcessorCount:
      return MULTIPROCESSORS;
    case cudaDevAttrWarpSize:
      return WARP_SIZE;
    case cudaDevAttrMaxThreadsPerBlock:
      return THREADS_PER_BLOCK;
    case cudaDevAttrMaxThreadsPerMultiProcessor:
      return THREADS_PER_MULTIPROCESSOR;
    case cudaDevAttrMaxBlocksPerMultiprocessor:
      return BLOCKS_PER_MULTIPROCESSOR;
    case cudaDevAttrMaxGridDimX:
      return INT32_MAX;
    case cudaDevAttrMaxSharedMemoryPerBlock:
    case cudaDevAttrMaxSharedMemoryPerBlockOptin:
      return SHARED_MEMORY_BYTES;
    case cudaDevAttrMaxRegistersPerMultiprocessor:
      return REGISTERS;
    default:
      return 0;
  }
}

}  // namespace

API cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

API cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  return runtime_call([&] { *properties = properties_of(device_at(device)); });
}

API cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int /*device*/) {
  *value = value_of(attribute);
  return cudaSuccess;
}

API cudaError_t cudaDeviceGetPCIBusId(char* id, int size, int device) {
  return runtime_call([&] { snprintf(id, size, "0000:%02x:00.0", device_at(device).gpu); });
}

API cudaError_t cudaDeviceCanAccessPeer(int* can_access, int /*device*/, int /*peer*/) {
  *can_access = 0;
  return cudaSuccess;
}

API cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

API cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void* /*kernel*/) {
  *attributes = {};
  attributes->maxThreadsPerBlock = THREADS_PER_BLOCK;
  attributes->numRegs = 32;
  attributes->ptxVersion = COMPUTE_CAPABILITY * 10;
  attributes->binaryVersion = COMPUTE_CAPABILITY * 10;
  return cudaSuccess;
}

API cudaError_t cudaFuncSetAttribute(const void*, cudaFuncAttribute, int) {
  return cudaSuccess;
}

API cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks, const void*, int, size_t) {
  *blocks = THREADS_PER_MULTIPROCESSOR / THREADS_PER_BLOCK;
  return cudaSuccess;
}

API cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void* kernel, int threads,
                                                                       size_t shared_bytes, unsigned /*flags*/) {
  return cudaOccupancyMaxActiveBlocksPerMultiprocessor(blocks, kernel, threads, shared_bytes);
}

}  // namespace stub
