"""Settles before the first update how closely the ranks' updates depend on each other."""

import enum
from collections.abc import Sequence
from typing import Any, NamedTuple

from .....checkpoint_io.deepspeed_engines import is_engine
from .....checkpoint_io.state.dtensors import is_dtensor
from ..contents import StateContents

MOST_RANKS_CALLED = 256
"""In a larger job, a roll call in every step would cost too much, because one thread serves the store."""
UNKNOWN_LENGTH = -1


class Coupling(enum.Enum):
    UNCHECKED = enum.auto()
    """Nothing is aligned, as with one rank, without checkpoints or rescues, or if no rank has an optimizer."""
    TIGHT = enum.auto()
    """Each update follows a backward pass of all ranks, as with DDP or FSDP. So all ranks will enter the barrier."""
    LOOSE = enum.auto()
    """A rank can update alone, as in local SGD or a pipeline. A roll call shows whether all will enter the barrier."""
    FREE = enum.auto()
    """The ranks do not update together. There is no barrier, and the end of every step is a boundary."""


class Setup(NamedTuple):
    """What one rank has passed to the loop, or the maxima over all ranks. A flag is 0 or 1.

    hides_gradients: DDP or FSDP may keep accumulated gradients where no checkpoint can reach them.
    length, negated_length: the number of batches in an epoch, or UNKNOWN_LENGTH.
    """

    has_optimizer: int
    lacks_optimizer: int
    is_loose: int
    hides_gradients: int
    length: int
    negated_length: int


def setup_of(contents: StateContents, ddp_models: Sequence[Any], world_size: int, length: int | None) -> Setup:
    sizes = _synchronized_ranks(contents, ddp_models, world_size)
    if length is None:
        length = UNKNOWN_LENGTH
    return Setup(
        has_optimizer=bool(contents.optimizers),
        lacks_optimizer=not contents.optimizers,
        is_loose=world_size not in sizes,
        hides_gradients=bool(sizes),
        length=length,
        negated_length=-length,
    )


def choose_coupling(ranks: Setup, world_size: int, *, has_barrier: bool, has_run_freely: bool) -> Coupling:
    """has_run_freely: an earlier round has shown that the ranks update in different steps."""
    if not ranks.has_optimizer:
        return Coupling.UNCHECKED
    if ranks.lacks_optimizer:
        return Coupling.FREE
    if not ranks.is_loose or world_size > MOST_RANKS_CALLED:
        return Coupling.TIGHT
    if has_barrier:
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
