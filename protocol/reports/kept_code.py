"""What the agents and the controller exchange about the job's kept code. The sources go through the run directory."""

import msgspec

from ..names import AgentName

DIGESTS_PER_REPORT = 200


class Launch(msgspec.Struct, frozen=True, omit_defaults=True):
    """An agent's command, and how its launcher has decided to run that. An edit of the script changes neither.

    digest: Identifies the command as the user has given it.
    framework: The adapter that is attached, if any.
    is_unmodified, is_framework_detected: See `AgentOptions`.
    may_ignore_arguments: The command names no Python program, so appended arguments may never reach the script.
    """

    digest: str = ""
    framework: str = ""
    is_unmodified: bool = False
    is_framework_detected: bool = False
    may_ignore_arguments: bool = False


class CodeReport(msgspec.Struct, frozen=True, tag="kept_code", omit_defaults=True):
    """The state of an agent's copy of an edition's code.

    digests: Those of the files that the agent has added, by path.
    lacks_digests: The agent has not found all kept files in its run directory.
    refused: A file that a process had to import, and that differs from its digest.
    """

    agent: AgentName
    edition: int
    digests: dict[str, int] = {}
    lacks_digests: bool = False
    refused: str | None = None


class CodeOrders(msgspec.Struct, frozen=True, omit_defaults=True):
    """The code that an agent's new processes run.

    edition: See `run_files/editions.py`.
    before_reload: The edition to which a failed reload would return, or 0.
    digest_count: The number of files that the edition has kept.
    digests: Their digests, only for an agent that lacks some.
    turn: For the first few agents, their place in the order in which they store files.
    arguments: What `perdure reload` has appended to the ranks' command.
    """

    edition: int = 0
    before_reload: int = 0
    digest_count: int = 0
    digests: dict[str, int] = {}
    turn: int | None = None
    arguments: tuple[str, ...] = ()
