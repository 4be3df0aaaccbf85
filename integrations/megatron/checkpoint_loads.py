"""Makes Megatron Bridge load the checkpoint that `ResumeSearch` has chosen, in full, and checks that it did.

Bridge's own code does the loading, because it knows how to apply a state to the model, the optimizer and the scheduler.
It is steered through its configuration, which gets the user's values back when training starts. To Bridge, each
checkpoint that perdure restores is a local checkpoint, whichever tier it comes from.
"""

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch.distributed.checkpoint

from ... import Round, report_checkpoint
from ...checkpoint_io.format.names import committed_name
from ...protocol.patching.patches import Patches, argument
from .checkpoint_directory import LOAD_FAILED
from .checkpoint_option import has_foreign_manager
from .checkpoint_origin import (
    FULL_LOAD,
    ORIGIN,
    Origin,
    ResumeCandidate,
    is_evaluation,
    is_other_experiment,
    is_siblings,
)
from .checkpoint_ranks import from_rank_zero, gathered
from .checkpoint_search import CannotResume, ResumeSearch, refuse_resume
from .checkpoint_state import WrittenState

LOCAL_MANAGER = "local_checkpoint_manager"
STEERED = (
    *FULL_LOAD,
    *("load", "pretrained_checkpoint", "load_main_params_from_ckpt", "non_persistent_ckpt_type"),
    *("save_optim", "save_rng"),
)
_DcpError: type[BaseException] = vars(torch.distributed.checkpoint)["CheckpointException"]


class BridgeLoad:
    """The load of one round.

    Attributes:
        chosen: The checkpoint that the round resumes from; None for a first load.
    """

    def __init__(self, round: Round, state: Any, origin: Origin, *, is_restart: bool) -> None:
        self._round, self._state, self._origin, self._is_restart = round, state, origin, is_restart
        self.chosen: ResumeCandidate | None = None
        self._users: dict[str, Any] = {}
        """The user's values of the `STEERED` fields, from the search on."""
        self._is_pending = False

    def init_checkpointing_context(self, original: object, checkpoint_config: Any) -> dict[str, Any]:
        """Choose the checkpoint. Bridge calls this once the process groups exist, and before it builds the model."""
        if not self._users:
            self._choose()
        context: dict[str, Any] = {}
        if self._users["non_persistent_ckpt_type"] == "local" or (self.chosen and not self.chosen.root):
            context[LOCAL_MANAGER] = _LocalCheckpoints(self._round, self._origin, self.chosen)
        return context

    def _choose(self) -> None:
        config, round = self._state.cfg, self._round
        checkpoint = config.checkpoint
        self._users = {name: getattr(checkpoint, name) for name in STEERED}
        search = ResumeSearch(round, config, self._origin)
        found = search.run()
        chosen, refusal = from_rank_zero(lambda: self._judge(found))
        if refusal:
            raise refuse_resume(refusal)
        self.chosen = chosen
        if chosen or checkpoint.non_persistent_ckpt_type == "local":
            checkpoint.non_persistent_ckpt_type = None  # PEFT would look there for its base weights
        if chosen is None:
            if from_rank_zero(search.tracks_rejected):
                checkpoint.load = None
            if round.resume is not None and round.rank == 0:
                round.log(f"Bridge starts as checkpoint.load and its options say, not from step {round.resume.step}")
            return
        self._steer_to(chosen)
        if round.rank == 0:
            self._log_choice(chosen)
            if search.durable_step >= 0:
                report_checkpoint(search.durable_step)

    def _steer_to(self, chosen: ResumeCandidate) -> None:
        config = self._state.cfg
        checkpoint, self._is_pending = config.checkpoint, True
        checkpoint.__dict__.update(FULL_LOAD, load_main_params_from_ckpt=False)
        for part in chosen.origin.lacks if chosen.origin else ():  # only if no step is left to train
            setattr(checkpoint, f"load_{part}", False)
        if chosen.root:
            checkpoint.load, checkpoint.ckpt_step = chosen.root, chosen.step
        elif config.peft is not None:  # Bridge then loads only if `load` has a checkpoint
            checkpoint.load = checkpoint.pretrained_checkpoint

    def _judge(self, found: ResumeCandidate | None) -> tuple[ResumeCandidate | None, str]:
        """Return the checkpoint to resume from, or None for a first load, and the reason to end the job instead."""
        config, options = self._state.cfg, self._origin.options
        if is_evaluation(config):
            return None if options else found, ""  # an evaluation always loads what its options name
        if found is None or found.origin is None:
            return found, ""
        if is_siblings(found, self._origin):
            fix = "put $SLURM_ARRAY_TASK_ID into checkpoint.save, or pass --job NAME if the elements are one training"
            return (
                None,
                f"{config.checkpoint.save} holds the training of array element {found.origin.element[1]}: {fix}",
            )
        lacks, attempt = found.origin.lacks, found.origin.attempt
        is_earlier = attempt != self._origin.attempt if attempt else not self._is_restart
        is_asked_for = "load" in options or all(f"load_{part}" in options for part in lacks)
        if is_other_experiment(found, self._origin) or (lacks and is_asked_for and is_earlier):
            return None, ""
        if not lacks or found.step == config.train.train_iters:
            return found, ""
        saved, loaded = (" and ".join(f"{verb}_{part}=False" for part in lacks) for verb in ("save", "load"))
        return None, (
            f"step {found.step} was saved with {saved}, so the training cannot continue exactly; to continue without "
            f"that state, start a job with checkpoint.load={found.root} and {loaded}"
        )

    def _log_choice(self, chosen: ResumeCandidate) -> None:
        text = f"Bridge resumes from step {chosen.step}" + (f" in {chosen.root}" if chosen.root else "")
        if options := self._origin.options:
            given = ", ".join(f"{name} = {value}" for name, value in options.items())
            text += f"; the options for the first load ({given}) were applied before that checkpoint"
            text += "" if self._is_restart else ". To start over, set another checkpoint.save"
        if options or chosen.root:
            self._round.log(text, "warning" if options and not self._is_restart else "info")

    def load_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        chosen, checkpoint = self.chosen, self._state.cfg.checkpoint
        if chosen is None or not self._is_pending or argument(original, "state", args, kwargs) is not self._state:
            return original(*args, **kwargs)
        self._is_pending, checkpoint.pretrained_checkpoint = False, None
        context: dict[str, Any] = argument(original, "checkpointing_context", args, kwargs) or {}
        if not chosen.root:
            # `load` has no checkpoint that Bridge could prefer, but PEFT needs it to be set.
            checkpoint.non_persistent_ckpt_type, checkpoint.load = "local", f"perdure's step {chosen.step}"
            context[LOCAL_MANAGER].model = argument(original, "model", args, kwargs)
        if not chosen.root and chosen.origin is not None:
            checkpoint.save_optim = checkpoint.save_rng = True
        try:
            with self._keeping_schedule(argument(original, "opt_param_scheduler", args, kwargs), chosen.origin):
                result = original(*args, **kwargs)
        except SystemExit as error:  # with code 0, if the random state cannot be restored
            raise CannotResume(f"Bridge has exited while it loaded step {chosen.step}; see rank 0's output") from error
        except (Exception, _DcpError):
            if chosen.root:
                with suppress(OSError):
                    Path(chosen.root, committed_name(chosen.step), LOAD_FAILED).touch()
            raise
        if loader_states := context.get("dataloader_state_dir"):  # those of all kinds of checkpoints are in `save`
            context["dataloader_state_dir"] = os.path.join(checkpoint.save, os.path.basename(loader_states))
        self._check_step()
        return result

    @contextmanager
    def _keeping_schedule(self, scheduler: Any, saved: Origin | None) -> Generator[None]:
        """Keep the saved position of the learning rate schedule, unless the user has changed the recipe.

        With `override_opt_param_scheduler`, which the recipes set, Bridge moves it to the count of consumed samples.
        That count includes skipped steps, which have not advanced the schedule.
        """
        positions: list[int] = []
        is_same = saved is not None and (saved.attempt == self._origin.attempt or saved.recipe == self._origin.recipe)
        with Patches() as patches:
            if is_same and hasattr(scheduler, "num_steps"):
                patches.after(scheduler, "load_state_dict", lambda: positions.append(scheduler.num_steps))
            yield
        if positions and scheduler.num_steps != positions[-1]:
            scheduler.num_steps = positions[-1]
            scheduler.step(increment=0)

    def on_train_start(self, context: object) -> None:
        checkpoint = self._state.cfg.checkpoint
        self._check_step()
        checkpoint.__dict__.update(self._users)
        if self.chosen is not None:
            return
        if len(steps := set(gathered(self._state.train_state.step))) > 1:
            raise refuse_resume(
                f"the ranks have loaded the steps {sorted(steps)}; give all ranks the same checkpoint.load"
            )
        repeated = sorted(self._origin.options.keys() & FULL_LOAD.keys()) if "load" not in self._origin.options else []
        if has_foreign_manager(checkpoint) and self._is_restart and from_rank_zero(lambda: repeated):
            raise refuse_resume(
                f"custom_manager_class = {checkpoint.custom_manager_class} would apply {', '.join(repeated)} "
                "to the job's own checkpoint; start the job again without these options"
            )

    def _check_step(self) -> None:
        step = self._state.train_state.step
        if self.chosen is not None and step != self.chosen.step:
            raise CannotResume(
                f"rank {self._round.rank} is at step {step} after Bridge's load, but the round resumes from step "
                f"{self.chosen.step}; check that checkpoint's train_state.pt, and callbacks that change the step"
            )


class _LocalCheckpoints:
    """Bridge's local checkpoint manager. It needs nvidia-resiliency-ext only for states that Bridge packs itself."""

    def __init__(self, round: Round, origin: Origin, chosen: ResumeCandidate | None) -> None:
        self._round, self._origin = round, origin
        self._chosen = chosen if chosen and not chosen.root else None
        self.local_ckpt_dir = round.checkpointer.settings.local
        self.model: Any = None

    def find_latest(self) -> int:
        return -1 if self._chosen is None else self._chosen.step

    def load(self) -> tuple[Any, object]:
        if self._chosen and self._chosen.origin and self._chosen.origin.layout:
            return WrittenState(self._round, self._chosen.origin, self.model), committed_name(self._chosen.step)
        return self._manager().load()

    def save(self, state_dict: Any, iteration: int, is_async: bool = False) -> Any:
        return self._manager().save(state_dict, iteration, is_async)

    def _manager(self) -> Any:
        from ..nvrx.local_checkpoints import LabelledCheckpoints

        return LabelledCheckpoints(self._round, {ORIGIN: self._origin.stamped()})
