"""What has happened to the tasks of an attempt's Slurm step: the directory `step` in the run directory.

srun's exit code does not show that. It is 1 after any lost node or OOM kill, and 137 if any task was killed. srun also
waits for a lost task until Slurm marks its node DOWN, which may be never.

    begun           The training has begun. It has the Slurm job's ID and restart count, for `launchers/requeue.sh`.
                    A further word keeps that script from requeueing the job.
    killed          That script has requeued the job, because srun has killed the step.
    lost-agents     A line with the name and the node of each agent that was lost at the end of the job.
    oom             The OOM killer has killed a process of the step.
    reported        `perdure requeue` has reported a completed training in place of srun's exit code.
    exits/RUN/      A file for each agent that has exited by itself. It has the number of the step's tasks.

The files are plain text or empty, because a batch script reads them without perdure. They are archived with their
attempt. All methods block, and raise OSError.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote

from ..host.files import write_atomic
from ..host.limited_reads import read_limited

STEP_DIRECTORY = "step"
BEGUN = "begun"
EXITS = "exits"
KILLED = "killed"
_WRAPPED = " wrapped"
"""The suffix for an agent that is only one of its task's commands. A quoted name has no space."""


class StepFiles:
    """The files of the Slurm job's run that `environ` belongs to."""

    def __init__(self, run_dir: Path, environ: Mapping[str, str]) -> None:
        self.path = run_dir / STEP_DIRECTORY
        self._restarts = environ.get("SLURM_RESTART_COUNT", "0")
        self._run = f"{environ.get('SLURM_JOB_ID')}-{self._restarts}"
        self._task_count = environ.get("SLURM_STEP_NUM_TASKS", "")
        self._exits = self.path / EXITS / self._run

    def note_begun(self, last_attempt: Path | None) -> None:
        """Record that the training has begun. last_attempt: the directory of the previous attempt, if there is one"""
        words = self._run
        if not self._are_retries_counted(last_attempt):
            words += " without-requeue"
        self._create(self.path)
        write_atomic(self.path / BEGUN, f"{words}\n".encode())

    def _are_retries_counted(self, last_attempt: Path | None) -> bool:
        """Whether a requeued job would find this attempt's count of retries, which is all that limits its requeues."""
        if last_attempt is None:
            return self._restarts == "0"  # otherwise each run of the job may have a new run directory
        # An earlier program of the same batch script would run again first, and reset the count when it completes.
        with suppress(FileNotFoundError):
            words = read_limited(last_attempt / STEP_DIRECTORY / BEGUN).decode(errors="replace").split()
            return words[:1] != [self._run]
        return True

    def note_lost(self, nodes: Mapping[str, str]) -> None:
        """nodes: the node of each lost agent"""
        self._create(self.path)
        lines = (f"{quote(agent, safe='')} {quote(node, safe='')}\n" for agent, node in nodes.items())
        write_atomic(self.path / "lost-agents", "".join(lines).encode())

    def note_exit(self, agent: str, *, is_task: bool, has_seen_oom: bool) -> None:
        """Record that an agent exits. is_task: its exit ends its Slurm task"""
        self._create(self.path, self._exits.parent, self._exits)
        if has_seen_oom:
            (self.path / "oom").touch()
        name = quote(agent, safe="")
        (self._exits / (name if is_task else name + _WRAPPED)).write_text(self._task_count)

    def has_casualty(self, agent_count: int) -> bool:
        """Whether a step that has ended has lost one of its agents, or has had an OOM kill."""
        if (self.path / "oom").exists() or self._lost():
            return True
        exited = self._exited()
        if exited:
            # An elastic job may have started with fewer agents than its maximum.
            task_count = read_limited(self._exits / min(exited))
            if task_count.isdigit():
                agent_count = min(agent_count, int(task_count))
        return agent_count > 1 and len(exited) < agent_count

    def claim_success(self) -> bool:
        """Return True only once, so that a completed training does not hide the failure of a later srun."""
        try:
            (self.path / "reported").touch(exist_ok=False)
        except OSError as error:
            return not isinstance(error, FileExistsError)
        return True

    def awaited_nodes(self, task_count: int) -> set[str]:
        """Return the nodes of the lost agents if all other tasks of the step are known to end now, or else none."""
        lost = self._lost()
        exited = self._exited() if lost else set[str]()
        if any(name.endswith(_WRAPPED) for name in exited) or len(exited.union(lost)) < task_count:
            return set()
        return {node for agent, node in lost.items() if agent not in exited}

    def _lost(self) -> dict[str, str]:
        """Return the node of each lost agent, by the agent's quoted name."""
        with suppress(FileNotFoundError):
            lines = read_limited(self.path / "lost-agents").decode(errors="replace").splitlines()
            return {agent: unquote(node) for agent, _, node in (line.partition(" ") for line in lines)}
        return {}

    def _exited(self) -> set[str]:
        with suppress(FileNotFoundError):
            return set(os.listdir(self._exits))
        return set()

    @staticmethod
    def _create(*directories: Path) -> None:
        """Create directories, but never the run directory, which a node that joins by address may not have."""
        for directory in directories:
            directory.mkdir(0o755, exist_ok=True)
