"""This node's part of one self-test job: a `perdure run` process, and everything that it starts."""

import os
import secrets
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ...protocol.frameworks import LOOP
from ...worker_runtime.selftest.cases import BY_NAME, MARK, SelftestCase, SelftestJob
from ...worker_runtime.selftest.timeline import STANDBY_INTERVAL
from ..configuration import PREFIX
from ..trial_job import TrialJob

DEFAULT_JOB = "perdure.worker_runtime.selftest.default_job"
WORKLOAD = "perdure.worker_runtime.selftest.workload"

KEPT_VARIABLES = ("PERDURE_NODE", "PERDURE_NODE_GROUP", "PERDURE_KEYS", "PERDURE_KEYS_FILE")
"""All other settings are the self-test's own. In particular, it must not touch the user's checkpoint directory."""

ALLOCATOR_VARIABLES = ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF", "PYTORCH_ALLOC_CONF")
"""torch reads only the first of these that is set, so a default would hide the user's value of another."""

HANG_S = 3.0
"""The timeout after which an injected hang is detected."""
START_S = 300.0
"""The time that a job has to reach its first collective. Importing torch from a shared file system can take minutes."""
STOP_S = 3.0
"""How long processes get to exit after SIGTERM."""


@dataclass(frozen=True, slots=True)
class NodePlace:
    """This node's name, index and number of ranks in a self-test, and the number of nodes."""

    name: str
    index: int
    nodes: int
    nproc: int
    shares_gpu: bool = False
    """Whether this node is the only one, and all its ranks use its only GPU."""


class NodeJob(TrialJob):
    """The agent of a self-test job on this node."""

    def __init__(self, job: SelftestJob, place: NodePlace, world_size: int) -> None:
        run_dir = Path(job.run_dir)
        environment = {k: v for k, v in os.environ.items() if not k.startswith((PREFIX, "PET_")) or k in KEPT_VARIABLES}
        environment |= allocator_defaults(environment, job.backend)
        environment[MARK] = secrets.token_hex(8)
        options = _common_options(run_dir, place)
        first_case = BY_NAME[job.cases[0]]
        if first_case.is_default_job:
            module = DEFAULT_JOB
            options |= _default_job_options(first_case, world_size)
            environment["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"  # torch's deterministic mode requires it
        else:
            module = WORKLOAD
            options |= _in_process_options(job, world_size)
        flags = [f"--{name}={value}" for name, value in options.items()]
        arguments = [*flags, "--", sys.executable, "-m", module, msgspec.json.encode(job).decode()]
        output = run_dir.with_name(f"{run_dir.name}.node-{place.index}.log")
        super().__init__(arguments, environment, mark=MARK, output=output, cwd=run_dir.parent, stop_s=STOP_S)

    def last_output(self) -> str:
        """Return the last lines that the agent has printed, as one line."""
        return " | ".join(line.strip() for line in self.output.read_text(errors="replace").splitlines()[-3:])


def allocator_defaults(environ: Mapping[str, str], backend: str) -> dict[str, str]:
    """Return the allocator setting of most of Megatron Bridge's recipes, unless the user has made one."""
    if backend != "nccl" or any(name in environ for name in ALLOCATOR_VARIABLES):
        return {}
    return {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}


def _common_options(run_dir: Path, place: NodePlace) -> dict[str, object]:
    return {
        "job": f"{run_dir.parent.name}-{run_dir.name}",
        "run-dir": run_dir,
        "agents": place.nodes,
        "node-rank": place.index,
        "nproc": place.nproc,
        "save": run_dir / "checkpoints",
        "most-recent-k": 2,
    }


def _default_job_options(case: SelftestCase, world_size: int) -> dict[str, object]:
    # The job ends before its first periodic checkpoint, so only a rescue or a standby checkpoint can keep its steps.
    options: dict[str, object] = {"framework": LOOP, "save-interval": 500}
    if not case.has_replicas(world_size):
        options["standby-interval"] = STANDBY_INTERVAL
    return options


def _in_process_options(job: SelftestJob, world_size: int) -> dict[str, object]:
    limit_s = job.timeout_s
    return {
        "on-busy": "wait",
        "granularity": "rank",
        "min-world-size": 1 if "node-loss" in job.cases else world_size,
        # A rank whose abort fails is killed early enough for the case to show that within its time limit.
        "soft-timeout": f"{limit_s / 6:.3f}",
        "hard-timeout": f"{limit_s / 3:.3f}",
        "barrier-timeout": f"{limit_s * 2 / 3:.3f}",
        "heartbeat-timeout": f"{limit_s / 2:.3f}",
        "heartbeat-interval": 0.5,
        "controller-timeout": limit_s,
        "takeover-timeout": "off",
        "rank-section-timeouts": f"case={max(START_S, job.limit_s(BY_NAME['checkpoint'])):.0f},hang={HANG_S}",
        "section-warmup-timeout": 0,
        "replica-check-interval": "off",
        "preempt-time": 0,
    }
