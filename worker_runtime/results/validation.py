"""The state behind `Round.replayable` and `Round.validate`. torch is imported on their first use."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, ClassVar

from ...protocol.control.chaos import StepFaultReport
from ...protocol.host.notes import Note, described
from ...protocol.messages.agent_rank import Enter
from ...protocol.reports.checked_step import CheckedStep
from ...protocol.reports.model_hash import HashedParameters, ModelHash, RequestParameterHashes
from ...protocol.settings import Settings
from .step_faults import StepFaults

if TYPE_CHECKING:
    from torch import Tensor, nn

    from .baseline import Baseline
    from .determinism import Determinism
    from .parameters import ParameterHashes
    from .steps import CheckedSteps


class Results:
    """Result validation for one process, across all its rounds."""

    present: "ClassVar[Results | None]" = None
    """The instance in use while a round is running."""

    def __init__(
        self,
        report_step: Callable[[CheckedStep], None],
        note: Note,
        send_injection: Callable[[StepFaultReport], None] = lambda report: None,
    ) -> None:
        """Store the callbacks through which result validation reports.

        Args:
            report_step: Receives the report on a checked step, for the controller.
            note: Receives the level and text of a log line.
            send_injection: Receives the outcome of an injected fault.
        """
        self.faults = StepFaults(send_injection)
        self._report = report_step
        self._note = note
        self._can_restart = False
        """Whether a restart is allowed, so that another device can rerun a step."""
        self._round = 0
        self._pinged = -1
        """The last step that `poll` has seen."""
        self._doubted: tuple[int, ...] = ()
        self._settings = Settings()
        self._steps: CheckedSteps | None = None
        self._determinism: Determinism | None = None
        self._baselines: defaultdict[str, Baseline] | None = None
        self._every: int | None = None
        """The number of steps between parameter comparisons, or None if they are off."""
        self._hashes: ParameterHashes | None = None
        self._send_hash: Callable[[ModelHash], None] = lambda model_hash: None

    def begin(self, enter: Enter, send_hash: Callable[[ModelHash], None]) -> None:
        """Start a round. `send_hash` receives the parameter hashes that the controller compares across ranks."""
        Results.present = self
        self._send_hash = send_hash
        self._hashes = None
        self._every = enter.settings.replica_check_interval if enter.world_size > 1 else None
        self._round = enter.round
        self._doubted = enter.doubted
        self._settings = enter.settings
        self._steps = self._determinism = None
        self._baselines = None  # the round may resume from a much earlier step
        self._can_restart = enter.settings.num_in_job_restarts != 0
        self._pinged = -1
        self.faults.begin(enter.chaos)

    def poll(self, step: int) -> None:
        """Report faults to inject as missed if the trainer's steps are unchecked. Runs in the runtime thread."""
        if self._steps is None and step >= 0:
            if 0 <= self._pinged < step:
                off = self._settings.rerun_mode == "disabled"
                why = "rerun_mode is disabled" if off else "the trainer runs its steps without round.replayable"
                self.faults.miss_all(f"{why}, so no step can be corrupted")
            self._pinged = step

    def end_round(self) -> None:
        """Log the determinism statistics and drop the round's state."""
        Results.present = None
        if self._determinism is not None and self._determinism.steps:
            self._note("info", str(self._determinism))
        self._steps = self._determinism = None

    def run[T](self, step: int, data: Iterator[T], modules: "tuple[nn.Module, ...]") -> Iterator[Iterator[T]]:
        """Yield the batches of `step` once for each run of the step."""
        from .rerun_inputs import check_modules

        check_modules("round.replayable(step, data, model)", modules)
        runs = iter((data,)) if self._settings.rerun_mode == "disabled" else self.steps().replay(step, data, modules)
        return self.compared(step, modules, runs)

    def compared[T](self, step: int, modules: "tuple[nn.Module, ...]", runs: Iterator[T]) -> Iterator[T]:
        """Yield from `runs`, then report the hash of the parameters before the optimizer step, if it is due."""
        yield from runs
        if self._every is None or not modules:
            return
        if self._hashes is None:
            from .parameters import ParameterHashes

            self._hashes = ParameterHashes(self._round, self._every)
        if step < self._hashes.last:
            self._every = None
            text = f"round.replayable got step {step} after step {self._hashes.last}, so parameters are not compared"
            self._note("warning", f"{text} for the rest of the round: keep counting steps across epochs")
        elif self._hashes.is_due(step):
            try:
                model_hash = self._hashes.read(step, modules)
            except (RuntimeError, TypeError) as error:  # a tensor type whose raw bytes cannot be read
                self._every = None
                self._note("info", f"parameters of this model cannot be compared: {described(error)}")
            else:
                self._send_hash(model_hash)

    def answer(self, question: RequestParameterHashes) -> HashedParameters:
        """Return the parameter hashes that the controller asks for. Runs in the runtime thread."""
        hashes = self._hashes
        return HashedParameters(question.round, question.step, "") if hashes is None else hashes.answer(question)

    def validate(
        self,
        check: str,
        value: "Tensor | float",
        *,
        spikes: bool,
        rejects: Callable[[float], bool] | None,
        fatal: bool,
        same: bool = False,
    ) -> None:
        if rejects is None and not fatal:
            raise ValueError(f"round.validate({check!r}, fatal=False) applies only to `rejects`: pass `rejects` too")
        if self._settings.rerun_mode != "disabled":
            from .checks import Rule

            steps = self.steps()
            harmless = not fatal and not self._can_restart
            let_pass = not fatal and steps.in_doubt
            rule = Rule(spikes=spikes, rejects=rejects, harmless=harmless, let_pass=let_pass, same=same)
            steps.validate(check, value, rule.for_loss(self._settings) if check == "loss" else rule)

    def steps(self, *, twice: bool | None = None) -> "CheckedSteps":
        """Return the round's `CheckedSteps`. `twice` runs every step twice, and defaults to what `rerun_mode` sets."""
        if twice is None:
            twice = self._settings.rerun_mode == "report_determinism_stats"
        if self._steps is None or twice != (self._determinism is not None):
            from .baseline import Baseline
            from .determinism import Determinism
            from .steps import CheckedSteps

            if self._baselines is None:
                self._baselines = defaultdict(Baseline)
            self._determinism = Determinism() if twice else None
            self._steps = CheckedSteps(
                self._round,
                self._doubted,
                self._baselines,
                self._report,
                replay_every=self._settings.replay_every,
                determinism=self._determinism,
                note=self._note,
                faults=self.faults,
            )
        return self._steps
