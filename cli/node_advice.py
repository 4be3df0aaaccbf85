"""The command that removes a job's bad nodes, on a line of its own, because a table would wrap it."""

from pathlib import Path

from ..controller.history.attempt import AttemptHistory
from ..controller.model.types import JobModel
from ..protocol.host.host_lists import compress, is_plain_name
from ..protocol.host.text import shell_word

DRAIN_ADVICE = "drain the node"
"""How `Incident.action` begins if the node should leave the job."""


def node_advice(model: JobModel, attempt: AttemptHistory, run_dir: Path) -> str:
    """Return a line that ends with a command or option to paste, or an empty string if no node is to be removed.

    A running job can drain only the nodes that it still has, and not all of them.
    """
    nodes = {each.node for each in model.incidents if each.action.startswith(DRAIN_ADVICE) and is_plain_name(each.node)}
    if model.end is not None:
        return f"to avoid bad nodes, pass to sbatch: --exclude={shell_word(compress(nodes))}" if nodes else ""
    assignments = attempt.assignments(attempt.rounds[-1]).values() if attempt.rounds else ()
    agents = {assignment.slot.rpartition("/")[0] for assignment in assignments}
    # A node with several Slurm tasks has the agents NODE.0, NODE.1 and so on.
    present = {name if name in nodes else name.rpartition(".")[0] or name for name in agents}
    if not nodes & present or (present <= nodes and not model.spares):
        return ""
    command = f"perdure drain {shell_word(compress(nodes & present))} --run-dir {shell_word(str(run_dir.absolute()))}"
    return f"to continue without bad nodes: {command}"
