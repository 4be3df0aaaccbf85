"""Makes Bridge's checkpoints survive a fault in a save.

Durable checkpoints stay in Bridge's format and are written by Bridge, so that its export and conversion tools read
them. But Bridge has three windows in which a fault destroys the only checkpoint that it would load:

1. It overwrites its tracker files in place, and before the checkpoint's run_config.yaml exists. Here it writes them
   under temporary names, and `_commit` renames them last.
2. With `most_recent_k`, it can delete older checkpoints before the new one is complete. Here that follows the commit.
3. At the end of training it can write the last step a second time, in place. Here that save is skipped.

Local checkpoints are perdure's, with its replication, and the controller chooses the one to resume from.
"""

import os
import shutil
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from ... import Round
from ..nvrx.local_checkpoints import MegatronLocalCheckpoints
from .save_workers import schedule_async_save, tracking_workers
from .seams import argument, replace
from .settings import is_url

CHECKPOINT_SEAMS = (
    "save_checkpoint(state, non_persistent_ckpt)",
    "schedule_async_save(global_state, async_request)",
    "init_checkpointing_context(checkpoint_config)",
    "cleanup_old_non_persistent_checkpoint(save_dir, leave_ckpt_num)",
    "get_checkpoint_train_state_filename(checkpoints_path, prefix)",
    "get_checkpoint_tracker_filename",
)
UNCOMMITTED = ".uncommitted"
RUN_CONFIG = "run_config.yaml"
"""A file that Bridge writes after all shards of a checkpoint."""


class BridgeSaves:
    """Bridge's saves in one round. As a context manager, it is the instance that the replaced functions use."""

    current: "ClassVar[BridgeSaves | None]" = None

    def __init__(self, round: Round) -> None:
        self._round = round
        self._saved_step: int | None = None
        """The step of the newest checkpoint in `save` that this round has written or loaded."""
        self._trackers: list[str] | None = None
        """The tracker files of the save in progress; None outside `save_checkpoint`, and empty except on rank 0."""
        self._keep: dict[Path, int] = {}
        """How many checkpoints to keep, by directory."""

    def __enter__(self) -> None:
        BridgeSaves.current = self

    def __exit__(self, *error: object) -> None:
        BridgeSaves.current = None

    def init_checkpointing_context(self, original: object, checkpoint_config: Any) -> dict[str, Any]:
        is_local = checkpoint_config.non_persistent_ckpt_type == "local"
        return {"local_checkpoint_manager": MegatronLocalCheckpoints(self._round)} if is_local else {}

    def on_checkpoint_loaded(self, original: object, is_local_chkpt: bool, global_state: Any) -> None:
        config = global_state.cfg.checkpoint
        if not is_local_chkpt and config.load == config.save and config.non_persistent_ckpt_type != "global":
            self._saved_step = global_state.train_state.step

    def save_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        state = argument(original, "state", args, kwargs)
        is_persistent = not argument(original, "non_persistent_ckpt", args, kwargs)
        config, step = state.cfg.checkpoint, state.train_state.step
        if is_persistent and step == self._saved_step:
            return
        is_local = not is_persistent and config.non_persistent_ckpt_type == "local"
        trackers: list[str] = []
        self._trackers = None if is_local or is_url(config.save) else trackers
        try:
            tracking_workers(original, *args, **kwargs)
        finally:
            self._trackers = None
        if not config.async_save:
            self._commit(trackers, step, in_background=False)
        if is_persistent:
            self._saved_step = step

    def schedule_async_save(self, original: Callable[..., Any], global_state: Any, async_request: Any) -> None:
        if self._trackers:
            step = global_state.train_state.step
            async_request.add_finalize_fn(partial(self._commit, self._trackers, step, in_background=True))
        schedule_async_save(original, global_state, async_request)

    def get_checkpoint_train_state_filename(
        self, original: Callable[..., str], checkpoints_path: str, prefix: str | None = None
    ) -> str:
        path = original(checkpoints_path, prefix)
        return path if prefix is None else self._uncommitted(path)

    def get_checkpoint_tracker_filename(self, original: Callable[..., str], *args: Any, **kwargs: Any) -> str:
        return self._uncommitted(original(*args, **kwargs))

    def _uncommitted(self, tracker: str) -> str:
        if self._trackers is None:
            return tracker
        self._trackers.append(tracker)
        return tracker + UNCOMMITTED

    def cleanup_old_non_persistent_checkpoint(
        self, original: Callable[..., None], save_dir: str, leave_ckpt_num: int = 1, *args: Any, **kwargs: Any
    ) -> None:
        if is_url(save_dir):
            original(save_dir, leave_ckpt_num, *args, **kwargs)
        else:
            self._keep[Path(save_dir)] = leave_ckpt_num

    def _commit(self, trackers: list[str], step: int, *, in_background: bool) -> None:
        """Make the complete checkpoint of `step` the one that Bridge loads, and then delete older ones."""
        if not trackers:
            return
        folder = Path(trackers[0]).parent
        checkpoint = folder / f"iter_{step:07d}"
        for path in (*(each for each in checkpoint.iterdir() if each.suffix != ".distcp"), checkpoint):
            _sync(path)  # the shards were synced by their writers
        for tracker in trackers:
            written = Path(tracker + UNCOMMITTED)
            if tracker.endswith(".txt"):
                written.write_text(str(step))  # after an asynchronous save, Bridge 0.3 writes the current step instead
            _sync(written)
            written.replace(tracker)
        _sync(folder)
        if old := _superseded(folder, step, self._keep.get(folder, 0)):
            threading.Thread(target=_delete, args=(old,)).start() if in_background else _delete(old)


def _superseded(folder: Path, step: int, keep: int) -> list[Path]:
    """Return the checkpoints that are older than the newest `keep` complete ones up to `step`."""
    numbered = sorted((int(each.name[5:]), each) for each in folder.glob("iter_*") if each.name[5:].isdigit())
    complete = [number for number, each in numbered if number <= step and (each / RUN_CONFIG).exists()]
    return [each for number, each in numbered if number < complete[-keep]] if 0 < keep <= len(complete) else []


def _delete(checkpoints: list[Path]) -> None:
    for each in checkpoints:
        (each / RUN_CONFIG).unlink(missing_ok=True)  # first, so that a partly deleted checkpoint counts as incomplete
        shutil.rmtree(each, ignore_errors=True)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def install_saves(checkpointing: Any, fault_tolerance: Any) -> None:
    """Route these two modules of Bridge through `BridgeSaves.current`."""
    for seam in CHECKPOINT_SEAMS:
        name = seam.partition("(")[0]
        replace(checkpointing, name, partial(_through_current, name), everywhere=not name.startswith("get_"))
    replace(fault_tolerance, "on_checkpoint_loaded", partial(_through_current, "on_checkpoint_loaded"))


def _through_current(name: str, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    saves = BridgeSaves.current
    return original(*args, **kwargs) if saves is None else getattr(saves, name)(original, *args, **kwargs)
