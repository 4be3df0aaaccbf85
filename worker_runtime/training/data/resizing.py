"""What a resume in a world of another size may change: the global batch, the data, and the new ranks' streams."""

import os
from collections import defaultdict
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Literal, NamedTuple

from ....checkpoint_io.random_state import Streams, launched_world_size
from ....checkpoint_io.random_streams import new_seeds
from ....checkpoint_io.restore.plan import StateMismatch
from ....protocol.formats import require_format
from ...rank.process_hooks import current_round
from ...rank.round import scope_of
from ...resume_check.check import Doubt, current_check
from ..checkpointer import checkpointer_of, context_of
from ..job_requests import report_inexact_resumes
from .dealing import division_of


class DataMismatch(StateMismatch):
    """A loader cannot continue at its saved position without skipping or repeating data."""

    def __init__(self, reason: str) -> None:
        round = current_round()
        self.step = round.resume.step if round and round.resume else -1
        self.reasons = [reason]
        self.args = (reason,)


class WorldSizeMismatch(DataMismatch):
    """A `DataMismatch` in a world of another size. The controller returns to the saved size if it can."""


def launched_rank() -> int:
    return int(os.environ.get("RANK") or 0)


def is_resized() -> bool:
    """Whether the running round resumes from a checkpoint of another world size."""
    round = current_round()
    return bool(round and round.resume and round.resume.world_size != round.world_size)


def is_later_job() -> bool:
    """Whether the running round resumes from a checkpoint of an earlier job."""
    round = current_round()
    return bool(round and round.resume and round.resume.save.attempt_id < round.attempt_id)


def log_once(text: str, level: Literal["info", "warning"] = "info") -> None:
    """Log on rank 0 what all ranks find alike."""
    if (round := current_round()) is not None and round.rank == 0:
        round.log(text, level)


def warn_of_inexact_resumes(problem: str, fix: str) -> None:
    """Report on rank 0 what keeps the loader from resuming exactly."""
    if (round := current_round()) is not None and round.rank == 0:
        round.log(f"{problem}, so a resume within an epoch cannot be exact: {fix}", "warning")
        report_inexact_resumes(problem)


def refuse_unless_allowed(problem: str, fix: str, outcome: str, saved_size: int) -> None:
    """Raise DataMismatch, or log the difference if `inexact_data` allows it.

    outcome: how training continues if that is allowed.
    saved_size: the world size that saved the position.
    """
    round = current_round()
    size = launched_world_size()
    needed = "allow" if size == saved_size else "resize"
    if size != saved_size:
        problem = f"on {size} instead of {saved_size} ranks, {problem}"
        fix = f"resume on {saved_size} ranks"
    text = f"the loader's position is not exact: {problem}"
    setting = _inexact_data()
    if round is None or setting not in (needed, "allow"):
        kind = DataMismatch if size == saved_size else WorldSizeMismatch
        raise kind(f"{text}. Samples would be skipped or repeated: {fix}, or accept that with inexact_data={needed}")
    round.log(
        f"{text}. {outcome}, so samples may be skipped or repeated, which inexact_data={setting} allows", "warning"
    )
    if size == saved_size:
        current_check().note_inexact(problem)
    else:  # the new ranks may happen to divide the rest of the epoch correctly
        current_check().note_doubt(lambda: Doubt(text))


def _inexact_data() -> str:
    """Return the setting for a loader's position. A user who asks for an elastic job accepts what a resize costs."""
    round = current_round()
    if round is None:
        return "refuse"
    if round.settings.inexact_data == "auto" and scope_of(round).is_elastic:
        return "resize"
    return round.settings.inexact_data


def note_other_batches(problem: str, fix: str, outcome: str, saved_size: int) -> None:
    """Like `refuse_unless_allowed`, for a loader that cannot repeat its batches, such as a resampled stream.

    No later attempt could do better, so by default the job continues, unless another world size may be the cause.
    """
    round = current_round()
    if round is None or round.settings.inexact_data != "auto" or launched_world_size() != saved_size:
        refuse_unless_allowed(problem, fix, outcome, saved_size)
    else:
        current_check().note_inexact(f"{problem}. {outcome}. For an exact resume, {fix}")


def read_entry(name: str, entry: Any, rank: int | None = None) -> Any:
    """Restore only the top-level entry `name` into `entry`, as `rank` has saved it, and return that entry."""
    round = current_round()
    assert round is not None
    state = {name: entry}
    checkpointer_of(round).restorer.read(state, partial=True, rank=rank)
    return state[name]


@lru_cache(maxsize=1)
def _seeds_in(round: object) -> dict[str, list[dict[str, int]]]:
    """Return the results of `seeds_of_new_rank` in a round, by scope. Each list begins with an empty result."""
    return defaultdict(lambda: [{}])


GLOBAL = "global"


def seeds_of_new_rank(scope: str, saved_size: int, fresh: Streams, saved: Streams) -> dict[str, int]:
    """Return the seeds of the restored streams that this rank must not share with an old one. All ranks call this."""
    round = current_round()
    if round is None or round.world_size <= saved_size:
        return {}
    results = _seeds_in(round)[scope]
    seeds = new_seeds(context_of(round), saved_size, f"{scope}/{len(results)}", fresh, saved)
    results.append(seeds)
    if seeds and round.rank == saved_size:
        round.log(f"the ranks from {saved_size} on are new, and get their own random streams for {', '.join(seeds)}")
    return seeds


def global_seeds() -> Mapping[str, int]:
    """Return the new seeds that this rank's global generators have received in this round."""
    return _seeds_in(current_round())[GLOBAL][-1]


class SavedBatch(NamedTuple):
    """The global batch and the accumulation of the run that saved a checkpoint."""

    size: int
    accumulation: int


class GlobalBatch:
    """An entry of a state that keeps the number of samples per step through gradient accumulation.

    The target is the global batch with which the script's present batch size and accumulation were first used. So a job
    that shrinks twice or grows again returns to it, and a value that the user has changed is never overridden.

    Attributes:
        accumulation: The number of micro-batches per step, which `load_state_dict` may change.
    """

    FORMAT = 1

    def __init__(
        self,
        accumulation: int,
        loader: object = None,
        *,
        adjustable: bool = True,
        replicas: int | None = None,
        batch_size: int | None = None,
    ) -> None:
        """`replicas` and `batch_size` default to those of `loader`. `adjustable`: the accumulation may change."""
        division = division_of(loader)
        self.accumulation = accumulation
        self.adjustable = adjustable
        self._replicas = replicas or (division and division.is_sharded and division.replicas) or launched_world_size()
        size = batch_size or (division and division.batch_size) or getattr(loader, "batch_size", None)
        self._unit, self._batch_size = ("samples", size) if isinstance(size, int) else ("micro-batches", 1)
        self._given = accumulation, self._batch_size
        self._target = self.size
        self.saved = SavedBatch(self.size, accumulation)

    @property
    def size(self) -> int:
        return self.accumulation * self._batch_size * self._replicas

    def state_dict(self) -> dict[str, Any]:
        return {"sizes": (self.FORMAT, self._given, self._target, self.size, self._replicas)}

    def resume(self, state: Mapping[str, Any] | None, replicas: int = 0) -> None:
        """Like `load_state_dict`. For a checkpoint without this entry, only the number of replicas may have changed."""
        round = current_round()
        if state is None and round is not None and round.resume is not None:
            replicas = replicas or max(self._replicas * round.resume.world_size // round.world_size, 1)
            state = GlobalBatch(self._given[0], replicas=replicas, batch_size=self._batch_size).state_dict()
        self.load_state_dict(state or self.state_dict())

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        version, *sizes = state["sizes"]
        require_format("the global batch", version, self.FORMAT)
        given, target, size, replicas = sizes
        self.saved = SavedBatch(size, size // (given[1] * replicas))
        why = f"the earlier script had batch size {given[1]} and accumulation {given[0]}"
        if tuple(given) == self._given:
            self._target = target
            count, rest = divmod(target, self._batch_size * self._replicas)
            self.accumulation = self._given[0]
            if self.adjustable and not rest:
                self.accumulation = count
            why = "this loop's gradient accumulation is fixed"
            why = f"{target} is no multiple of the ranks times the batch size" if rest else why
            why = "that was its original size" if self.size == target else why
        now = f"{self._replicas} data-parallel ranks x batch size {self._batch_size} x accumulation {self.accumulation}"
        if self.size != size:
            log_once(f"the global batch changes from {size} to {self.size} {self._unit} ({now}): {why}", "warning")
        elif replicas != self._replicas:
            log_once(f"the global batch stays {size} {self._unit} ({now})")
