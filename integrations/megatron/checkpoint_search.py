"""Finds the checkpoint that a round of Megatron Bridge resumes from. All ranks search together.

The candidates are the controller's choice among perdure's checkpoints, and the newest intact checkpoint in each
directory that Bridge writes to. They do not depend on which writer the round uses, so a job can change its writer.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from importlib import import_module
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from ... import PerdureError, Round, forbid_restart
from ...checkpoint_io.api.checkpointer import read_resumed
from ...checkpoint_io.directory.catalog import inspect_committed
from ...checkpoint_io.format.names import DCP_METADATA, committed_name
from .checkpoint_directory import (
    LOAD_FAILED,
    RUN_CONFIG,
    content_damage,
    is_perdures,
    point_trackers,
    read_origin,
    steps_in,
    tracked_step,
    visible_damage,
)
from .checkpoint_option import CHECKPOINTING, MANAGER, has_foreign_manager
from .checkpoint_origin import (
    ORIGIN,
    Origin,
    ResumeCandidate,
    choose_candidate,
    decode_origin,
    first_load_options,
    is_own,
    is_same_directory,
)
from .checkpoint_ranks import distributed, first_of_any_rank, from_rank_zero
from .checkpoint_state import layout_of
from .settings import is_url


class CannotResume(PerdureError, RuntimeError):
    """Megatron Bridge cannot continue the training exactly, and a restart would not change that."""


def refuse_resume(why: str) -> CannotResume:
    """Forbid a restart, and return the error to raise. All ranks must call this."""
    if distributed.get_rank() == 0:
        forbid_restart(why)
    distributed.barrier()
    return CannotResume(why)


def non_persistent_root(checkpoint: Any) -> str:
    """Return the directory of Bridge's global non-persistent checkpoints."""
    return checkpoint.non_persistent_global_ckpt_dir or os.path.join(checkpoint.save, "non_persistent")


def omitted_state(checkpoint: Any) -> tuple[str, ...]:
    """Return `Origin.lacks` for the durable checkpoints of this `CheckpointConfig`."""
    return tuple(part for part in ("optim", "rng") if not getattr(checkpoint, f"save_{part}"))


def unloadable_steps(
    root: Path, origin: Origin, layout: str, others: Mapping[int, Origin | None]
) -> list[tuple[int, int]]:
    """Return the ranges of steps in which the search would not follow the controller's choice after a rollback.

    A checkpoint with other first-load options is not this training's, and one that Bridge has written wins over the
    earlier ones. Each range begins after a loadable checkpoint, so that it covers the local checkpoints in between.

    others: the origins of local checkpoints, by step.
    """
    paths = {step: root / committed_name(step) for step in steps_in(root)}
    bridges = [step for step, path in paths.items() if not is_perdures(path)]
    if tracked_step(root) in bridges:
        return [(0, max([*paths, *others]))]
    origins, newest = dict(others), max(bridges, default=-1)
    for step in (each for each in paths if each > newest and each not in others):
        origins[step] = None
        with suppress(OSError, ValueError):
            origins[step] = read_origin(paths[step])

    def is_loadable(step: int) -> bool:
        saved = origins.get(step) if step > newest else None
        return saved is not None and saved.layout == layout and is_own(ResumeCandidate(step, saved), origin.options)

    ranges, first = list[tuple[int, int]](), 0
    for loadable, steps in groupby(sorted({*paths, *others}), is_loadable):
        last = max(steps)
        ranges += [] if loadable else [(first, last)]
        first = last + 1
    return ranges


class ResumeSearch:
    """One round's search. `origin` is that of the checkpoints which the round will save."""

    def __init__(self, round: Round, config: Any, origin: Origin) -> None:
        self._round, self._config, self._options, self._attempt = round, config, origin.options, origin.attempt
        self._damaged: dict[Path, str] = {}
        self._has_lost_own = False
        """Whether one of the damaged checkpoints belongs to this training. Known on rank 0."""
        self._durable: list[ResumeCandidate] = []

    @property
    def durable_step(self) -> int:
        """On rank 0, the newest step of this training in Bridge's directories, or -1."""
        return max((each.step for each in self._durable if is_own(each, self._options, self._attempt)), default=-1)

    def run(self) -> ResumeCandidate | None:
        """Return the checkpoint to resume from, or None for a first load. Raises CannotResume if all are damaged."""
        controllers = self._controllers_choice()
        remote = [found for root in self._roots() if is_url(root) for found in self._at_url(root)]
        while True:
            chosen, unverified, refusal = from_rank_zero(partial(self._choose, controllers, remote))
            if refusal:
                raise refuse_resume(refusal)
            if unverified is None or self._verify(unverified):
                break
        if self._round.rank == 0 and self._has_lost_own:
            for each in self._durable:  # Bridge will overwrite the damaged step, which the trackers must not name then
                point_trackers(Path(each.root), each.step)
        return chosen

    def tracks_rejected(self) -> bool:
        """On rank 0, whether the tracker files name a checkpoint of this job that the controller has ruled out.

        That happens if the only one is a rescue that turns out to be bad. Bridge's first load must not find it.
        """
        round, load = self._round, self._config.checkpoint.load
        if round.resume is not None or self._durable or not is_same_directory(load, round.settings.save):
            return False
        if (step := tracked_step(Path(load))) <= 0:
            return False
        context, found = cast(Any, round.checkpointer).context, inspect_committed(Path(load, committed_name(step)))
        if found is None:  # a later rescue would have had a periodic checkpoint to fall back to
            checkpoint = self._config.checkpoint
            manager, every = getattr(checkpoint, "custom_manager_class", None), checkpoint.save_interval
            return manager == MANAGER or (manager is None and step <= (every or step))
        return found.save is not None and (found.save.epoch, found.function) == (context.epoch, context.function)

    def _controllers_choice(self) -> list[ResumeCandidate]:
        round, resume = self._round, self._round.resume
        if resume is None or (resume.durable and from_rank_zero(partial(self._is_overtaken, resume.step))):
            return []
        entries = {ORIGIN: ""}
        read_resumed(cast(Any, round.checkpointer), entries, partial=True)
        origin = decode_origin(entries[ORIGIN]) if entries[ORIGIN] else None
        if origin is not None and origin.layout:
            fits = origin.layout == layout_of(self._config)
        else:
            fits = resume.world_size == round.world_size
        if not fits and not resume.durable and round.rank == 0:
            round.log(f"the local checkpoint of step {resume.step} has another layout, and is not used", "warning")
        return [ResumeCandidate(resume.step, origin)] if fits else []

    def _roots(self) -> list[str]:
        checkpoint = self._config.checkpoint
        if not checkpoint.save:
            return []
        has_global = checkpoint.non_persistent_ckpt_type == "global"
        return [str(checkpoint.save), *([str(non_persistent_root(checkpoint))] if has_global else [])]

    def _at_url(self, root: str) -> list[ResumeCandidate]:
        """Return the newest checkpoint in an object store. Its run_config.yaml stands in for its origin."""
        bridge: Any = import_module(CHECKPOINTING)
        tracker = bridge.get_checkpoint_train_state_filename(root, prefix="latest")
        if not from_rank_zero(lambda: bridge.file_exists(tracker)):
            return []
        step = bridge.read_train_state(tracker).step
        run_config = bridge.read_run_config(f"{bridge.get_checkpoint_name(root, step)}/{RUN_CONFIG}")
        saved = SimpleNamespace(**run_config["checkpoint"])
        options = first_load_options(saved, self._options.get("stage", 0), self._options.get("rollback_id"))
        options |= {name: self._options[name] for name in self._options.keys() & {"layout"}}
        return [ResumeCandidate(step, Origin(options, lacks=omitted_state(saved)), root)]

    def _verify(self, path: Path) -> bool:
        round = self._round
        with round.pause(max=round.settings.save_timeout):
            damage = first_of_any_rank(content_damage(path, round.rank, round.world_size))
        if round.rank == 0 and damage:
            self._note_damage(path, damage)
        elif round.rank == 0 and (path / LOAD_FAILED).exists():
            (path / LOAD_FAILED).unlink()
        return not damage

    # ---- on rank 0 ------------------------------------------------------------------------------------------------

    def _is_overtaken(self, step: int) -> bool:
        """Whether Bridge's writer has replaced or deleted perdure's checkpoint, unknown to the controller."""
        if (root := self._round.settings.save) is None:
            return True
        own, tracked = (Path(root, committed_name(each)) for each in (step, max(tracked_step(Path(root)), 0)))
        return not is_perdures(own) and tracked.exists() and not is_perdures(tracked)

    def _choose(
        self, controllers: list[ResumeCandidate], remote: list[ResumeCandidate]
    ) -> tuple[ResumeCandidate | None, Path | None, str]:
        """Return the best checkpoint, its path if its contents must be verified, and the reason to end the job."""
        found = (self._newest_in(root, controllers) for root in self._roots() if not is_url(root))
        self._durable = [each for each in found if each is not None]
        chosen = choose_candidate([*controllers, *remote, *self._durable], self._options, self._attempt)
        if chosen is None and self._options.keys() <= {"ckpt_step", "rollback_id"}:  # it may be on the local tier only
            chosen = next((each for each in controllers if each.step == self._round.settings.ckpt_step), None)
        if chosen is None and self._has_lost_own:
            path, why = next(iter(self._damaged.items()))
            fix = "restore one from a backup, or start over with another checkpoint.save"
            return None, None, f"every checkpoint of this training is damaged ({path}: {why}); {fix}"
        if chosen is None or not chosen.root or is_url(chosen.root):
            return chosen, None, ""
        path = Path(chosen.root, committed_name(chosen.step))
        return chosen, path if is_perdures(path) or (path / LOAD_FAILED).exists() else None, ""

    def _newest_in(self, root: str, controllers: list[ResumeCandidate]) -> ResumeCandidate | None:
        """Return the newest intact checkpoint up to the step in the tracker files."""
        tracked, resume = tracked_step(Path(root)), self._round.resume
        is_managed = is_same_directory(root, self._round.settings.save)
        for step in (each for each in steps_in(Path(root)) if 0 < each <= tracked):
            path = Path(root, committed_name(step))
            if is_managed and is_perdures(path):
                if resume is None or step > resume.step:
                    continue  # the controller has ruled it out
                if controllers:
                    return None
            is_known_format = not has_foreign_manager(self._config.checkpoint) or (path / DCP_METADATA).exists()
            if is_known_format and path not in self._damaged and (damage := visible_damage(path)):
                self._note_damage(path, damage)
            if path not in self._damaged:
                return ResumeCandidate(step, read_origin(path), root)
        return None

    def _note_damage(self, path: Path, why: str) -> None:
        self._damaged[path] = why
        self._round.log(f"the checkpoint {path} is damaged, and is not used: {why}", "warning")
        try:
            self._has_lost_own |= is_own(ResumeCandidate(0, read_origin(path), str(path)), self._options, self._attempt)
        except ValueError:
            self._has_lost_own = True
