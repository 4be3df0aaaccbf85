"""torchtitan's own checkpoints, through the public methods that its checkpoint manager has in all versions.

torchtitan commits a checkpoint itself, by writing its `.metadata` last. So a restart may also use one that perdure has
not recorded, as after an asynchronous save: the newest of them is the request that
`training/boundary/checkpoint_record.py` weighs against the record.
"""

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch.distributed as dist

from ...protocol.patching.patches import Patches
from ...worker_runtime.training.boundary.files import is_url
from ...worker_runtime.training.boundary.training import FrameworkRound

OPTIONAL_INTERNALS = ("_should_save",)

MARKERS = (".metadata", "model.safetensors.index.json")
"""torchtitan takes a directory with one of these files for a complete checkpoint."""
RESUMABLE_MARKERS = (".metadata", "metadata.pkl")
"""The files that mark a checkpoint which can be loaded: of DCP, and of `TorchCheckpointingManager`."""
STEP_DIRECTORY = re.compile(r"step-(\d+)")
NEWEST = -1
"""The value of `load_step` that asks for the newest checkpoint."""


class TitanCheckpoints:
    """The checkpoint manager of one trainer, which may be None or disabled."""

    def __init__(self, training: FrameworkRound, manager: Any, last_step: int) -> None:
        self._training = training
        self._manager = manager
        self._last_step = last_step
        self.is_enabled: bool = manager is not None and getattr(manager, "enable", True)
        self.can_save = self.is_enabled and not getattr(manager, "load_only", False)
        self.directory: str | None = self._manager.folder if self.is_enabled else None
        self._is_local = self.directory is not None and not is_url(self.directory)
        self._purges = self._is_local and getattr(manager, "purge_queue", None) is not None

    def load(self, original: Callable[..., bool], step: int) -> bool:
        """Load the same checkpoint on all ranks. `step` is the configuration's `load_step`."""
        if not self._is_local:
            return original(step=step)
        path = self._choose(step)
        chosen = self._training.native.chosen
        if chosen is not None and chosen.step < self._last_step:
            self._training.native.refuse_other_world()
        with Patches() as patches:
            if path is None:
                # Version 0.2 ignores initial_load_path once the folder exists, even with only an unfinished checkpoint.
                patches.replace(self._manager, "folder", os.path.join(self._manager.folder, "none"))
                return original(step=NEWEST)
            patches.replace(self._manager, "folder", os.path.dirname(path))
            return original(step=int(path.rpartition("-")[2]))

    def _choose(self, load_step: int) -> str | None:
        step: int | None = load_step
        if load_step == NEWEST:
            step = max(self._finished_steps(), default=None)
        if step is None:
            return self._training.native.choose(None, -1)
        return self._training.native.choose(str(self._path(step)), step)

    def _finished_steps(self) -> list[int]:
        """Return the steps of the checkpoints that torchtitan has finished, and from which it can resume."""
        steps: list[int] = []
        for name in RESUMABLE_MARKERS:
            for marker in Path(self._manager.folder).glob(f"step-*/{name}"):
                match = STEP_DIRECTORY.fullmatch(marker.parent.name)
                if match is not None and self._is_resumable(int(match[1])):
                    steps.append(int(match[1]))
        return steps

    def save(self, original: Callable[..., Any], curr_step: int, last_step: bool = False) -> Any:
        """Replace the manager's `save`, which torchtitan calls in every step."""
        training = self._training
        if not self.is_due(curr_step, last_step=last_step):
            return original(curr_step, last_step=last_step)
        is_awaited = not training.saves and (training.native.is_requested or training.round.must_save(curr_step))
        if retain_interval := training.round.settings.save_retain_interval:
            is_awaited = is_awaited or curr_step % retain_interval == 0  # only a committed milestone is spared
        with training.phases.saving():
            self._mark_unfinished(curr_step)
            if self._is_local:
                training.native.begin_uncommitted(str(self._path(curr_step)), curr_step)
            if self._purges and not training.saves:
                training.native.update_spared(curr_step)
            training.framework_saved = True
            result = original(curr_step, last_step=last_step)
            is_complete = is_awaited or last_step or self._future() is None
            if not training.saves and is_complete and self._is_local and self._is_resumable(curr_step):
                self.wait()
                training.native.commit(str(self._path(curr_step)), curr_step)
            return result

    def guard_purges(self, patches: Patches) -> None:
        """Let `keep_latest_k` spare the milestones and the last good checkpoint."""
        if self._purges:
            patches.wrap(self._manager.purge_queue, "put", self._purge)

    def _purge(self, original: Callable[..., None], item: object, *args: Any, **kwargs: Any) -> None:
        """item: a checkpoint's path, or the object that ends the thread."""
        if not isinstance(item, str) or not self._is_spared(item):
            original(item, *args, **kwargs)

    def _is_spared(self, path: str) -> bool:
        """An asynchronous save gets no commit, so the record may lack the last good checkpoint."""
        native = self._training.native
        last_good = native.spared.among(self._finished_steps())
        return native.spares(path) or any(Path(path) == self._path(step) for step in last_good)

    def _mark_unfinished(self, step: int) -> None:
        """After a restart, torchtitan may overwrite a checkpoint, which must not look complete meanwhile."""
        if self._training.round.rank == 0 and self._is_local:
            for name in MARKERS:
                (self._path(step) / name).unlink(missing_ok=True)
        dist.barrier()  # pyright: ignore[reportUnknownMemberType]

    def save_now(self, step: int) -> None:
        if self.can_save:
            with Patches() as patches:
                patches.replace(self._manager, "interval", 1)
                self._manager.save(step)

    def wait(self) -> None:
        """Wait for an asynchronous save."""
        future = self._future()
        if future is not None:
            future.result()

    def _future(self) -> Any:
        return getattr(self._manager, "save_future", None)

    def is_due(self, step: int, *, last_step: bool) -> bool:
        """Return whether torchtitan saves `step`."""
        if not self.can_save:
            return False
        if hasattr(self._manager, "_should_save"):
            return self._manager._should_save(step, last_step)
        return last_step or step % self._manager.interval == 0

    def _is_resumable(self, step: int) -> bool:
        return step != self._last_step or not getattr(self._manager, "last_save_model_only", False)

    def _path(self, step: int) -> Path:
        return Path(self._manager.folder, f"step-{step}")
