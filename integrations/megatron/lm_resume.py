"""Makes Megatron-LM resume in full from the job's own checkpoint, and checks the step that it has loaded.

The rule is that of `checkpoint_origin.py`: options such as `--finetune` apply to the first load only. Megatron-LM
writes and loads its checkpoints itself, and is steered through its options while it sets up the model.
"""

import hashlib
import os
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from time import monotonic
from typing import Any, cast

from ... import Round, report_checkpoint
from ...checkpoint_io.api.checkpointer import read_resumed
from ...checkpoint_io.format.names import committed_name
from ...protocol.host.files import write_atomic
from ...protocol.patching.patches import Patches, argument
from .checkpoint_directory import read_origin, tracked_step
from .checkpoint_origin import (
    FULL_LOAD,
    ORIGIN,
    ORIGIN_FILE,
    Origin,
    ResumeCandidate,
    choose_candidate,
    current_element,
    decode_origin,
    first_load_options,
    is_other_experiment,
    is_siblings,
)
from .checkpoint_ranks import from_rank_zero
from .checkpoint_search import CannotResume, non_persistent_root, omitted_state, refuse_resume
from .lm_options import TRAINING, MegatronOptions, global_variable
from .save_workers import tracking_workers
from .settings import is_url, warn_once

LOCAL_MANAGER = "nvidia_resiliency_ext.checkpointing.local.ckpt_managers.local_manager"
MORE_FULL_LOAD = {"override_ckpt_iteration": None, "moe_use_upcycling": False, "load_main_params_from_ckpt": False}
"""Like `FULL_LOAD`, for options that only some versions have."""
RECIPE = (
    *("seed", "data_path", "train_data_path", "data_args_path", "split", "seq_length", "global_batch_size"),
    *("optimizer", "lr", "min_lr", "lr_decay_style", "lr_warmup_iters", "lr_warmup_fraction", "weight_decay"),
    *("adam_beta1", "adam_beta2", "clip_grad", "num_layers", "hidden_size", "hidden_dropout", "attention_dropout"),
)
"""The arguments that distinguish experiments. Others, such as log directories, may change with every job."""
OPTIONAL_INTERNALS = ("_GLOBAL_TRAIN_STATE",)


class MegatronResume:
    """The load and the saves of one round, in a job with `--save`."""

    def __init__(self, round: Round, checkpoint: MegatronOptions) -> None:
        self._round, self._checkpoint = round, checkpoint
        options = first_load_options(checkpoint, 0, round.settings.rollback_id)
        for name, full in MORE_FULL_LOAD.items():
            if getattr(checkpoint, name, full) != full:
                options[name] = getattr(checkpoint, name)
        recipe = repr([getattr(checkpoint, name, None) for name in RECIPE])
        self._origin = Origin(
            options,
            lacks=omitted_state(checkpoint),
            attempt=f"{round.attempt_id:x}",
            recipe=hashlib.sha256(recipe.encode()).hexdigest()[:16],
            last_step=checkpoint.train_iters,
            element=current_element(),
        )
        self._labels: dict[str, Any] = {}

    def install(self, patches: Patches) -> None:
        checkpoint, training = self._checkpoint, import_module(f"{TRAINING}.training")
        patches.wrap(training, "save_checkpoint", self._save)
        if not any(getattr(checkpoint, name, False) for name in ("skip_train", "freeze_all_layers")):
            patches.wrap(training, "setup_model_and_optimizer", self._set_up)
        if checkpoint.non_persistent_ckpt_type == "local":
            checkpoint.replication = False  # perdure replicates
            patches.replace(import_module(LOCAL_MANAGER), "LocalCheckpointManager", self._local_manager)
        for part in self._origin.lacks:
            warn_once(self._round, f"--no-save-{part}: a fault after the first save will end the job")

    def _local_manager(self, *args: object, **kwargs: object) -> object:
        from ..nvrx.local_checkpoints import LabelledCheckpoints

        return LabelledCheckpoints(self._round, self._labels)

    def _save(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        step, began, checkpoint = argument(original, "iteration", args, kwargs), monotonic(), self._checkpoint
        name, checkpointing = committed_name(step), import_module(f"{TRAINING}.checkpointing")
        origin = self._labels[ORIGIN] = self._origin.stamped()
        is_whole = self._round.rank == 0 and argument(original, "optimizer", args, kwargs) is not None
        is_local = checkpoint.non_persistent_ckpt_type == "local" and argument(
            original, "non_persistent_ckpt", args, kwargs
        )
        is_reported = is_whole and not is_local and not getattr(checkpoint, "freeze_all_layers", False)

        def report() -> None:
            report_checkpoint(step, seconds=monotonic() - began)

        def report_when_done(schedule: Callable[[Any], None], request: Any) -> None:
            request.add_finalize_fn(report)  # after the one that writes the tracker file
            schedule(request)

        def record_origin(tracker_of: Callable[[str], str], root: str) -> str:
            """Megatron asks for the tracker file's name after it has created the checkpoint, and before the commit."""
            if os.path.isdir(path := Path(root, name)):
                write_atomic(path / ORIGIN_FILE, origin.encode())
            return tracker_of(root)

        with Patches() as patches:
            if is_whole:
                patches.wrap(checkpointing, "get_checkpoint_tracker_filename", record_origin)
            if is_reported and checkpoint.async_save:
                patches.wrap(checkpointing, "schedule_async_save", report_when_done)
            result = tracking_workers(original, *args, **kwargs)
        if is_reported and not checkpoint.async_save:
            report()
        return result

    def _set_up(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        checkpoint, chosen = self._checkpoint, self._choose()
        with Patches() as steering:
            for name, value in self._options_for(chosen).items():
                if hasattr(checkpoint, name):
                    steering.callback(setattr, checkpoint, name, getattr(checkpoint, name))
                    setattr(checkpoint, name, value)
            try:
                result = original(*args, **kwargs)
            except SystemExit as error:  # Megatron-LM exits with code 0 on several errors in a checkpoint
                if chosen is None or getattr(checkpoint, "ckpt_convert_format", None):
                    raise
                raise CannotResume(f"Megatron-LM could not load step {chosen.step}; its output says why") from error
        step = (global_variable("_GLOBAL_TRAIN_STATE") or checkpoint).iteration
        if chosen is not None and step != chosen.step:
            raise CannotResume(
                f"rank {self._round.rank} is at step {step} after Megatron-LM's load, but the round resumes from step "
                f"{chosen.step}; check that this checkpoint's directory has not been renamed"
            )
        if chosen is not None and chosen.root and self._round.rank == 0:
            report_checkpoint(step)
        return result

    def _options_for(self, chosen: ResumeCandidate | None) -> dict[str, Any]:
        """Return the options with which Megatron loads all of `chosen`, or does the first load."""
        if chosen is None:
            return {"non_persistent_ckpt_type": None} if self._checkpoint.non_persistent_ckpt_type == "local" else {}
        full: dict[str, Any] = {**FULL_LOAD, **MORE_FULL_LOAD, "pretrained_checkpoint": None}
        if chosen.root:
            return full | {"load": chosen.root, "ckpt_step": chosen.step, "non_persistent_ckpt_type": None}
        return full | {"load": f"perdure's step {chosen.step}"}  # `load` must be set, but hold no other checkpoint

    def _choose(self) -> ResumeCandidate | None:
        """Return the checkpoint to resume from, or None for a first load. All ranks must call this."""
        round, options, save = self._round, self._origin.options, self._checkpoint.save
        given = ", ".join(f"{name} = {value}" for name, value in options.items())
        if is_url(save):
            if options and round.index:
                raise refuse_resume(f"a restart would apply {given} again: start a job with only --load {save}")
            return None
        chosen = from_rank_zero(partial(self._newest, self._local()))
        if chosen and chosen.origin and from_rank_zero(partial(is_siblings, chosen, self._origin)):
            fix = "put $SLURM_ARRAY_TASK_ID into --save, or pass --job NAME if the elements are one training"
            raise refuse_resume(f"{save} holds the training of array element {chosen.origin.element[1]}: {fix}")
        if chosen and from_rank_zero(partial(self._wants_first_load, chosen)):
            return None
        if chosen and chosen.origin and chosen.origin.lacks:
            saved, loaded = (
                " ".join(f"--no-{verb}-{part}" for part in chosen.origin.lacks) for verb in ("save", "load")
            )
            raise refuse_resume(
                f"step {chosen.step} was saved with {saved}, so the training cannot continue exactly; to continue "
                f"without that state, start a job with --load {save} {loaded} and another --save"
            )
        if chosen and round.rank == 0:
            applied = f"; the options for the first load ({given}) were applied before that checkpoint"
            round.log(f"Megatron-LM resumes from step {chosen.step}{applied if options else ''}")
        return chosen

    def _wants_first_load(self, found: ResumeCandidate) -> bool:
        """Whether a new job is another experiment, or has asked to do without the state that `found` lacks."""
        saved, options = found.origin, self._origin.options
        if saved is None or saved.attempt == self._origin.attempt:
            return False
        is_asked_for = "load" in options or all(f"load_{part}" in options for part in saved.lacks)
        return is_other_experiment(found, self._origin) or (bool(saved.lacks) and is_asked_for)

    def _local(self) -> list[ResumeCandidate]:
        round, resume, entries = self._round, self._round.resume, {ORIGIN: ""}
        if resume is None or not resume.local or resume.world_size != round.world_size:
            return []
        read_resumed(cast(Any, round.checkpointer), entries, partial=True)
        return [ResumeCandidate(resume.step, decode_origin(entries[ORIGIN]) if entries[ORIGIN] else None)]

    def _newest(self, candidates: list[ResumeCandidate]) -> ResumeCandidate | None:
        checkpoint = self._checkpoint
        has_global = checkpoint.non_persistent_ckpt_type == "global"
        for root in (checkpoint.save, *([non_persistent_root(checkpoint)] if has_global else [])):
            if (step := tracked_step(Path(root))) > 0:
                candidates.append(ResumeCandidate(step, read_origin(Path(root, committed_name(step))), root))
        return choose_candidate(candidates, self._origin.options, self._origin.attempt)
