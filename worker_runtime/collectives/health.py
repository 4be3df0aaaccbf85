"""The health checks of a rank: before its first rank assignment, and after every round.

A failure raises `ProcessUnusable`, and the process is replaced. `DeviceFault` means that a new process would not help
either, so the controller leaves the slot empty. `LinkFlap` counts against the node but leaves the training state valid,
so it is checked last, where it cannot hide another failure.
"""

import os
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any

from ...protocol.faults import DEVICE_FAULT, LINK_FLAP
from ...protocol.settings import KNOBS
from .deadlines import StepDeadlines
from .gpu_health import GpuMonitor
from .teardown import ProcessUnusable
from .timed_calls import Hook, call_with_timeout, name_of

CHECK_LIMIT_S = 60.0
"""How long one health check may take, or the initialisation of NVML."""
FLAP_AGE_S = 60.0
"""A link flap is harmless if training still advances this much later. InfiniBand's retries end in about half of it."""


class DeviceFault(ProcessUnusable):
    """The rank's GPU is broken."""

    error = DEVICE_FAULT


class LinkFlap(ProcessUnusable):
    """The link of the NIC nearest to the rank's GPU went down shortly before the fault."""

    error = LINK_FLAP


class HealthChecks:
    """The user's health checks, which fail by raising or returning False, and the built-in ones for GPUs."""

    def __init__(self, user_checks: Sequence[Hook]) -> None:
        self._user_checks = user_checks
        self._monitor: GpuMonitor | None = None
        self._opened = False
        """Whether the initialisation of NVML has been tried."""
        self._gpu = ""
        """The GPU that `run_devices` has checked with NVML."""
        self._step = -1
        self._sample_due = 0.0
        """The earliest time at which the NICs' counters are read again."""
        self._sampler: threading.Thread | None = None

    def note_progress(self, step: int, now: float) -> None:
        """Forget link flaps that the training has outlasted. A thread reads the counters, because that may block."""
        has_advanced = step > self._step
        self._step = step
        if self._monitor is None or not has_advanced or now < self._sample_due:
            return
        if self._sampler is not None and self._sampler.is_alive():
            return
        self._sample_due = now + FLAP_AGE_S
        self._sampler = threading.Thread(target=self._monitor.forget_old_flaps, name="perdure-nics", daemon=True)
        with suppress(RuntimeError):  # out of threads
            self._sampler.start()

    def run_first(self, local_rank: int, warn: Callable[[str], None]) -> None:
        """Record the state of the GPUs' links, and check the GPU that a process with `local_rank` is expected to use.

        Does nothing unless the script has imported a torch that sees a GPU. Does not initialise CUDA.

        Raises:
            DeviceFault: If that GPU is broken.
        """
        cuda: Any = sys.modules.get("torch.cuda")
        # The job's settings arrive with the first rank assignment, so the agent passes this one in the environment.
        if cuda is None or os.environ.get(KNOBS["gpu_health_check"].variable) == "false":
            return
        count: int = cuda.device_count()
        if not count:
            return
        monitor = self._open(warn)
        if monitor is None:
            return
        device = local_rank
        if count == 1:
            device = 0  # the scheduler has bound this task to its GPU
        gpu = monitor.expected_gpu(device, os.environ)
        problem = _call("gpu", lambda: monitor.gpu_problem(gpu))
        if problem:
            raise DeviceFault(f"{problem}; a job that uses no GPU can set gpu_health_check=false")

    def run_users(self) -> None:
        """Run the user's health checks. Raises ProcessUnusable if one fails."""
        for hook in self._user_checks:
            if _call(name_of(hook), hook) is False:
                raise ProcessUnusable(f"health check {name_of(hook)} failed")

    def run_devices(
        self,
        devices: Sequence[int],
        deadlines: StepDeadlines,
        warn: Callable[[str], None],
        *,
        nvml: bool,
        context: bool = True,
    ) -> None:
        """Check the first of `used_devices()` with NVML if `nvml`, and all for a sticky CUDA error if `context`.

        Raises ProcessUnusable.
        """
        if not devices:
            return
        cuda: Any = sys.modules["torch.cuda"]
        monitor = self._open(warn) if nvml else None
        with deadlines.step("the health check of its GPU"):
            if monitor is not None:
                self._gpu = _uuid(cuda, devices[0]) or monitor.expected_gpu(devices[0], os.environ)
                problem = _call("gpu", lambda: monitor.gpu_problem(self._gpu))
                if problem:
                    raise DeviceFault(str(problem))
            if context:
                _call("cuda", lambda: [cuda.synchronize(device) for device in devices])

    def run_links(self) -> None:
        """Check the NIC of the GPU that `run_devices` has checked. Raises LinkFlap."""
        monitor = self._monitor
        if monitor is None or not self._gpu:
            return
        problem = _call("nic", lambda: monitor.nic_problem(self._gpu))
        if problem:
            raise LinkFlap(str(problem))

    def _open(self, warn: Callable[[str], None]) -> GpuMonitor | None:
        """Initialise NVML at the first call. If that fails, warn and go on without it."""

        def initialise() -> None:
            self._monitor = GpuMonitor(import_module("pynvml"))

        if self._opened:
            return self._monitor
        self._opened = True
        try:
            call_with_timeout(initialise, CHECK_LIMIT_S, "nvmlInit")
        except Exception as error:
            text = f"GPUs, NVLinks and NICs are not checked: {type(error).__name__}: {error}"
            if isinstance(error, ImportError):
                text += "; pip install nvidia-ml-py"
            warn(text)
        return self._monitor


def _uuid(cuda: Any, device: int) -> str:
    """Return the UUID of a CUDA device in NVML's notation, or an empty string if torch does not provide it."""
    try:
        return f"GPU-{str(cuda.get_device_properties(device).uuid).removeprefix('GPU-')}"
    except Exception:  # the CUDA check that follows decides whether the device works
        return ""


def _call(name: str, check: Hook) -> object:
    """Return the result of `check`. Raises ProcessUnusable if it raises or takes too long."""
    try:
        return call_with_timeout(check, CHECK_LIMIT_S, f"health check {name}")
    except Exception as error:
        raise ProcessUnusable(f"health check {name} failed: {type(error).__name__}: {error}") from error
