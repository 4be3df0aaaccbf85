"""Carries out the faults within the step of a parallel seed. step_faults.py is the ranks' side."""

from ..actions import Injection
from .parallel_schedule import MICROBATCHES

TWO_STEPS_S = 20.0
"""How long a rank may take to reach the place of an order. A round's first step has no such place for a hang."""
HANGS = ("start", "forward", "forward", "backward", "backward", "kernel")
NANS = ("nan_output", "nan_output", "nan_gradient", "nan_weight_gradient")
SLOW = "slow"


class StepFault(Injection):
    """An order to a rank of any stage."""

    def hang_in_step(self) -> None:
        """Block the rank at the start of a step or in one of its passes, or give it a kernel that never ends."""
        place = self.random.choice(HANGS)
        if place != "start":
            place += f"_{self.random.randrange(MICROBATCHES)}"
        self._order_rank(f"hang_{place}", within_s=TWO_STEPS_S)

    def faulty_gpu(self) -> None:
        """Let the rank's GPU compute NaN from now on, for whichever rank and process uses it."""
        self._order_rank(self.random.choice(NANS), within_s=TWO_STEPS_S)

    def slow_gpu(self) -> None:
        self._order_rank(SLOW, within_s=TWO_STEPS_S)
