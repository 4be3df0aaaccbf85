"""The messages by which a job finds out whether its file system stalls.

The agent's part is in `worker_runtime/agent/machine/probes.py`, and the controller's in
`controller/core/policies/diagnosis/file_systems.py`.
"""

import msgspec

from ..host.urls import is_store_url
from ..names import AgentName
from ..settings import Settings

BLOCKED_S = 2.0
"""A probe that has not returned after this time is blocked."""
READ_BLOCKED_S = 10.0
"""A read or a page fault of a rank or its loader that has not returned after this time is blocked."""
UNKNOWN_FILE = "a rank's input"
"""Stands for the name of a file that is not known, as for a page fault."""
ANSWER_S = 5.0
"""How long the controller waits for the agents' answers to an inquiry."""
STALL_LIMIT_S = 900.0
"""How long a stall suspends the timeouts. A file server fails over in that time."""


def probed_save(settings: Settings) -> str | None:
    """Return `save` if it is a directory. An object store has no mount that could stall."""
    if settings.save is None or is_store_url(settings.save):
        return None
    return settings.save


class ProbeRequest(msgspec.Struct, frozen=True, tag="probe_request"):
    """A timeout of an agent has expired, and counts once an inquiry with a number above `after` is concluded."""

    after: int


class ProbeReport(msgspec.Struct, frozen=True, tag="probe_report"):
    """The state of an agent's probes. It is sent in answer to an inquiry, and whenever what is blocked changes.

    inquiry: The latest `Directive.probe` that the agent has answered.
    blocked: The directories whose probes are blocked.
    step: The highest step of the agent's ranks, or -1.
    blocked_read: The file of a blocked read, if there is one.
    """

    agent: AgentName
    inquiry: int
    blocked: tuple[str, ...] = ()
    step: int = -1
    blocked_read: str | None = None
