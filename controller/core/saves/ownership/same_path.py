"""Keeps a copy of a home that has its original's path from resuming the original's later work.

Containers often mount each experiment's directory at the same path, so only the inode tells the copy from the original.
The job then *disowns* the earlier attempts, and ignores their local checkpoints on this and on later nodes.

An inode also changes if a site moves the directory, or restores it before each job. So the doubt costs as little as it
can. The checkpoints stay, and `ckpt_step` can select them. Unlike in a copy with another path, a rollback is not
repeated, and the training keeps its ID, and with it its tracker runs, until it meets such checkpoints.
"""

from msgspec.structs import replace

from .....protocol.checkpoints import SaveId
from .....protocol.log_events.checkpoints import TrainingEvent
from .....protocol.training import TrainingRecord, TrainingScan
from ...state.job_state import JobState

DISOWNED_KEPT = 64


def disown(job: JobState, scan: TrainingScan, record: TrainingRecord, local: set[SaveId]) -> TrainingRecord:
    """Return `record` without the attempts that may be the original's. `local` has the nodes' checkpoints."""
    on_nodes = job.training.on_nodes
    if scan.is_recreated and scan.stored is not None:
        disowned = {*record.disowned, *scan.stored.attempt_ids}
        for other in on_nodes:
            if other.id == scan.stored.id:
                disowned.update(other.attempt_ids)
        latest = tuple(sorted(disowned)[-DISOWNED_KEPT:])
        record = replace(record, attempt_ids=(), has_committed=False, disowned=latest)
    found = {save.attempt_id for save in local}.intersection(record.disowned).difference(record.attempt_ids)
    if any(other.id == record.id and found.intersection(other.attempt_ids) for other in on_nodes):
        return replace(record, id=scan.new_id)  # the nodes must keep the original's record, which is named by the ID
    return record


def warn(job: JobState, scan: TrainingScan, disowned: set[SaveId]) -> None:
    """Warn of the local checkpoints of disowned attempts, and keep the job's end from removing them."""
    if not disowned:
        return
    for agent, reports in job.training.held.items():
        if any(report.save in disowned for report in reports):
            job.training.disowned_on.add(agent.node)
    step = max(disowned, key=lambda save: (save.attempt_id, save.step)).step
    what = f"ignoring and keeping local checkpoints up to step {step} in {job.settings.non_persistent_local_ckpt_dir}"
    why = f"{scan.home} has had another inode since they were saved, so it may be a copy at its original's path"
    fix = f"if it is the original, set ckpt_step = {step} to resume from them, and otherwise delete them by hand"
    job.log(TrainingEvent(f"{what}: {why}; {fix}", level="warning"))
