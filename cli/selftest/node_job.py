"""This node's part of one self-test job: a `perdure run` process, and everything that it starts."""

import os
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ...worker_runtime.agent.processes import tree
from ...worker_runtime.selftest.cases import BY_NAME, MARK, SelftestJob
from ..configuration import PREFIX

WORKLOAD = "perdure.worker_runtime.selftest.workload"

KEPT_VARIABLES = ("PERDURE_NODE", "PERDURE_NODE_GROUP", "PERDURE_KEYS", "PERDURE_KEYS_FILE")
"""All other settings are the self-test's own. In particular, it must not touch the user's checkpoint directory."""

HANG_S = 3.0
"""The timeout after which an injected hang is detected."""
START_S = 300.0
"""The time that a job has to reach its first collective. Importing torch from a shared file system can take minutes."""
STOP_S, KILL_S = 3.0, 20.0
"""How long processes get to exit after SIGTERM, and after SIGKILL."""


@dataclass(frozen=True, slots=True)
class NodePlace:
    """This node's name, index and number of ranks in a self-test, and the number of nodes."""

    name: str
    index: int
    nodes: int
    nproc: int


class NodeJob:
    """A context manager that starts a self-test job's agent and, on exit, ends all the job's processes on this node."""

    def __init__(self, job: SelftestJob, place: NodePlace, world_size: int) -> None:
        run_dir = Path(job.run_dir)
        token = secrets.token_hex(8)
        self.output = run_dir.with_name(f"{run_dir.name}.node-{place.index}.log")
        self._mark = f"{MARK}={token}".encode()
        environment = {k: v for k, v in os.environ.items() if not k.startswith((PREFIX, "PET_")) or k in KEPT_VARIABLES}
        command = [sys.executable, "-P", "-m", "perdure.cli.main", "run", *_options(job, place, world_size)]
        command += ["--", sys.executable, "-m", WORKLOAD, msgspec.json.encode(job).decode()]
        with open(self.output, "wb") as output:
            # In a session of its own, so that Ctrl-C reaches only the self-test, which then cleans up.
            self._process = subprocess.Popen(
                command,
                cwd=run_dir.parent,
                env={**environment, MARK: token},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def exit_code(self) -> int | None:
        """Return the agent's exit code, or None while it runs."""
        return self._process.poll()

    def last_output(self) -> str:
        """Return the last lines that the agent has printed, as one line."""
        return " | ".join(line.strip() for line in self.output.read_text(errors="replace").splitlines()[-3:])

    def __enter__(self) -> "NodeJob":
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(STOP_S)
        deadline = time.monotonic() + KILL_S
        killed = tree.kill_all(lambda: tree.marked((self._mark,)))
        while (left := [key[0] for key in killed if tree.is_living(key)]) and time.monotonic() < deadline:
            time.sleep(0.02)
        self._process.poll()
        if left:
            print(f"perdure selftest: processes {left} still exist {KILL_S:g} s after SIGKILL", file=sys.stderr)


def _options(job: SelftestJob, place: NodePlace, world_size: int) -> Iterator[str]:
    limit_s = job.timeout_s
    run_dir = Path(job.run_dir)
    options = {
        "job": f"{run_dir.parent.name}-{run_dir.name}",
        "run-dir": run_dir,
        "agents": place.nodes,
        "node-rank": place.index,
        "nproc": place.nproc,
        "save": run_dir / "checkpoints",
        "most-recent-k": 2,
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
    yield "--no-plain"
    yield from (f"--{name}={value}" for name, value in options.items())
