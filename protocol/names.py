"""The identifiers of agents, processes and rounds.

A *slot* is a place for one rank process on an agent. Its *generation* counts the processes that have occupied it, from
1. (slot, generation) identifies one process for the whole job, which a pid cannot do because the kernel reuses pids. A
*round* is one run of the training function on one set of ranks, counted from 0.
"""

import re
import secrets
from typing import NewType

AgentName = NewType("AgentName", str)
"""One agent of the job: the node's name, or `node.LOCALID` where a node has several agents."""

Slot = NewType("Slot", str)
"""One place for a rank, `agent/index`."""

NO_ROUND = -1
"""The round of a process that has not yet run the training function."""

RESERVE = -1
"""The rank value of a hot spare."""

LISTEN_ADDRESS = "PERDURE_LISTEN_ADDRESS"
"""The variable with the only address on which a rank serves the rendezvous store; empty for all addresses."""

STORE_SECRET = "PERDURE_STORE_SECRET"
"""The variable with the secret that signs perdure's values in the rendezvous store; empty if the job has no keys."""


def slot_name(agent: AgentName, index: int) -> Slot:
    return Slot(f"{agent}/{index}")


def random_job_id() -> str:
    """Return an ID for a single-node job that has none."""
    return f"local-{secrets.token_hex(4)}"


def are_random_ids(*jobs: str) -> bool:
    """Whether all IDs come from `random_job_id`. They may then stand for several starts of the same job."""
    return all(re.fullmatch("local-[0-9a-f]{8}", job) for job in jobs)
