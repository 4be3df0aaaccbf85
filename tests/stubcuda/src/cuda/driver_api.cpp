// The few functions of the driver API that torch and the tests use. They never change the runtime's last error.
#include <cuda.h>
#include <dlfcn.h>

#include "runtime.h"

namespace stub {
namespace {

CUresult unsupported_function() {
  return CUDA_ERROR_NOT_SUPPORTED;
}

// The codes that the stub returns have the same numbers in both APIs.
CUresult driver_call(const std::function<cudaError_t()>& body) {
  cudaError_t before = last_error();
  cudaError_t code = body();
  last_error() = before;
  return CUresult(code);
}

CUcontext context_of(Device& device) {
  return device.has_context ? reinterpret_cast<CUcontext>(&device) : nullptr;
}

}  // namespace

// Unlike the runtime, the driver does not initialise itself (cuda.h, cuInit).
CUresult once_initialised(const std::function<void()>& body) {
  if (!runtime().is_initialised || runtime().is_forked) {
    return CUDA_ERROR_NOT_INITIALIZED;
  }
  return driver_call([&] { return runtime_call(body); });
}

// torch looks up all driver functions at once, also those that it never calls on the stub.
API cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned /*version*/,
                                                 unsigned long long /*flags*/,
                                                 cudaDriverEntryPointQueryResult* status) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (!*function) {
    *function = reinterpret_cast<void*>(unsupported_function);
  }
  if (status) {
    *status = cudaDriverEntryPointSuccess;
  }
  return cudaSuccess;
}

// cuda.bindings finds each function in this way. It raises an error when a missing one is called.
API CUresult cuGetProcAddress(const char* name, void** function, int /*version*/, cuuint64_t /*flags*/,
                              CUdriverProcAddressQueryResult* status) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (status) {
    *status = *function ? CU_GET_PROC_ADDRESS_SUCCESS : CU_GET_PROC_ADDRESS_SYMBOL_NOT_FOUND;
  }
  return CUDA_SUCCESS;
}

API CUresult cuDriverGetVersion(int* version) {
  return CUresult(cudaDriverGetVersion(version));
}

API CUresult cuInit(unsigned /*flags*/) {
  return driver_call([] { return runtime_call([] {}); });
}

API CUresult cuGetErrorString(CUresult error, const char** text) {
  *text = cudaGetErrorString(cudaError_t(error));
  return CUDA_SUCCESS;
}

API CUresult cuDeviceGetCount(int* count) {
  return once_initialised([&] { *count = runtime().devices.size(); });
}

API CUresult cuDeviceGet(CUdevice* device, int index) {
  return once_initialised([&] { *device = device_at(index).index; });
}

// The attributes have the same numbers in both APIs.
API CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice device) {
  return once_initialised([&] { cudaDeviceGetAttribute(value, cudaDeviceAttr(attribute), device); });
}

API CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
  return once_initialised([&] {
    *flags = 0;
    *is_active = device_at(device).has_context;
  });
}

API CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  return once_initialised([&] { *context = context_of(use_device(device)); });
}

API CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = nullptr;
  return once_initialised([&] { *context = context_of(current_device()); });
}

API CUresult cuCtxSetCurrent(CUcontext context) {
  if (!context) {
    return CUDA_SUCCESS;
  }
  return driver_call([&] { return cudaSetDevice(reinterpret_cast<Device*>(context)->index); });
}

// Rule: the stream waits until the difference of `*address` and `value`, as a signed number, is not negative (cuda.h,
// CU_STREAM_WAIT_VALUE_GEQ). With this, a test can hold up a stream in the same way on a real GPU.
API CUresult cuStreamWaitValue32_v2(CUstream handle, CUdeviceptr address, cuuint32_t value, unsigned flags) {
  if (flags != CU_STREAM_WAIT_VALUE_GEQ) {
    return CUDA_ERROR_NOT_SUPPORTED;
  }
  auto* counter = reinterpret_cast<volatile cuuint32_t*>(host_address(reinterpret_cast<void*>(address)));
  return once_initialised([&] {
    enqueue(use_stream(handle), [counter, value] { return int32_t(*counter - value) >= 0; });
  });
}

// ---- The kernels that torch compiles at run time with NVRTC.

API CUresult cuModuleLoadData(CUmodule*, const void* /*image*/) {
  return CUDA_SUCCESS;
}

API CUresult cuModuleGetFunction(CUfunction*, CUmodule, const char* /*name*/) {
  return CUDA_SUCCESS;
}

API CUresult cuLaunchKernel(CUfunction, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, CUstream,
                            void**, void**) {
  return driver_call(launch_unknown_kernel);
}

// ---- What Triton's native module links to. With these it loads and describes the GPUs, but it cannot load a kernel.

#define UNSUPPORTED(signature)       \
  API CUresult signature {           \
    return CUDA_ERROR_NOT_SUPPORTED; \
  }

UNSUPPORTED(cuCtxGetDevice(CUdevice*))
UNSUPPORTED(cuCtxGetLimit(size_t*, CUlimit))
UNSUPPORTED(cuCtxSetLimit(CUlimit, size_t))
UNSUPPORTED(cuFuncGetAttribute(int*, CUfunction_attribute, CUfunction))
UNSUPPORTED(cuFuncSetAttribute(CUfunction, CUfunction_attribute, int))
UNSUPPORTED(cuFuncSetCacheConfig(CUfunction, CUfunc_cache))
UNSUPPORTED(cuModuleUnload(CUmodule))
UNSUPPORTED(cuPointerGetAttribute(void*, CUpointer_attribute, CUdeviceptr))

}  // namespace stub
