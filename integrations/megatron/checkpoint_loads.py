"""Makes Megatron Bridge load the checkpoint that `ResumeSearch` has chosen, in full, and checks that it did.

Bridge's own code does the loading, because it knows how to apply a state to the model, the optimizer and the scheduler.
It is steered through its configuration, which gets the user's values back when training starts. To Bridge, each
checkpoint that perdure restores is a local checkpoint, whichever tier it comes from.
"""

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch.distributed.checkpoint

from ... import Round, report_checkpoint
from ...checkpoint_io.format.names import committed_name
from ...protocol.patching.patches import Patches, argument
from .checkpoint_directory import LOAD_FAILED
from .checkpoint_option import has_foreign_manager
from .checkpoint_origin import FULL_LOAD, ORIGIN, Origin, ResumeCandidate, is_evaluation
from .checkpoint_ranks import CannotResume, from_rank_zero, gathered, refuse_resume
from .checkpoint_rules import Verdict, judge
from .checkpoint_search import ResumeSearch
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
        self._round = round
        self._state = state
        self._origin = origin
        self._is_restart = is_restart
        self.chosen: ResumeCandidate | None = None
        self._users: dict[str, Any] = {}
        """The user's values of the `STEERED` fields, from the search on."""
        self._is_pending = False
        """Whether Bridge has yet to load `chosen`."""

    def init_checkpointing_context(self, original: object, checkpoint_config: Any) -> dict[str, Any]:
        """Choose the checkpoint. Bridge calls this once the process groups exist, and before it builds the model."""
        if not self._users:
            self._choose()
        context: dict[str, Any] = {}
        if self._users["non_persistent_ckpt_type"] == "local" or (self.chosen and not self.chosen.root):
            context[LOCAL_MANAGER] = _LocalCheckpoints(self._round, self._origin, self.chosen)
        return context

    def _choose(self) -> None:
        round = self._round
        checkpoint = self._state.cfg.checkpoint
        self._users = {name: getattr(checkpoint, name) for name in STEERED}
        self._origin.last_step = self._state.cfg.train.train_iters  # Bridge has derived it from train_samples
        search = ResumeSearch(round, self._state.cfg, self._origin)
        found = search.run()
        if found is not None and self._accepts(found):
            self.chosen = found
        if self.chosen is not None or checkpoint.non_persistent_ckpt_type == "local":
            checkpoint.non_persistent_ckpt_type = None  # PEFT would look there for its base weights
        if self.chosen is None:
            self._prepare_first_load(search)
            return
        self._steer_to(self.chosen)
        if round.rank == 0:
            self._log_choice(self.chosen)
            if search.durable_step >= 0:
                report_checkpoint(search.durable_step)

    def _accepts(self, found: ResumeCandidate) -> bool:
        """Return whether the round resumes from `found`, rather than doing the first load. Raises CannotResume."""
        verdict = from_rank_zero(partial(self._judge, found))
        saved = found.origin or Origin()
        if verdict is Verdict.REFUSE_SIBLING:
            save = self._state.cfg.checkpoint.save
            fix = "put $SLURM_ARRAY_TASK_ID into checkpoint.save, or pass --job NAME if the elements are one training"
            raise refuse_resume(f"{save} holds the training of array element {saved.element[1]}: {fix}")
        if verdict is Verdict.REFUSE_INEXACT:
            not_saved = " and ".join(f"save_{part}=False" for part in saved.lacks)
            not_loaded = " and ".join(f"load_{part}=False" for part in saved.lacks)
            raise refuse_resume(
                f"step {found.step} was saved with {not_saved}, so the training cannot continue exactly; to continue "
                f"without that state, start a job with checkpoint.load={found.root} and {not_loaded}"
            )
        return verdict is Verdict.RESUME

    def _judge(self, found: ResumeCandidate) -> Verdict:
        config = self._state.cfg
        if is_evaluation(config):  # it always loads what its options name
            return Verdict.FIRST_LOAD if self._origin.options else Verdict.RESUME
        return judge(found, self._origin, is_restart=self._is_restart, last_step=config.train.train_iters)

    def _prepare_first_load(self, search: ResumeSearch) -> None:
        round = self._round
        if search.tracks_rejected():
            self._state.cfg.checkpoint.load = None
        if round.resume is not None and round.rank == 0:
            round.log(f"Bridge starts as checkpoint.load and its options say, not from step {round.resume.step}")

    def _steer_to(self, chosen: ResumeCandidate) -> None:
        config = self._state.cfg
        checkpoint = config.checkpoint
        self._is_pending = True
        checkpoint.__dict__.update(FULL_LOAD, load_main_params_from_ckpt=False)
        if chosen.origin is not None:
            for part in chosen.origin.lacks:  # only if no step is left to train
                setattr(checkpoint, f"load_{part}", False)
        if chosen.root:
            checkpoint.load = chosen.root
            checkpoint.ckpt_step = chosen.step
        elif config.peft is not None:  # Bridge then loads only if `load` has a checkpoint
            checkpoint.load = checkpoint.pretrained_checkpoint

    def _log_choice(self, chosen: ResumeCandidate) -> None:
        options = self._origin.options
        if not options and not chosen.root:
            return
        text = f"Bridge resumes from step {chosen.step}"
        if chosen.root:
            text += f" in {chosen.root}"
        if options:
            given = ", ".join(f"{name} = {value}" for name, value in options.items())
            text += f"; the options for the first load ({given}) were applied before that checkpoint"
        if options and not self._is_restart:
            self._round.log(f"{text}. To start over, set another checkpoint.save", "warning")
        else:
            self._round.log(text, "info")

    def load_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        chosen = self.chosen
        checkpoint = self._state.cfg.checkpoint
        if chosen is None or not self._is_pending or argument(original, "state", args, kwargs) is not self._state:
            return original(*args, **kwargs)
        self._is_pending = False
        checkpoint.pretrained_checkpoint = None
        context: dict[str, Any] = argument(original, "checkpointing_context", args, kwargs) or {}
        if not chosen.root:
            # `load` has no checkpoint that Bridge could prefer, but PEFT needs it to be set.
            checkpoint.load = f"perdure's step {chosen.step}"
            checkpoint.non_persistent_ckpt_type = "local"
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
                    (chosen.path / LOAD_FAILED).touch()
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
        self._origin.last_step = self._state.cfg.train.train_iters  # Bridge has derived it from num_epochs
        if self.chosen is None:
            self._check_first_load()

    def _check_first_load(self) -> None:
        checkpoint = self._state.cfg.checkpoint
        steps = set(gathered(self._state.train_state.step))
        if len(steps) > 1:
            raise refuse_resume(
                f"the ranks have loaded the steps {sorted(steps)}; give all ranks the same checkpoint.load"
            )
        repeated: list[str] = []
        if "load" not in self._origin.options:
            repeated = sorted(self._origin.options.keys() & FULL_LOAD.keys())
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
        self._round = round
        self._origin = origin
        self._chosen: ResumeCandidate | None = None
        if chosen is not None and not chosen.root:
            self._chosen = chosen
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
