"""The optional parts that the attempt has switched off; see `policies/retries/optional_parts.py`."""

import msgspec

from ....protocol.optional.parts import OptionalPart
from ....protocol.reports.first_vote import FirstVote


class WarmUpPass(msgspec.Struct):
    """The pass of `warm_up_stages` in one round; see `policies/retries/stage_warm_up.py`."""

    round: int = -1
    began: float = 0.0
    running: set[int] = set()
    """The ranks that are in the pass."""
    finished: int = 0
    """The number of ranks that have finished it."""


class PartsState(msgspec.Struct):
    off: dict[OptionalPart, int] = {}
    """The round in which each part was switched off."""
    restarted: set[OptionalPart] = set()
    """The parts that have had their free restart."""
    hung_vote: int | None = None
    """The step of the latest hang in which ranks have waited in a vote through the store."""
    has_voted: bool = False
    """Whether the attempt has completed such a vote; see `policies/retries/first_vote.py`."""
    long_wait: FirstVote | None = None
    """The first long wait of the latest round that had one. None once the training has completed a vote."""
    vote_restarts: int = 0
    """The free restarts that have followed such waits."""
    warm_up: WarmUpPass = msgspec.field(default_factory=WarmUpPass)
    has_checked_warm_up: bool = False
    has_declined_warm_up: bool = False

    def off_in(self, round: int) -> tuple[OptionalPart, ...]:
        """Return the parts without which `round` begins. A rank that enters late must get the same answer."""
        return tuple(part for part, failed_in in self.off.items() if failed_in < round)
