"""What Megatron's training loop expects of `megatron.core.rerun_state_machine`, with perdure's replay and verdicts.

In a resilient function the job decides on a result that is rejected twice, and the trainer never has to exit for it. In
any other program there is nobody to ask for another device: it exits with code 17.

A result counts as wrong again if the trainer's own function rejects it again, so `comparison_func` and `tolerance`
decide nothing. Cases are in the job's journal, and nothing of them is in checkpoints.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from enum import Enum
from math import isfinite
from statistics import median
from typing import Any, Literal, NoReturn

import torch

from ...protocol.exit_codes import ExitCode
from ...protocol.reports.checked_step import CheckedStep
from ..rank.results import Results
from ..results.agreement import PeerResultRejected, place
from ..results.checks import Rule
from ..results.step_snapshot import Batches, Conditions, check_modules
from ..results.steps import CPU, CheckedSteps, ResultRejected
from ..shared.stderr import say

_logger = logging.getLogger("RerunStateMachine")

ORIGINAL = "megatron.core.rerun_state_machine"


class RerunMode(str, Enum):
    __module__ = ORIGINAL

    DISABLED = "disabled"
    VALIDATE_RESULTS = "validate_results"
    REPORT_DETERMINISM_STATS = "report_determinism_stats"


_RUNS_TWICE = {RerunMode.VALIDATE_RESULTS: False, RerunMode.REPORT_DETERMINISM_STATS: True}
"""Each step, whatever it gives."""


class RerunDiagnostic(str, Enum):
    """What a rejected result comes from."""

    __module__ = ORIGINAL

    CORRECT_RESULT = "correct_result"
    TRANSIENT_ERROR = "transient_error"
    PERSISTENT_ERROR = "persistent_error"


class RerunState(int):
    """A state of Megatron's machine. With the two above it stands in checkpoints that this has saved.

    torch.load accepts all three by the name of their module.
    """

    __module__ = ORIGINAL


class RerunErrorInjector:
    """Has sound results rejected, to see what becomes of them.

    Each `error_injection_rate`-th step is hit, on one rank after the other. Megatron draws the steps; here they are the
    same after a restart, since a correct result is one that comes again on any device. A persistent error is one of a
    device that the first round has: later ones have no such device.
    """

    def __init__(
        self, error_injection_rate: int = 0, error_injection_type: RerunDiagnostic = RerunDiagnostic.TRANSIENT_ERROR
    ) -> None:
        self.error_injection_rate = error_injection_rate
        self.error_injection_type = RerunDiagnostic(error_injection_type)

    def hits(self, round: int, step: int, run: int, rank: int, world_size: int) -> bool:
        """Whether a result is to be rejected. run: of the step in this round, from 1"""
        if not self.error_injection_rate or step % self.error_injection_rate:
            return False
        if step // self.error_injection_rate % world_size != rank:
            return False
        match self.error_injection_type:
            case RerunDiagnostic.TRANSIENT_ERROR:
                return run == 1
            case RerunDiagnostic.PERSISTENT_ERROR:
                return round == 0
            case RerunDiagnostic.CORRECT_RESULT:
                return True


class RerunDataIterator:
    """Gives the microbatches of a step again when that runs again."""

    def __init__(self, iterable: Iterator[Any]) -> None:
        self.iterable = iterable
        self._batches: Batches[Any] | None = None
        """Of the step that is under way; None outside of steps that may run again."""

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self.iterable if self._batches is None else self._batches)

    def advance(self) -> None:
        """A step begins that may run again."""
        self._batches = Batches(self.iterable)

    def check(self) -> None:
        """Raise CannotReplay if a microbatch was changed in place."""
        if self._batches is not None:
            self._batches.check()

    def rewind(self) -> None:
        if self._batches is not None:
            self._batches.rewind()

    def release(self) -> None:
        """The step is over."""
        self._batches = None


DataIterators = RerunDataIterator | Sequence[RerunDataIterator | None] | None


class RerunStateMachine:
    """The arguments are those of Megatron's, and one more.

    spike_baseline: what `is_unexpectedly_large` compares with: the `last` steps, or the `first` values as Megatron does
    """

    spiky_loss_factor = 10.0
    """Megatron Bridge keeps its setting here, and its loss function gives it to `is_unexpectedly_large`."""

    def __init__(
        self,
        state_save_func: Callable[[], Any] | None = None,
        state_restore_func: Callable[[Any], None] | None = None,
        mode: RerunMode = RerunMode.DISABLED,
        error_injector: RerunErrorInjector | None = None,
        result_rejected_tracker_filename: str | None = None,
        spike_baseline: Literal["last", "first"] = "last",
    ) -> None:
        if spike_baseline not in ("last", "first"):
            raise ValueError(f"spike_baseline={spike_baseline!r}: it is 'last' or 'first'")
        if result_rejected_tracker_filename is not None:
            self.get_skipped_iterations_from_tracker_file(result_rejected_tracker_filename)
        self.mode = RerunMode(mode)
        self._injector = error_injector or RerunErrorInjector()
        if self._injector.error_injection_rate and self.mode is RerunMode.DISABLED:
            rate = self._injector.error_injection_rate
            raise ValueError(f"error_injection_rate={rate} has no effect with mode={self.mode.value}: set another mode")
        self.current_iteration = -1
        """Set by the trainer to the steps that are done; while one runs, its number."""
        self._save, self._restore = state_save_func, state_restore_func
        self._spike_baseline = spike_baseline
        self._modules: tuple[torch.nn.Module, ...] = ()
        self._outside = Results(_say_passing, lambda level, text: say(text))
        self._run: Iterator[None] | None = None
        self._iterators: list[RerunDataIterator] = []
        self._has_failed = False
        self._runs = 0
        """Of the step that is under way."""
        self._is_hit = False
        """Its next result is rejected on purpose."""

    def watch(self, *modules: torch.nn.Module) -> None:
        """Name the model, or its chunks, on all ranks. Megatron's machine has no such call.

        From then on its buffers are set back when a step runs again, its replicas are compared, and `replay_every`
        counts, as in `round.replayable`.
        """
        check_modules("watch(*model)", modules)
        self._modules = modules

    def set_mode(self, mode: RerunMode) -> None:
        self.mode = RerunMode(mode)

    def get_mode(self) -> RerunMode:
        return self.mode

    @classmethod
    def get_skipped_iterations_from_tracker_file(cls, tracker_file_name: str) -> NoReturn:
        text = f"result_rejected_tracker_filename={tracker_file_name}: no such file is written or read"
        raise ValueError(f"{text}; the job's log has a line `result` for each result that was rejected")

    @property
    def _results(self) -> Results:
        """Of the round that this process is in."""
        return Results.present or self._outside

    @property
    def _steps(self) -> CheckedSteps:
        return self._results.steps(twice=_RUNS_TWICE[self.mode])

    # ---- steps ------------------------------------------------------------------------------------------------

    def should_run_forward_backward(self, data_iterator: DataIterators) -> bool:
        """Whether the forward and backward pass is to run, or to run again: for a `while` loop around it."""
        if self._run is None:
            self.current_iteration += 1
            self._run = self._results.compared(self.current_iteration, self._modules, self._begin(data_iterator))
        goes_on = False
        try:
            goes_on = next(self._run, False) is None
        except (ResultRejected, PeerResultRejected) as error:
            if Results.present is not None:
                raise
            say(str(error))
            self._has_failed = True
        finally:
            if not goes_on:
                self._end()
        self._runs += goes_on
        self._is_hit = goes_on and self.mode is not RerunMode.DISABLED and self._injects()
        return goes_on

    def _begin(self, data_iterator: DataIterators) -> Iterator[None]:
        if self.mode is RerunMode.DISABLED:
            return iter((None,))
        self._iterators = _listed(data_iterator)
        for each in self._iterators:
            each.advance()
        device = torch.device("cuda", torch.cuda.current_device()) if torch.cuda.is_initialized() else CPU
        conditions = _TrainerConditions(self._modules, self._save, self._restore)
        return self._steps.run(self.current_iteration, self._iterators, conditions, device, self._modules)

    def _injects(self) -> bool:
        return self._injector.hits(self._steps.round, self.current_iteration, self._runs, *place())

    def _end(self) -> None:
        self._run, self._runs = None, 0
        for each in self._iterators:
            each.release()
        self._iterators = []

    def should_checkpoint_and_exit(self) -> tuple[bool, bool, int]:
        """Whether to save, whether to exit, and with which code."""
        return False, self._has_failed, int(ExitCode.FAILED_VALIDATION) if self._has_failed else 0

    # ---- checks -----------------------------------------------------------------------------------------------

    def validate_result(
        self,
        result: torch.Tensor,
        rejection_func: Callable[[torch.Tensor], Any],
        message: str,
        comparison_func: Callable[[Any, Any], float] | None = None,
        tolerance: float = 0.0,
        fatal: bool = True,
    ) -> None:
        """Have `result` checked when the step is over. Without reruns it is checked at once, as Megatron does."""
        if self.mode is not RerunMode.DISABLED:
            is_hit, self._is_hit = self._is_hit, False
            if is_hit:
                _logger.warning("step %d: on purpose, this is rejected: %s", self.current_iteration, message)

            def rejects(value: float) -> bool:
                return is_hit or bool(rejection_func(torch.tensor(value, dtype=torch.double)))

            self._steps.validate(message, result, Rule(finite=False, rejects=rejects, harmless=not fatal))
        elif rejection_func(result):
            text = f"step {self.current_iteration}: {message}: {result.item()}"
            if fatal:
                raise RuntimeError(text)
            _logger.warning(text)

    def is_unexpectedly_large(
        self, result: torch.Tensor, threshold: float, context: str, num_samples: int = 100, resample: bool = False
    ) -> bool:
        """Whether `result` is more than `threshold` times what is usual.

        That is the median of the greatest values of the last `num_samples` steps. With `spike_baseline="first"` it is
        the greatest of the first values, as with Megatron: later in a training hardly anything is as great as these.
        """
        value = abs(float(result))
        if resample or context not in _greatest:
            _greatest[context] = {}
        if not isfinite(value):
            return False
        greatest = _greatest[context]
        if self._spike_baseline == "first":
            if len(greatest) >= num_samples:
                return value >= threshold * max(greatest.values())
            greatest[len(greatest)] = value
            return False
        is_large = len(greatest) >= num_samples and value > threshold * median(greatest.values())
        greatest[self.current_iteration] = max(value, greatest.get(self.current_iteration, 0.0))
        if len(greatest) > num_samples:
            del greatest[next(iter(greatest))]
        return is_large

    # ---- checkpoints ------------------------------------------------------------------------------------------

    def state_dict(self, data_iterator: DataIterators, ckpt_format: str, force: bool = False) -> None:
        """Nothing is to be saved."""

    def validate_state_dict(self, state_dict: object) -> bool:
        """Whether it is to be loaded: Megatron's own state says nothing here."""
        return False

    def load_state_dict(self, state_dict: object) -> None:
        _logger.info("the state of Megatron's rerun state machine is left alone: perdure has its cases in the journal")


def _listed(data_iterator: DataIterators) -> list[RerunDataIterator]:
    """Raises TypeError for what cannot be read again."""
    if data_iterator is None:
        return []
    given = list(data_iterator) if isinstance(data_iterator, list | tuple) else [data_iterator]
    iterators = [each for each in given if isinstance(each, RerunDataIterator)]
    for each in given:
        if each is not None and each not in iterators:
            raise TypeError(f"a {type(each).__name__} cannot be read again: wrap it with RerunDataIterator")
    return iterators


class _TrainerConditions:
    """Random numbers, buffers, and what the trainer keeps by functions of its own."""

    def __init__(
        self, modules: Sequence[torch.nn.Module], save: Callable[[], Any] | None, restore: Callable[[Any], None] | None
    ) -> None:
        self._common = Conditions(modules)
        self._kept = save() if save is not None else None
        self._restore = restore

    def restore(self) -> None:
        self._common.restore()
        if self._restore is not None:
            self._restore(self._kept)


def _say_passing(checked: CheckedStep) -> None:
    """Outside of a job there is no log for results that end nothing."""
    for each in checked.rejected:
        if each.harmless or not each.again:
            again = "also" if each.again else "but not"
            say(f"{each.check} is {each.why} in step {checked.step}, {again} when it ran again")


_greatest: dict[str, dict[int, float]] = {}
"""By context, and by step or by the number of the value. They last for all rounds."""
_machine: RerunStateMachine | None = None


def initialize_rerun_state_machine(**arguments: Any) -> None:
    """Make the machine of this process; see `RerunStateMachine`. In each round, since that is another training."""
    global _machine
    _machine = RerunStateMachine(**arguments)


def get_rerun_state_machine() -> RerunStateMachine:
    if _machine is None:
        initialize_rerun_state_machine()
    assert _machine is not None
    return _machine


def destroy_rerun_state_machine() -> None:
    global _machine
    _machine = None
