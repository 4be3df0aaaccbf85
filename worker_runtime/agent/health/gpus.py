"""Checks GPUs, their NVLinks and their nearest InfiniBand NICs, through NVML and sysfs. Any call may block.

Links are compared with their state at the start, because healthy machines have inactive ones: a PCIe card without a
bridge reports all of them as down. A query that the driver does not support is not a failure. NVML creates no CUDA
context, so it takes no device memory.

`poll_events` may run in one thread while `check` is blocked in another, as it is after a timeout of the GPU's firmware.
"""

import ctypes
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from ....protocol.reports.node_health import UNKNOWN_DOMAIN, ActivePort, Damage, HealthFinding, Problem
from .infiniband import ports_of_gpus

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
FATAL_ERRORS = {15: ("has fallen off the bus", Damage.FATAL), 16: ("needs a reset", Damage.NONE)}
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
MEMORY_XIDS = frozenset({48, 95, 140})
"""Those of the CRITICAL_XIDS that report an uncorrectable memory error."""
NVLINK_XIDS = frozenset({74, *range(144, 151)})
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


class GpuFinding(NamedTuple):
    problem: Problem
    text: str
    damage: Damage = Damage.NONE


class Gpu:
    """The GPU with `index` in NVML's order. The constructor records the state with which later checks compare."""

    def __init__(self, nvml: Any, index: int) -> None:
        self._nvml = nvml
        self.index = index
        self._name = f"GPU {index}"
        self._defects: dict[str, Damage] = {}
        """What has shown that the GPU is broken."""
        self.xids: set[int] = set()
        """All Xids since the start."""
        self._unchecked_xids: set[int] = set()
        self._expects_contained_error = False
        self._handle: Any = self._call("nvmlDeviceGetHandleByIndex", index)
        self.uuid: str = self._query("GetUUID") or ""
        self._nvlinks = [link for link in range(nvml.NVML_NVLINK_MAX_LINKS) if self._query("GetNvLinkState", link)]
        self._ecc_errors = self._count_ecc_errors()
        pci = self._query("GetPciInfo")
        self.bus_id: str | None = pci and pci.busId
        self._events = self._call("nvmlEventSetCreate")
        self._query("RegisterEvents", nvml.nvmlEventTypeXidCriticalError, self._events)

    def poll_events(self) -> None:
        """Take the new Xid events. Unlike a query, this does not wait for a GPU that has stopped answering."""
        try:
            for _ in range(EVENTS_LIMIT):
                self._note_xid(self._nvml.nvmlEventSetWait(self._events, 0).eventData)
        except self._nvml.NVMLError as error:  # NVML raises a timeout when no event is left
            if error.value in FATAL_ERRORS:  # the loss of any GPU may end the wait, so ask this one
                self._count_ecc_errors()

    def known_defects(self, *further: str) -> Iterator[GpuFinding]:
        """Yield one finding with all that is known to be broken, without asking the driver."""
        defects = dict.fromkeys(further, Damage.NONE) | self._defects
        if defects:
            text = f"{self._name} {' and '.join(sorted(defects))} ({self.uuid or 'no UUID'})"
            yield GpuFinding(Problem.BROKEN_GPU, text, max(defects.values()))

    def check(self, *, is_used: bool) -> Iterator[GpuFinding]:
        """Yield what is wrong with the GPU, and the events since the last check. is_used: a process has a context"""
        # The count comes first, so that the Xid of every contained error in it has arrived.
        ecc_errors = self._count_ecc_errors()
        self.poll_events()
        xids = self._unchecked_xids.copy()
        self._unchecked_xids -= xids
        self._check_ecc_errors(ecc_errors, is_contained=CONTAINED_XID in xids)
        has_pending_row = self._check_rows()
        self._check_nvlinks()
        action = self._read_recovery_action()
        if action in LASTING_ACTIONS:
            self._defects |= {f"had Xid {xid}": Damage.FATAL for xid in xids & NVLINK_XIDS}

        for xid in sorted(xids - CRITICAL_XIDS):
            yield GpuFinding(Problem.NOTE, f"{self._name} had Xid {xid}")
        if action is not None and action not in LASTING_ACTIONS:
            request = PASSING_ACTIONS.get(action, f"recovery action {action}")
            yield GpuFinding(Problem.DOUBT, f"{self._name} needs {request}")
        if action in LASTING_ACTIONS:  # it is not remembered, because the driver repeats one that still applies
            yield from self.known_defects(f"needs {LASTING_ACTIONS[action]}")
        elif self._defects:
            yield from self.known_defects()
        else:
            yield from self._describe_memory(has_pending_row=has_pending_row)
            yield from self._check_fabric(is_used=is_used)

    def _call(self, function: str, *args: object) -> Any:
        """Return the result of an NVML function, or None if it fails."""
        try:
            return getattr(self._nvml, function)(*args)
        except self._nvml.NVMLError as error:
            self._note_result(error.value)
            return None

    def _query(self, what: str, *args: object) -> Any:
        if self._handle is None:
            return None
        return self._call(f"nvmlDevice{what}", self._handle, *args)

    def _note_result(self, code: int) -> None:
        if code in FATAL_ERRORS:
            text, damage = FATAL_ERRORS[code]
            self._defects[text] = damage

    def _note_xid(self, xid: int) -> None:
        if xid in MEMORY_XIDS:
            self._defects[f"had Xid {xid}"] = Damage.MEMORY
        elif xid in CRITICAL_XIDS:
            self._defects[f"had Xid {xid}"] = Damage.FATAL
        self._unchecked_xids.add(xid)
        self.xids.add(xid)

    def _count_ecc_errors(self) -> int:
        nvml = self._nvml
        return self._query("GetTotalEccErrors", nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC) or 0

    def _check_ecc_errors(self, count: int, *, is_contained: bool) -> None:
        has_grown = count > self._ecc_errors
        if has_grown and not is_contained and not self._expects_contained_error:
            self._defects["had an uncorrectable ECC error"] = Damage.MEMORY
        # The error of that Xid may show only in the next count.
        self._expects_contained_error = is_contained and not has_grown
        self._ecc_errors = max(count, self._ecc_errors)

    def _check_rows(self) -> bool:
        """Note a failed row remapping, and return whether one is pending."""
        _, _, is_pending, has_failed = self._query("GetRemappedRows") or (0, 0, 0, 0)
        if has_failed:
            self._defects["has failed to remap a row of its memory"] = Damage.NONE
        return bool(is_pending)

    def _describe_memory(self, *, has_pending_row: bool) -> Iterator[GpuFinding]:
        if self._ecc_errors:
            yield GpuFinding(Problem.DOUBT, f"{self._name} has had uncorrectable ECC errors since its last reset")
        if CONTAINED_XID in self.xids:
            yield GpuFinding(Problem.MINOR, f"{self._name} had a contained ECC error")
        if has_pending_row:
            yield GpuFinding(Problem.MINOR, f"{self._name} has a pending row remapping")

    def _read_recovery_action(self) -> int | None:
        for field in self._query("GetFieldValues", [RECOVERY_ACTION]) or ():
            action = field.value.uiVal
            self._note_result(field.nvmlReturn)
            if field.nvmlReturn == 0 and action:  # after an error, the value is undefined
                return action
        return None

    def _check_nvlinks(self) -> None:
        for link in self._nvlinks:
            if self._query("GetNvLinkState", link) == 0:
                self._defects[f"has lost NVLink {link}"] = Damage.NONE

    def _check_fabric(self, *, is_used: bool) -> Iterator[GpuFinding]:
        """Yield a finding if the GPU has not registered with its fabric, so that CUDA would fail with error 802."""
        info = None
        if self._handle is not None:
            with suppress(self._nvml.NVMLError):
                info = self._read_fabric()
        if info is None:
            return
        if info.state == FABRIC_COMPLETED and info.status not in (0, *UNSUPPORTED_ERRORS):
            # Where CUDA has worked anyway, an error of the program must not confirm the suspicion.
            problem = Problem.DOUBT if is_used else Problem.SUSPECT_GPU
            yield GpuFinding(problem, f"{self._name} has failed to register with the NVLink fabric")
        elif info.state in FABRIC_PENDING_STATES and not is_used:  # the node may just have booted
            yield GpuFinding(Problem.DOUBT, f"{self._name} has yet to register with the NVLink fabric")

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


class GpuMonitor:
    """Checks a node's GPUs for the ranks of one agent. The constructor raises an exception if NVML cannot start.

    A slot loses only a GPU that its process has reported. For any other slot it is a guess that it uses the device of
    its local rank, because a script may use another one or none.
    """

    def __init__(self, nvml: Any, environ: Mapping[str, str], local_ranks: range) -> None:
        nvml.nvmlInit()
        self._gpus = [Gpu(nvml, index) for index in range(nvml.nvmlDeviceGetCount())]
        self._ports = ports_of_gpus(SYSFS, [gpu.bus_id for gpu in self._gpus], environ.get("NCCL_IB_HCA", ""))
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
            yield from self._assign(gpu, gpu.check(is_used=gpu.uuid in used.values()), used)
        for port, indices in self._ports.items():
            findings = [GpuFinding(problem, text) for problem, text in port.check()]
            for index in indices:
                yield from self._assign(self._gpus[index], findings, used)

    def poll_events(self, used: Mapping[int, str]) -> list[HealthFinding]:
        """Take the new Xid events, and return the defects that are known without a check."""
        findings: list[HealthFinding] = []
        for gpu in self._gpus:
            gpu.poll_events()
            findings += self._assign(gpu, gpu.known_defects(), used)
        return findings

    def poll_ports(self) -> set[str]:
        """Return the names of the watched ports that are not active. The next check reports those that went down."""
        return {port.name for port in self._ports if not port.poll()}

    def active_ports(self) -> tuple[ActivePort, ...]:
        """Return the watched ports that are active."""
        return tuple(filter(None, (port.describe() for port in self._ports)))

    @property
    def xid_count(self) -> int:
        """The sum of the GPUs' numbers of distinct Xids."""
        return sum(len(gpu.xids) for gpu in self._gpus)

    def _assign(self, gpu: Gpu, findings: Iterable[GpuFinding], used: Mapping[int, str]) -> Iterator[HealthFinding]:
        """Yield each finding about `gpu` for each local rank that it concerns."""
        users = [local_rank for local_rank in used if used[local_rank] == gpu.uuid]
        for problem, text, damage in findings:
            guess = Problem.SUSPECT_GPU if problem is Problem.BROKEN_GPU else problem
            for local_rank in users or self._guess_users(gpu, used):
                yield HealthFinding(problem if users else guess, text, local_rank, damage)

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
