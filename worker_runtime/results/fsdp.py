"""Which parameters FSDP manages. A model has shards of them after a backward pass, whole ones after an evaluation."""

from collections.abc import Iterable

from torch import Tensor, nn


def managed_by_fsdp(modules: Iterable[nn.Module]) -> set[Tensor]:
    """The parameters that `modules` have now in parts that were given to `fully_shard`."""
    # By a method of FSDPModule: to import that class would cost all other trainers a second.
    parts = (part for module in modules for part in module.modules() if hasattr(type(part), "reshard"))
    return {each for part in parts for each in part.parameters()}
