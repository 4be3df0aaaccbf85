"""Replaces the functions that Megatron calls inside a save, so that nothing takes effect before the commit.

Those are the names of its tracker files, its deletion of older checkpoints, and its reports of success.
"""

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Any

from .....checkpoint_io.format.extra_files import TRAIN_STATE_TRACKER
from .....checkpoint_io.format.names import TRACKER
from .....protocol.patching.patches import Patches
from .....worker_runtime import Round
from .....worker_runtime.training.boundary.files import is_url
from ..framework import Framework
from ..native_format import UNCOMMITTED, verify_integrity
from ..origin import absolute_location
from .save_files import DurableSave
from .save_lines import success_line
from .save_record import SaveRecord


class SaveHooks:
    """The replacements of one round.

    Attributes:
        current: The save that Megatron is writing or finalizing, if any.
        modules: Megatron's modules that write the small files of a checkpoint.
        keep_counts: How many checkpoints a commit leaves, by the absolute path of their directory.
    """

    def __init__(self, round: Round, framework: Framework, record: SaveRecord) -> None:
        self.current: DurableSave | None = None
        self.modules: list[object] = []
        self.keep_counts: dict[str, int] = {}
        self._round = round
        self._framework = framework
        self._record = record

    def connect(self, checkpointing: object, patches: Patches) -> None:
        patches.wrap(checkpointing, "get_checkpoint_tracker_filename", self._tracker_filename)
        if hasattr(checkpointing, "get_checkpoint_train_state_filename"):
            patches.wrap(checkpointing, "get_checkpoint_train_state_filename", self._tracker_filename)
        serialization = sys.modules.get("megatron.core.dist_checkpointing.serialization")  # `checkpointing` imports it
        if hasattr(serialization, "verify_integrity_manifest"):
            patches.wrap(serialization, "verify_integrity_manifest", partial(verify_integrity, self._round))
        if hasattr(checkpointing, "print_rank_0"):
            patches.wrap(checkpointing, "print_rank_0", self._print)
        if hasattr(checkpointing, "append_to_progress_log"):
            patches.wrap(checkpointing, "append_to_progress_log", self._log_progress, also_in=("megatron",))
        self.modules = [checkpointing, serialization]

    @contextmanager
    def during(self, save: DurableSave) -> Generator[None]:
        outer = self.current
        self.current = save
        try:
            yield
        finally:
            self.current = outer

    def _tracker_filename(self, original: Callable[..., str], *args: Any, **kwargs: Any) -> str:
        path = original(*args, **kwargs)
        is_tracker = path.endswith((TRACKER, TRAIN_STATE_TRACKER))  # and not the train state inside a checkpoint
        if not is_tracker or self.current is None:
            return path
        # Megatron asks for this name once the shards are written or scheduled.
        self.current.guard.only_barriers_follow = True
        if self.current.root is None:
            return path
        return path + UNCOMMITTED

    def _print(self, original: Callable[..., None], message: object, *args: Any, **kwargs: Any) -> None:
        """Replace `print_rank_0`."""
        if self.current is not None and success_line(self.current.step) in str(message):
            self.after_commit(original, message, *args, **kwargs)
        else:
            original(message, *args, **kwargs)

    def _log_progress(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Replace `append_to_progress_log`, so that it claims no failed save. Its parameters differ by version."""
        claims_save = any(str(each).startswith("Saved checkpoint") for each in (*args, *kwargs.values()))
        if claims_save and self._record.has_failed(self._framework.step):
            return
        original(*args, **kwargs)

    def after_commit(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Replace a function that reports a new checkpoint to a logger."""
        if self.current is None:
            original(*args, **kwargs)
        else:
            self.current.reports.append(partial(original, *args, **kwargs))

    def report_after_commit(
        self, original: Callable[..., None], checkpoint_path: str, tracker: str, *args: Any, **kwargs: Any
    ) -> None:
        """Replace a function that uploads the tracker file of a new checkpoint. Only the commit creates that file."""
        self.after_commit(original, checkpoint_path, tracker.removesuffix(UNCOMMITTED), *args, **kwargs)

    def cleanup_old_non_persistent_checkpoint(
        self, original: Callable[..., None], save_dir: str, leave_ckpt_num: int = 1, *args: Any, **kwargs: Any
    ) -> None:
        """Replace Megatron's function of this name."""
        if is_url(save_dir):
            original(save_dir, leave_ckpt_num, *args, **kwargs)
        else:
            self.keep_most_recent(save_dir, leave_ckpt_num)

    def keep_most_recent(self, root: str, count: int) -> None:
        """Delete all but `count` checkpoints in the directory `root` after each of its commits."""
        self.keep_counts[absolute_location(root)] = count
