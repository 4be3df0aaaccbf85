"""Makes Megatron-LM resume in full from the job's own checkpoint, and checks the step that it has loaded.

The rule is that of `checkpoint_rules.py`: options such as `--finetune` apply to the first load only. Megatron-LM
writes and loads its checkpoints itself, and is steered through its options while it sets up the model.
"""

import hashlib
from collections.abc import Callable
from functools import partial
from importlib import import_module
from time import monotonic
from typing import Any

from ... import Round, report_checkpoint
from ...protocol.patching.patches import Patches, argument
from ..common.checkpoint_choice import Candidate, find_checkpoint
from ..common.files import is_url
from .checkpoint_formats import MegatronLMFormat
from .checkpoint_origin import (
    FULL_LOAD,
    ORIGIN,
    Origin,
    ResumeCandidate,
    current_element,
    current_split,
    first_load_options,
    omitted_state,
    read_resumed_origin,
)
from .checkpoint_ranks import CannotResume, from_rank_zero, refuse_resume
from .checkpoint_rules import Verdict, as_candidate, judge
from .lm_options import TRAINING, MegatronOptions, global_variable
from .save_workers import tracking_workers
from .settings import warn_once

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


def _origin_of(round: Round, checkpoint: MegatronOptions, train: MegatronOptions) -> Origin:
    """Return the origin of a round's checkpoints."""
    options = first_load_options(checkpoint, stage=0, rollback_id=round.settings.rollback_id)
    for name, full in MORE_FULL_LOAD.items():
        if getattr(checkpoint, name, full) != full:
            options[name] = getattr(checkpoint, name)
    recipe = repr([getattr(checkpoint, name, None) for name in RECIPE])
    return Origin(
        options,
        lacks=omitted_state(checkpoint),
        attempt=f"{round.attempt_id:x}",
        recipe=hashlib.sha256(recipe.encode()).hexdigest()[:16],
        last_step=train.train_iters,
        element=current_element(),
        split=current_split(train, train),
    )


class MegatronResume:
    """The load and the saves of one round, in a job with `--save`.

    Attributes:
        chosen: The checkpoint that the round resumes from; None for a first load.
    """

    def __init__(self, round: Round, checkpoint: MegatronOptions, train: MegatronOptions) -> None:
        self._round = round
        self._checkpoint = checkpoint
        self._train = train
        self.chosen: ResumeCandidate | None = None
        self._origin = _origin_of(round, checkpoint, train)
        self._format = MegatronLMFormat(checkpoint, self._origin)
        self._labels: dict[str, Any] = {}
        """The entries that perdure adds to a local checkpoint."""

    def install(self, patches: Patches) -> None:
        checkpoint = self._checkpoint
        training = import_module(f"{TRAINING}.training")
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

    # ---- saving ---------------------------------------------------------------------------------------------------

    def _save(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        began = monotonic()
        checkpoint = self._checkpoint
        checkpointing = import_module(f"{TRAINING}.checkpointing")
        step = argument(original, "iteration", args, kwargs)
        origin = self._origin.saved_now()
        self._labels[ORIGIN] = origin.to_json()
        commits = self._round.rank == 0 and argument(original, "optimizer", args, kwargs) is not None
        is_non_persistent = argument(original, "non_persistent_ckpt", args, kwargs)
        is_local = is_non_persistent and checkpoint.non_persistent_ckpt_type == "local"
        is_reported = commits and not is_local and not getattr(checkpoint, "freeze_all_layers", False)

        def report() -> None:
            report_checkpoint(step, seconds=monotonic() - began)

        def report_when_done(schedule: Callable[[Any], None], request: Any) -> None:
            request.add_finalize_fn(report)  # after the one that writes the tracker file
            schedule(request)

        def commit(tracker_of: Callable[[str], str], root: str) -> str:
            """Megatron asks for the tracker file's name after it has created the checkpoint, and before the commit."""
            self._format.commit(ResumeCandidate(step, origin, str(root)))
            return tracker_of(root)

        with Patches() as patches:
            if commits:
                patches.wrap(checkpointing, "get_checkpoint_tracker_filename", commit)
            if is_reported and checkpoint.async_save:
                patches.wrap(checkpointing, "schedule_async_save", report_when_done)
            result = tracking_workers(original, *args, **kwargs)
        if is_reported and not checkpoint.async_save:
            report()
        return result

    # ---- loading --------------------------------------------------------------------------------------------------

    def _set_up(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        checkpoint = self._checkpoint
        chosen = self.chosen = self._choose()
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
        self._origin.last_step = self._train.train_iters  # Megatron-LM has derived it from --train-samples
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
            if self._checkpoint.non_persistent_ckpt_type == "local":
                return {"non_persistent_ckpt_type": None}
            return {}
        full: dict[str, Any] = {**FULL_LOAD, **MORE_FULL_LOAD, "pretrained_checkpoint": None}
        if chosen.root:
            return full | {"load": chosen.root, "ckpt_step": chosen.step, "non_persistent_ckpt_type": None}
        return full | {"load": f"perdure's step {chosen.step}"}  # `load` must be set, but hold no other checkpoint

    def _choose(self) -> ResumeCandidate | None:
        """Return the checkpoint to resume from, or None for a first load. All ranks must call this."""
        round = self._round
        save = self._checkpoint.save
        given = ", ".join(f"{name} = {value}" for name, value in self._origin.options.items())
        if is_url(save):
            if given and round.index:
                raise refuse_resume(f"a restart would apply {given} again: start a job with only --load {save}")
            return None
        found = find_checkpoint(self._format, self._local_candidates(), from_rank_zero=from_rank_zero).checkpoint
        if found is None or not self._accepts(found):
            return None
        if round.rank == 0:
            text = f"Megatron-LM resumes from step {found.step}"
            if given:
                text += f"; the options for the first load ({given}) were applied before that checkpoint"
            round.log(text)
        return found

    def _local_candidates(self) -> list[Candidate[ResumeCandidate]]:
        """Return the controller's choice among the local checkpoints, if it fits this round."""
        round = self._round
        resume = round.resume
        if resume is None or not resume.local or resume.world_size != round.world_size:
            return []
        checkpoint = ResumeCandidate(resume.step, read_resumed_origin(round))
        return [as_candidate(checkpoint, self._origin, rollback_step=round.settings.ckpt_step)]

    def _accepts(self, found: ResumeCandidate) -> bool:
        """Return whether the round resumes from `found`, rather than doing the first load. Raises CannotResume."""
        # The last step is no exception here, because Megatron-LM may save that step again, with what it has loaded.
        verdict = from_rank_zero(partial(judge, found, self._origin, is_restart=False))
        save = self._checkpoint.save
        saved = found.origin or Origin()
        if verdict is Verdict.REFUSE_SIBLING:
            fix = "put $SLURM_ARRAY_TASK_ID into --save, or pass --job NAME if the elements are one training"
            raise refuse_resume(f"{save} holds the training of array element {saved.element[1]}: {fix}")
        if verdict is Verdict.REFUSE_INEXACT:
            not_saved = " ".join(f"--no-save-{part}" for part in saved.lacks)
            not_loaded = " ".join(f"--no-load-{part}" for part in saved.lacks)
            raise refuse_resume(
                f"step {found.step} was saved with {not_saved}, so the training cannot continue exactly; to continue "
                f"without that state, start a job with --load {save} {not_loaded} and another --save"
            )
        return verdict is Verdict.RESUME
