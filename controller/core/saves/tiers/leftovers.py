"""Names the directories in shared memory that killed jobs of the user's other trainings have left on the job's nodes.

They can leave this job no room for its own tier. `checkpoint_io/directory/private_listing.py` finds them.
"""

from .....protocol.host.text import shell_word, size
from .....protocol.log_events.checkpoints import LeftoverTierEvent
from .....protocol.training import Leftover
from ...state import wording
from ...state.job_state import JobState

DIRECTORIES_SHOWN = 8


def log_once(job: JobState) -> None:
    """Log one line for all nodes of a job that has formed."""
    by_directory: dict[str, dict[str, Leftover]] = {}
    most_bytes = 0
    for node, reported in job.training.leftovers.items():
        foreign = [each for each in reported if each.directory != job.settings.non_persistent_local_ckpt_dir]
        most_bytes = max(most_bytes, sum(leftover.nbytes for leftover in foreign))
        for leftover in foreign:
            by_directory.setdefault(leftover.directory, {})[node] = leftover
    job.training.leftovers = {}
    if not by_directory:
        return
    by_size = sorted(by_directory, key=lambda directory: -_largest(by_directory[directory]).nbytes)
    shown = by_size[:DIRECTORIES_SHOWN]
    what = f"local checkpoints that no running job claims take up to {size(most_bytes)} of a node's memory"
    where = "; ".join(_described(by_directory[directory]) for directory in shown)
    command = " ".join(["rm -rf", *map(shell_word, shown)])
    fix = f"Unless those trainings should resume from them, run this on each of those nodes: {command}"
    job.log(LeftoverTierEvent(f"{what}: {where}. {fix}", level="warning", directories=shown, nbytes=most_bytes))


def _largest(by_node: dict[str, Leftover]) -> Leftover:
    return max(by_node.values(), key=lambda leftover: leftover.nbytes)


def _described(by_node: dict[str, Leftover]) -> str:
    largest = _largest(by_node)
    text = f"{largest.directory} ({size(largest.nbytes)}) on {wording.listing(sorted(by_node))}"
    return f"{text}, of a job that saved to {largest.home}" if largest.home else text
