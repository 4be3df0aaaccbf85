"""The fallback level: the framework writes and loads the checkpoints, and perdure schedules, commits and chooses them.

Rules:
1. A checkpoint is *committed* once all ranks have finished it and the training's record lists it.
2. The record is in `save`, so the next job finds it. Without that directory it is beside the framework's checkpoints,
   and without any checkpoint directory it counts only for the job that wrote it.
3. Rank 0 chooses for all ranks. Before the first step, the ranks verify that they have loaded that step.
4. A checkpoint of perdure wins over the record, unless the framework has committed a later step of the same branch.
5. `save` has hard links to the newest checkpoint, if the file system allows that. A script that empties its output
   directory at each start then loses nothing.
"""

import json
import math
import os
import time
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import torch.distributed as dist

from ... import Round, report_checkpoint
from ...protocol.frameworks import RECORD
from . import files

T = TypeVar("T")

FORMAT = 1
FIRST_STEPS = 10
"""An automatic interval until a save has been measured."""
SAVING_SHARE = 0.05
"""The fraction of the time that the framework's saves, which block the training, take at an automatic interval."""


class Committed(NamedTuple):
    """One of the framework's checkpoints in the record.

    is_extra: perdure has requested it, so `most_recent_k` applies. The others belong to the script.
    is_whole: the trainer had no state at that step that its checkpoints lack, such as unused generations.
    has_ended: the training has ended at that step.
    rollback: the settings `ckpt_step` and `rollback_id` of the job that wrote it.
    paused_in: see `NativeCheckpoints.paused_in`.
    """

    path: str
    step: int
    world_size: int
    is_extra: bool = False
    is_whole: bool = True
    has_ended: bool = False
    rollback: str = ""
    paused_in: int | None = None


def newest(checkpoints: list[Committed]) -> Committed | None:
    return max(checkpoints, key=lambda each: (each.is_whole, each.step), default=None)


class Record:
    """The file that lists a training's committed checkpoints. Only rank 0 changes it.

    Attributes:
        checkpoints: The oldest is first.
        unfinished: The paths of checkpoints that have been begun and not committed.
        initial: The checkpoint from which the script began this training.
    """

    def __init__(self, path: Path, owner: str, links: Path | None = None) -> None:
        """links: the directory for the hard links."""
        self.path, self._owner, self._links = path, owner, links
        try:
            stored: dict[str, Any] = json.loads(path.read_text())
        except FileNotFoundError:
            stored = {}
        except ValueError as error:
            raise ValueError(f"{path} cannot be read ({error}): delete it, and let the script resume") from None
        if stored.get("format", FORMAT) != FORMAT:
            raise ValueError(f"{path} has format {stored['format']}, not {FORMAT}: upgrade perdure")
        stored = stored if stored.get("owner") == owner else {}
        self.checkpoints = [Committed(**each) for each in stored.get("checkpoints", ())]
        self.unfinished: list[str] = stored.get("unfinished", [])
        self.initial: str | None = stored.get("initial")

    def best(self) -> Committed | None:
        """Return the checkpoint to resume from.

        Raises:
            FileNotFoundError: If all committed checkpoints are gone.
        """
        existing = [each for each in self.checkpoints if os.path.exists(each.path)]
        # Deleting only some checkpoints is a way to go back, except that a trainer may delete its last one at the end.
        gone = [each for each in self.checkpoints if each not in existing and (each.has_ended or not existing)]
        linked = (each._replace(path=str(self._links / Path(each.path).name)) for each in gone if self._links)
        existing += [each for each in linked if os.path.exists(each.path)]
        if self.checkpoints and not existing:
            raise FileNotFoundError(
                f"the training's checkpoint {self.checkpoints[-1].path} is missing: use an output directory that all "
                f"nodes and jobs share, or delete {self.path} to start over"
            )
        return newest(existing)

    def link(self, checkpoint: Committed) -> None:
        if self._links is not None and self._links.parent not in Path(checkpoint.path).parents:
            files.link(Path(checkpoint.path), self._links / Path(checkpoint.path).name)

    def drop_links(self, kept: Committed | None) -> None:
        for each in list(self._links.glob("*")) if self._links is not None else ():
            if kept is None or each.name != Path(kept.path).name:
                files.discard(each)

    def begin(self, path: str) -> None:
        if all(each.path != path for each in self.checkpoints):
            self.unfinished = [*(each for each in self.unfinished if each != path and os.path.exists(each)), path]

    def add(self, new: Committed, kept: int | None) -> list[str]:
        """List a checkpoint, and drop those of abandoned steps. Return the paths that are beyond the newest `kept`."""
        earlier = [each for each in self.checkpoints if each.step <= new.step and each.path != new.path]
        listed = [*(each for each in earlier if os.path.exists(each.path)), new]
        whole = [each for each in listed if each.is_whole]
        surplus = [each.path for each in (whole[:-kept] if kept else ()) if each.is_extra]
        self.checkpoints = [each for each in listed if each.path not in surplus]
        self.unfinished = [path for path in self.unfinished if path != new.path]
        return surplus

    def write(self) -> None:
        content = {"format": FORMAT, "owner": self._owner, "initial": self.initial, "unfinished": self.unfinished}
        content["checkpoints"] = [each._asdict() for each in self.checkpoints]  # pyright: ignore[reportArgumentType]
        files.write_durably(self.path, json.dumps(content, indent=1))


class NativeCheckpoints:
    """The framework's own checkpoints in one round. All ranks call the methods alike.

    Attributes:
        chosen: The committed checkpoint that this round resumes from.
        listed: The checkpoints in the stored record.
        kept: Without `most_recent_k`, how many of the newest checkpoints are kept even if only perdure has asked for
            them. None keeps all.
        paused_in: This attempt's ID if an early end may be only a pause, as at a time limit. Later attempts continue.
        is_requested: Whether perdure, and not the script, has asked for the checkpoint that is being written.
    """

    def __init__(self, round: Round, call: int) -> None:
        self._round, self._call = round, call
        self._rollback = f"{round.settings.ckpt_step} {round.settings.rollback_id}"
        self._record: Record | None = None
        self.chosen: Committed | None = None
        self.listed: list[Committed] = []
        self.paused_in: int | None = round.attempt_id
        self.kept: int | None = None
        self.is_requested = False
        self._initial: str | None = None
        self._step, self._step_at = 0, time.monotonic()
        """The step of the latest save, or at which the round began, and the time after it."""
        self._automatic_steps = FIRST_STEPS
        self._is_owed = False
        """Whether the latest checkpoint is not whole."""
        self._began: float | None = None

    # ---- resuming ---------------------------------------------------------------------------------------------

    def open(self, directory: str) -> None:
        """Read the record, given the framework's output directory."""
        settings, name = self._round.settings, RECORD.format(self._call)
        if settings.save is not None and "://" not in settings.save:
            self._record = Record(Path(settings.save, name), "", Path(settings.save, f"framework-{self._call}"))
        elif "://" not in directory:
            owner = settings.save or settings.non_persistent_local_ckpt_dir or os.environ["TORCHELASTIC_RUN_ID"]
            self._record = Record(Path(directory, name).absolute(), owner)

    def is_extra(self, directory: str, path: str) -> bool:
        """Return whether only perdure has asked for the checkpoint `path`, given the framework's output directory."""
        self.open(directory)
        return any(each.is_extra and each.path == path for each in (self._record.checkpoints if self._record else ()))

    def supersedes(self, step: int) -> bool:
        """Return whether the framework has continued beyond perdure's checkpoint of `step`."""
        if self._record is None:
            return False
        is_rollback = self._round.settings.ckpt_step is not None
        later = (each for each in self._record.checkpoints if each.step > step)
        return self._of_first_rank(any(each.rollback == self._rollback or not is_rollback for each in later))

    def choose(self, requested: Any, requested_step: int = -1) -> Any:
        """Return the checkpoint that the framework must load, given the one that the script has requested.

        requested_step: the step of `requested`, if the adapter can read it. A later step than the committed ones wins,
            because the training has then been continued without perdure.
        """
        record, choice = self._record, (None, requested)
        if record is not None and (self._round.rank == 0 or not self._has_group()):
            choice = _choose(record, requested, requested_step)
        (self.chosen, checkpoint), self.listed = self._of_first_rank((choice, record.checkpoints if record else []))
        if self.chosen is None and isinstance(checkpoint, str | Path):
            self._initial = str(checkpoint)
        if self.chosen is not None and self._round.rank == 0:
            self._log_choice(self.chosen, requested)
        return checkpoint

    def _log_choice(self, chosen: Committed, requested: Any) -> None:
        differs = isinstance(requested, str | Path) and os.path.abspath(requested) != chosen.path
        instead = f" instead of {requested}; to use that, set another save directory" if differs else ""
        self._round.log(f"resuming from the framework's checkpoint {chosen.path}{instead}")
        if not chosen.is_whole:
            text = f"the resume is not exact: the checkpoint of step {chosen.step} lacks the trainer's buffered batches"
            self._round.log(text, "warning")
        if chosen.world_size != self._round.world_size:
            sizes = f"{chosen.world_size} ranks have saved it, and {self._round.world_size} load it"
            self._round.log(f"the framework's resume may repeat or skip samples, because {sizes}", "warning")

    def is_over(self, paused_in: int | None) -> bool:
        """Return whether a training that a callback has stopped stays so, given its checkpoint's `paused_in`."""
        self.paused_in = None if paused_in is None else self.paused_in
        return paused_in == self.paused_in

    def begin_steps(self, step: int, *, is_restored: bool) -> None:
        """Note the step at which training begins. is_restored: it comes from perdure's checkpoint.

        Raises:
            RuntimeError: If the ranks have not all loaded the chosen checkpoint.
        """
        self._step, self._step_at, record = step, time.monotonic(), self._record
        if record is None:
            return
        steps = {step} if is_restored else set(self._of_all_ranks(step))
        if len(steps) > 1 or (self.chosen is not None and step != self.chosen.step):
            expected = f"from {self.chosen.path}" if self.chosen else "from the same step"
            raise RuntimeError(
                f"all ranks must continue {expected}, but they begin at the steps {sorted(steps)}: give all ranks the "
                "same output directory, and let the trainer load the checkpoint that it is given"
            )
        if not is_restored:
            self._round.resumed_after(step)
        if self._round.rank:
            return
        if self.chosen is not None:
            report_checkpoint(step)
        record.initial = self._initial or record.initial
        if is_restored and record.checkpoints:  # they are older, or a rollback has abandoned them
            record.checkpoints = []
            record.write()
            record.drop_links(None)

    # ---- saving -----------------------------------------------------------------------------------------------

    def is_due(self, step: int) -> bool:
        """Return whether a periodic checkpoint is due at `step`, or has been due since the latest save."""
        settings = self._round.settings
        every = settings.save_interval or (settings.non_persistent_save_interval and "auto")
        if isinstance(every, int):
            return self._is_owed or step // every > self._step // every
        return self._is_owed or (every is not None and step >= self._step + self._automatic_steps)

    def note_saved(self, step: int) -> None:
        self._step, self._is_owed, self.is_requested = step, False, False

    def begin(self, path: str) -> None:
        """Note that the framework begins to write `path`, which must not be loaded unless it is committed."""
        self._began, record = time.monotonic(), self._record
        if record is not None and self._round.rank == 0:
            record.begin(os.path.abspath(path))
            self._write(record)

    def commit(self, path: str, step: int, *, is_whole: bool = True, has_ended: bool = False) -> None:
        """Commit a checkpoint of which this rank has written its files. Call this inside `phases.saving`."""
        round, record = self._round, self._record
        began, self._began = self._began or time.monotonic(), None
        self._barrier()
        nbytes = files.sync(Path(path)) if round.local_rank == 0 or round.rank == 0 else 0
        self._barrier()
        if round.rank == 0 and not os.path.exists(path):
            round.log(f"the framework has not written {path}, so no restart can resume from step {step}", "warning")
        elif record is not None and round.rank == 0:
            flags = self.is_requested, is_whole, has_ended
            new = Committed(os.path.abspath(path), step, round.world_size, *flags, self._rollback, self.paused_in)
            self._add(record, new, began, nbytes)
        now, step_s = time.monotonic(), max(began - self._step_at, 1e-6) / max(step - self._step, 1)
        # The broadcast also keeps the other ranks from deleting older checkpoints before the record is written.
        steps = math.ceil((now - began) / SAVING_SHARE / step_s)
        self._automatic_steps, self.listed = self._of_first_rank((steps, self.listed))
        self._step, self._step_at, self._is_owed, self.is_requested = step, now, not is_whole, False

    def _add(self, record: Record, new: Committed, began: float, nbytes: int) -> None:
        before, surplus = record.checkpoints, record.add(new, self._round.settings.most_recent_k or self.kept)
        if is_newest := newest(record.checkpoints) == new:
            record.link(new)
        if not self._write(record):  # the next commit lists it, and nothing is deleted until then
            record.checkpoints = [*(each for each in before if each.path != new.path), new]
            return
        self.listed = list(record.checkpoints)
        if is_newest:
            report_checkpoint(new.step, seconds=time.monotonic() - began, nbytes=nbytes)
            record.drop_links(new)
        for each in surplus:
            files.discard(Path(each))

    def _write(self, record: Record) -> bool:
        """Store the record. The training continues if that fails, as it does after a failed save of perdure."""
        try:
            record.write()
        except OSError as error:
            self._round.log(f"cannot commit the framework's checkpoint to {record.path}: {error}", "warning")
            return False
        return True

    def note_ended(self, step: int) -> None:
        """Record that the training has ended at `step`, which may have been decided after its checkpoint."""
        record = self._record
        if record is not None and self._round.rank == 0 and any(each.step == step for each in record.checkpoints):
            record.checkpoints = [
                each._replace(has_ended=True, paused_in=self.paused_in) if each.step == step else each
                for each in record.checkpoints
            ]
            self._write(record)

    # ---- communication, within the timeouts of the setup and of `checkpointing` -------------------------------

    def _has_group(self) -> bool:
        return dist.is_initialized() and dist.get_world_size() == self._round.world_size > 1

    def _barrier(self) -> None:
        if self._has_group():
            vars(dist)["barrier"]()

    def _of_first_rank(self, value: T) -> T:
        values = [value]
        if self._has_group():
            vars(dist)["broadcast_object_list"](values, 0)
        return values[0]

    def _of_all_ranks(self, value: T) -> list[T]:
        values = [value]
        if self._has_group():
            values *= self._round.world_size
            vars(dist)["all_gather_object"](values, value)
        return values


def _choose(record: Record, requested: Any, requested_step: int) -> tuple[Committed | None, Any]:
    """Return the entry of the record to resume from, if any, and what the framework must load."""
    if isinstance(requested, str | Path) and os.path.abspath(requested) in record.unfinished:
        requested, requested_step = record.initial, -1
    if record.checkpoints and requested_step > record.checkpoints[-1].step:
        return None, requested
    best = record.best()
    return best, best.path if best else requested
