"""The simulated machine: its GPUs, their faults, and a log of calls. All of it is in files, and none needs torch.

Rules:
1. Each GPU has a node /dev/nvidiaN. CUDA_VISIBLE_DEVICES selects and renumbers GPUs by index or UUID, up to its first
   invalid entry (torch/cuda/__init__.py, `_parse_visible_devices`). NVML ignores the variable (the same file,
   `_get_nvml_device_index`).
"""

import json
import os
import threading
from pathlib import Path
from typing import Any

SITE = Path(__file__).with_name("site")
LINKS = 4
"""NVLinks of each GPU."""


class Machine:
    """One node with GPUs. The agents of a job with several nodes may share one.

    Args:
        directory: holds the shared state; created if necessary.
        gpus: the number of GPUs.
        memory: bytes of each GPU.
    """

    def __init__(self, directory: str | Path, gpus: int = 8, memory: int = 1 << 30) -> None:
        self.directory, self.gpus, self.memory = Path(directory), gpus, memory
        self.directory.mkdir(parents=True, exist_ok=True)

    @classmethod
    def current(cls) -> "Machine":
        """Return the machine that this process runs on."""
        get = os.environ.get
        return cls(os.environ["SIMGPU_DIR"], int(get("SIMGPU_GPUS", 8)), int(get("SIMGPU_MEMORY", 1 << 30)))

    def environment(self, *paths: str | Path) -> dict[str, str]:
        """Return the variables that switch the simulator on. PYTHONPATH gets `paths` and the kits of tests/faults."""
        inherited = filter(None, [os.environ.get("PYTHONPATH")])
        return {
            "SIMGPU_DIR": str(self.directory),
            "SIMGPU_GPUS": str(self.gpus),
            "SIMGPU_MEMORY": str(self.memory),
            "PYTHONPATH": os.pathsep.join(map(str, [SITE, *paths, SITE.parent.with_name("faults"), *inherited])),
        }

    def uuid(self, gpu: int) -> str:
        """Return a GPU's UUID as torch prints it. NVML puts `GPU-` before it."""
        return f"5171a7ed-0000-4000-8000-{gpu:012x}"

    def visible(self) -> list[int]:
        """Return the GPUs that CUDA sees in this process, by device index."""
        chosen = os.environ.get("CUDA_VISIBLE_DEVICES")
        if chosen is None:
            return list(range(self.gpus))
        known = {name: gpu for gpu in range(self.gpus) for name in (str(gpu), f"GPU-{self.uuid(gpu)}")}
        found: list[int] = []
        for name in map(str.strip, chosen.split(",")):
            if name not in known:
                break
            found.append(known[name])
        return found

    # ---- faults; `on=False` ends one --------------------------------------------------------------------------

    def needs_reset(self, gpu: int, on: bool = True) -> None:
        """NVML reports the recovery action GPU_RESET for this GPU."""
        self._set(f"reset-{gpu}", on)

    def lost(self, gpu: int, on: bool = True) -> None:
        """The GPU has fallen off the bus: NVML raises GPU_IS_LOST, and every CUDA call on it fails."""
        self._set(f"lost-{gpu}", on)

    def link_down(self, gpu: int, link: int = 0, on: bool = True) -> None:
        """NVML reports this NVLink as inactive."""
        self._set(f"link-{gpu}-{link}", on)

    def network_down(self, on: bool = True) -> None:
        """Communicators that exist now get ncclRemoteError, and their collectives never end. New ones work."""
        for communicator in self.directory.glob("nccl-*"):
            self._set(f"{communicator.name}/broken", on)

    def abort_hangs(self, gpu: int, on: bool = True) -> None:
        """ncclCommAbort on this GPU has no effect and does not return."""
        self._set(f"abort-hangs-{gpu}", on)

    def abort_releases_peers(self, on: bool = True) -> None:
        """A collective that one rank aborts ends with garbage on the others. With NCCL that depends on the ring."""
        self._set("abort-releases-peers", on)

    def abort_waits_for_peers(self, on: bool = True) -> None:
        """An abort waits until the node's other ranks have aborted or died, as NCCL does without cuMem host memory."""
        self._set("abort-waits-for-peers", on)

    def pinning_fails(self, on: bool = True) -> None:
        """cudaHostRegister returns cudaErrorMemoryAllocation."""
        self._set("pinning-fails", on)

    def has(self, fault: str) -> bool:
        return os.access(f"{self.directory}/{fault}", os.F_OK)

    def _set(self, fault: str, on: bool) -> None:
        if on:
            (self.directory / fault).touch()
        else:
            (self.directory / fault).unlink(missing_ok=True)

    # ---- the log of calls -------------------------------------------------------------------------------------

    def record(self, call: str, **values: Any) -> None:
        line = {"call": call, "pid": os.getpid(), "thread": threading.current_thread().name, **values}
        descriptor = os.open(self.directory / "calls", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        os.write(descriptor, json.dumps(line).encode() + b"\n")
        os.close(descriptor)

    def calls(self, call: str, **wanted: Any) -> list[dict[str, Any]]:
        """Return the calls of one kind that have the `wanted` values. Each has `pid`, `thread` and `gpu`.

        The kinds are `context`, `pin`, `unpin`, `empty_cache`, `connect`, `abort`, `watchdog` and `nvml`.
        """
        path = self.directory / "calls"
        lines = map(json.loads, path.read_bytes().splitlines() if path.exists() else [])
        return [line for line in lines if line["call"] == call and wanted.items() <= line.items()]
