"""A step of which results were rejected, or which was in doubt: what its rank says of it."""

import msgspec

REJECTED, PEER_REJECTED = "ResultRejected", "PeerResultRejected"
"""Exceptions of a rank that cannot accept a result, and of the others in its round."""

OUTCOME = "outcome"
"""The check that a step gives the same bits when it runs again, though nothing else was wrong."""


class Rejection(msgspec.Struct, frozen=True, omit_defaults=True):
    """A result that failed its check.

    Values are texts that have every bit (`repr` of a float), since no NaN equals another one.

    check: what was checked, such as `loss`; with the number of the call, if a step checks that several times.
    why: what was wrong with it, for people.
    value: what the step gave first; empty if that was accepted.
    again: what it gave when it ran again in place, from the same inputs, random numbers and buffers; empty if that was
        accepted.
    harmless: training goes on all the same.
    let_pass: a round has ended for it, so another device had the chance to compute it; now training goes on.
    """

    check: str
    why: str
    value: str
    again: str
    harmless: bool = False
    let_pass: bool = False

    @property
    def needs_opinion(self) -> bool:
        """It does not look like a passing error, and matters."""
        return bool(self.again) and not self.harmless

    @property
    def ends_round(self) -> bool:
        """Nobody can go on with it."""
        return self.needs_opinion and not self.let_pass


class CheckedStep(msgspec.Struct, frozen=True, tag="checked", omit_defaults=True):
    """The results of `step` in `round`.

    device: which one has computed them.
    rejected: those that were; all others were accepted.
    checks: all that there were; empty if that is not known. A trainer may have several loops with the same `step`, for
        models that train against each other, say.
    """

    round: int
    step: int
    device: str
    rejected: tuple[Rejection, ...] = ()
    checks: tuple[str, ...] = ()
