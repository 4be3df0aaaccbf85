"""What perdure's writer must know about the frameworks before and after Megatron Bridge 0.8.

Bridge 0.6 builds its state dict without the `HELPERS`, and names the optimizer's and the generators' entries
differently. Its load also lacks parts on which the writer relies, so a few more setups keep Bridge's own writer.
"""

import sys
from importlib import import_module
from typing import Any

from .....protocol.host.versions import numbers
from .version_checks import CHECKPOINTING, bridge_release, bridge_version

HELPERS = ("_checkpoint_dp_cp_group", "_uses_distributed_optimizer")
WITH_HELPERS = (0, 8)
LM_MANAGERS = "megatron.training.checkpoint_manager"


def _missing_helpers() -> list[str]:
    bridge = import_module(CHECKPOINTING)
    return [name for name in HELPERS if not hasattr(bridge, name)]


def version_obstacle(config: Any) -> str | None:
    """Return why perdure's writer cannot save this configuration with the installed Bridge, or None."""
    missing = _missing_helpers()
    if not missing:
        return None
    if numbers(bridge_version()) >= WITH_HELPERS:
        return f"{bridge_release()} lacks {CHECKPOINTING}.{missing[0]}, which perdure's writer needs"
    uncovered = {
        # The load would look for Muon's state in a separate file.
        f"optimizer.optimizer = {config.optimizer.optimizer}": config.optimizer.optimizer != "adam",
        # One entry has the generators of all replicas, which only a collective can gather.
        "rng.data_parallel_random_init": config.rng.data_parallel_random_init,
        # The load would not quantize the main weights again.
        "ddp.fp8_param_gather": config.ddp.fp8_param_gather,
    }
    for option, is_used in uncovered.items():
        if is_used:
            return f"perdure's writer supports {option} from Bridge 0.8 on, but this is {bridge_release()}"
    return None


def is_unified() -> bool:
    """Whether this process has the Megatron-LM that has replaced Bridge. A checkout's version number says little."""
    return LM_MANAGERS in sys.modules


def is_bridges(config: object) -> bool:
    """Whether a configuration, or one of its blocks, belongs to the standalone Bridge."""
    return any(kind.__module__.startswith("megatron.bridge.") for kind in type(config).__mro__)


def layout_suffix(config: Any) -> str:
    """Return the addition to `layout_of` that leaves a checkpoint to Megatron's reader after an upgrade."""
    if not is_bridges(config):
        return " unified" if is_unified() else ""
    if not _missing_helpers():
        return ""
    series = ".".join(bridge_version().split(".")[:2])
    return f" bridge-{series}"
