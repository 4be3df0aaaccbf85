"""Runs a whole program as one round, with a framework's adapter. Each round has a new process.

The program was not written for perdure, so these rules keep it from being worse off than without it:

1. The adapter is attached when the program imports the framework, which may read the program's environment then.
2. Outside of its training, the program has no timeout, unless the user has set `setup`.
3. Only the first training is protected (`first_training.py`). The framework runs later ones unchanged.
4. A call of `os.exec*` after the training ends the round, and is made once all ranks have finished.
"""

import enum
import os
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

from ...protocol.frameworks import FIRST_TRAINING, FRAMEWORKS, LOOP
from ...protocol.patching.patches import Call as MethodCall
from ...worker_runtime import Round
from ...worker_runtime.training.boundary.reuse import InitialWeights
from ...worker_runtime.training.boundary.training import SCRIPT_TRAININGS, FrameworkRound, running
from ...worker_runtime.training.job_requests import refuse_script
from ...worker_runtime.training.runtime_notes import is_placeholder, restartable
from ...worker_runtime.training.script_loops import NotARank
from .children import Children
from .execs import Exec, ExecCarrier, refuse_in_round
from .first_training import LOOP_CALL, Call, FirstTraining, call_with
from .interface import TrainingMethod, UneditedScript
from .program import Program


def run_as_round(framework: str, program: Program, carrier: ExecCarrier) -> None:
    os.environ.setdefault("HYDRA_FULL_ERROR", "1")  # Hydra would turn each exception into an exit of the process
    script = _Script(framework, program, carrier)
    try:
        restartable(script.run)()
    except SystemExit as exit:
        if exit.code or script.last_exec is None:
            raise
        carrier.replace_process(script.last_exec)


class _Phase(enum.Enum):
    """Where the program is, relative to its first training."""

    OUTSIDE_TRAINING = enum.auto()
    IN_TRAINING = enum.auto()
    DETACHED = enum.auto()
    """The program has begun another training, so the adapter is removed for the rest of the round."""


class _Script(UneditedScript):
    """Runs the program with a framework's adapter, and removes the adapter before any training but the first."""

    def __init__(self, framework: str, program: Program, carrier: ExecCarrier) -> None:
        self.training: FrameworkRound
        self.last_exec: Exec | None = None
        """The call with which the run has ended."""
        self._framework = framework
        self._spec = FRAMEWORKS[framework]
        self._program = program
        self._carrier = carrier
        self._first = FirstTraining()
        self._children = Children()
        self._phase = _Phase.OUTSIDE_TRAINING
        self._first_call = LOOP_CALL
        self._guarded: set[type] = set()

    def run(self, round: Round) -> None:
        if not round.supervised:
            self._program.run(self._spec.program_module)
            return
        name = self._spec.title
        self.training = FrameworkRound(round, name, 0, InitialWeights(), rescue=True, can_fall_back=True)
        self._carrier.in_round = self._defer_exec
        with running(self.training):
            self._attach()
            self._children.watch(self.training.patches)
            try:
                self._program.run(self._spec.program_module)
            except SystemExit as exit:
                if not exit.code:
                    self._end_script()
                raise
            except Exception as error:
                self._explain(error)
                raise
            finally:
                self.training.phases.resume_timeouts()
                if not self.training.has_trained:
                    self._children.refuse_port_conflict()
            self._end_script()

    def _defer_exec(self, call: Exec) -> NoReturn:
        """End the run, if its training is over. Before that, `launchers.py` has not foreseen the call."""
        if not self.training.has_trained or self._phase is _Phase.IN_TRAINING:
            refuse_in_round(call)
        self.last_exec = call
        raise SystemExit(0)

    def _attach(self) -> None:
        training = self.training
        if self._spec.program_module is not None:  # the program would not import it
            import_module(self._spec.program_module)
        training.patches.callback(SCRIPT_TRAININGS.pop, training.round, None)
        SCRIPT_TRAININGS[training.round] = training  # a script may use perdure's loop under any `--framework`
        if self._framework == LOOP:
            training.check_loop = self._check_loop
        else:
            for name in self._spec.modules:
                training.patches.when_imported(name, self._attach_module)
        training.watch_only_training()

    def _check_loop(self) -> str | None:
        """A script that has begun a second loop may skip its first one in a later job, as in a loop over folds."""
        if self.training.has_trained:
            self._first.note_second_loop()
            return None
        with suppress(OSError):  # the script must be able to start during an outage of the storage
            if self._is_first(LOOP_CALL):
                return None
            if self.training.resumes:
                return (
                    "the checkpoints belong to the first of several loops of this script, and this loop may be a later "
                    f"one: give each loop its own --save, or delete {FIRST_TRAINING} there if this is the first"
                )
            self._first.forget()
        return None

    def _explain(self, error: Exception) -> None:
        """Name the fix for an error that a script with perdure's loop would raise again in every round."""
        training = self.training
        if self._framework != LOOP or training.has_trained:
            return
        if refusal := NotARank.message_in(error):
            raise refuse_script(refusal) from error
        if isinstance(error, FileExistsError) and (training.resumes or training.round.index > 0):
            text = f"the script runs from the top after each restart, so create {error.filename} with exist_ok=True"
            training.round.log(text, "warning")

    def _end_script(self) -> None:
        self._first.end_script()
        if self.training.has_trained or self._phase is _Phase.DETACHED:
            return
        if self.training.round.index > 0:
            return  # an earlier round may have trained, which the controller knows
        if self._framework == LOOP:
            self.training.log("the script has ended without a loop over perdure.steps or perdure.epochs")
        else:
            name = self._spec.title
            text = f"--framework has had no effect, because the script has not trained with {name}'s Trainer"
            self.training.log(text)

    def _attach_module(self, module: Any) -> None:
        adapter = import_module(f"..{self._framework}.script", __package__)
        adapter.attach(self, module)

    def guard(self, method: TrainingMethod) -> None:
        if method.owner not in self._guarded:
            self._guarded.add(method.owner)
            self.training.patches.wrap(method.owner, method.name, partial(self._train, method))

    def _train(self, method: TrainingMethod, original: Any, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run the first training with the adapter, and any other without it."""
        if self._phase is _Phase.IN_TRAINING:
            return original(trainer, *args, **kwargs)
        directory = method.output_directory(trainer)
        call = call_with(directory)
        if self.training.has_trained:
            self._first.note(0, self._first_call)  # the script may have caught an exception of it
            self._first.note(1, call)
            self.detach("trains a second time")
        elif not self._is_first(call):
            self.detach("may have skipped the first of its trainings")
        if self._phase is _Phase.DETACHED:
            requested = method.requested_checkpoint(trainer, MethodCall(original, list(args), kwargs))
            _refuse_extra(self.training, directory, requested)
            return getattr(method.owner, method.name)(trainer, *args, **kwargs)
        self._first_call = call
        try:
            self._phase = _Phase.IN_TRAINING
            result = original(trainer, *args, **kwargs)
        finally:
            if self._phase is _Phase.IN_TRAINING:
                self._phase = _Phase.OUTSIDE_TRAINING
        if self.training.has_trained:
            self._first.note(0, call)
        return result

    def _is_first(self, call: Call) -> bool:
        try:
            return self._first.is_same(self.training.round, call)
        except ValueError as error:
            self.training.refuse(str(error))

    def detach(self, reason: str) -> None:
        training = self.training
        self._phase = _Phase.DETACHED
        training.report_phase(has_ended=True)
        training.patches.close()
        training.phases.suspend_timeouts()
        if training.round.rank == 0:
            text = (
                f"the script {reason}, so perdure no longer saves or watches it: after a fault, a training resumes "
                "only if the script does that; to protect each training, run it as its own job"
            )
            training.round.log(text, "warning")


def _refuse_extra(training: FrameworkRound, directory: str, requested: object) -> None:
    """Keep a later training from finding a checkpoint of the first that would not exist without perdure.

    requested: the checkpoint that the script has chosen.
    """
    if not isinstance(requested, str | Path):
        return
    path = os.path.abspath(requested)
    if os.path.dirname(path) != os.path.abspath(directory):
        return
    if is_placeholder(path) or training.native.is_extra(directory, path):
        training.refuse(
            f"the script would resume from {path}, which perdure has added for the script's first training, in what "
            "may be another training: give each training an output directory of its own, or run it as its own job"
        )
