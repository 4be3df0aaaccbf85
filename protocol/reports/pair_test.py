"""The messages of the *pair test*, which looks for a bad network path with an all-reduce between pairs of nodes.

A *link* joins the slots with the same local rank on the two nodes of a pair, and has a new process at each *end*. Each
*trial* tests many links at once, in two steps, so that a slow import never looks like a timeout of the network:

1. The agents get their ends without `store`. They start the processes, and report each end as READY or BROKEN.
2. The agents get the ends whose links are ready, with `store`. They report each as PASSED, FAILED or BROKEN.

The controller's part is in `controller/core/policies/nodes/pair_test.py`, and the agent's in
`worker_runtime/agent/pair_tester.py`.
"""

from enum import Enum

import msgspec

from ..names import AgentName


class Trial(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a trial. A controller that takes over repeats the current one, with its own `incarnation`."""

    incarnation: int
    number: int


class LinkEnd(msgspec.Struct, frozen=True, array_like=True):
    """The order for one process.

    link: The link's number within the trial.
    rank: 0 or 1. Rank 0 serves the link's store.
    index: The local rank of the slot, which selects the GPU.
    backend: `nccl` or `gloo`.
    store: The address and the port of that store; None in the first step.
    """

    link: int
    rank: int
    index: int
    backend: str
    store: tuple[str, int] | None = None


class PairOrder(msgspec.Struct, frozen=True):
    """An agent's part in the current step of a trial. The agent answers within `limit_s`, and ends all other ends."""

    trial: Trial
    ends: tuple[LinkEnd, ...]
    limit_s: float

    @property
    def is_start(self) -> bool:
        """Whether this is the first step."""
        return self.ends[0].store is None


class EndState(str, Enum):
    READY = "ready"
    """The process has imported torch and can use its GPU."""
    PASSED = "passed"
    FAILED = "failed"
    """The all-reduce has ended with a network error or a timeout."""
    BROKEN = "broken"
    """Anything else has gone wrong, which says nothing about the network."""


class EndResult(msgspec.Struct, frozen=True, array_like=True):
    """How far one process has come.

    port: At READY, the port on which rank 0 will serve the store.
    error: At FAILED and BROKEN, the reason in one line.
    """

    link: int
    state: EndState
    port: int = 0
    error: str = ""


class PairReport(msgspec.Struct, frozen=True, tag="pair_report"):
    """An agent's answer to a `PairOrder`, with a result for each of its ends."""

    agent: AgentName
    trial: Trial
    results: tuple[EndResult, ...]
    is_start: bool
    """That of the order."""
