"""Sets a job's state directly, to test one rule in a situation that takes many events to reach."""

from msgspec.structs import replace

from perdure.controller.core.state.resume_plan import ResumePlan
from perdure.controller.core.state.saves import CheckpointRecord, TierState
from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.faults import FaultKind

from ..harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness

ROUND = 2


def running(nodes=2, **settings):
    """Return the state of a job in round ROUND, with one process on each node."""
    job = SavingHarness((1,) * nodes, replace(BOTH, **settings)).open().state
    job.round.index = ROUND
    return job


def checkpoint(job, step, tier=DURABLE, *, state=None, round=ROUND, ours=True, **fields):
    """Add a checkpoint, which is usable on `tier` unless it has another `state`."""
    attempt_id = job.attempt_id if ours else job.attempt_id - 1
    record = CheckpointRecord(SaveId(step, attempt_id, round), world_size=1, ours=ours, seen=ours, **fields)
    usable = {DURABLE: TierState.COMMITTED, LOCAL: TierState.COMPLETE}
    record.on[tier].state = state or usable[tier]
    record.on[tier].digests = {0: b"digest"}
    if tier is LOCAL:
        record.local.holders = {0: ["host0"]}
        record.local.held = {"host0": [0]}
    job.saves.add(record)
    return record


def resume_from(job, record):
    job.round.resumes_from = ResumePlan(Resume(record.save, 1, b"", durable=record.durable_is_good))
    return record


def fault_of(job, rank=1, **fields):
    """Return a fault, by default an exception that bad state can cause."""
    return replace(job.round.new_fault(rank, FaultKind.EXCEPTION, "a fault", error="NaN"), **fields)


def fail(job, rank=1, **fields):
    fault = fault_of(job, rank, **fields)
    job.round.faults.add(fault, rank, job.now)
    return fault


def deleted_steps(job, tier=DURABLE):
    return sorted(save.step for save, its_tier in job.saves.dropped if its_tier is tier)
