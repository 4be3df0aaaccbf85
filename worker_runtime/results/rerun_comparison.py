"""Steps that run twice though nothing was rejected: their runs are compared, and the rank is found that was wrong."""

from collections.abc import Callable, Generator

import torch

from ...protocol.reports.checked_step import OUTCOME, Rejection
from .agreement import greatest, place
from .outcome import OWN, Run, first_difference
from .rerun_schedule import Meaning, Replays, Third

FOLLOWS = {
    Meaning.TRANSIENT: "a further run gave the same as one of them, and counts",
    Meaning.NOT_DETERMINISTIC: (
        "this training is not deterministic, so replay_every has no effect for the rest of the round: "
        "perdure.determinism_probe finds out why"
    ),
}
"""What becomes of a difference for which no single device is suspected."""


class ReplayedSteps:
    """Of one round."""

    def __init__(self, every: int | None, doubted: tuple[int, ...], note: Callable[[str, str], None]) -> None:
        """The first two are those of `Replays`. note: gets level and text of a line for the log"""
        self._replays = Replays(every, doubted)
        self._doubted = doubted
        self._note = note

    def begin(self, step: int) -> bool:
        """Whether `step` is to run twice."""
        return self._replays.begin(step)

    def compare(
        self, step: int, first: Run, second: Run, again: Callable[[], Generator[None, None, Run]], device: torch.device
    ) -> Generator[None, None, tuple[Run, Rejection | None]]:
        """Run `step` once more if its runs differ on any rank. Returns the last run, and what this rank is to tell."""
        name = first_difference(first.outcome, second.outcome)
        # What ranks have computed themselves comes before what the others have had a part in.
        weight = 2 if name.startswith(OWN) else int(bool(name))
        who = greatest(weight, device)
        if not who.number:
            return second, None
        third = yield from again()
        like = Third.LIKE_NONE
        if third.outcome == second.outcome:
            like = Third.LIKE_SECOND
        elif third.outcome == first.outcome:
            like = Third.LIKE_FIRST
        rank, world_size = place()
        meaning = self._replays.judge(step, who, Third(greatest(like, device).number), world_size=world_size)
        if meaning is Meaning.SOUND or weight < who.number:
            return third, None
        is_harmless = meaning is Meaning.NOT_DETERMINISTIC
        if is_harmless or not who.is_of_one:
            if rank == who.first:
                ranks = f"rank {rank}" if who.is_of_one else f"ranks {who.first} to {who.last}"
                text = f"step {step} ran several times and did not give the same on {ranks}: {name} differs"
                self._note("warning", f"{text}; {FOLLOWS[meaning]}")
            if not is_harmless or step not in self._doubted:
                return third, None
        before = first.outcome.get(name, "none")
        after = "" if meaning is Meaning.TRANSIENT else third.outcome.get(name, "none")
        return third, Rejection(OUTCOME, f"not the same twice ({name})", before, after, harmless=is_harmless)
