"""The processes of a job that are in a debugger; see `policies/diagnosis/debuggers.py`."""

import msgspec

from ....protocol.reports.debugger import DebuggerState
from .roster import SlotRecord


class Debuggers(msgspec.Struct):
    """What the agents have reported about debuggers."""

    prompting: list[SlotRecord] = []
    """The slots whose processes were at a debugger's prompt when the rules last ran, or have reported that since."""
    quit_steps: dict[SlotRecord, int] = {}
    """The slots whose debuggers were quit, each with the last step that its process had finished then."""
    suspends_timeouts: bool = False
    is_logged: bool = False
    """The log has mentioned the suspension, which recurs at each line that a user steps through."""

    def note(self, record: SlotRecord) -> None:
        """Record that the debugger of the slot's process has changed its state."""
        state = record.state
        if state.debugger is DebuggerState.QUIT:
            self.quit_steps[record] = state.step
        elif state.debugger is DebuggerState.AT_PROMPT and record not in self.prompting:
            self.prompting.append(record)
