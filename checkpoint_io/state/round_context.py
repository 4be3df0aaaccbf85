"""What the checkpoint code needs to know about the current round."""

from collections.abc import Callable, Mapping, Set
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

from torch.distributed import Store  # pyright: ignore[reportPrivateImportUsage]

from ...protocol.checkpoints import NO_FAULTS, FaultRate, Resume, SaveId

Around = Callable[[], AbstractContextManager[None]]
Defer = Callable[[SaveId, Mapping[str, Any], Callable[[Mapping[str, Any]], Any]], Any]


@dataclass(frozen=True, slots=True)
class RoundContext:
    """One rank's view of a round, with hooks into the runtime.

    rank, world_size: their values in this round.
    epoch, round: as in the `SaveId` of the round's checkpoints.
    function: the index of the resilient function that is running.
    resume: the checkpoint to restore, or None.
    store: connects to the round's store; None if there is no store.
    section: wraps a save, so that its time is accounted separately.
    atomic: wraps code that must not be interrupted; an interrupt is deferred until it ends.
    pause: wraps a wait of at most the given seconds, which must not count as a hang.
    cancelled: checkpoints that cannot complete because another rank skipped them. Another thread adds to the set.
    called: receives the step of every call of `save`, even one that is skipped.
    must_save: whether the job stops after a step or an operator has asked for it. May wait for the ranks to agree.
    is_last: whether the job stops after a step, from current knowledge and without waiting.
    is_tentative: whether the ranks are stopping for a planned restart that a failed checkpoint calls off.
    must_repeat: whether all ranks write a checkpoint again, because their first attempt is not stored. Waits at most
        the given seconds for the controller.
    faults: the job's fault rate so far.
    waited: receives the seconds for which `Saving.wait` has blocked.
    compare: receives the step and the state of every call of `save`, and the step and None for every call of `due`.
    group: the global rank of each rank here, if these ranks are a subgroup.
    """

    rank: int
    world_size: int
    epoch: int
    round: int
    resume: Resume | None = None
    store: Callable[[], Store] | None = None
    section: Around = nullcontext
    atomic: Around = nullcontext
    pause: Callable[[float], AbstractContextManager[None]] = lambda limit_s: nullcontext()
    cancelled: Set[SaveId] = frozenset()
    called: Callable[[int], object] = lambda step: None
    must_save: Callable[[int], bool] = lambda step: False
    is_last: Callable[[int], bool] = lambda step: False
    group: tuple[int, ...] = ()
    function: int = 0
    faults: FaultRate = NO_FAULTS
    waited: Callable[[float], object] = lambda seconds: None
    compare: Callable[[int, Mapping[str, Any] | None], None] = lambda step, state: None
    spills: Callable[[int], bool] = lambda step: False
    """Whether a step's local checkpoint also goes to the durable tier, because the local tier is full."""
    node_ranks: int = 1
    """The number of this round's ranks on this node, which share its memory."""
    defer: Defer = lambda save, state, copy: None
    """Makes the copy of a save at the step boundary and returns its handle, or returns None if it cannot."""
    copy_deferred: Callable[[], None] = lambda: None
    restored: Callable[[Mapping[str, Any]], None] = lambda state: None
    """Receives the state of every call of `restore`."""
    stands_for: Callable[[int], int] = lambda step: step
    """Returns the stop step for a step that runs only to reach `should_stop`, and so must not be saved."""
    is_tentative: Callable[[], bool] = lambda: False
    must_repeat: Callable[[SaveId, float], bool] = lambda save, limit_s: False
    reach: Callable[[int], None] = lambda step: None
    """Applies the settings that an operator has changed from a step on. May wait for the ranks to agree on that."""
    is_requested: Callable[[int], bool] = lambda step: False
    """Whether an operator has asked for a checkpoint of a step, which then is neither skipped nor only local."""
    postpone: Callable[[int], None] = lambda step: None
    """Moves such a request from a step to the next."""
    directory_of: Callable[[int], str | None] = lambda step: None
    """Returns the `save` that applies to a step, because an operator may change it; None if it is not known."""
