"""The job's edition; see `policies/processes/editions.py`."""

import msgspec


class Edition(msgspec.Struct, frozen=True, omit_defaults=True):
    """The files that a job has taken.

    id: The Unix time in milliseconds at which the edition began.
    programs: The commands of the agents that have run it, as in `Hello.program`.
    """

    id: int
    programs: tuple[str, ...] = ()


class Editions(msgspec.Struct):
    """The editions of one attempt."""

    current: Edition | None = None
    """Until the first agent has joined, that of the previous attempt, if this one may be its requeue."""
    is_chosen: bool = False
    before_reload: Edition | None = None
    """The edition to which the job returns if its latest reload fails."""
    ends_with_attempt: bool = False
    """Whether a person has stopped the job, so that the next attempt takes the present files."""

    @property
    def id(self) -> int:
        return 0 if self.current is None else self.current.id

    @property
    def for_next_attempt(self) -> Edition | None:
        return None if self.ends_with_attempt else self.current
