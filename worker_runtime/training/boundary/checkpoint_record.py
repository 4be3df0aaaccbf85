"""The checkpoint format of the fallback level: perdure lists a framework's committed checkpoints in a file of its own.

The record knows only paths and steps, so it serves any framework that can load a checkpoint from a given path.

Rules:
1. A checkpoint is *committed* once all ranks have finished it and the training's record lists it.
2. The record wins over the checkpoint that the script requests, unless that has a later step. The training has then
   been continued without perdure, or the framework has finished an asynchronous save by itself.
3. When the training restores or commits a step, it *abandons* the checkpoints of later steps that it has written,
   committed or not. A path stays abandoned until the training writes it again.
4. A request for an unfinished or abandoned checkpoint is never followed. The newest committed checkpoint replaces it,
   or else the one from which the training began. If something else has changed an abandoned checkpoint, it may be an
   edited one or a new save, so the request is an error.
5. `save` has hard links to the newest checkpoint, if the file system allows that. A script that empties its output
   directory at each start then loses nothing.
"""

import json
import os
from pathlib import Path
from typing import Any, NamedTuple

from ....protocol.divergence import NOTHING_SPARED, Spared
from ....protocol.formats import require_format
from ....protocol.host.limited_reads import read_limited
from . import files
from .checkpoint_choice import Candidate, NativeCheckpointFormat, choose, find_checkpoint

FORMAT = 1


class Committed(NamedTuple):
    """One of the framework's checkpoints in the record.

    is_extra: perdure has requested it, so `most_recent_k` applies. The others belong to the script.
    is_whole: the trainer had no state at that step that its checkpoints lack, such as unused generations.
    has_ended: the training has ended at that step.
    rollback: the settings `ckpt_step` and `rollback_id` of the job that wrote it.
    paused_in, data_layout: see `NativeCheckpoints`.
    """

    path: str
    step: int
    world_size: int
    is_extra: bool = False
    is_whole: bool = True
    has_ended: bool = False
    rollback: str = ""
    paused_in: int | None = None
    data_layout: int | None = None


class Load(NamedTuple):
    """What the framework loads at the start of a round.

    argument: the value for the framework's option: a path, or whatever the script has passed.
    committed: the checkpoint's entry in the record, or None if it is the script's choice.
    """

    argument: Any
    committed: Committed | None = None


def _as_candidate(checkpoint: Committed, *, is_damaged: bool = False) -> Candidate[Committed]:
    return Candidate(checkpoint, checkpoint.step, is_whole=checkpoint.is_whole, is_damaged=is_damaged)


def newest(checkpoints: list[Committed]) -> Committed | None:
    """Return the checkpoint that a restart would choose, if all of them exist."""
    return choose([_as_candidate(checkpoint) for checkpoint in checkpoints]).checkpoint


def last_good_paths(checkpoints: list[Committed], spared: Spared) -> set[str]:
    """Return the paths that retention must keep."""
    steps = spared.among([checkpoint.step for checkpoint in checkpoints if checkpoint.is_whole])
    return {checkpoint.path for checkpoint in checkpoints if checkpoint.step in steps}


def milestone_paths(checkpoints: list[Committed], retain_interval: int | None) -> set[str]:
    """Return the paths that `save_retain_interval` keeps: the first whole checkpoint from each multiple on."""
    if retain_interval is None:
        return set()
    first: dict[int, str] = {}
    for checkpoint in checkpoints:
        if checkpoint.is_whole and checkpoint.step >= retain_interval:
            first.setdefault(checkpoint.step // retain_interval, checkpoint.path)
    return set(first.values())


class Record(NativeCheckpointFormat[Committed]):
    """The file that lists a training's committed checkpoints. Only rank 0 changes it.

    Args:
        owner: Identifies the training. A file with another owner counts as empty.
        links: The directory for the hard links.

    Attributes:
        checkpoints: The committed checkpoints. The oldest is first.
        unfinished: The paths that have been begun but not committed.
        uncommitted: The step of each checkpoint that the training has written without a commit, by its path.
        abandoned: The `files.digests_of` each abandoned checkpoint, by its path.
        outdated: The spared checkpoints that the framework would have deleted. A commit deletes them once it may.
        initial: The checkpoint from which the script began this training.
    """

    def __init__(self, path: Path, owner: str, links: Path | None = None) -> None:
        self.path = path
        self._owner = owner
        self._links = links
        stored = self._read()
        self.checkpoints = [Committed(**fields) for fields in stored.get("checkpoints", ())]
        self.unfinished: list[str] = stored.get("unfinished", [])
        self.uncommitted: dict[str, int] = stored.get("uncommitted_steps", {})
        self.abandoned: dict[str, dict[str, str]] = stored.get("abandoned_digests", {})
        self.outdated: list[str] = stored.get("outdated", [])
        self.initial: str | None = stored.get("initial")
        self._surplus: list[str] = []
        """The paths that the latest commit has taken off the list, because of the limit on extra checkpoints."""

    def _read(self) -> dict[str, Any]:
        try:
            stored: dict[str, Any] = json.loads(read_limited(self.path))
        except FileNotFoundError:
            return {}
        except ValueError as error:
            raise ValueError(f"{self.path} cannot be read ({error}): delete it, and let the script resume") from None
        require_format(str(self.path), stored.get("format", FORMAT), FORMAT)
        if stored.get("owner") != self._owner:
            return {}
        return stored

    def write(self) -> None:
        content: dict[str, object] = {
            "format": FORMAT,
            "owner": self._owner,
            "initial": self.initial,
            "unfinished": self.unfinished,
            "checkpoints": [checkpoint._asdict() for checkpoint in self.checkpoints],
        }
        if self.uncommitted:
            content["uncommitted_steps"] = self.uncommitted
        if self.abandoned:
            content["abandoned_digests"] = self.abandoned
        if self.outdated:
            content["outdated"] = self.outdated
        files.write_durably(self.path, json.dumps(content, indent=1))

    # ---- resuming ---------------------------------------------------------------------------------------------

    def list_candidates(self) -> list[Candidate[Committed]]:
        present = [checkpoint for checkpoint in self.checkpoints if os.path.exists(checkpoint.path)]
        missing = [checkpoint for checkpoint in self.checkpoints if checkpoint not in present]
        candidates = [_as_candidate(checkpoint) for checkpoint in present]
        for checkpoint in missing:
            link = self._link_of(checkpoint)
            # Deleting only some checkpoints is a way to go back, but a trainer may delete its last one at the end.
            needs_link = checkpoint.has_ended or not present
            if needs_link and link is not None and os.path.exists(link):
                candidates.append(_as_candidate(checkpoint._replace(path=str(link))))
            else:
                candidates.append(_as_candidate(checkpoint, is_damaged=True))
        return candidates

    def choose_load(self, requested: Any, requested_step: int) -> Load:
        """Return what the framework must load, given the script's request and its step, which is -1 if unknown.

        Raises:
            FileNotFoundError: If all committed checkpoints are gone.
            ValueError: If the request is refused, nothing is committed, and the training's start is abandoned too.
                Also if the request would win, but is an abandoned checkpoint that has changed.
        """
        if not self.checkpoints or requested_step > self.checkpoints[-1].step:
            self._refuse_changed(requested)
        if self._is_unfinished(requested) or self.is_abandoned(requested):
            if not self.checkpoints and self.is_abandoned(self.initial):
                raise ValueError(
                    f"the training has gone back to a step before {self.initial}, from which it began, and cannot load "
                    f"{requested}: request an earlier checkpoint, or delete {self.path} to load this one"
                )
            requested = self.initial
        elif self.checkpoints and requested_step > self.checkpoints[-1].step:
            return Load(requested)
        choice = find_checkpoint(self)
        if choice.is_lost:
            raise FileNotFoundError(
                f"the training's checkpoint {self.checkpoints[-1].path} is missing: use an output directory that all "
                f"nodes and jobs share, or delete {self.path} to start over"
            )
        if choice.checkpoint is None:
            return Load(requested)
        return Load(choice.checkpoint.path, choice.checkpoint)

    def _is_unfinished(self, requested: object) -> bool:
        return isinstance(requested, str | Path) and os.path.abspath(requested) in self.unfinished

    def is_abandoned(self, requested: object) -> bool:
        """Return whether `requested` is an existing path that the training has abandoned."""
        if not isinstance(requested, str | Path):
            return False
        return os.path.abspath(requested) in self.abandoned and os.path.exists(requested)

    def _refuse_changed(self, requested: Any) -> None:
        if not self.is_abandoned(requested) or self._is_unfinished(requested):
            return
        for path, digest in self.abandoned[os.path.abspath(requested)].items():
            if files.digest(path) not in (digest, None):
                raise ValueError(
                    f"the training has gone back to a step before {requested}, and {path} has changed since, so it is "
                    f"unknown whether that is a new checkpoint: delete {self.path} to load it, or move the checkpoint "
                    "away to continue without it"
                )

    def needs_clearing(self, step: int) -> bool:
        """Return whether `clear` would change the record."""
        return bool(self.checkpoints) or any(written > step for written in self.uncommitted.values())

    def forget_missing_after(self, step: int) -> bool:
        """Take the deleted checkpoints of later steps off the list, and return whether there were any.

        The framework will write those paths again, and they must not count as committed meanwhile.
        """
        before = self.checkpoints
        self.checkpoints = [entry for entry in before if entry.step <= step or os.path.exists(entry.path)]
        return self.checkpoints != before

    def clear(self, step: int) -> None:
        """Empty the stored list, because the training continues from perdure's checkpoint of `step`."""
        self.abandon_after(step)
        self.checkpoints = []
        self.write()
        self._delete_links(kept=None)

    def abandon_after(self, step: int) -> None:
        """Take the later steps off the list. A script that looks for its highest step must not get one of them."""
        self.abandoned = {path: digests for path, digests in self.abandoned.items() if os.path.exists(path)}
        steps = self.uncommitted | {checkpoint.path: checkpoint.step for checkpoint in self.checkpoints}
        for path, written in steps.items():
            if written > step and os.path.exists(path):
                self.abandoned[path] = files.digests_of(path)
        self.uncommitted = {path: written for path, written in self.uncommitted.items() if written <= step}
        self.checkpoints = [checkpoint for checkpoint in self.checkpoints if checkpoint.step <= step]

    # ---- saving -----------------------------------------------------------------------------------------------

    def begin(self, path: str) -> None:
        """Note that the framework begins to write `path`."""
        if all(checkpoint.path != path for checkpoint in self.checkpoints):
            others = [other for other in self.unfinished if other != path and os.path.exists(other)]
            self.unfinished = [*others, path]

    def begin_uncommitted(self, path: str, step: int) -> None:
        """Note that the framework begins to write `path`, and that no commit may follow."""
        self.abandoned.pop(path, None)
        self.uncommitted = {other: written for other, written in self.uncommitted.items() if os.path.exists(other)}
        self.uncommitted[path] = step

    def commit(
        self,
        checkpoint: Committed,
        *,
        kept: int | None = None,
        retain_interval: int | None = None,
        spared: Spared = NOTHING_SPARED,
    ) -> None:
        """List a checkpoint, and store the record.

        kept, retain_interval: see `surplus_of`. Those checkpoints leave the list.
        spared: the checkpoints that stay too.

        Raises:
            OSError: If the record cannot be stored. The next commit then lists this checkpoint too.
        """
        before = [entry for entry in self.checkpoints if entry.path != checkpoint.path]
        self.abandon_after(checkpoint.step)
        self.abandoned.pop(checkpoint.path, None)
        self.uncommitted.pop(checkpoint.path, None)
        self.unfinished = [path for path in self.unfinished if path != checkpoint.path]
        listed = [entry for entry in self.checkpoints if entry.path != checkpoint.path and os.path.exists(entry.path)]
        listed.append(checkpoint)
        protected = last_good_paths(listed, spared)
        outdated = [entry.path for entry in listed[:-1] if entry.path in self.outdated]
        if kept is None:  # no later commit would name the previous checkpoint again
            outdated += [path for path in surplus_of(listed, None, retain_interval) if path not in outdated]
        old = dict.fromkeys((*surplus_of(listed, kept, retain_interval), *outdated))
        surplus = [path for path in old if path not in protected]
        self.outdated = [path for path in outdated if path in protected]
        self.checkpoints = [entry for entry in listed if entry.path not in surplus]
        try:
            if newest(self.checkpoints) == checkpoint:
                self._link(checkpoint)
            self.write()
        except OSError:
            self.checkpoints = [*before, checkpoint]
            raise
        self._surplus = surplus

    def delete_replaced(self, checkpoint: Committed) -> None:
        """After the commit of `checkpoint`, delete the hard links and the extra checkpoints that it has replaced."""
        if newest(self.checkpoints) == checkpoint:
            self._delete_links(kept=self._link_of(checkpoint))
        while self._surplus:
            files.discard(Path(self._surplus.pop(0)))

    def mark_ended(self, step: int, paused_in: int | None) -> bool:
        """Mark the checkpoints of `step` as the training's end, and return whether there are any."""
        is_listed = False
        for index, checkpoint in enumerate(self.checkpoints):
            if checkpoint.step == step:
                self.checkpoints[index] = checkpoint._replace(has_ended=True, paused_in=paused_in)
                is_listed = True
        return is_listed

    # ---- hard links -------------------------------------------------------------------------------------------

    def _link_of(self, checkpoint: Committed) -> Path | None:
        if self._links is None:
            return None
        return self._links / Path(checkpoint.path).name

    def _link(self, checkpoint: Committed) -> None:
        link = self._link_of(checkpoint)
        is_in_save = self.path.parent in Path(checkpoint.path).parents
        if link is not None and not is_in_save:
            files.link(Path(checkpoint.path), link)

    def _delete_links(self, *, kept: Path | None) -> None:
        if self._links is None:
            return
        for link in list(self._links.glob("*")):
            if link != kept:
                files.discard(link)


def surplus_of(checkpoints: list[Committed], kept: int | None, retain_interval: int | None = None) -> list[str]:
    """Return the paths of the extra checkpoints that are older than the newest `kept` whole ones, except milestones.

    Without `kept`, that is only the previous checkpoint if there is a `retain_interval`, and otherwise none.
    """
    whole = [checkpoint for checkpoint in checkpoints if checkpoint.is_whole]
    old: list[Committed] = []
    if kept:
        old = whole[:-kept]
    elif retain_interval is not None and whole[-1:] == checkpoints[-1:]:
        old = whole[-2:-1]
    milestones = milestone_paths(checkpoints, retain_interval)
    return [checkpoint.path for checkpoint in old if checkpoint.is_extra and checkpoint.path not in milestones]
