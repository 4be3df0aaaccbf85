"""The cases of `perdure selftest`, and how they map to the rounds of a job. Pure.

One job runs many cases. Every round ends with an injected fault, so the round's index tells each rank, including a
replacement process, what to do. A case is verified in the round that follows its last one.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec

InjectedKind = Literal["exception", "kill", "hang", "sticky", "oom", "node-loss"]

PARALLELISMS = ("ddp", "fsdp2")
"""The scenarios of `default_job.py`. Each needs a job of its own, because a script has only one loop."""
LEAK_ROUNDS = 20
DEFAULT_STATE_BYTES = 32 << 20
"""Small enough for any machine. It checks that checkpoints are correct, and is too small to predict their speed."""
SLOWEST_BYTES_PER_S = 10e6
"""A rank that writes or reads its state more slowly fails the `checkpoint` case."""
MARK = "_PERDURE_SELFTEST"
"""An environment variable that identifies all processes of one job on one node."""


@dataclass(frozen=True, slots=True)
class SelftestCase:
    """One test case of `perdure selftest`, which is one row of its result table.

    Attributes:
        name: The name for `--cases`.
        scenario: What the ranks do, as a key of `scenarios.SCENARIOS` or one of `PARALLELISMS`.
        fault: What ends the last round. Earlier rounds end with an exception.
        rounds: The number of rounds that the case takes.
        hits_rank_0: The fault hits rank 0, which hosts the store, instead of the last rank.
        needs_gpu: The case does not apply to gloo.
        may_replace: perdure is allowed to recover by replacing healthy processes.
        own_job: The case changes the job so that no other case can follow it.
        optional: Why the case runs only when it is selected by its full name; empty for any other case.
    """

    name: str
    scenario: str
    fault: InjectedKind = "exception"
    rounds: int = 1
    hits_rank_0: bool = False
    needs_gpu: bool = False
    may_replace: bool = False
    own_job: bool = False
    optional: str = ""

    @property
    def is_default_job(self) -> bool:
        return self.scenario in PARALLELISMS

    def has_replicas(self, world_size: int) -> bool:
        """Return whether a default job can rescue a dead rank's state. Otherwise it needs a standby checkpoint."""
        return self.scenario == "ddp" and world_size > 1

    def victim(self, world_size: int) -> int:
        """Return the rank into which this self-test case injects its fault."""
        return 0 if self.hits_rank_0 else world_size - 1


_FAULTS: tuple[InjectedKind, ...] = ("exception", "kill", "hang")
_PLACES = ("item", "backward", "barrier", "save")

CASES = (
    SelftestCase("default-ddp-kill", "ddp", "kill"),
    SelftestCase("default-ddp-sticky", "ddp", "sticky", hits_rank_0=True, needs_gpu=True),
    SelftestCase("default-fsdp2-kill", "fsdp2", "kill", hits_rank_0=True),
    SelftestCase("default-fsdp2-sticky", "fsdp2", "sticky", needs_gpu=True),
    SelftestCase("environment", "environment"),
    SelftestCase("devices", "devices", needs_gpu=True),
    SelftestCase("checkpoint", "checkpoint"),
    SelftestCase("rerun", "rerun"),
    *(SelftestCase(f"straggler-{kind}", f"straggler-{kind}") for kind in ("all-reduce", "ddp", "fsdp2")),
    *(SelftestCase(f"{fault}-{place}", place, fault) for fault in _FAULTS for place in _PLACES),
    *(SelftestCase(f"kill-rank0-{place}", place, "kill", hits_rank_0=True) for place in ("item", "save")),
    SelftestCase("forked-replacement", "forked", "kill"),
    SelftestCase("out-of-memory", "item", "oom", needs_gpu=True),
    SelftestCase("leaks", "leaks", rounds=LEAK_ROUNDS),
    SelftestCase("sticky-error", "item", "sticky", needs_gpu=True),
    # These come last because repeated replacements make a job fall back to restarting all of its processes.
    *(SelftestCase(f"{fault}-lazy-init", "lazy-init", fault, 2, needs_gpu=True, may_replace=True) for fault in _FAULTS),
    *(SelftestCase(f"{fault}-eager-init", "eager-init", fault, 2, may_replace=True) for fault in _FAULTS),
    SelftestCase("cuda-graph", "graph", needs_gpu=True, may_replace=True),
    SelftestCase("node-loss", "item", "node-loss", own_job=True),
    SelftestCase(
        "leaks-nvls",
        "leaks",
        rounds=LEAK_ROUNDS,
        needs_gpu=True,
        own_job=True,
        optional="restarts in process turn NVLS off; to test them with it, pass --cases leaks-nvls",
    ),
)
BY_NAME = {case.name: case for case in CASES}


class SelftestJob(msgspec.Struct, frozen=True):
    """One job of a self-test. The ranks get it as their only argument, in JSON."""

    run_dir: str
    backend: str
    cases: tuple[str, ...]
    timeout_s: float
    """The time limit of one case."""
    state_bytes: int = DEFAULT_STATE_BYTES
    """The size of each rank's state in the `checkpoint` case."""
    shares_gpu: bool = False
    """Whether all ranks use the same GPU."""

    @property
    def transfer_s(self) -> float:
        """The additional time for one write or read of the state."""
        return self.state_bytes / SLOWEST_BYTES_PER_S

    def limit_s(self, case: SelftestCase) -> float:
        """Return the time limit of `case`. The `checkpoint` case writes the state three times and reads it once."""
        if case.is_default_job:  # perdure's default timeouts should expire first, because they name the blocked rank
            return 2 * self.timeout_s
        return self.timeout_s * max(1, case.rounds / 5) + (4 * self.transfer_s if case.scenario == "checkpoint" else 0)


def schedule(names: Sequence[str]) -> list[tuple[SelftestCase, bool]]:
    """Return, for each round of a self-test job, its test case and whether the round is that case's last one."""
    cases = [BY_NAME[name] for name in names]
    return [(case, number == case.rounds - 1) for case in cases for number in range(case.rounds)]
