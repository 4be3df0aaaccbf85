"""Gives a hot spare its device under Lightning.

A spare keeps its own `LOCAL_RANK` when it takes a rank. With `devices=7` and eight processes on a node, that is beyond
the list of devices in which Lightning's strategies look it up.
"""

from functools import partial
from typing import Any

import torch

from ...protocol.patching.patches import Patches

STRATEGIES = ("DDPStrategy", "FSDPStrategy", "ModelParallelStrategy")


def allow_spare_devices(patches: Patches, package: Any) -> None:
    for name in STRATEGIES:
        kind = getattr(package.strategies, name, None)
        if kind is not None and isinstance(kind.root_device, property):
            patches.replace(kind, "root_device", property(partial(_root_device, kind.root_device.fget)))


def _root_device(original: Any, strategy: Any) -> torch.device:
    devices: list[torch.device] = strategy.parallel_devices
    local_rank: int = strategy.local_rank
    if not devices or local_rank < len(devices):
        return original(strategy)
    if devices[0].type == "cpu":
        return devices[0]
    indices = [device.index for device in devices]
    if indices != list(range(len(devices))):
        raise ValueError(
            f"devices={indices} has no device for the hot spare with LOCAL_RANK={local_rank}: pass the number of "
            "devices to the Trainer, and select them, including the spare's, with CUDA_VISIBLE_DEVICES"
        )
    return torch.device(devices[0].type, local_rank)
