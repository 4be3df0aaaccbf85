"""Checks GPUs, their NVLinks and their nearest InfiniBand NICs, through NVML and sysfs. Any call may block.

Links are compared with their state at the start, because healthy machines have inactive ones: a PCIe card without a
bridge reports all of them as down. A query that the driver does not support is not a failure. NVML creates no CUDA
context, so it takes no device memory.
"""

import ctypes
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from ....protocol.reports.node_health import UNKNOWN_DOMAIN, HealthFinding, Problem

RECOVERY_ACTION = 230
"""NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, from driver 570 on. Older versions of pynvml lack the name."""
LASTING_ACTIONS = {
    1: "a reset",
    2: "a reboot of the node",
    4: "a drain and a reset",
    6: "a reset of its bus",
    7: "a reboot of the system",
}
"""The recovery actions that the driver demands until an administrator has carried them out."""
PASSING_ACTIONS = {3: "its peer-to-peer traffic drained", 5: "its IMEX domain recovered"}
"""The driver withdraws these once the GPU's processes have ended, or the IMEX daemon has restarted."""
FATAL_ERRORS = {15: "has fallen off the bus", 16: "needs a reset"}
"""NVML_ERROR_GPU_IS_LOST and NVML_ERROR_RESET_REQUIRED."""
UNSUPPORTED_ERRORS = (3, 13, 25)
"""NVML_ERROR_NOT_SUPPORTED, NVML_ERROR_FUNCTION_NOT_FOUND and NVML_ERROR_ARGUMENT_VERSION_MISMATCH."""

FABRIC_INFO_V2 = 0x02000024
FABRIC_PENDING_STATES = (1, 2)
"""NVML_GPU_FABRIC_STATE_NOT_STARTED and NVML_GPU_FABRIC_STATE_IN_PROGRESS."""
FABRIC_COMPLETED = 3

CRITICAL_XIDS = frozenset({46, 48, 62, 64, 79, 95, 110, 119, 120, 136, 140, 143, 151, 156, 158})
"""The Xids whose immediate action is a reset of the GPU or a restart of the machine in NVIDIA's catalog:
https://docs.nvidia.com/deploy/xid-errors/analyzing-xid-catalog.html

Left out are 109 and 155, which software can cause, and the NVLink errors 74 and 144 to 150, whose severity is not part
of the event. For those, the recovery action and the links' state decide.
"""
CONTAINED_XID = 94
"""An uncorrectable ECC error that has affected only one application. The GPU remains usable."""
EVENTS_LIMIT = 10_000
"""The most Xid events that one check reads from a GPU."""

SYSFS = Path("/sys")


class FabricInfo(ctypes.Structure):
    """nvmlGpuFabricInfo_t. The classes of nvidia-ml-py 12 have a wrong layout, or end the UUID at a zero byte."""

    _fields_ = (
        ("cluster", ctypes.c_uint8 * 16),
        ("status", ctypes.c_uint32),
        ("clique", ctypes.c_uint32),
        ("state", ctypes.c_uint8),
    )


class VersionedFabricInfo(ctypes.Structure):
    """nvmlGpuFabricInfo_v2_t."""

    _fields_ = (("version", ctypes.c_uint32), ("info", FabricInfo), ("health_mask", ctypes.c_uint32))


class Gpu:
    """The GPU with `index` in NVML's order. The constructor records the state with which later checks compare."""

    def __init__(self, nvml: Any, index: int) -> None:
        self._nvml = nvml
        self.index = index
        self._defects: set[str] = set()
        """What has shown that the GPU is broken."""
        self._handle: Any = self._call("nvmlDeviceGetHandleByIndex", index)
        self.uuid: str = self._query("GetUUID") or ""
        self._nvlinks = [link for link in range(nvml.NVML_NVLINK_MAX_LINKS) if self._query("GetNvLinkState", link)]
        self._ecc_errors = self._count_ecc_errors()
        self._link_downs = _read_counters(self._nic_counters())
        self._events = self._call("nvmlEventSetCreate")
        self._query("RegisterEvents", nvml.nvmlEventTypeXidCriticalError, self._events)

    def check(self) -> Iterator[tuple[Problem, str]]:
        """Yield what is wrong with the GPU, and the events since the last check."""
        name = f"GPU {self.index}"
        xids = self._read_xids()
        for xid in sorted(xids):
            if xid in CRITICAL_XIDS:
                self._defects.add(f"had Xid {xid}")
            else:
                yield Problem.NOTE, f"{name} had Xid {xid}"
        self._check_memory(is_contained=CONTAINED_XID in xids)
        self._check_nvlinks()
        action = self._read_recovery_action()
        defects = set(self._defects)  # an action is not remembered, because the driver repeats one that still applies
        if action in LASTING_ACTIONS:
            defects.add(f"needs {LASTING_ACTIONS[action]}")
        elif action is not None:
            yield Problem.DOUBT, f"{name} needs {PASSING_ACTIONS.get(action, f'recovery action {action}')}"
        if defects:
            yield Problem.BROKEN_GPU, f"{name} {' and '.join(sorted(defects))} ({self.uuid or 'no UUID'})"
        elif self._ecc_errors:
            yield Problem.DOUBT, f"{name} has had uncorrectable ECC errors since its last reset"
        for counter, count in _read_counters(self._link_downs).items():
            if count > self._link_downs[counter]:
                yield (
                    Problem.LINK_FLAP,
                    f"the link of {counter.parents[3].name} port {counter.parents[1].name} went down",
                )
            self._link_downs[counter] = count

    def _call(self, function: str, *args: object) -> Any:
        """Return the result of an NVML function, or None if it fails."""
        try:
            return getattr(self._nvml, function)(*args)
        except self._nvml.NVMLError as error:
            if error.value in FATAL_ERRORS:
                self._defects.add(FATAL_ERRORS[error.value])
            return None

    def _query(self, what: str, *args: object) -> Any:
        if self._handle is None:
            return None
        return self._call(f"nvmlDevice{what}", self._handle, *args)

    def _read_xids(self) -> set[int]:
        xids: set[int] = set()
        # NVML raises a timeout when no event is left. The loss of any GPU may also end the wait.
        with suppress(self._nvml.NVMLError):
            for _ in range(EVENTS_LIMIT):
                xids.add(self._nvml.nvmlEventSetWait(self._events, 0).eventData)
        return xids

    def _count_ecc_errors(self) -> int:
        nvml = self._nvml
        return self._query("GetTotalEccErrors", nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC) or 0

    def _check_memory(self, *, is_contained: bool) -> None:
        count = self._count_ecc_errors()
        if count > self._ecc_errors and not is_contained:
            self._defects.add("had an uncorrectable ECC error")
        self._ecc_errors = max(count, self._ecc_errors)
        rows = self._query("GetRemappedRows")
        if rows and rows[-1]:  # the flag for a failure follows two counts and the flag for a pending row
            self._defects.add("has failed to remap a row of its memory")

    def _read_recovery_action(self) -> int | None:
        for field in self._query("GetFieldValues", [RECOVERY_ACTION]) or ():
            action = field.value.uiVal
            if field.nvmlReturn in FATAL_ERRORS:
                self._defects.add(FATAL_ERRORS[field.nvmlReturn])
            elif field.nvmlReturn == 0 and action:  # after an error, the value is undefined
                return action
        return None

    def _check_nvlinks(self) -> None:
        for link in self._nvlinks:
            if self._query("GetNvLinkState", link) == 0:
                self._defects.add(f"has lost NVLink {link}")

    def read_domain(self) -> str:
        """Return the cluster and clique within which the GPU's NVLinks reach other nodes.

        The result is empty if they reach none. It is UNKNOWN_DOMAIN if the query fails, or if the GPU has yet to
        register with the fabric.
        """
        if self._handle is None:
            return UNKNOWN_DOMAIN
        try:
            info = self._read_fabric()
        except self._nvml.NVMLError:
            return UNKNOWN_DOMAIN
        if info is None:
            return ""
        if info.state in FABRIC_PENDING_STATES:
            return UNKNOWN_DOMAIN
        is_registered = info.state == FABRIC_COMPLETED and info.status == 0
        if not is_registered or not any(info.cluster):
            return ""
        return f"{bytes(info.cluster).hex()}.{info.clique}"

    def _read_fabric(self) -> FabricInfo | None:
        """Return the GPU's place in the NVLink fabric, or None if it supports none. Raises NVMLError."""
        versioned = VersionedFabricInfo(version=FABRIC_INFO_V2)
        if self._fill("nvmlDeviceGetGpuFabricInfoV", versioned):
            return versioned.info
        info = FabricInfo()
        if self._fill("nvmlDeviceGetGpuFabricInfo", info):  # deprecated, but older drivers have no other
            return info
        return None

    def _fill(self, function: str, result: ctypes.Structure) -> bool:
        """Let an NVML function fill `result`. Return False if it is not supported, and raise other NVMLErrors."""
        if not hasattr(self._nvml, function):
            return False
        try:
            getattr(self._nvml, function)(self._handle, ctypes.pointer(result))
        except self._nvml.NVMLError as error:
            if error.value in UNSUPPORTED_ERRORS:
                return False
            raise
        return True

    def _nic_counters(self) -> list[Path]:
        """Return the `link_downed` files of the NICs that share the longest part of their PCI path with the GPU."""
        nics = sorted(SYSFS.glob("class/infiniband/*"))
        pci = self._query("GetPciInfo")
        if pci is None or not nics:
            return []
        # NVML pads the PCI domain to eight digits, sysfs to four.
        domain, _, rest = pci.busId.lower().partition(":")
        gpu = (SYSFS / "bus/pci/devices" / f"{int(domain, 16):04x}:{rest}").resolve()
        shared = {nic: os.path.commonpath([gpu, (nic / "device").resolve()]) for nic in nics}
        nearest = max(shared.values(), key=len)
        if not any(part.startswith("pci") and ":" in part for part in Path(nearest).parts):
            return []  # no NIC is under the GPU's root complex, as in virtual machines that hide the topology
        return [path for nic in nics if shared[nic] == nearest for path in nic.glob("ports/*/counters/link_downed")]


def _read_counters(paths: Iterable[Path]) -> dict[Path, int]:
    counts: dict[Path, int] = {}
    for path in paths:
        with suppress(OSError, ValueError):
            counts[path] = int(path.read_text())
    return counts


class GpuMonitor:
    """Checks a node's GPUs for the ranks of one agent. The constructor raises an exception if NVML cannot start.

    A slot loses only a GPU that its process has reported. For any other slot it is a guess that it uses the device of
    its local rank, because a script may use another one or none.
    """

    def __init__(self, nvml: Any, environ: Mapping[str, str], local_ranks: range) -> None:
        nvml.nvmlInit()
        self._gpus = [Gpu(nvml, index) for index in range(nvml.nvmlDeviceGetCount())]
        self._devices = _cuda_devices(self._gpus, environ)
        self._local_ranks = local_ranks

    def read_domain(self) -> str:
        """Return the node's NVLink domain, which is unknown only if that of every GPU is."""
        domains = {gpu.read_domain() for gpu in self._gpus}
        if domains == {UNKNOWN_DOMAIN}:
            return UNKNOWN_DOMAIN
        return max(domains - {UNKNOWN_DOMAIN}, default="")

    def check(self, used: Mapping[int, str]) -> Iterator[HealthFinding]:
        """Yield the findings. `used` has the UUID of the GPU that each local rank has last reported."""
        for gpu in self._gpus:
            users = [local_rank for local_rank in used if used[local_rank] == gpu.uuid]
            for problem, text in gpu.check():
                guess = Problem.SUSPECT_GPU if problem is Problem.BROKEN_GPU else problem
                for local_rank in users or self._guess_users(gpu, used):
                    yield HealthFinding(problem if users else guess, text, local_rank)

    def _guess_users(self, gpu: Gpu, used: Mapping[int, str]) -> list[int]:
        """Return the local rank with the GPU's device number, or else all whose GPU is unknown."""
        known = [each.uuid for each in self._gpus]  # a MIG device has another UUID
        unknown = [local_rank for local_rank in self._local_ranks if used.get(local_rank) not in known]
        if gpu in self._devices:
            return [local_rank for local_rank in unknown if local_rank == self._devices.index(gpu)] or unknown
        if self._devices:
            return []  # the GPU is not visible
        return unknown


def _cuda_devices(gpus: list[Gpu], environ: Mapping[str, str]) -> list[Gpu]:
    """Return the visible GPUs in the likely order of CUDA's devices, or none if they are unknown, as with MIG."""
    if "CUDA_VISIBLE_DEVICES" not in environ:
        return gpus
    devices: list[Gpu] = []
    for entry in environ["CUDA_VISIBLE_DEVICES"].replace(",", " ").split():
        matches = [gpu for gpu in gpus if entry == str(gpu.index) or gpu.uuid.startswith(entry)]
        if not matches:
            return []
        devices += matches
    return devices
