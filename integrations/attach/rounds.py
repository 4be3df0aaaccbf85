"""Runs a whole program as the function that a framework's `resilient` would decorate.

The program was not written for that, so these rules keep it from being worse off than without perdure:

1. The adapter is attached when the program imports the framework, which may read the program's environment then.
2. Outside of its training, the program has no timeout, unless the user has set `setup`.
3. Only the first training is protected (`first_training.py`). The framework runs later ones unchanged.
4. Registrations that a process may make only once can be repeated in a later round. If a repetition
   still fails before it trains, the next round has new processes.
"""

import os
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from ... import declare_own_checkpoints
from ...protocol.frameworks import FRAMEWORKS
from ...protocol.patching.patches import PERMANENT, Patches
from ..common.phases import LONGEST_S
from ..common.training import FrameworkRound, resilient_main
from .first_training import Call, FirstTraining, call_with
from .program import Program

OPTIONAL_INTERNALS = ("_attach",)
"""A function of perdure's own adapters, which are imported only after their framework."""

NAMES = {"huggingface": "transformers", "lightning": "Lightning", "torchtitan": "torchtitan"}
"""The name of each framework in the log."""


def run_in_rounds(framework: str, program: Program) -> None:
    os.environ.setdefault("HYDRA_FULL_ERROR", "1")  # Hydra would turn each exception into an exit of the process
    rounds = _Rounds(framework, program)
    resilient_main(rounds.script, {"finalize": [rounds.forget]}, NAMES[framework], rounds.attach)()


class _Rounds:
    """The runs of one program in this process."""

    def __init__(self, framework: str, program: Program) -> None:
        self._framework, self._program = framework, program
        self._training: FrameworkRound | None = None
        self._pause = ExitStack()
        self._guarded: set[type] = set()
        self._first, self._call = FirstTraining(), Call("", [])
        self._is_training = self._is_detached = self._has_run = False

    def attach(self, training: FrameworkRound) -> None:
        self._training, self._guarded, self._is_training = training, set(), False
        self._is_detached = False
        if self._framework == "torchtitan":  # its trainer's module is the program, and is not imported by it
            import_module(FRAMEWORKS["torchtitan"][0])
        for name in FRAMEWORKS[self._framework]:
            training.patches.when_imported(name, partial(self._attach_module, training))
        if _setup_timeout(training.round.settings) != _setup_timeout(type(training.round.settings)()):
            return
        training.patches.before(training, "begin_training", self._pause.close)
        training.patches.replace(training.phases, "end_training", partial(self._suspend_timeouts, training))
        if not training.resumes:  # otherwise the program is known to train
            self._suspend_timeouts(training)

    def script(self) -> None:
        training = self._training
        try:
            self._program.run(FRAMEWORKS["torchtitan"][0])
        except SystemExit as exit:
            if training is not None and not exit.code:
                self._end_script(training)
            raise
        except Exception:
            if self._has_run and training is not None and not training.has_trained:
                declare_own_checkpoints(new_processes=True)  # the script may be unable to run twice in a process
            raise
        finally:
            self._training = None
            self._pause.close()
        if training is not None:
            self._end_script(training)

    def _end_script(self, training: FrameworkRound) -> None:
        self._first.end_script()
        if not training.has_trained and not self._is_detached:
            name = NAMES[self._framework]
            training.log(f"--framework has had no effect, because the script has not trained with {name}'s Trainer")

    def forget(self) -> None:
        self._program.forget()
        if not self._has_run:
            self._has_run = True
            PERMANENT.when_imported("multiprocessing", _allow_start_method)
            PERMANENT.when_imported("omegaconf", _allow_resolvers)

    def _suspend_timeouts(self, training: FrameworkRound) -> None:
        training.phases.end_step()
        self._pause.close()
        self._pause.enter_context(training.round.pause(max=LONGEST_S))

    def _attach_module(self, training: FrameworkRound, module: Any) -> None:
        adapter = import_module(f"..{self._framework}", __package__)
        if self._framework == "lightning":
            adapter.attach_package(training, module)
            self._guard(training, module.Trainer, "fit")
            return
        adapter._attach(training)

        def create(original: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
            original(trainer, *args, **kwargs)
            self._guard(training, trainer.__class__, "train")

        if self._framework == "huggingface":  # the adapter wraps `train` of a subclass when it is instantiated
            training.patches.wrap(module.Trainer, "__init__", create)
            search = partial(self._detach, training, "searches for hyperparameters")  # a restart draws other trials
            training.patches.before(module.Trainer, "hyperparameter_search", search)

    def _guard(self, training: FrameworkRound, kind: type, method: str) -> None:
        """Remove the adapter when `method` begins another training than the first."""

        def train(original: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
            if self._is_training:
                return original(trainer, *args, **kwargs)
            directory = trainer.default_root_dir if method == "fit" else trainer.args.output_dir
            call = call_with(directory)
            at, name = (4, "ckpt_path") if method == "fit" else (0, "resume_from_checkpoint")
            requested = args[at] if at < len(args) else kwargs.get(name)
            if training.has_trained:
                self._first.note(0, self._call)  # the script may have caught an exception of it
                self._first.note(1, call)
                self._detach(training, "trains a second time")
            elif not self._is_first(training, call, resumes=bool(requested)):
                self._detach(training, "may have skipped the first of its trainings")
            if self._is_detached:
                _refuse_extra(training, directory, requested)
                return getattr(kind, method)(trainer, *args, **kwargs)
            self._call = call
            with Patches() as patches:
                patches.replace(self, "_is_training", True)
                result = original(trainer, *args, **kwargs)
            if training.has_trained:
                self._first.note(0, call)
            return result

        if kind not in self._guarded:
            self._guarded.add(kind)
            training.patches.wrap(kind, method, train)

    def _is_first(self, training: FrameworkRound, call: Call, *, resumes: bool) -> bool:
        try:
            return self._first.is_same(training.round, call, resumes=resumes)
        except ValueError as error:
            training.refuse(str(error))

    def _detach(self, training: FrameworkRound, reason: str) -> None:
        self._is_detached = True
        training.patches.close()
        self._suspend_timeouts(training)
        if training.round.rank == 0:
            text = (
                f"the script {reason}, so perdure no longer saves or watches it: after a fault, a training resumes "
                "only if the script does that; to protect each training, run it as its own job"
            )
            training.round.log(text, "warning")


def _refuse_extra(training: FrameworkRound, directory: str, requested: object) -> None:
    """Keep a later training from finding a checkpoint of the first that would not exist without perdure.

    requested: the checkpoint that the script has chosen, or True for the last one in `directory`.
    """
    if requested is True and os.path.isdir(directory):
        requested = import_module("transformers.trainer_utils").get_last_checkpoint(directory)
    if not isinstance(requested, str | Path):
        return
    path = os.path.abspath(requested)
    if os.path.dirname(path) == os.path.abspath(directory) and training.native.is_extra(directory, path):
        training.refuse(
            f"the script would resume from {path}, which perdure has added for the script's first training, in what "
            "may be another training: give each training an output directory of its own, or run it as its own job"
        )


def _setup_timeout(settings: Any) -> list[str]:
    return [each for each in settings.rank_section_timeouts.split(",") if each.startswith("setup=")]


def _allow_start_method(module: Any) -> None:
    def set_start_method(original: Any, method: Any, force: bool = False) -> None:
        original(method, force or method == module.get_start_method(allow_none=True))

    PERMANENT.wrap(module, "set_start_method", set_start_method, also_in=("torch",))


def _allow_resolvers(module: Any) -> None:
    def register(original: Any, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs | {"replace": True})

    if hasattr(module.OmegaConf, "register_new_resolver"):
        original = module.OmegaConf.register_new_resolver
        PERMANENT.replace(module.OmegaConf, "register_new_resolver", staticmethod(partial(register, original)))
