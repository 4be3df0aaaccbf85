"""A drop-in for `megatron.core.rerun_state_machine`, built on perdure's reruns and corruption diagnosis.

In a resilient function, the controller handles a result that is rejected twice, and the trainer never has to exit. In
any other script, the step cannot be rerun on another device, so the trainer is asked to exit with code 17.

A rerun fails if the trainer's `rejection_func` rejects it too, so `comparison_func` and `tolerance` have no effect.
Open diagnoses are stored by the controller, not in checkpoints.
"""

import logging
import sys
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from functools import partial
from math import isfinite
from statistics import median
from typing import Any, Literal, cast

import torch

from ...worker_runtime.results.agreement import PeerResultRejected
from ...worker_runtime.results.steps import ResultRejected
from ...worker_runtime.resume_check.check import current_check
from ...worker_runtime.training.script_group import unmodified_rounds
from ...worker_runtime.training.step_checker import PipelineTrace, StepChecker
from .rejected_tracker import skipped_steps

_logger = logging.getLogger("RerunStateMachine")

ORIGINAL = "megatron.core.rerun_state_machine"
FAILED_VALIDATION = 17
"""The exit code, the same in Megatron and in perdure, for a result that is invalid wherever it is computed."""


class RerunMode(str, Enum):
    """When steps are rerun: never, after a rejected result, or routinely to measure determinism."""

    __module__ = ORIGINAL

    DISABLED = "disabled"
    VALIDATE_RESULTS = "validate_results"
    REPORT_DETERMINISM_STATS = "report_determinism_stats"


_RUNS_TWICE = {RerunMode.VALIDATE_RESULTS: False, RerunMode.REPORT_DETERMINISM_STATS: True}
"""Whether a mode reruns steps whose results were accepted."""


class RerunDiagnostic(str, Enum):
    """The cause of a rejected result: a reproducible value, a transient error, or a faulty device."""

    __module__ = ORIGINAL

    CORRECT_RESULT = "correct_result"
    TRANSIENT_ERROR = "transient_error"
    PERSISTENT_ERROR = "persistent_error"


class RerunState(int):
    """A placeholder for the state enum of Megatron's state machine.

    Megatron's checkpoints contain this class, `RerunMode` and `RerunDiagnostic`. torch.load accepts all three by their
    module name, so they carry the name of Megatron's module.
    """

    __module__ = ORIGINAL


class RerunErrorInjector:
    """Fault injection: rejects correct results, to test how the job handles them.

    Megatron picks the steps at random. Here they are fixed, because a `CORRECT_RESULT` must recur on any device after a
    restart.

    Args:
        error_injection_rate: Reject a result in every Nth step, on each rank in turn. 0 disables injection.
        error_injection_type: `TRANSIENT_ERROR` rejects only the first run of the step. `PERSISTENT_ERROR` rejects every
            run in the first round, as a faulty device would. `CORRECT_RESULT` rejects every run.
    """

    def __init__(
        self, error_injection_rate: int = 0, error_injection_type: RerunDiagnostic = RerunDiagnostic.TRANSIENT_ERROR
    ) -> None:
        self.error_injection_rate = error_injection_rate
        self.error_injection_type = RerunDiagnostic(error_injection_type)

    def hits(self, round: int, step: int, run: int, rank: int, world_size: int) -> bool:
        """Return whether to reject a result on `rank`. `run` counts the runs of `step` in this round, from 1."""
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
    """Wraps a data iterator so that a rerun of a step receives the same microbatches.

    Args:
        iterable: The iterator over the microbatches.
    """

    def __init__(self, iterable: Iterator[Any]) -> None:
        self.iterable = iterable
        self._batches: Any = None
        """The microbatches of the current step; None outside a step that can be rerun."""

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if self._batches is None and _machine is not None:
            _machine.record(self)
        return next(self.iterable if self._batches is None else self._batches)

    def advance(self) -> None:
        """Start recording the microbatches of a new step."""
        self._batches = StepChecker.record(self.iterable)

    def check(self) -> None:
        """Raise CannotReplay if a microbatch was changed in place."""
        if self._batches is not None:
            self._batches.check()

    def rewind(self) -> None:
        """Go back to the first microbatch of the current step."""
        if self._batches is not None:
            self._batches.rewind()

    def release(self) -> None:
        """Drop the recorded microbatches at the end of the step."""
        self._batches = None


DataIterators = RerunDataIterator | Sequence[RerunDataIterator | None] | None


class RerunStateMachine:
    """Validates the results of each step, and reruns the step if one is rejected.

    The arguments are Megatron's, plus `spike_baseline`.

    Args:
        state_save_func: Returns additional trainer state at the start of each step. RNG state is saved anyway.
        state_restore_func: Receives that state before a rerun.
        mode: When steps are rerun.
        error_injector: Rejects correct results, for testing.
        result_rejected_tracker_filename: Only perdure's adapter for Megatron-LM writes to this file. In another loop,
            rejected results are in the job's log.
        spike_baseline: Whether `is_unexpectedly_large` compares with the `last` steps, or with the `first` values as
            Megatron does.

    Raises:
        ValueError: If `mode` or `spike_baseline` is invalid, or errors are to be injected in the mode `DISABLED`.

    Example::

        initialize_rerun_state_machine(mode=RerunMode.VALIDATE_RESULTS)
        machine = get_rerun_state_machine()
        machine.current_iteration = completed_steps
        data = RerunDataIterator(iter(loader))
        for _ in range(completed_steps, total_steps):
            while machine.should_run_forward_backward(data):
                optimizer.zero_grad()
                loss = model(next(data)).square().mean()
                machine.validate_result(loss, torch.isnan, "loss is NaN")
                loss.backward()
            _, should_exit, exit_code = machine.should_checkpoint_and_exit()
            if should_exit:
                sys.exit(exit_code)
            optimizer.step()
    """

    spiky_loss_factor = 10.0
    """Megatron Bridge stores its spike threshold here, and passes it to `is_unexpectedly_large`."""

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
            raise ValueError(f"spike_baseline={spike_baseline!r}: must be 'last' or 'first'")
        if result_rejected_tracker_filename is not None:
            _logger.warning("nothing is written to %s: see the job's log instead", result_rejected_tracker_filename)
        self.mode = RerunMode(mode)
        self._injector = error_injector or RerunErrorInjector()
        if self._injector.error_injection_rate and self.mode is RerunMode.DISABLED:
            rate = self._injector.error_injection_rate
            raise ValueError(f"error_injection_rate={rate} has no effect with mode={self.mode.value}: set another mode")
        self.current_iteration = -1
        """The number of the current step. The trainer initializes it to the number of completed steps."""
        self._save = state_save_func
        self._restore = state_restore_func
        self._spike_baseline = spike_baseline
        self._checker = StepChecker()
        self._run: Iterator[None] | None = None
        self._trace: PipelineTrace | None = None
        """The current step's trace, if Megatron's schedules run the step."""
        self._recorded: list[RerunDataIterator] = []
        """The iterators that record the microbatches of the current step."""
        self._replayed: list[RerunDataIterator] = []
        """The iterators that the trainer has passed last. `StepChecker.runs` holds this list during a step."""
        self._has_failed = False
        self._runs = 0
        """Number of runs of the current step so far."""
        self._inject_next = False
        """Whether fault injection rejects the next result of this run."""
        self._deferred: dict[str, list[tuple[torch.Tensor, Callable[[torch.Tensor], None]]]] = {}
        """By CUDA graph, the tensors that its replay fills, each with its check."""
        self._capturing: str | None = None

    def watch(self, *modules: torch.nn.Module) -> None:
        """Register the model. Call this on all ranks. Megatron's state machine has no such method.

        As with `round.replayable`, the model's buffers are then restored before a rerun, its parameters are checked for
        a replica mismatch, and `replay_every` takes effect.

        Args:
            *modules: The model, or its chunks.

        Raises:
            CannotReplay: If `modules` is empty or contains anything but `torch.nn.Module` objects.
        """
        self._checker.watch(*modules)

    def set_mode(self, mode: RerunMode) -> None:
        """Change the rerun mode. Call this between steps, on all ranks."""
        self.mode = RerunMode(mode)

    def get_mode(self) -> RerunMode:
        """Return the current rerun mode."""
        return self.mode

    @classmethod
    def get_skipped_iterations_from_tracker_file(cls, tracker_file_name: str) -> list[int]:
        """Return the steps that one rank has rejected twice according to Megatron's tracker file, counted from 1."""
        return skipped_steps(tracker_file_name)

    # ---- steps ------------------------------------------------------------------------------------------------

    def should_run_forward_backward(self, data_iterator: DataIterators) -> bool:
        """Return whether to run, or rerun, the forward and backward pass. Use it as a `while` condition on all ranks.

        Args:
            data_iterator: The step's `RerunDataIterator`, a list of them, or None if this rank reads no data. As in
                Megatron, a rerun rewinds the iterators of the call that starts it. They may be new ones, such as those
                of a step that packs its samples in the first run.

        Returns:
            True before each run of the step, and False once the step is finished.

        Raises:
            ResultRejected: In a resilient function, if a fatal result of this rank was also rejected in the rerun.
            PeerResultRejected: In a resilient function, if that happened on another rank.
            CannotReplay: If a microbatch was modified in place.
            TypeError: If an iterator is not a `RerunDataIterator`.
        """
        should_run = False
        try:
            if self._run is None:
                self.current_iteration += 1
                self._run = self._begin()
            if self.is_recording:
                self._replayed[:] = self._rewindable(data_iterator)
            for iterator in self._replayed:
                self.record(iterator)
            should_run = next(self._run, False) is None
        except (ResultRejected, PeerResultRejected) as error:
            if self._checker.is_in_round:
                raise
            print(f"perdure: {error}", file=sys.stderr, flush=True)
            self._has_failed = True
        finally:
            if not should_run:
                self._end()
        self._runs += should_run
        self._inject_next = should_run and self.mode is not RerunMode.DISABLED and self._injects()
        return should_run

    @property
    def is_recording(self) -> bool:
        """Whether a step is running that may be rerun. Megatron's state machine has no such property."""
        return self._run is not None and self.mode is not RerunMode.DISABLED

    def record(self, iterator: RerunDataIterator) -> None:
        """Make `iterator` keep its microbatches until the end of the current step, if that may be rerun.

        An iterator calls this when it is read, because the trainer may pass it only after the step's first run.
        """
        if self.is_recording and iterator not in self._recorded:
            iterator.advance()
            self._recorded.append(iterator)

    def _begin(self) -> Iterator[None]:
        step = self.current_iteration
        if self.mode is RerunMode.DISABLED:
            return self._checker.run_once(step)
        restore = partial(self._restore, self._save()) if self._save and self._restore else None
        twice = _RUNS_TWICE[self.mode]
        return self._checker.runs(step, self._replayed, twice=twice, restore=restore, trace=self._trace)

    def _rewindable(self, data_iterator: DataIterators) -> list[RerunDataIterator]:
        """Return the data iterators as a list without None. Raise TypeError for one that cannot be rewound."""
        given = listed(data_iterator)
        for each in given:
            if not isinstance(each, RerunDataIterator):
                raise TypeError(
                    f"a {type(each).__name__} cannot be rewound for a rerun: wrap it with RerunDataIterator"
                )
        return given

    def _injects(self) -> bool:
        distributed = torch.distributed
        place = (distributed.get_rank(), distributed.get_world_size()) if distributed.is_initialized() else (0, 1)
        round = self._checker.round_index - unmodified_rounds()
        return self._injector.hits(round, self.current_iteration, self._runs, *place)

    def _end(self) -> None:
        self._run = None
        self._runs = 0
        for iterator in self._recorded:
            iterator.release()
        self._recorded.clear()
        self._replayed.clear()

    def should_checkpoint_and_exit(self) -> tuple[bool, bool, int]:
        """Return how the trainer must continue after a step.

        Returns:
            A tuple `(should_checkpoint, should_exit, exit_code)`. It is `(False, True, 17)` after a fatal result was
            rejected twice outside a resilient function, and `(False, False, 0)` otherwise.
        """
        return False, self._has_failed, FAILED_VALIDATION if self._has_failed else 0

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
        """Check `result` at the end of the current run. In the mode `DISABLED`, check it immediately, as Megatron does.

        Args:
            result: A tensor with one element, such as the loss.
            rejection_func: Receives the value as a tensor, and returns true to reject it.
            message: The name of the check in logs and errors.
            comparison_func: Accepted for compatibility and ignored.
            tolerance: Accepted for compatibility and ignored.
            fatal: If False, training continues even if the rerun is rejected too.

        Raises:
            RuntimeError: In the mode `DISABLED`, if a fatal result is rejected. In other modes, if called outside the
                loop over `should_run_forward_backward`.
            ValueError: If reruns are enabled and `result` has more than one element.
        """
        if current_check().is_in_trial:  # the result belongs to no step
            return
        if self._capturing is not None:
            check = partial(self.validate_result, rejection_func=rejection_func, message=message, fatal=fatal)
            self._deferred[self._capturing].append((result.detach().clone(), check))
        elif self.mode is not RerunMode.DISABLED:
            is_hit = self._inject_next
            self._inject_next = False
            if is_hit:
                _logger.warning(
                    "step %d: fault injection rejects the result of this check: %s", self.current_iteration, message
                )

            def rejects(value: float) -> bool:
                return is_hit or bool(rejection_func(torch.tensor(value, dtype=torch.double)))

            self._checker.validate(message, result, rejects, fatal=fatal)
        elif rejection_func(result):
            text = f"step {self.current_iteration}: {message}: {result.item()}"
            if fatal:
                raise RuntimeError(text)
            _logger.warning(text)

    @contextmanager
    def capture_deferred_validations(self, key: str) -> Generator[None]:
        """Make `validate_result` record its checks while the CUDA graph `key` is captured, and read no tensor."""
        self._capturing = key
        self._deferred[key] = []
        try:
            yield
        except BaseException:
            self.clear_deferred_validations(key)
            raise
        finally:
            self._capturing = None

    def run_deferred_validations(self, key: str) -> None:
        """Apply the recorded checks of the CUDA graph `key` to the results of its latest replay."""
        for result, check in self._deferred.get(key, ()):
            check(result.clone())

    def clear_deferred_validations(self, key: str) -> None:
        """Discard the recorded checks of the CUDA graph `key`."""
        self._deferred.pop(key, None)

    def is_unexpectedly_large(
        self, result: torch.Tensor, threshold: float, context: str, num_samples: int = 100, resample: bool = False
    ) -> bool:
        """Record `result`, and return whether it is a spike. Use this as a `rejection_func`.

        The baseline is the median of the per-step maxima of the last `num_samples` steps. With `spike_baseline="first"`
        it is the maximum of the first `num_samples` values, as in Megatron, which misses most spikes once the loss has
        fallen.

        Args:
            result: A tensor with one element. Its absolute value is used.
            threshold: The multiple of the baseline above which a value is a spike.
            context: The name under which the baseline is kept, such as "loss".
            num_samples: The number of steps, or values, in the baseline.
            resample: Discard the baseline and start a new one.

        Returns:
            Whether `result` is a spike. False while the baseline is incomplete, and for NaN and infinity.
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
        """Return None, because this state machine stores nothing in checkpoints."""

    def validate_state_dict(self, state_dict: object) -> bool:
        """Return False, so that Megatron does not load the saved state of its own state machine."""
        return False

    def load_state_dict(self, state_dict: object) -> None:
        """Ignore the saved state of Megatron's own state machine, and log that it was ignored."""
        _logger.info("ignoring the saved state of Megatron's rerun state machine: perdure uses its journal instead")


def listed(data_iterator: Any) -> list[Any]:
    """Return the distinct data iterators of a step as a list without None."""
    given = cast("Sequence[Any]", data_iterator if isinstance(data_iterator, list | tuple) else [data_iterator])
    return list({id(each): each for each in given if each is not None}.values())


_greatest: dict[str, dict[int, float]] = {}
"""The spike baselines: by context, then by step or by the index of the value. They persist across rounds."""
_machine: RerunStateMachine | None = None


def initialize_rerun_state_machine(**arguments: Any) -> None:
    """Create this process's `RerunStateMachine`, replacing any earlier one. Call this at the start of every round.

    Args:
        **arguments: The arguments of `RerunStateMachine`.
    """
    global _machine
    _machine = RerunStateMachine(**arguments)


def get_rerun_state_machine() -> RerunStateMachine:
    """Return this process's `RerunStateMachine`. If there is none, create one in the mode `DISABLED`."""
    if _machine is None:
        initialize_rerun_state_machine()
    assert _machine is not None
    return _machine


def destroy_rerun_state_machine() -> None:
    """Discard this process's `RerunStateMachine`."""
    global _machine
    _machine = None
