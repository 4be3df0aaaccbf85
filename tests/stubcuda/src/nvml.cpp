// NVML, under the real pynvml. No wheel has nvml.h, so the constants and layouts are those of pynvml.py in
// nvidia-ml-py 13.620.
//
// Rule: indices are those of the node, whatever CUDA_VISIBLE_DEVICES is (torch/cuda/__init__.py,
// `_get_nvml_device_index`).
// Gap: calls also work before nvmlInit and after nvmlShutdown.
#include <bitset>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "machine.h"
#include "stub.h"

namespace stub {
namespace {

enum NvmlResult {
  NVML_SUCCESS = 0,
  NVML_ERROR_INVALID_ARGUMENT = 2,
  NVML_ERROR_NOT_SUPPORTED = 3,
  NVML_ERROR_TIMEOUT = 10,
  NVML_ERROR_GPU_IS_LOST = 15,
};

constexpr unsigned FIELD_RECOVERY_ACTION = 230;
constexpr int RECOVERY_ACTION_NONE = 0;
constexpr int RECOVERY_ACTION_GPU_RESET = 1;
constexpr int VALUE_TYPE_UNSIGNED_INT = 1;
constexpr unsigned NVLINKS = 4;

struct FieldValue {
  uint32_t id;
  uint32_t scope;
  int64_t timestamp;
  int64_t latency_us;
  int value_type;
  NvmlResult result;
  uint64_t value;
};

// A handle is the GPU's index plus one, so that none is null.
using NvmlHandle = intptr_t;

int gpu_of(NvmlHandle handle) {
  return handle - 1;
}

NvmlResult status_of_gpu(NvmlHandle handle) {
  return gpu_has_fault(gpu_of(handle), "lost") ? NVML_ERROR_GPU_IS_LOST : NVML_SUCCESS;
}

constexpr unsigned XIDS = 200;
constexpr uint64_t EVENT_TYPE_XID = 8;

struct EventData {
  NvmlHandle device;
  uint64_t type;
  uint64_t data;
  unsigned gpu_instance;
  unsigned compute_instance;
};

// Gap: a set holds the events of one GPU, and each Xid at most once.
struct EventSet {
  NvmlHandle device = 0;
  std::bitset<XIDS> seen;

  // Returns an Xid that has occurred and was not returned before, or 0.
  unsigned next() {
    for (unsigned xid = 1; device && xid < XIDS; xid++) {
      if (!seen[xid] && gpu_has_fault(gpu_of(device), ("xid" + std::to_string(xid)).c_str())) {
        seen[xid] = true;
        return xid;
      }
    }
    return 0;
  }
};

struct PciInfo {
  char legacy_bus_id[16];
  unsigned domain;
  unsigned bus;
  unsigned device;
  unsigned device_id;
  unsigned subsystem_id;
  char bus_id[32];
};

struct FabricInfo {
  uint8_t cluster[16];
  NvmlResult status;
  uint32_t clique;
  uint8_t state;
};

}  // namespace

// Defines a function that ignores its arguments, which C linkage allows.
#define DEFINE_CONSTANT(name, result) \
  API int name() {                    \
    return result;                    \
  }

DEFINE_CONSTANT(nvmlInit, NVML_SUCCESS)
DEFINE_CONSTANT(nvmlInit_v2, NVML_SUCCESS)
DEFINE_CONSTANT(nvmlInitWithFlags, NVML_SUCCESS)
DEFINE_CONSTANT(nvmlShutdown, NVML_SUCCESS)
DEFINE_CONSTANT(nvmlDeviceGetNvLinkRemoteDeviceType, NVML_ERROR_NOT_SUPPORTED)
DEFINE_CONSTANT(nvmlDeviceGetNvLinkRemotePciInfo_v2, NVML_ERROR_NOT_SUPPORTED)
DEFINE_CONSTANT(nvmlDeviceGetGpuFabricInfoV, NVML_ERROR_NOT_SUPPORTED)
DEFINE_CONSTANT(nvmlDeviceGetMemoryInfo, NVML_ERROR_NOT_SUPPORTED)
DEFINE_CONSTANT(nvmlSystemGetCudaDriverVersion_v2, NVML_ERROR_NOT_SUPPORTED)

API const char* nvmlErrorString(int /*result*/) {
  return "an error of the NVML stub";
}

API int nvmlSystemGetDriverVersion(char* text, unsigned size) {
  snprintf(text, size, "580.0");
  return NVML_SUCCESS;
}

API int nvmlDeviceGetCount_v2(unsigned* count) {
  *count = gpus_per_node();
  return NVML_SUCCESS;
}

API int nvmlDeviceGetHandleByIndex_v2(unsigned gpu, NvmlHandle* handle) {
  if (gpu >= unsigned(gpus_per_node())) {
    return NVML_ERROR_INVALID_ARGUMENT;
  }
  *handle = gpu + 1;
  return status_of_gpu(*handle);
}

// The id has the form domain:bus:device.function, and the bus of a stub GPU is its index.
API int nvmlDeviceGetHandleByPciBusId_v2(const char* id, NvmlHandle* handle) {
  unsigned bus;
  if (sscanf(id, "%*x:%x", &bus) != 1) {
    return NVML_ERROR_INVALID_ARGUMENT;
  }
  return nvmlDeviceGetHandleByIndex_v2(bus, handle);
}

API int nvmlDeviceGetPciInfo_v3(NvmlHandle handle, PciInfo* info) {
  *info = {};
  info->bus = gpu_of(handle);
  snprintf(info->legacy_bus_id, sizeof info->legacy_bus_id, "0000:%02X:00.0", uint8_t(info->bus));
  snprintf(info->bus_id, sizeof info->bus_id, "00000000:%02X:00.0", uint8_t(info->bus));
  return status_of_gpu(handle);
}

API int nvmlDeviceGetName(NvmlHandle handle, char* text, unsigned size) {
  snprintf(text, size, "Stub GPU");
  return status_of_gpu(handle);
}

API int nvmlDeviceGetUUID(NvmlHandle handle, char* text, unsigned size) {
  snprintf(text, size, "GPU-%08x-0000-0000-0000-000000000000", gpu_of(handle));
  return status_of_gpu(handle);
}

API int nvmlDeviceGetNvLinkState(NvmlHandle handle, unsigned link, int* is_active) {
  if (link >= NVLINKS) {
    return NVML_ERROR_INVALID_ARGUMENT;
  }
  std::string fault = "nvlink" + std::to_string(link);
  *is_active = !gpu_has_fault(gpu_of(handle), fault.c_str());
  return status_of_gpu(handle);
}

API int nvmlDeviceGetComputeRunningProcesses(NvmlHandle, unsigned* count) {
  *count = 0;
  return NVML_SUCCESS;
}

API int nvmlEventSetCreate(EventSet** set) {
  *set = new EventSet;
  return NVML_SUCCESS;
}

// Rule: events from before this call are not recorded (nvml.h, `nvmlDeviceRegisterEvents`).
API int nvmlDeviceRegisterEvents(NvmlHandle handle, uint64_t types, EventSet* set) {
  if (types != EVENT_TYPE_XID || set->device) {
    return NVML_ERROR_NOT_SUPPORTED;
  }
  set->device = handle;
  while (set->next()) {
  }
  return status_of_gpu(handle);
}

// Gap: this never waits.
API int nvmlEventSetWait_v2(EventSet* set, EventData* event, unsigned /*timeout_ms*/) {
  unsigned xid = set->next();
  *event = {set->device, EVENT_TYPE_XID, xid, ~0u, ~0u};
  return xid ? NVML_SUCCESS : NVML_ERROR_TIMEOUT;
}

API int nvmlDeviceGetTotalEccErrors(NvmlHandle handle, int is_uncorrected, int /*counter*/, uint64_t* count) {
  *count = is_uncorrected && gpu_has_fault(gpu_of(handle), "ecc");
  return status_of_gpu(handle);
}

API int nvmlDeviceGetRemappedRows(NvmlHandle handle, unsigned* correctable, unsigned* uncorrectable,
                                  unsigned* is_pending, unsigned* has_failed) {
  *correctable = *uncorrectable = *is_pending = 0;
  *has_failed = gpu_has_fault(gpu_of(handle), "remapping");
  return status_of_gpu(handle);
}

// STUBCUDA_DOMAIN is the number of the node's NVLink domain. Without one, the cluster's UUID is zero, as on an HGX.
API int nvmlDeviceGetGpuFabricInfo(NvmlHandle handle, FabricInfo* info) {
  constexpr uint8_t STATE_COMPLETED = 3;
  *info = {{}, NVML_SUCCESS, 1, STATE_COMPLETED};
  info->cluster[15] = setting("DOMAIN", 0);
  return status_of_gpu(handle);
}

// Each field has a result of its own. The stub knows only the recovery action.
API int nvmlDeviceGetFieldValues(NvmlHandle handle, int count, FieldValue* fields) {
  int gpu = gpu_of(handle);
  record("nvml", gpu);
  for (int i = 0; i < count; i++) {
    FieldValue& field = fields[i];
    if (field.id != FIELD_RECOVERY_ACTION) {
      field.result = NVML_ERROR_NOT_SUPPORTED;
      continue;
    }
    field.result = NVML_SUCCESS;
    field.value_type = VALUE_TYPE_UNSIGNED_INT;
    field.value = gpu_has_fault(gpu, "reset") ? RECOVERY_ACTION_GPU_RESET : RECOVERY_ACTION_NONE;
  }
  return status_of_gpu(handle);
}

}  // namespace stub
