"""Lists the nodes that a requeued job should avoid, in the file `bad-nodes` of the run directory.

The file has one name per line, because a batch script reads it without perdure, which may exist only in a container.
"""

from pathlib import Path

from ...controller.core.state.job_state import JobState
from ...protocol.host.directory_trial import within
from ...protocol.host.files import remove_file, write_atomic

FILE_NAME = "bad-nodes"
TIMEOUT_S = 5.0


def bad_nodes(state: JobState) -> list[str]:
    """Return the nodes that the log of an ending attempt has announced, worst first."""
    return state.nodes.announced


def write_bad_nodes(run_dir: Path, state: JobState) -> str:
    """Write the file for the attempt that has just ended, or remove it. Returns an error, or an empty string."""

    def write() -> str:
        remove_file(run_dir / FILE_NAME)
        try:
            if nodes := bad_nodes(state):
                write_atomic(run_dir / FILE_NAME, "".join(f"{node}\n" for node in nodes).encode())
        except OSError as error:
            return str(error)
        return ""

    return within(TIMEOUT_S, write, f"{run_dir} was not written within {TIMEOUT_S:g} s")
