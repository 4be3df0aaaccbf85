"""The mark with which a policy later asks whether the training has advanced; see `JobState.has_advanced`."""

import msgspec

from ....protocol.names import NO_ROUND


class Progress(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, order=True):
    """Where the training stood when something happened.

    function: the number of completed resilient functions.
    step: the step that the training must pass. It is one more than the highest one at that time, because a rank may or
        may not report the next step before a failure interrupts it.
    round: the round of this attempt; NO_ROUND for a mark of an earlier attempt.
    """

    function: int
    step: int
    round: int = NO_ROUND
