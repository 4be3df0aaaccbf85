"""Finds the parameters that FSDP manages. They are sharded after a backward pass, and unsharded after an evaluation."""

from collections.abc import Iterable

from torch import Tensor, nn


def managed_by_fsdp(modules: Iterable[nn.Module]) -> set[Tensor]:
    """Return the current parameters of all submodules of `modules` that were passed to `fully_shard`."""
    # Recognize FSDPModule by a method, because importing the class would cost trainers without FSDP a second.
    parts = (part for module in modules for part in module.modules() if hasattr(type(part), "reshard"))
    return {each for part in parts for each in part.parameters()}
