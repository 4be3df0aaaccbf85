"""Prints Megatron's lines about durable checkpoints, which users and their tools search for.

The lines have Megatron's form and appear where Megatron's do, on the stdout of rank 0. A line reports success only
after the commit, so `save_hooks.py` holds Megatron's own back until then. The job's log has Megatron's lines about
faults and stragglers (`controller/log/megatron_lines.py`).
"""

from .....worker_runtime import Round
from .....worker_runtime.rank.process_hooks import current_round
from ...protocols import Config

_reported_steps: set[int] = set()
"""The steps whose commit this process has reported."""


def _print(line: str) -> None:
    round = current_round()
    if round is not None and round.rank == 0:
        print(line, flush=True)


def success_line(step: int) -> str:
    return f"successfully saved checkpoint from iteration {step:7d}"


def print_scheduling() -> None:
    """Print the line by which Bridge's resiliency guide recognizes a save in the background, with either writer."""
    _print("Scheduling async checkpoint save")


class SaveLines:
    """The lines of perdure's writer in one round."""

    def __init__(self, round: Round, config: Config) -> None:
        self._round = round
        self._config = config

    def on_begin(self, step: int) -> None:
        checkpoint = self._config.checkpoint
        _print(f"saving checkpoint at iteration {step:7d} to {checkpoint.save} in {checkpoint.ckpt_format} format")

    def on_scheduled(self, step: int) -> None:
        """The checkpoint of `step` is being written in the background."""
        print_scheduling()
        _print(f"  scheduled an async checkpoint save at iteration {step:7d} to {self._config.checkpoint.save}")

    def on_commit(self, step: int) -> None:
        model = self._config.model
        place = f"t 1/{model.tensor_model_parallel_size}, p 1/{model.pipeline_model_parallel_size}"
        _reported_steps.add(step)
        _print(f"  {success_line(step)} to {self._config.checkpoint.save} [ {place} ]")

    def on_resume(self) -> None:
        """Report the checkpoint that the round resumes from, if it was committed after the previous round had ended."""
        resume = self._round.resume
        if resume is None or not resume.durable or resume.is_untracked or resume.step in _reported_steps:
            return
        if resume.save.attempt_id >= self._round.attempt_id:  # a lower attempt ID is that of an earlier job
            self.on_commit(resume.step)
