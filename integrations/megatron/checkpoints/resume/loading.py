"""Makes Megatron load the checkpoint that `ResumeSearch` has chosen, in full, and checks that it did.

Megatron's own code does the loading, because it knows how to apply a state to the model, the optimizer and the
scheduler. It is steered through its options, which get the user's values back before training starts. To Megatron, each
checkpoint that perdure restores is a local checkpoint, whichever tier it comes from.
"""

import errno
import hashlib
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from .....checkpoint_io.directory.abandonment import abandonment_notice
from .....checkpoint_io.format.names import committed_name
from .....checkpoint_io.restore.locate import RestoreError
from .....checkpoint_io.saving.standby import lacks_room
from .....protocol.errors import permanent
from .....protocol.host.notes import described
from .....protocol.host.paths import is_same_directory
from .....protocol.host.slurm import runs_in_turn
from .....protocol.optional.switches import STANDBYS
from .....protocol.patching.patches import Patches
from .....worker_runtime import Round
from .....worker_runtime.resume_check.check import current_check
from .....worker_runtime.training.job_requests import ScriptRefused, report_checkpoint_in
from .....worker_runtime.training.runtime_notes import Experiment, is_device_failure, is_peer_error
from ...protocols import CheckpointOptions
from ...settings import warn_once
from ..collectives import CannotResume, first_of_any_rank, from_rank_zero, gathered, refuse_resume
from ..directory import LOAD_FAILED, has_trackers, is_perdures, save_roots, tracked_step
from ..fp8_pickles import accepting_delayed_scaling
from ..framework import Framework
from ..job_save import ConfigurationMismatch
from ..origin import FULL_LOAD, ORIGIN, Origin, ResumeCandidate, is_evaluation
from ..perdure_writer.saved_state import WrittenState
from ..standbys.packing import PackedState
from ..writer_choice import has_foreign_manager
from .load_decision import ROLLBACK_OPTIONS, LoadDecision, is_of_other_call, judge
from .refusals import (
    DcpError,
    Options,
    load_or_refuse,
    named_checkpoint,
    named_options,
    options_beside_local,
    options_in,
    restored_options,
)
from .search import ResumeSearch

LOCAL_MANAGER = "local_checkpoint_manager"
WITHOUT_FILES = {LOCAL_MANAGER: SimpleNamespace(local_ckpt_dir="")}
"""The checkpointing context for a local save that ends before it writes."""
STEERED = (
    "load",
    "pretrained_checkpoint",
    "non_persistent_ckpt_type",
    "save_optim",
    "save_rng",
    "dist_ckpt_optim_fully_reshardable",
)
"""The options that a load changes, besides `Framework.full_load`."""


class DamagedCheckpoint(BaseException):
    """A checkpoint fails its checksums. Megatron-LM would catch an `Exception`, and exit with code 0."""


def warn_if_abandoned(round: Round, root: str | None, options: CheckpointOptions) -> None:
    """Warn if a rollback has abandoned the checkpoint that Megatron is about to load from `root`."""
    if round.rank == 0 and root and (notice := abandonment_notice(named_checkpoint(root, options))):
        warn_once(round, notice)


class CheckpointLoad:
    """The load of one round. An adapter calls `begin`, then `run` if the load is pending, and then `finish`.

    Attributes:
        chosen: The checkpoint that the round resumes from; None for a first load.
        is_pending: Whether Megatron has yet to load `chosen`.
    """

    def __init__(
        self, round: Round, framework: Framework, origin: Origin, *, is_restart: bool, continues: bool = False
    ) -> None:
        """continues: this call of `pretrain()` resumes in full from the previous call's local checkpoints."""
        self._continues = continues
        self._round = round
        self._framework = framework
        self._config = framework.config
        self._origin = origin
        self._is_restart = is_restart
        self.chosen: ResumeCandidate | None = None
        self.is_pending = False
        self._users: dict[str, Any] = {}
        """The user's values of the options that the load changes, from the search on."""
        self._local: _LocalCheckpoints | None = None
        self._has_twin_in_save = False
        """Only rank 0 knows that."""
        self._unreported_step = -1
        """On rank 0, `ResumeSearch.durable_step` until the controller has been sent it."""

    @property
    def origin(self) -> Origin:
        """The origin of the round's own checkpoints."""
        return self._origin

    @property
    def source(self) -> str:
        """The value of `load` for `chosen`. For perdure's checkpoint, it names nothing that Megatron could prefer."""
        assert self.chosen is not None
        return self.chosen.root or f"perdure's step {self.chosen.step}"

    def begin(self) -> dict[str, Any]:
        """Choose the checkpoint, and return the entries of Megatron's checkpointing context.

        Call this once the process groups exist, and before Megatron builds the model.
        """
        if not self._users:
            self._choose()
        if self._local is None:
            return {}
        return {LOCAL_MANAGER: self._local}

    @property
    def own_checkpoint(self) -> ResumeCandidate | None:
        """`chosen`, unless another call of `pretrain()` has saved it, whose next steps this call does not repeat."""
        if self.chosen is None or is_of_other_call(self.chosen, self._origin):
            return None
        return self.chosen

    @property
    def experiment(self) -> Experiment:
        origin = self._origin
        options = {name: value for name, value in origin.options.items() if name not in ROLLBACK_OPTIONS}
        parts = [origin.recipe, origin.nested_model, origin.data, options]
        return Experiment(hashlib.sha256(repr(parts).encode()).hexdigest()[:16], origin.attempt)

    @property
    def is_new_start(self) -> bool:
        """After `finish`, whether the round has not continued from a checkpoint in `save`."""
        if self.chosen is not None:
            return False
        return self._framework.step == 0 or "load" in self._origin.options

    def finished_step(self) -> int:
        """Return the step of the resumed checkpoint if it leaves nothing to train, and otherwise -1."""
        last_step = self._framework.last_step
        if self.chosen is None or last_step is None or self.chosen.step < last_step:
            return -1
        return self.chosen.step

    @property
    def is_step_chosen_by_user(self) -> bool:
        """Whether Megatron's own `ckpt_step` names the resumed checkpoint."""
        return self.chosen is not None and self._users.get("ckpt_step") == self.chosen.step

    def is_final_step_in_save(self) -> bool:
        """Whether nothing is left to train, and `save` already has the resumed step. This is a collective call."""
        return self.finished_step() >= 0 and from_rank_zero(lambda: self._has_twin_in_save)

    def _choose(self) -> None:
        round = self._round
        checkpoint = self._config.checkpoint
        steered = (*STEERED, *self._framework.full_load)
        self._users = {name: getattr(checkpoint, name) for name in steered if hasattr(checkpoint, name)}
        self._origin.last_step = self._framework.last_step  # Bridge has derived it from train_samples
        search = ResumeSearch(round, self._framework, self._origin)
        found = search.run()
        if found is not None and self._accepts(found):
            self.chosen = found
        if search.shared is not None:
            prefers_shared = from_rank_zero(partial(self._prefers, search.shared))
            if prefers_shared:
                self.chosen = search.shared
        has_local = checkpoint.non_persistent_ckpt_type == "local"
        if has_local or (self.chosen is not None and not self.chosen.root):
            self._local = _LocalCheckpoints(round, self._origin, self.chosen)
        if has_local or self.chosen is not None:
            checkpoint.non_persistent_ckpt_type = None  # PEFT would look there for its base weights
        if self.chosen is None:
            self._prepare_first_load(search)
            return
        self._steer_to(self.chosen)
        if round.rank == 0:
            self._log_choice(self.chosen)
            self._has_twin_in_save = search.has_twin_in_save(self.chosen)
            self._unreported_step = search.durable_step
            # The controller knows perdure's own. If Megatron refuses that one, it must not count as Megatron's.
            if not (self.chosen.root and is_perdures(self.chosen.path)):
                self._report_durable_step()

    def _report_durable_step(self) -> None:
        if self._unreported_step >= 0:
            report_checkpoint_in(save_roots(self._config.checkpoint), self._unreported_step)
        self._unreported_step = -1

    def _prefers(self, shared: ResumeCandidate) -> bool:
        """On rank 0, whether the round resumes from the checkpoint of another call of `pretrain()`."""
        chosen = self.chosen
        if self._is_of_later_call(shared):
            return chosen is None or (self.finished_step() < 0 and shared.step > chosen.step)
        if not self._continues:
            return False
        if chosen is not None:
            return shared.step > chosen.step
        load = self._config.checkpoint.load
        return not load or shared.step >= tracked_step(Path(load))  # Megatron's own rule

    def _is_of_later_call(self, checkpoint: ResumeCandidate) -> bool:
        saved = checkpoint.origin or Origin()
        return (saved.call or 0) > (self._origin.call or 0)

    @property
    def resumes_later_call(self) -> bool:
        """Whether a later call of `pretrain()` has saved `chosen`, in an earlier job."""
        return self.chosen is not None and self._is_of_later_call(self.chosen)

    def _accepts(self, found: ResumeCandidate) -> bool:
        """Return whether the round resumes from `found`, rather than doing the first load. Raises ScriptRefused."""
        option = self._framework.option
        decision = from_rank_zero(partial(self._judge, found))
        saved = found.origin or Origin()
        if decision is LoadDecision.REFUSE_SIBLING:
            save = self._config.checkpoint.save
            fix = f"put $SLURM_ARRAY_TASK_ID into {option('save')}, or pass --job NAME if the elements are one training"
            raise refuse_resume(f"{save} holds the training of array element {saved.element[1]}: {fix}")
        if decision is LoadDecision.REFUSE_INEXACT:
            not_saved = " and ".join(option(f"save_{part}", value=False) for part in saved.lacks)
            not_loaded = " and ".join(option(f"load_{part}", value=False) for part in saved.lacks)
            raise refuse_resume(
                f"step {found.step} was saved with {not_saved}, so the training cannot continue exactly; to continue "
                f"without that state, start a job with {option('load', found.root)} and {not_loaded}"
            )
        return decision is LoadDecision.RESUME

    def _judge(self, found: ResumeCandidate) -> LoadDecision:
        if is_evaluation(self._config):  # it always loads what its options name
            return LoadDecision.FIRST_LOAD if self._origin.options else LoadDecision.RESUME
        last_step = self._framework.last_step
        decide = partial(judge, found, self._origin, is_restart=self._is_restart, last_step=last_step)
        if decide() is LoadDecision.REFUSE_SIBLING:  # Slurm is asked only if its answer matters
            return decide(is_chain=bool(runs_in_turn(os.environ)))
        return decide()

    def _prepare_first_load(self, search: ResumeSearch) -> None:
        round = self._round
        framework = self._framework
        if search.tracks_rejected():
            self._config.checkpoint.load = None
        shared = search.shared
        # perdure's writer has also left a durable checkpoint, which Megatron finds by itself.
        if shared is not None and shared.origin is not None and not shared.origin.layout:
            self._local = _LocalCheckpoints(round, self._origin, shared)
            self._config.checkpoint.non_persistent_ckpt_type = "local"
        elif round.resume is not None and round.rank == 0:
            load = framework.option("load")
            round.log(f"{framework.name} starts as {load} and its options say, not from step {round.resume.step}")

    def _steer_to(self, chosen: ResumeCandidate) -> None:
        checkpoint = self._config.checkpoint
        self.is_pending = True
        for name, value in self._framework.full_load.items():
            if name in self._users:
                setattr(checkpoint, name, value)
        # Megatron reads only what it would save, so it must expect the whole state.
        checkpoint.save_optim = True
        checkpoint.save_rng = True
        if chosen.origin is not None:
            for part in chosen.origin.lacks:  # only if no step is left to train
                setattr(checkpoint, f"load_{part}", False)
        if chosen.root:
            checkpoint.load = chosen.root
            checkpoint.ckpt_step = chosen.step

    def _log_choice(self, chosen: ResumeCandidate) -> None:
        options = self._origin.options
        if not chosen.root and is_of_other_call(chosen, self._origin):
            self._round.log(f"{self._framework.name} resumes from step {chosen.step} of another call of pretrain()")
            return
        if not options and not chosen.root:
            return
        text = f"{self._framework.name} resumes from step {chosen.step}"
        if chosen.root:
            text += f" in {chosen.root}"
        announced = self._round.resume
        if announced is not None and announced.step != chosen.step:
            text += f", not from step {announced.step}, which perdure had chosen among its own checkpoints"
        if options:
            given = ", ".join(f"{name} = {value}" for name, value in options.items())
            text += f"; the options for the first load ({given}) were applied before that checkpoint"
        if options and not self._is_restart:
            self._round.log(f"{text}. To start over, set another {self._framework.option('save')}", "warning")
        else:
            self._round.log(text, "info")

    def name_source(self) -> None:
        """Make `chosen` the only checkpoint that the options name. Until then, the model can load its base weights."""
        if self.is_pending:
            self._config.checkpoint.pretrained_checkpoint = None
            self._config.checkpoint.load = self.source

    def run(self, load: Callable[[], Any], model: list[Any], scheduler: Any) -> Any:
        """Call `load`, which is Megatron's `load_checkpoint` for this model and scheduler, and return its result."""
        chosen = self.chosen
        assert chosen is not None
        self.name_source()
        self.is_pending = False
        if chosen.origin is None or not chosen.origin.is_packed:
            return self._load(chosen, load, model, scheduler)
        return self._with_fallback(partial(self._load, chosen, load, model, scheduler), chosen.origin)

    def run_unsteered(self, load: Callable[[], Any]) -> Any:
        """Call `load`, which loads what the user's options name, such as `ckpt_step`, and return its result."""
        checkpoint = self._config.checkpoint
        root = checkpoint.load
        loads_optimizer = checkpoint.load_optim and not checkpoint.finetune
        if checkpoint.pretrained_checkpoint and not (root and has_trackers(Path(root))):
            root = checkpoint.pretrained_checkpoint
            loads_optimizer = False
        warn_if_abandoned(self._round, root, checkpoint)
        read_options = partial(named_options, root, checkpoint)
        with accepting_delayed_scaling() if self._names_own_save() else nullcontext():
            return load_or_refuse(load, self._framework, read_options, loads_optimizer=loads_optimizer)

    def _saved_options(self, chosen: ResumeCandidate) -> Options:
        if chosen.root:
            return options_in(chosen.path)
        saved = chosen.origin
        if saved is not None and saved.layout and not saved.is_packed:
            return restored_options(self._round)
        if saved is None or saved.recipe == self._origin.recipe:
            return {}
        return options_beside_local(self._config.checkpoint)

    def _names_own_save(self) -> bool:
        checkpoint = self._config.checkpoint
        if not is_same_directory(checkpoint.load, checkpoint.save):
            return False
        # Megatron turns to `pretrained_checkpoint` if `load` has no checkpoint.
        return not checkpoint.pretrained_checkpoint or has_trackers(Path(str(checkpoint.save)))

    def _with_fallback(self, load: Callable[[], Any], saved: Origin) -> Any:
        """Turn an error in the load of a packed state into RestoreError, so that the next round does without it."""
        assert self._round.resume is not None
        try:
            return load()
        except Exception as error:
            is_judged = type(error) in (RestoreError, ScriptRefused, ConfigurationMismatch)
            if is_judged or is_peer_error(error) or is_device_failure(error):
                raise
            why = f"{self._framework.name} cannot load this standby checkpoint: {error!r}"
            if lacks_room(error):  # the next round may have the memory
                raise RestoreError(self._round.resume.save, [why]) from None
            if saved.attempt == self._origin.attempt:  # the job's later ones would fail in the same way
                STANDBYS.absorb(RuntimeError(why).with_traceback(error.__traceback__))
        # The error is raised without its cause, because a StateMismatch ends the job.
        raise permanent(RestoreError(self._round.resume.save, [why]))

    def _load(self, chosen: ResumeCandidate, load: Callable[[], Any], model: list[Any], scheduler: Any) -> Any:
        if not chosen.root:
            self._offer_as_local(chosen.origin, model)
        try:
            with self._keeping_schedule(scheduler, chosen.origin), accepting_delayed_scaling():
                return load_or_refuse(load, self._framework, partial(self._saved_options, chosen), loads_optimizer=True)
        except SystemExit as error:  # with code 0, on several errors in a checkpoint
            name = self._framework.name
            raise CannotResume(f"{name} has exited while it loaded step {chosen.step}; see rank 0's output") from error
        except (ScriptRefused, ConfigurationMismatch):  # the checkpoint is not at fault
            raise
        except (Exception, DcpError, DamagedCheckpoint):
            if chosen.root:
                with suppress(OSError):
                    (chosen.path / LOAD_FAILED).touch()
            raise

    def restore_loader(self, loader: Any | None, restore: Callable[[], None]) -> None:
        """Give an external loader its position. All ranks call this after the load.

        loader: None if this rank has none with a state.
        restore: the framework's own function for that, which reads the state from `save`.
        """
        chosen = self.own_checkpoint  # another call of `pretrain()` may have had another loader
        written = self._local.written if self._local is not None else None
        if chosen is None or chosen.root or isinstance(written, WrittenState):
            restore()
        elif written is None:
            self._restore_loader_beside_local(loader, restore)
        elif loader is not None:
            assert chosen.origin is not None
            self._with_fallback(partial(written.restore_loader, loader), chosen.origin)

    def _restore_loader_beside_local(self, loader: Any | None, restore: Callable[[], None]) -> None:
        """Raise RestoreError on all ranks if one lacks its loader's state, which follows Megatron's local save."""
        assert self._round.resume is not None
        was_read: list[bool] = []
        failure: Exception | None = None
        with Patches() as patches:
            if loader is not None:
                patches.before(loader, "restore_state", lambda: was_read.append(True))
            try:
                restore()
            except Exception as error:
                if was_read or loader is None:  # the loader itself would fail with an older state too
                    raise
                failure = error
        lack = None
        if loader is not None and not was_read:
            why = "is missing" if failure is None else f"cannot be read: {described(failure)}"
            # torch reports some truncated files as EINVAL.
            is_outage = isinstance(failure, OSError) and failure.errno not in (errno.ENOENT, errno.EINVAL)
            lack = f"the state of rank {self._round.rank}'s data loader {why}", is_outage
        if lack := first_of_any_rank(lack):
            why, is_outage = lack
            refusal = RestoreError(self._round.resume.save, [why])
            raise refusal if is_outage else permanent(refusal)

    def _offer_as_local(self, saved: Origin | None, model: list[Any]) -> None:
        checkpoint = self._config.checkpoint
        checkpoint.non_persistent_ckpt_type = "local"
        if saved is None:
            return
        assert self._local is not None
        if saved.is_packed:
            checkpoint.dist_ckpt_optim_fully_reshardable = False
            self._local.written = PackedState(self._round, model)
        elif saved.layout:
            self._local.written = self._framework.written_state(self._round, saved, model)

    @contextmanager
    def _keeping_schedule(self, scheduler: Any, saved: Origin | None) -> Generator[None]:
        """Keep the saved position of the learning rate schedule, unless the user has changed the recipe.

        With `override_opt_param_scheduler`, which the recipes set, Megatron moves it to the count of consumed samples.
        That count includes skipped steps, which have not advanced the schedule. With other rates, the position stays
        too, because Megatron alone cannot load such a checkpoint.
        """
        positions: list[int] = []
        is_same = saved is not None and (saved.attempt == self._origin.attempt or saved.recipe == self._origin.recipe)
        with Patches() as patches:
            if hasattr(scheduler, "num_steps"):
                patches.after(scheduler, "load_state_dict", lambda: positions.append(scheduler.num_steps))
            yield
        keeps_position = is_same or current_check().has_new_rates
        if keeps_position and positions and scheduler.num_steps != positions[-1]:
            scheduler.num_steps = positions[-1]
            scheduler.step(increment=0)

    def finish(self) -> None:
        """Check what Megatron has loaded, and give the options the user's values again. Raises CannotResume."""
        if self.is_pending and self.chosen is not None and self._framework.step != self.chosen.step:
            name = self._framework.name
            raise refuse_resume(
                f"{name} has not called its load_checkpoint, so perdure cannot make it load step {self.chosen.step}; "
                f"that checkpoint is not at fault: use a version of {name} that perdure is tested with"
            )
        self.is_pending = False
        self.check_step()
        self._report_durable_step()
        for name, value in self._users.items():
            setattr(self._config.checkpoint, name, value)
        self._origin.last_step = self._framework.last_step  # Megatron has derived it from epochs or samples
        if self.chosen is None:
            self._check_first_load()

    def _check_first_load(self) -> None:
        checkpoint = self._config.checkpoint
        steps = set(gathered(self._framework.step))
        if len(steps) > 1:
            load = self._framework.option("load")
            raise refuse_resume(f"the ranks have loaded the steps {sorted(steps)}; give all ranks the same {load}")
        if not has_foreign_manager(checkpoint):
            return
        repeated: list[str] = []
        if "load" not in self._origin.options:
            repeated = sorted(self._origin.options.keys() & FULL_LOAD.keys())
        if from_rank_zero(lambda: repeated):
            why = (
                f"custom_manager_class = {checkpoint.custom_manager_class} would apply {', '.join(repeated)} "
                "to the job's own checkpoint; start the job again without these options"
            )
            if self._is_restart:
                raise refuse_resume(why)
            warn_once(self._round, f"the first fault ends the job, because {why}")

    def check_step(self) -> None:
        """Raise CannotResume unless Megatron is at the step of the chosen checkpoint."""
        step = self._framework.step
        if self.chosen is not None and step != self.chosen.step:
            raise CannotResume(
                f"rank {self._round.rank} is at step {step} after {self._framework.name}'s load, but the round resumes "
                f"from step {self.chosen.step}; check that this checkpoint has not been renamed, its train_state.pt, "
                "and callbacks that change the step"
            )


class _LocalCheckpoints:
    """Megatron's local checkpoint manager. It needs nvidia-resiliency-ext only for states that Megatron packs itself.

    Attributes:
        written: The chosen checkpoint, if perdure has built its state.
    """

    def __init__(self, round: Round, origin: Origin, chosen: ResumeCandidate | None) -> None:
        self._round = round
        self._origin = origin
        self._chosen: ResumeCandidate | None = None
        if chosen is not None and not chosen.root:
            self._chosen = chosen
        self.local_ckpt_dir = round.checkpointer.settings.local
        self.written: WrittenState | PackedState | None = None

    def find_latest(self) -> int:
        return -1 if self._chosen is None else self._chosen.step

    def load(self) -> tuple[Any, object]:
        if self.written is not None:
            return self.written, committed_name(self.find_latest())
        return self._manager().load()

    def save(self, state_dict: Any, iteration: int, is_async: bool = False) -> Any:
        return self._manager().save(state_dict, iteration, is_async)

    def _manager(self) -> Any:
        from ....nvrx.local_checkpoints import LabelledCheckpoints

        return LabelledCheckpoints(self._round, {ORIGIN: self._origin.stamped()})
