"""NVML of the simulated machine. Names and constants are those of pynvml.py in nvidia-ml-py 12.575.

Rules:
1. Calls fail before `nvmlInit` and after the matching `nvmlShutdown` (pynvml.py counts them).
2. A GPU that needs a reset says so in the field GET_GPU_RECOVERY_ACTION, from driver 570 on (nvidia-resiliency-ext,
   shared_utils/health_check.py, GPUHealthCheck).
3. Indices are those of the machine, whatever CUDA_VISIBLE_DEVICES is (see `machine`).
"""

from types import SimpleNamespace

from simgpu.machine import LINKS, Machine

NVML_SUCCESS = 0
NVML_ERROR_UNINITIALIZED, NVML_ERROR_INVALID_ARGUMENT, NVML_ERROR_NOT_SUPPORTED = 1, 2, 3
NVML_ERROR_NOT_FOUND, NVML_ERROR_GPU_IS_LOST = 6, 15
NVML_FEATURE_DISABLED, NVML_FEATURE_ENABLED = 0, 1
NVML_NVLINK_MAX_LINKS = 18
NVML_FI_DEV_GET_GPU_RECOVERY_ACTION = 230
NVML_GPU_RECOVERY_ACTION_NONE, NVML_GPU_RECOVERY_ACTION_GPU_RESET, NVML_GPU_RECOVERY_ACTION_NODE_REBOOT = 0, 1, 2
NVML_GPU_RECOVERY_ACTION_DRAIN_P2P, NVML_GPU_RECOVERY_ACTION_DRAIN_AND_RESET = 3, 4

_machine = Machine.current()
_users = []


class NVMLError(Exception):
    value, text = 999, "Unknown Error"

    def __str__(self):
        return self.text


class NVMLError_Uninitialized(NVMLError):
    value, text = NVML_ERROR_UNINITIALIZED, "Uninitialized"


class NVMLError_InvalidArgument(NVMLError):
    value, text = NVML_ERROR_INVALID_ARGUMENT, "Invalid Argument"


class NVMLError_NotSupported(NVMLError):
    value, text = NVML_ERROR_NOT_SUPPORTED, "Not Supported"


class NVMLError_NotFound(NVMLError):
    value, text = NVML_ERROR_NOT_FOUND, "Not Found"


class NVMLError_GpuIsLost(NVMLError):
    value, text = NVML_ERROR_GPU_IS_LOST, "GPU is lost"


def _initialized():
    if not _users:
        raise NVMLError_Uninitialized


def _gpu(handle):
    _initialized()
    if _machine.has(f"lost-{handle.gpu}"):
        raise NVMLError_GpuIsLost
    return handle.gpu


def nvmlInit():
    _users.append(None)


def nvmlShutdown():
    _initialized()
    _users.pop()


def nvmlSystemGetDriverVersion():
    _initialized()
    return "575.51.03"


def nvmlDeviceGetCount():
    _initialized()
    return _machine.gpus


def nvmlDeviceGetHandleByIndex(index):
    if not 0 <= index < nvmlDeviceGetCount():
        raise NVMLError_InvalidArgument
    return SimpleNamespace(gpu=_gpu(SimpleNamespace(gpu=index)))


def nvmlDeviceGetHandleByUUID(uuid):
    for gpu in range(nvmlDeviceGetCount()):
        if (uuid.decode() if isinstance(uuid, bytes) else uuid) == f"GPU-{_machine.uuid(gpu)}":
            return nvmlDeviceGetHandleByIndex(gpu)
    raise NVMLError_NotFound


def nvmlDeviceGetIndex(handle):
    return _gpu(handle)


def nvmlDeviceGetUUID(handle):
    return f"GPU-{_machine.uuid(_gpu(handle))}"


def nvmlDeviceGetName(handle):
    _gpu(handle)
    return "Simulated GPU"


def nvmlDeviceGetPciInfo(handle):
    return SimpleNamespace(busId=f"00000000:{0xE0 + _gpu(handle):02X}:00.0")


def nvmlDeviceGetComputeRunningProcesses(handle):
    pids = {call["pid"] for call in _machine.calls("context", gpu=_gpu(handle))}
    return [SimpleNamespace(pid=pid, usedGpuMemory=None) for pid in sorted(pids) if _runs(pid)]


def _runs(pid):
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def nvmlDeviceGetFieldValues(handle, fields):
    gpu = _gpu(handle)
    _machine.record("nvml", gpu=gpu)
    action = NVML_GPU_RECOVERY_ACTION_GPU_RESET if _machine.has(f"reset-{gpu}") else NVML_GPU_RECOVERY_ACTION_NONE
    return [
        SimpleNamespace(
            fieldId=field,
            nvmlReturn=NVML_SUCCESS if field == NVML_FI_DEV_GET_GPU_RECOVERY_ACTION else NVML_ERROR_NOT_SUPPORTED,
            value=SimpleNamespace(uiVal=action, ullVal=action),
        )
        for field in fields
    ]


def nvmlDeviceGetNvLinkState(handle, link):
    gpu = _gpu(handle)
    if link >= LINKS:
        raise NVMLError_NotSupported
    return NVML_FEATURE_DISABLED if _machine.has(f"link-{gpu}-{link}") else NVML_FEATURE_ENABLED
