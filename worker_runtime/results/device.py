"""Finds the devices that a model uses, and names them in a way that is stable across restarts of a job."""

import os
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ...protocol.host.process_id import boot_id
from ...protocol.host.text import spans
from ..collectives.devices import used_devices

CPU = torch.device("cpu")


def gpus_of(parameters: Iterable[Tensor]) -> tuple[torch.device, ...]:
    """Return the GPUs that hold `parameters`, which need not include the current device.

    If no parameter is on a GPU (CPU offload), return the current device, provided that CUDA is in use.
    """
    if not torch.cuda.is_initialized():
        return ()
    found = tuple(each for each in dict.fromkeys(each.device for each in parameters) if each.type == "cuda")
    return found or (torch.device("cuda", torch.cuda.current_device()),)


def compute_device(parameters: Iterable[Tensor]) -> torch.device:
    """Return the device of the first parameter; for parameters offloaded to the CPU, that of the process group."""
    device = next((each.device for each in parameters), CPU)
    return collective_device(device) if device == CPU else device


def collective_device(preferred: torch.device) -> torch.device:
    """Return `preferred` if the default process group supports its type, or else a device that the group supports."""
    group: Any = dist.group.WORLD if dist.is_available() else None
    supported: list[str] = [each.type for each in getattr(group, "_device_types", ())]
    if not supported or preferred.type in supported:
        return preferred
    if "cuda" not in supported:
        return torch.device(supported[0])
    return group.bound_device_id or torch.device("cuda", torch.cuda.current_device())


def device_for_numbers() -> torch.device:
    """Return the device for a collective on a few numbers: the CPU if possible, or else the GPU that is in use."""
    device = collective_device(CPU)
    if device.type == "cuda":  # the current device is 0 in a trainer that never sets it
        return torch.device("cuda", used_devices()[0])
    return device


def name_of(device: torch.device) -> str:
    """Return a stable device name: the UUID of a GPU, or the boot ID and this process's CPU affinity."""
    if device.type == "cuda":
        cuda: Any = torch.cuda
        return f"GPU-{cuda.get_device_properties(device).uuid}"
    runs = spans(sorted(os.sched_getaffinity(0)))
    cores = ",".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)
    return f"cores {cores} of {boot_id()[:8]}"


def kind_of(device: torch.device) -> str:
    """Return the GPU model or CPU instruction set. Devices of one kind compute bitwise identical results."""
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    return torch.backends.cpu.get_cpu_capability()
