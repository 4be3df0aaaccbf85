"""The job's edition; see `policies/processes/editions.py`."""

import msgspec

from ....protocol.reports.kept_code import Launch


class Edition(msgspec.Struct, frozen=True, omit_defaults=True):
    """The files that a job has taken.

    id: The Unix time in milliseconds at which the edition began.
    launches: The commands of the agents that have run it.
    digests: Those of the kept files, by path. They serve the nodes that do not find the files in their run directory.
    """

    id: int
    launches: tuple[Launch, ...] = ()
    digests: dict[str, int] = {}

    def launch_with(self, digest: str) -> Launch | None:
        return next((launch for launch in self.launches if launch.digest == digest), None)


class Reload(msgspec.Struct):
    """A reload that may still fail.

    before: The edition to which the job then returns.
    progress: How far the job had come; see `editions._progress`.
    """

    before: Edition
    progress: tuple[int, int, int]
    has_failed: bool = False


class Editions(msgspec.Struct):
    """The editions of one attempt."""

    current: Edition | None = None
    """Until the first agent has joined, that of the previous attempt, if this one may be its requeue."""
    is_chosen: bool = False
    reload: Reload | None = None
    failed_after: int | None = None
    """The index of the latest round at the time at which a reload has last failed."""
    first_agents: list[str] = []
    """The agents that store files at once."""
    lacking: set[str] = set()
    """The agents that have asked for the digests."""
    ends_with_attempt: bool = False
    """Whether a person has stopped the job, so that the next attempt takes the present files."""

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
        if self.ends_with_attempt:
            return None
        if self.reload is not None and self.reload.has_failed:
            return self.reload.before
        return self.current
