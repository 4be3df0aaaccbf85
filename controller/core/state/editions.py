"""The job's edition; see `policies/processes/editions.py`."""

import msgspec

from ....protocol.config.knobs import Value
from ....protocol.control.operator_request import OperatorRequest
from ....protocol.reports.kept_code import Launch


class Edition(msgspec.Struct, frozen=True, omit_defaults=True):
    """The files and the arguments that a job has taken.

    id: The Unix time in milliseconds at which the edition began.
    launches: The commands of the agents that have run it.
    digests: Those of the kept files, by path. They serve the nodes that do not find the files in their run directory.
    arguments: What `perdure reload` has appended to each of those commands.
    requeued_commands: After `perdure stop --requeue`, the digests of the commands that inherit `arguments` and the
        settings files, but not the code.
    """

    id: int
    launches: tuple[Launch, ...] = ()
    digests: dict[str, int] = {}
    arguments: tuple[str, ...] = ()
    requeued_commands: tuple[str, ...] = ()

    def launch_with(self, digest: str) -> Launch | None:
        return next((launch for launch in self.launches if launch.digest == digest), None)

    def passes_settings_to(self, digest: str) -> bool:
        """Whether a start with this command is a requeue, which keeps the settings files."""
        return self.launch_with(digest) is not None or digest in self.requeued_commands


class ReloadRequest(msgspec.Struct, frozen=True):
    """An operator's `perdure reload`.

    title: The command and its user, for the log.
    outcome: Once the new edition has finished a step, the text that reports this.
    """

    request: OperatorRequest
    title: str
    outcome: str = ""


class Reload(msgspec.Struct):
    """A reload whose outcome is still to be reported.

    before: The edition to which the job returns if the reload fails.
    script_settings: The settings that its script has sent.
    has_steps: Whether its ranks have reported steps.
    first_round: The index of the first round of the current edition, which may be `before` again.
    progress: The completed functions and the highest step before that round.
    question: The number of the question that the ranks answer after a step.
    has_trained: Whether the current edition has finished a step.
    has_failed_round: Whether a round has failed without a sign that the code was the cause.
    failure: Why the job goes back to `before`.
    """

    before: Edition
    requests: list[ReloadRequest]
    script_settings: dict[str, Value]
    has_steps: bool
    first_round: int = 0
    progress: tuple[int, int] = (0, 0)
    question: int = 0
    has_trained: bool = False
    has_failed_round: bool = False
    failure: str | None = None


class Editions(msgspec.Struct):
    """The editions of one attempt."""

    current: Edition | None = None
    """Until the first agent has joined, that of the previous attempt, if this one may be its requeue."""
    is_chosen: bool = False
    requested: list[ReloadRequest] = []
    """The reloads that wait for the ranks to stop."""
    reload: Reload | None = None
    setting: list[ReloadRequest] = []
    """The reloads that have succeeded, and whose settings are being applied."""
    without_arguments: str | None = None
    """An agent whose command may not pass further arguments on to the script."""
    failed_after: int | None = None
    """The index of the latest round at the time at which a reload has last failed."""
    first_agents: list[str] = []
    """The agents that store files at once."""
    lacking: set[str] = set()
    """The agents that have asked for the digests."""
    ends_with_attempt: bool = False
    """Whether a person has stopped the job, so that the next attempt takes the present files."""
    is_stopped_for_requeue: bool = False
    has_warned_of_dropped: bool = False

    @property
    def arguments(self) -> tuple[str, ...]:
        return () if self.current is None else self.current.arguments

    @property
    def has_gone_back(self) -> bool:
        """Whether a failed reload is undone, and only its outcome is still to be reported."""
        return self.reload is not None and self.reload.before.id == self.id

    @property
    def id(self) -> int:
        return 0 if self.current is None else self.current.id

    @property
    def commands(self) -> tuple[str, ...]:
        """The digests of the agents' commands."""
        return () if self.current is None else tuple(launch.digest for launch in self.current.launches)

    @property
    def first_command(self) -> str | None:
        """The first of `commands`, which decides whether a launch repeats an earlier one."""
        if self.current is None or not self.current.launches:
            return None
        return self.current.launches[0].digest

    def next_id(self, wall_s: float) -> int:
        """Return the ID of an edition that begins at the Unix time `wall_s`."""
        return max(round(1000 * wall_s), self.id + 1)

    @property
    def for_next_attempt(self) -> Edition | None:
        """A requeue could not go back, so it gets no edition that has yet to finish a step."""
        edition = self.current if self.reload is None else self.reload.before
        if edition is None or not self.ends_with_attempt:
            return edition
        if not edition.arguments and not self.is_stopped_for_requeue:
            return None
        # No command continues an edition without launches.
        commands = self.commands if self.is_stopped_for_requeue else ()
        return Edition(edition.id, arguments=edition.arguments, requeued_commands=commands)
