"""The environment variables that torchrun sets to describe a rank's place in the job."""

from ...protocol.messages.agent_rank import Enter
from ...protocol.names import STORE_SECRET

UNLIMITED = 1_000_000
"""TORCHELASTIC_MAX_RESTARTS if there is no limit, because programs expect a number."""

SPARE = "PERDURE_SPARE"
"""Set to 1 in a process that was started without a rank, until it gets one."""

FIRST_PORT = "PERDURE_FIRST_PORT"
"""The port on which to serve the first round's store. Set only for the process that will be rank 0."""


def torchrun_variables(enter: Enter) -> dict[str, str]:
    """Return what torchrun would set for this rank assignment. All ranks have the same role."""
    restarts = enter.settings.num_in_job_restarts
    values: dict[str, object] = {
        "RANK": enter.rank,
        "LOCAL_RANK": enter.local_rank,
        "WORLD_SIZE": enter.world_size,
        "LOCAL_WORLD_SIZE": enter.local_world_size,
        "GROUP_RANK": enter.group_rank,
        "GROUP_WORLD_SIZE": enter.group_world_size,
        "ROLE_NAME": "default",
        "ROLE_RANK": enter.rank,
        "ROLE_WORLD_SIZE": enter.world_size,
        "MASTER_ADDR": enter.master_addr,
        "MASTER_PORT": enter.master_port,
        "TORCHELASTIC_RUN_ID": enter.job,
        "TORCHELASTIC_RESTART_COUNT": enter.round,
        "TORCHELASTIC_MAX_RESTARTS": UNLIMITED if restarts is None else restarts,
        "TORCHELASTIC_USE_AGENT_STORE": False,  # rank 0 serves the store at MASTER_PORT
    }
    return {name: str(value) for name, value in values.items()}


def size_variables(ranks: int, nodes: int) -> dict[str, str]:
    """Return the variables that are the same in all ranks of a world."""
    return {"WORLD_SIZE": str(ranks), "ROLE_WORLD_SIZE": str(ranks), "GROUP_WORLD_SIZE": str(nodes)}


def spare_variables(rank: int, nodes: int) -> dict[str, str]:
    """Return the variables that keep a hot spare from passing for a rank. `rank` is beyond the world."""
    return {"RANK": str(rank), "ROLE_RANK": str(rank), "GROUP_RANK": str(nodes), SPARE: "1"}


def round_variables(enter: Enter) -> dict[str, str]:
    """Return the variables of a process that takes part in a round."""
    secret = {STORE_SECRET: enter.store_secret} if enter.store_secret else {}
    return {**torchrun_variables(enter), **enter.overrides, "PERDURE_ROUND": str(enter.round), **secret}
