"""Applies `inexact_data` to a change of the training state that a resume lacks.

Such a change may be harmless, like a hook that only prints. So with `auto` it is a doubt, which leads to a refusal only
if the repeated step has the same inputs and a far loss. With `allow` it never does. `refuse` and `resize` do not wait
for that evidence.
"""

from typing import NamedTuple

from ...checkpoint_io.restore.plan import StateMismatch
from ...protocol.checkpoints import SaveId
from ...protocol.settings import Settings
from .check import Doubt, current_check


def refuses_doubts(settings: Settings) -> bool:
    return settings.inexact_data in ("refuse", "resize")


def describe_outcome(settings: Settings) -> str:
    """Complete the sentence "A resume that lacks this change", for a warning before any resume."""
    if refuses_doubts(settings):
        return f"will be refused (inexact_data={settings.inexact_data})"
    if settings.inexact_data == "allow":
        return "may not be exact"
    return "may not be exact, and may be refused if a repeated step has another loss for the same inputs"


class LostChange(NamedTuple):
    """What a resume lacks, and a sentence without a full stop that says how to continue.

    is_lasting: equal steps do not clear the doubt, because what the resume lacks is unknown or may act only later.
    """

    problem: str
    fix: str
    is_lasting: bool = False

    @property
    def refusal(self) -> str:
        return f"{self.problem}. {self.fix}, or accept the difference with inexact_data=allow"

    def doubt(self, settings: Settings) -> Doubt:
        if settings.inexact_data == "auto":
            return Doubt(self.problem, self.refusal, is_lasting=self.is_lasting)
        return Doubt(self.problem, is_lasting=self.is_lasting)

    def note(self, settings: Settings, save: SaveId) -> None:
        """Pass the doubt to the check of the resume from `save`, or raise StateMismatch if the setting says so."""
        if refuses_doubts(settings):
            raise StateMismatch(save, [self.refusal])
        current_check().note_doubt(lambda: self.doubt(settings))
