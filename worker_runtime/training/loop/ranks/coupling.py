"""Settles before the first update how closely the ranks' updates depend on each other."""

import enum
from collections.abc import Sequence
from typing import Any, NamedTuple

from .....checkpoint_io.deepspeed_engines import is_engine
from .....checkpoint_io.state.dtensors import is_dtensor
from ..contents import StateContents

MOST_RANKS_IN_STORE = 256
"""In a larger job, a vote through the store in every step would cost too much, because one thread serves the store."""


class Coupling(enum.Enum):
    UNCHECKED = enum.auto()
    """Nothing is aligned, as with one rank, without checkpoints or rescues, or if no rank has an optimizer."""
    TIGHT = enum.auto()
    """Each update follows a backward pass of all ranks, as with DDP or FSDP. So they vote through a collective."""
    LOOSE = enum.auto()
    """A rank can update alone, as in local SGD or a pipeline. So the ranks vote through the store."""
    FREE = enum.auto()
    """The ranks do not update together. There is no vote, and the end of every step is a boundary."""


class Setup(NamedTuple):
    """What one rank has passed to the loop, or the maxima over all ranks. A flag is 0 or 1.

    hides_gradients: DDP or FSDP may keep accumulated gradients where no checkpoint can reach them.
    """

    has_optimizer: int
    lacks_optimizer: int
    is_loose: int
    hides_gradients: int


def setup_of(contents: StateContents, ddp_models: Sequence[Any], world_size: int) -> Setup:
    sizes = _synchronized_ranks(contents, ddp_models, world_size)
    return Setup(
        has_optimizer=bool(contents.optimizers),
        lacks_optimizer=not contents.optimizers,
        is_loose=world_size not in sizes,
        hides_gradients=bool(sizes),
    )


def choose_coupling(ranks: Setup, world_size: int, *, may_vote: bool, has_run_freely: bool) -> Coupling:
    """Return the coupling that all ranks choose alike.

    may_vote: neither rescues nor the vote through the store are off.
    has_run_freely: an earlier round has shown that the ranks update in different steps.
    """
    if not ranks.has_optimizer:
        return Coupling.UNCHECKED
    if ranks.lacks_optimizer:
        return Coupling.FREE
    if not ranks.is_loose or world_size > MOST_RANKS_IN_STORE:
        return Coupling.TIGHT
    if may_vote:
        return Coupling.LOOSE
    # A user who has turned rescues off expects no wait for other ranks.
    if has_run_freely:
        return Coupling.FREE
    return Coupling.UNCHECKED


def _synchronized_ranks(contents: StateContents, ddp_models: Sequence[Any], world_size: int) -> set[int]:
    """Return the sizes of the groups in which a library reduces this rank's gradients."""
    sizes = {_ddp_ranks(model) for model in ddp_models}
    if any(map(is_engine, contents.modules.values())):
        sizes.add(world_size)
    parameters: list[Any] = list(contents.parameters().values())
    sizes.update(parameter.device_mesh.size() for parameter in parameters if is_dtensor(parameter))
    if any(hasattr(parameter, "_fsdp_flattened") for parameter in parameters):  # FSDP1
        sizes.add(world_size)
    return sizes


def _ddp_ranks(model: Any) -> int:
    for _, state in model._comm_hooks:
        if hasattr(state, "start_localSGD_iter"):  # from that step on, torch's hook leaves the gradients local
            return 1
    return model.process_group.size()
