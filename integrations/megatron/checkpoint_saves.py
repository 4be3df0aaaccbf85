"""Makes the checkpoints that Megatron Bridge writes itself survive a fault in a save.

Bridge has three windows in which a fault destroys the only checkpoint that it would load:

1. It overwrites its tracker files in place, in some versions before the checkpoint is complete. Here it writes them
   under temporary names, and `BridgeFormat.commit` renames them last.
2. It can delete older checkpoints before the new one is complete. Here deletions and callbacks follow the commit.
3. At the end of training it can write the last step a second time, in place. Here that save is skipped.
"""

import inspect
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

from ... import Round, report_checkpoint
from ...checkpoint_io.format.names import TRACKER, committed_name
from ...protocol.patching.patches import Patches
from ..common.files import is_url
from .checkpoint_directory import (
    RUN_CONFIG,
    beyond_most_recent,
    delete_checkpoints,
    is_kept,
    is_perdures,
    non_persistent_root,
    set_aside,
    size_of,
    tracked_step,
)
from .checkpoint_formats import UNCOMMITTED, BridgeFormat
from .checkpoint_origin import ORIGIN_FILE, Origin, ResumeCandidate, omitted_state
from .checkpoint_ranks import distributed, fire_saved
from .save_lines import SaveLines
from .save_workers import schedule_async_save, tracking_workers


@dataclass(slots=True)
class _DurableSave:
    """One durable save of Bridge.

    is_trainings: see `BridgeSaves.is_trainings`.
    root: None for a URL, where Bridge commits by itself.
    retain_interval: `save_retain_interval`, if it applies.
    fire: runs the user's callbacks.
    """

    step: int
    is_trainings: bool
    root: Path | None
    origin: Origin
    retain_interval: int | None
    fire: Callable[[], None]
    began: float = field(default_factory=monotonic)


class BridgeSaves:
    """Bridge's saves in one round. Most public methods replace Bridge's functions of the same names.

    Attributes:
        saved_step: The step of the newest checkpoint in `save` that this round has written or loaded.
        lines: Prints Bridge's lines about the checkpoints of both writers.
    """

    def __init__(self, round: Round, state: Any, origin: Origin) -> None:
        self._round = round
        self._state = state
        self._origin = origin
        self._format = BridgeFormat(round, state.cfg.checkpoint, origin)
        self._root = state.cfg.checkpoint.save
        self.saved_step: int | None = None
        self.lines = SaveLines(round, state.cfg)
        self._save: _DurableSave | None = None
        """Set inside `save_checkpoint`."""
        self._keep: dict[Path, int] = {}
        """How many checkpoints to keep, by directory."""
        self._has_warned = False

    def is_trainings(self, state: Any) -> bool:
        """Whether a save of this `GlobalState` is one to resume from, rather than a callback's export."""
        return state is self._state and state.cfg.checkpoint.save == self._root

    def save_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        given = inspect.signature(original).bind(*args, **kwargs).arguments
        state = given["state"]
        config = state.cfg.checkpoint
        step = state.train_state.step
        is_persistent = not given.get("non_persistent_ckpt")
        is_trainings = self.is_trainings(state)
        if is_trainings and is_persistent and step == self.saved_step:
            return
        if config.async_save and state.async_calls_queue is None:  # perdure's writer does not start it
            state.initialize_async_checkpoint_worker()
        if not is_persistent and config.non_persistent_ckpt_type == "local":
            self._save_locally(partial(original, **given), config, given["optimizer"])
            return
        if is_persistent:
            root = config.save
            retain_interval = getattr(config, "save_retain_interval", None)
        else:
            root = non_persistent_root(config)
            retain_interval = None
        callbacks = given.pop("callback_manager", None)  # they run after the commit
        save = _DurableSave(
            step=step,
            is_trainings=is_trainings,
            root=None if is_url(root) else Path(root),
            origin=self._origin.saved_now(lacks=omitted_state(config)),
            retain_interval=retain_interval,
            fire=partial(fire_saved, callbacks, state, given["model"], given["optimizer"]),
        )
        self._save = save
        self.lines.hold(step)
        try:
            with self._round.section("checkpointing"):
                self._clear_leftovers(save)
            tracking_workers(original, **given)
        finally:
            self._save = None
        if not config.async_save:
            with self._round.section("checkpointing"):
                self._finish(save, in_background=False)
        if is_trainings and is_persistent:
            self.saved_step = step

    def _save_locally(self, save: Callable[[], None], config: Any, optimizer: object) -> None:
        """A local checkpoint serves only to resume, so it has the whole state whatever the durable ones leave out."""
        if hasattr(optimizer, "save_state_dict_to_file"):
            if self._round.rank == 0 and not self._has_warned:
                why = f"this version of {type(optimizer).__name__} writes its state outside of them"
                self._round.log(f"no local checkpoints are saved, because {why}; upgrade megatron-core", "warning")
            self._has_warned = True
            return
        with Patches() as patches:
            patches.replace(config, "save_optim", value=True)
            patches.replace(config, "save_rng", value=True)
            tracking_workers(save)

    def _clear_leftovers(self, save: _DurableSave) -> None:
        """Bridge writes in place, and would later read stale files of an earlier checkpoint of the same step."""
        if self._round.rank == 0 and save.root is not None:
            (save.root / (TRACKER + UNCOMMITTED)).unlink(missing_ok=True)
            checkpoint = save.root / committed_name(save.step)
            if is_kept(checkpoint):
                self._round.log(f"moved the kept checkpoint of step {save.step} to {set_aside(save.root, save.step)}")
            elif is_perdures(checkpoint):
                delete_checkpoints([checkpoint])
            for name in (RUN_CONFIG, ORIGIN_FILE):
                (checkpoint / name).unlink(missing_ok=True)
        distributed.barrier()

    def schedule_async_save(self, original: Callable[..., Any], global_state: Any, async_request: Any) -> None:
        if self._save is not None:
            async_request.add_finalize_fn(partial(self._finish, self._save, in_background=True))
        schedule_async_save(original, global_state, async_request)

    def get_checkpoint_train_state_filename(
        self, original: Callable[..., str], checkpoints_path: str, prefix: str | None = None
    ) -> str:
        path = original(checkpoints_path, prefix)
        if prefix is None:  # the file inside a checkpoint, and not the tracker file
            return path
        return self._uncommitted(path)

    def get_checkpoint_tracker_filename(self, original: Callable[..., str], *args: Any, **kwargs: Any) -> str:
        return self._uncommitted(original(*args, **kwargs))

    def _uncommitted(self, tracker: str) -> str:
        if self._save is None or self._save.root is None:
            return tracker
        return tracker + UNCOMMITTED

    def cleanup_old_non_persistent_checkpoint(
        self, original: Callable[..., None], save_dir: str, leave_ckpt_num: int = 1, *args: Any, **kwargs: Any
    ) -> None:
        if is_url(save_dir):
            original(save_dir, leave_ckpt_num, *args, **kwargs)
        else:
            self._keep[Path(save_dir)] = leave_ckpt_num

    def _finish(self, save: _DurableSave, *, in_background: bool) -> None:
        if self._round.rank == 0:
            nbytes = 0
            if save.root is not None:
                nbytes = self._commit(save, save.root, in_background=in_background)
            if save.is_trainings:
                report_checkpoint(save.step, seconds=monotonic() - save.began, nbytes=nbytes)
        self.lines.release(save.step)
        distributed.barrier()
        save.fire()

    def _commit(self, save: _DurableSave, root: Path, *, in_background: bool) -> int:
        """Make a complete checkpoint the one that Bridge loads, and then delete older ones. Return its size."""
        checkpoint = ResumeCandidate(save.step, save.origin, str(root))
        previous = tracked_step(root)
        self._format.commit(checkpoint)
        old = beyond_most_recent(root, save.step, self._keep.get(root, 0))
        is_passing = save.retain_interval and 0 < previous < save.step and previous % save.retain_interval
        if is_passing and not is_kept(root / committed_name(previous)):
            old.append(root / committed_name(previous))
        if old and in_background:
            threading.Thread(target=delete_checkpoints, args=(old,)).start()
        else:
            delete_checkpoints(old)
        return size_of(checkpoint.path)
