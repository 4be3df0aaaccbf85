"""What the ranks report about the first votes of a round; see `controller/core/policies/retries/first_vote.py`."""

import msgspec

LONG_WAIT_S = 10.0
"""A rank reports a wait of this length, and continues to wait."""


class FirstVote(msgspec.Struct, frozen=True, tag="first_vote"):
    """A vote through the store has lasted `LONG_WAIT_S`, or is the first of `round` to which all ranks came to update.

    missing: The ranks that have not come. Empty if the vote is complete.
    """

    round: int
    step: int
    missing: tuple[int, ...] = ()
