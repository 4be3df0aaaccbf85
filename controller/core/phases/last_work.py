"""Decides what an ending job leaves on the local tier, and names that in its last line.

Rules:
1. If the final copy has failed (`copying.py`), the last line names the step and the nodes that have it.
2. A private local directory (`saves/tiers/implied_tier.py`) occupies the nodes' memory, so the agents remove it if
   `save` has its newest state. Otherwise the last line names it.
"""

from ....protocol.host.private_tier import is_in_private_directory
from ....protocol.remarks import Topic
from ..saves.safety import Loss, safe_step
from ..saves.tiers import copy_choice
from ..state import wording
from ..state.job_state import JobState
from ..state.saves import CheckpointRecord
from .copying import NO_COPY_CODES


def note_suspects(job: JobState) -> None:
    """Remember the quarantined checkpoints, before the end of the job lifts their quarantine."""
    for record in job.saves.records.values():
        if record.local.quarantined or record.durable.quarantined:
            job.copy.suspects.add(record.save)


def uncopied(job: JobState) -> CheckpointRecord | None:
    """Return the checkpoint of the final copy, unless `save` has that step or a later one."""
    record = job.copy.record
    if record is None or job.copy.failure is None or not record.local.sound:
        return None
    if safe_step(job, Loss.JOB, record.function) >= record.step:
        return None
    return record


def decide_removal(job: JobState) -> bool:
    """Decide once, before any agent exits, whether the private local directory is removed."""
    copy = job.copy
    if copy.is_all_stored is not None or not job.has_dismissed_agents or not _has_private_directory(job):
        return False
    knows_its_checkpoints = bool(job.round.assignments) and job.code not in NO_COPY_CODES
    has_newer = any(record.local_is_good(job.daemons.remaining) for record in copy_choice.newer_than_save(job))
    # The log has advised to stop this job if `save` is not mounted. The other training then needs its checkpoints.
    keeps_orphans = bool(job.training.orphans_on) and not job.completes_training
    is_needed = keeps_orphans or bool(job.training.disowned_on) or has_newer or uncopied(job) is not None
    copy.is_all_stored = knows_its_checkpoints and not is_needed
    job.touch_all()
    return False


def _has_private_directory(job: JobState) -> bool:
    return job.settings.save is not None and is_in_private_directory(job.settings.non_persistent_local_ckpt_dir)


def update_remark(job: JobState) -> None:
    """Let the job's last line say where the newest checkpoint is if `save` lacks it, and which directory stays."""
    parts: list[str] = []
    if record := uncopied(job):
        nodes = wording.listing(sorted(record.local.held))
        why = job.copy.failure
        parts.append(f"step {record.step} is only on the local tier of {nodes}, and was not copied to save: {why}")
    if _has_private_directory(job) and (keepers := _nodes_with_leftovers(job)):
        where = f"{job.settings.non_persistent_local_ckpt_dir} stays on {wording.listing(sorted(keepers))}"
        or_end = "" if job.training.disowned_on else " or this training ends there again"
        parts.append(f"{where}, and uses memory until you delete it{or_end}")
    if parts:
        job.training.remarks[Topic.ONLY_LOCAL] = "; ".join(parts)


def _nodes_with_leftovers(job: JobState) -> set[str]:
    """Return the nodes that may keep checkpoints in the private directory. An agent cleans its whole machine."""
    agents = job.roster.agents.values()
    nodes = {agent.node for agent, reports in job.training.held.items() if reports}
    nodes.update(job.training.orphans_on, job.training.disowned_on)
    for record in job.saves.records.values():
        if not record.local.dropped:
            nodes.update(record.local.held)
    if job.saves.last_local is not None:  # a lost node has missed the orders to delete
        nodes.update(agent.node for agent in agents if agent.lost)
    if job.copy.is_all_stored:
        cleaned = {agent.address for agent in agents if not agent.lost}
        nodes.difference_update(agent.node for agent in agents if agent.address in cleaned)
    return nodes
