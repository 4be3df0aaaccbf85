"""Keeps one *whole* checkpoint for a job whose own checkpoints lack the optimizer or the random state.

A job with `save_optim=False` or `save_rng=False` could not continue exactly from its own checkpoints. They stay as the
user has configured them. Beside them, Megatron saves the whole state as a global non-persistent checkpoint, in a
directory of its own (`whole_root`). A resume prefers that, or a standby checkpoint, to a later one that lacks state.

A whole checkpoint is saved:
1. at a stop, and for `perdure checkpoint`;
2. after a resume from a standby checkpoint in `save`, if an older whole one is there too. Its commit replaces both.
   Deleting the older one instead would leave no fallback if the standby checkpoint were quarantined;
3. with one of the job's own checkpoints, if a fault might otherwise leave nothing to resume from. That is so for the
   first one, and for each one in a round without standby checkpoints. A finished training deletes this kind.

A standby checkpoint would not do for a stop: not every job can have one, and it fits only the same world size.
The save is synchronous, because Bridge records its options only when an asynchronous save ends.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from .....checkpoint_io.format.names import committed_name
from .....protocol.host.paths import is_same_directory
from .....protocol.patching.patches import Patches
from .....worker_runtime import Round
from .....worker_runtime.training.boundary.files import is_url
from ...protocols import CheckpointOptions, LoopArguments
from ...settings import set_options
from ..collectives import from_rank_zero
from ..directory import delete_checkpoints, steps_in, whole_root
from ..framework import Framework
from ..origin import ResumeCandidate, omitted_state
from ..writer_choice import has_foreign_manager
from .guarded_saves import MegatronSaves
from .save_files import DISPENSABLE

OPTIONS = {"non_persistent_ckpt_type": "global", "async_save": False, "save_optim": True, "save_rng": True}
"""The checkpoint options during the save."""
NEWER_OPTIONS = {
    "also_save_hf_checkpoint": False,
    "ckpt_assume_constant_structure": False,
    "ckpt_pg_tensors_cache_path": None,
}
"""Like `OPTIONS`, for those that only some versions have."""

SaveNow = Callable[[LoopArguments], None]
"""Calls Megatron's `save_checkpoint_and_time` with those of the arguments that it takes."""


def can_keep_whole(checkpoint: CheckpointOptions) -> bool:
    return bool(checkpoint.save) and not is_url(checkpoint.save) and not has_foreign_manager(checkpoint)


class WholeCheckpoint:
    """The whole checkpoint of one round. It has no effect on a job whose own checkpoints are whole."""

    def __init__(self, round: Round, framework: Framework, saves: MegatronSaves) -> None:
        self._round = round
        self._framework = framework
        self._saves = saves
        checkpoint = framework.config.checkpoint
        self._root: Path | None = None
        """None if the job needs no whole checkpoint, or cannot keep one."""
        if omitted_state(checkpoint) and can_keep_whole(checkpoint):
            self._root = Path(whole_root(checkpoint))
        self._is_in_save = False
        """Whether `save` has a whole checkpoint of this training."""
        self._has_two = False

    def note_load(self, chosen: ResumeCandidate | None) -> None:
        """`chosen` is None after a first load. This is a collective call."""
        if self._root is None or chosen is None:
            return
        if chosen.root:
            self._is_in_save = is_same_directory(chosen.root, self._root)
            return
        resume = self._round.resume
        if resume is not None and resume.durable:
            self._is_in_save = True
            self._has_two = from_rank_zero(partial(_mark_dispensable, self._root))

    def save_if_due(self, save_now: SaveNow, loop: LoopArguments, *, is_requested: bool, has_standbys: bool) -> None:
        """Save the current step, which is not the last one, by the module's rules. All ranks call this.

        is_requested: the loop ends here, or an operator has asked for the step.
        """
        if self._root is None:
            return
        saves = self._saves
        step = self._framework.step
        is_needed = is_requested or self._has_two
        is_protected = self._is_in_save and has_standbys
        if not is_needed and (is_protected or saves.record.saved_step != step):
            return
        # The job's own checkpoint comes first, because its callbacks may save state that a resume from this step needs.
        saves.await_saves()
        saves.repeat_if_failed(step)
        self._has_two = False
        save = partial(self._save, self._root, save_now, loop, is_dispensable=not is_needed)
        save()
        saves.note_boundary(step, save)

    def _save(self, root: Path, save_now: SaveNow, loop: LoopArguments, *, is_dispensable: bool) -> None:
        checkpoint = self._framework.config.checkpoint
        step = self._framework.step
        newer = {name: value for name, value in NEWER_OPTIONS.items() if hasattr(checkpoint, name)}
        with Patches() as patches:
            set_options(patches, checkpoint, non_persistent_global_ckpt_dir=str(root), **OPTIONS, **newer)
            _hide_cached_plans(loop, patches)
            save_now({**loop, "non_persistent_ckpt": True, "callback_manager": None})
        if self._saves.record.has_failed(step):
            return
        self._is_in_save = True
        if self._round.rank != 0:
            return
        with suppress(OSError):  # the checkpoint is committed all the same
            abandoned = [root / committed_name(later) for later in steps_in(root) if later > step]
            delete_checkpoints(abandoned)
            if is_dispensable:
                (root / committed_name(step) / DISPENSABLE).touch()


def _mark_dispensable(root: Path) -> bool:
    """Let the end of the training delete the checkpoints in `root`, and return whether there are any."""
    steps = steps_in(root)
    for step in steps:
        with suppress(OSError):
            (root / committed_name(step) / DISPENSABLE).touch()
    return bool(steps)


def _hide_cached_plans(loop: LoopArguments, patches: Patches) -> None:
    """Empty Megatron's checkpointing context until `patches` ends. Its plans fit only one structure of the state."""
    context: dict[str, Any] | None = loop.get("checkpointing_context")
    if context is None:
        context = getattr(loop.get("checkpoint_manager"), "checkpointing_context", None)
    if context is None:
        return
    patches.callback(context.update, dict(context))
    patches.callback(context.clear)
    context.clear()
