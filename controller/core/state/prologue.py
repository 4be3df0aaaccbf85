"""The state of a job's first start, for `policies/processes/prologue.py`."""

from dataclasses import dataclass
from enum import Enum


class ProloguePhase(Enum):
    NOT_BEGUN = "not begun"
    UNTIMED = "untimed"
    """No rank has called `pretrain()`."""
    AWAITED = "awaited"
    """Some ranks have called it, and wait for the others."""
    OVER = "over"


@dataclass(slots=True)
class Prologue:
    phase: ProloguePhase = ProloguePhase.NOT_BEGUN
    began_s: float = 0.0
    """The attempt's age at the latest start of all ranks."""
    longest_s: float = 0.0
    """The longest time for which the ranks have run from such a start."""
    restarts: int = 0
