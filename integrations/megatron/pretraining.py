"""Runs a call of Megatron's `pretrain()` in rounds, and gives each round all of perdure's features.

Every feature is written against the configuration container, with the names of Bridge's blocks. `bridge/pretrain.py`
and `lm/pretrain.py` only find that container, and connect their framework's hooks.

Each round has new processes, unless the job asks for in-process restarts or the process has run an earlier
`pretrain()`. A reused process begins with the configuration as the script has built it, because Megatron's set-up
stores the tokenizer, timers, the model's callbacks and sizes that depend on the world size there.
"""

import os
import signal
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any, ClassVar, NoReturn

from ...protocol.exit_codes import ExitCode
from ...protocol.patching.internals import UnsupportedVersion
from ...protocol.patching.patches import Patches
from ...worker_runtime import Round
from ...worker_runtime.training.job_requests import configure
from ...worker_runtime.training.script_group import is_below_shell, unmodified_rounds
from .after_step import AfterStep
from .autograd_graphs import RoundGraphs
from .blend_cache import watch_blend
from .checkpoints.framework import Framework
from .checkpoints.job_save import JobSave, use_jobs_paths
from .checkpoints.origin import is_evaluation
from .checkpoints.resume.external_loader import follow_external_loader
from .checkpoints.resume.verified_reads import verify_reads
from .checkpoints.round_setup import CallCheckpoints, RoundCheckpoints
from .checkpoints.writer_choice import has_foreign_manager
from .connection import require_connection
from .data_order import Loaded, check_data_order, first_world_size
from .end_of_data import watch_end_of_data
from .energon import is_at_beginning
from .features import log_features
from .lazy_gloo import connect_gloo_lazily
from .learning_rates import follow_configured_rates
from .log_files import guard_progress_log
from .options.built import BuiltOptions
from .options.kept import KEPT_OPTIONS
from .progress import LoopProgress
from .protocols import CheckpointOptions, Config
from .reruns import install_reruns
from .settings import (
    Blocks,
    adopt_job_settings,
    in_rounds,
    is_enabled,
    peer_wait,
    raise_expert_timeout,
    script_settings,
    set_options,
)
from .tested_versions import refuse_pretrain, unconnected
from .world_sizes import group_size


class Pretraining(ABC):
    """One call of `pretrain()`. A subclass sets `config` and `options`, and then calls `run`.

    Attributes:
        config: See `Framework.config`.
        options: The options that the job keeps.
    """

    is_bridge: ClassVar[bool]
    loop_module: ClassVar[str]
    """The module with the functions `train` and `checkpoint_and_decide_exit`."""
    loaders_module: ClassVar[str]
    """The module that builds the data loaders."""
    config: Config
    options: BuiltOptions
    _is_stopped = False

    def run(self) -> None:
        self._first_size = first_world_size()
        use_jobs_paths(self.config.checkpoint)
        KEPT_OPTIONS.put_back(self.options)
        self.blocks = self._blocks()
        self._checkpoints = self._call_checkpoints()
        self._save = JobSave(self.config.checkpoint.save)
        settings = script_settings(self.blocks) | peer_wait(self.config.dist) | group_size(self.config.model)
        if self._checkpoints is not None:
            settings |= self._checkpoints.settings()
        configure(settings | self._own_settings() | self._save.settings())
        self._record_baseline()

        def pretrain(round: Round) -> None:  # the log shows this name
            self._run_round(round)

        try:
            finalize = [self._forget_round, RoundGraphs().release]
            in_rounds(pretrain, self.blocks, finalize, can_reuse=self._can_reuse_process())
        except SystemExit as error:
            if not error.code and self._is_stopped and is_below_shell():
                _exit_as_stopped(holds_shell=self._is_attached_late)
            raise
        else:
            if is_below_shell():  # after a requeue, the shell's first call may be that of its next training
                KEPT_OPTIONS.discard_call()
        finally:
            self._end_call()
            KEPT_OPTIONS.end_call(self.options)

    def _run_round(self, round: Round) -> None:
        self._begin_round(round)
        self._save.compare(round)
        progress = LoopProgress(round, self._finished_steps, uses_sections=is_enabled(self.blocks, "ft"))
        self._is_attached_late = unmodified_rounds() > 0
        with progress, Patches() as patches:
            progress.relax_setup(self.config.dist)
            use_jobs_paths(self.config.checkpoint)
            self._settle_options(round)
            adopt_job_settings(self.blocks, round)
            try:
                self._connect(progress, patches)
            except UnsupportedVersion as error:
                refuse_pretrain(unconnected(f"lacks a hook for this job ({error})", is_bridge=self.is_bridge))
            try:
                self._train(round, patches)
            finally:
                self._is_stopped = progress.stops

    def _connect(self, progress: LoopProgress, patches: Patches) -> None:
        """Add all features to the round. Raises UnsupportedVersion."""
        round = progress.round
        config = self.config
        framework = self._connect_loop(progress, patches)
        checkpoints = None
        if self._checkpoints is not None:
            checkpoints = self._checkpoints.begin_round(round, framework)
        loop = import_module(self.loop_module)
        loaders = import_module(self.loaders_module)
        install_reruns(patches, config.rerun_state_machine.rerun_mode)
        guard_progress_log(patches, round, loop, config)
        watch_blend(patches, round, framework.cache_option)
        connect_gloo_lazily(patches)
        raise_expert_timeout(patches, round, config)
        verify_reads(patches, None if checkpoints is None else checkpoints.load)
        follow_configured_rates(patches, round, framework)
        loaded = self._connect_checkpoints(progress, patches, checkpoints)
        if not is_evaluation(config):
            origin = None if checkpoints is None else checkpoints.load.origin
            check_data_order(patches, loaders, round, config, self._first_size, loaded, origin)
        watch_end_of_data(patches, loaders, framework)
        if checkpoints is not None:
            follow = partial(follow_external_loader, patches, round, framework, checkpoints.load, loaders, loop)
            follow(remedy=framework.loader_remedy, is_at_beginning=is_at_beginning)
        AfterStep(loop, framework, progress, checkpoints).connect(patches)
        require_connection(patches, progress, checkpoints, is_bridge=self.is_bridge)
        log_features(self.blocks, round, checkpoints)

    # ---- the framework's part, in the order of the calls ----------------------------------------------------------

    @abstractmethod
    def _blocks(self) -> Blocks:
        """Return the blocks that the job's settings concern."""

    @abstractmethod
    def _call_checkpoints(self) -> CallCheckpoints | None:
        """Return the call's checkpoints, or None if perdure has to leave them to the framework."""

    @abstractmethod
    def _own_settings(self) -> dict[str, Any]:
        """Return the framework's additions to the argument of `perdure.configure`, such as the world sizes."""

    @abstractmethod
    def _record_baseline(self) -> None:
        """Record the state to which `_forget_round` returns."""

    def _can_reuse_process(self) -> bool:
        return True

    @abstractmethod
    def _begin_round(self, round: Round) -> None:
        """Create the framework's objects for a round."""

    @abstractmethod
    def _finished_steps(self) -> int:
        """See `Framework.step`."""

    @abstractmethod
    def _settle_options(self, round: Round) -> None:
        """Call `KeptOptions.settle`."""

    @abstractmethod
    def _connect_loop(self, progress: LoopProgress, patches: Patches) -> Framework:
        """Connect the hooks of the loop, switch off what perdure serves instead, and return the round's framework."""

    @abstractmethod
    def _connect_checkpoints(
        self, progress: LoopProgress, patches: Patches, checkpoints: RoundCheckpoints | None
    ) -> Callable[[], Loaded]:
        """Connect the loads, the saves and the skips. Return a function that describes what has been loaded."""

    @abstractmethod
    def _train(self, round: Round, patches: Patches) -> None:
        """Call the framework's own function."""

    @abstractmethod
    def _forget_round(self) -> None:
        """End the last round's workers, and drop all its objects, which keep its model in the GPU's memory."""

    @abstractmethod
    def _end_call(self) -> None:
        """End the workers of the last round."""


def _exit_as_stopped(*, holds_shell: bool) -> NoReturn:
    """Megatron exits with 0 at a stop, and a shell's next command would take the training for finished.

    holds_shell: the agent ends the shell after this process, and it must begin no command until then.
    """
    if holds_shell:
        os.kill(os.getppid(), signal.SIGSTOP)
    sys.exit(int(ExitCode.TERMINATED))


@contextmanager
def hiding_most_recent_k(round: Round, checkpoint: CheckpointOptions) -> Generator[None]:
    """Megatron refuses the job's `most_recent_k` beside `save_retain_interval`, but perdure applies both."""
    with Patches() as patches:
        if round.settings.most_recent_k is not None and not has_foreign_manager(checkpoint):
            set_options(patches, checkpoint, most_recent_k=-1)
        yield


def callbacks_before(base: Any, scripts: Any) -> Any:
    """Return a `CallbackManager` for one round, which runs its own callbacks and then those of the script's manager.

    base: the framework's class of that name. Bridge calls `fire` and `user_state`, and Megatron-LM the other two.
    """

    class RoundCallbacks(base):
        @property
        def user_state(self) -> Any:
            return scripts.user_state

        @property
        def callback_context(self) -> Any:
            return scripts.callback_context

        def has_callbacks(self, event_name: str) -> bool:
            return base.has_callbacks(self, event_name) or scripts.has_callbacks(event_name)

        def fire(self, event_name: str, context: object) -> None:
            base.fire(self, event_name, context)
            scripts.fire(event_name, context)

        def trigger(self, event_name: str) -> None:
            base.trigger(self, event_name)
            scripts.trigger(event_name)

    return base() if scripts is None else RoundCallbacks()
