"""Keeps the records of *carried writes*: checkpoint writes that continue after their round has failed.

`after_fault/write_policy.py` decides whether a write is carried, awaited or given up. The next round restores from its
staging buffers, even if the write has ended by then (`restores.py`). What is no longer there is read from the files.

Rules:
1. A round restores from memory only in a world of the same size. If a rank has moved, or its node lacks something that
   it reads, the checkpoint daemons serve the staging buffers to the other nodes.
2. After a failure that the restore may have caused, the next round reads the files. A failed restore is not charged.
3. A write ends when it completes, fails on any rank, or is given up. A round that has begun to restore from its
   staging buffers can still read them.
4. If a local write fails before the next round begins, that round waits for the same checkpoint on the durable tier.
5. The end of the job and the next resilient function wait for the carried writes.
"""

import signal
from collections.abc import Mapping

from msgspec.structs import replace

from .....protocol.checkpoints import Resume, SaveEvent, SaveId, SaveReport, ShardPlace, ShardTable, Tier, holders_of
from .....protocol.faults import Fault, FaultKind
from .....protocol.log_events.checkpoints import WriteWaitEvent
from ...state import wording
from ...state.blame import is_bare_death
from ...state.job_state import JobState
from ...state.phase import JobPhase, Timer
from ...state.resume_plan import ResumePlan
from ...state.roster import SlotRecord
from ...state.saves import CheckpointRecord
from ...state.script_errors import cannot_restore
from ...state.transfers import CarriedWrite, ShardProgress, Write, WriteKey
from .. import retention
from ..resume import locations, restores
from ..tracking import cancellation, outcomes, progress
from . import writes

MAX_FAILED_REMOTE_RESTORES = 2
"""After this many, ranks wait for the files instead, because a firewall may block the checkpoint daemons."""


def begin(job: JobState, record: CheckpointRecord, tier: Tier, worth_s: float) -> None:
    """Carry a write of the round that has just failed. worth_s: the wait that it justifies."""
    key = (record.save, tier)
    job.saves.carried[key] = _describe(job, record, tier, job.round.transfers.writes[key], worth_s)
    record.on[tier].is_carried = True
    job.touch_all()


def _describe(job: JobState, record: CheckpointRecord, tier: Tier, write: Write, worth_s: float) -> CarriedWrite:
    """Return who can read the staging buffers of a write of the failed round."""
    round = job.round
    nodes = {rank: slot.agent.node for rank, slot in round.assignments.items()}
    carried = CarriedWrite(write, nodes, worth_s)
    stood_in: set[int] = set()
    order = round.rescue.order
    if order is not None and order.step == record.step:
        stood_in = {rank for rank, _ in order.stand_ins}
    # A written local shard releases its staging buffer, so the next round cannot read it from memory.
    is_copied_from_files = tier is Tier.DURABLE and record.step <= round.transfers.released_step
    carried.is_readable = not is_copied_from_files
    carried.is_within_nodes = _is_within_nodes(carried, stood_in)
    return carried


def _is_within_nodes(carried: CarriedWrite, stood_in: set[int]) -> bool:
    """Whether each node has all tensors of its ranks. A replicated one is staged on each node, but written by one."""
    staged = carried.write.staged
    nodes = carried.nodes
    if len(set(nodes.values())) == 1:
        return True
    served: set[int] = set()
    for rank, shard in staged.items():
        if any(nodes.get(peer) != nodes[rank] for peer in shard.peers):
            return False
        served.update(shard.peers)
    if not stood_in <= served:
        return False
    has_replicas = any(shard.has_replicas for shard in staged.values())
    return not has_replicas or nodes.keys() <= staged.keys() | stood_in


# ---- while the write continues --------------------------------------------------------------------------------


def take(job: JobState, report: SaveReport) -> bool:
    """Apply a report about an unwritten shard of a carried write. Return False for any other report."""
    carried = job.saves.carried.get((report.save, report.tier))
    if carried is None or report.rank not in carried.write.shards:
        return False
    # The write has advanced, so `review_carried_writes` restarts the deadlines for a stall.
    job.disarm(Timer.CARRIED, Timer.CARRIED_WAIT)
    progress.restart_end_deadlines(job, report.save.step)
    if report.event is SaveEvent.WRITTEN:
        del carried.write.shards[report.rank]
    elif report.nbytes:
        carried.write.shards[report.rank] = ShardProgress(report.nbytes, report.total_bytes, report.write_s)
    return True


def give_up_all(job: JobState, why: str) -> None:
    for key in list(job.saves.carried):
        give_up(job, key, why)


def give_up(job: JobState, key: WriteKey, why: str | None = None) -> None:
    """Delete a carried write. With `why`, that is logged, and counts as a failed checkpoint if the step is lost."""
    save, tier = key
    if why:
        log_given_up(job, save, job.saves.carried[key].write, why)
        if tier is outcomes.storing_tier(job) and _has_trained_beyond(job, save):
            outcomes.note_failed(job, save, why)
    retention.drop(job, job.saves.records[save], tier)
    # A cancellation applies to both tiers, and also ends the reads from memory.
    if save not in job.saves.carried_saves and save != restores.held_save(job):
        cancellation.cancel(job, save)


def fall_back_to_durable(job: JobState, failed: WriteKey) -> None:
    """Carry the durable write that the job has meant to do without, before the `failed` local one is given up."""
    save, tier = failed
    durable = (save, Tier.DURABLE)
    record = job.saves.records[save]
    if tier is Tier.DURABLE or record.durable.is_carried or record.local.quarantined:
        return
    if save != max(job.saves.carried_saves) or durable not in job.round.transfers.writes:
        return
    if writes.can_complete(job, durable):
        begin(job, record, Tier.DURABLE, job.saves.carried[failed].worth_s)
        # Its commit must precede the next round, in which the framework reads its directory.
        job.saves.carried[durable].is_readable = False


def _has_trained_beyond(job: JobState, save: SaveId) -> bool:
    """Whether a round has resumed from `save` and has not failed, so that no round will save that step again."""
    return job.round.resumed_save == save and job.phase not in (JobPhase.ABORTING, JobPhase.PLANNING)


def log_given_up(job: JobState, save: SaveId, write: Write, why: str) -> None:
    """Log that the job goes on without the unwritten shards of `write`."""
    late = wording.ranks(write.shards)
    job.log(WriteWaitEvent(f"not waiting for {late} to write {save}: {why}", step=save.step))


# ---- the next round -------------------------------------------------------------------------------------------


def readable_tier(job: JobState, record: CheckpointRecord, assignments: Mapping[int, SlotRecord]) -> Tier | None:
    """Return the tier of the write whose staging buffers the planned round can restore from, if there is one."""
    tier = next((tier for tier, on_tier in record.on.items() if on_tier.is_carried), None)
    if tier is None and _is_still_staged(job, record):
        tier = Tier.DURABLE
    if tier is None or record.local.complete or record.on[tier].quarantined:
        return None
    carried = _write_of(job, record, tier)
    if not carried.is_readable or len(assignments) != len(carried.nodes):
        return None
    if _needs_other_nodes(carried, assignments) and not _can_be_served(job, record, tier):
        return None
    return tier


def _is_still_staged(job: JobState, record: CheckpointRecord) -> bool:
    """Whether the failed round's writer processes keep the staging buffers of a checkpoint that is committed."""
    round = job.round
    if (record.save, Tier.DURABLE) not in round.transfers.written or not record.durable_is_good:
        return False
    if job.saves.has_lacked_memory or any(slot.agent.lost for slot in round.assignments.values()):
        return False
    return job.saves.failed_restores < writes.MAX_FAILED_RESTORES


def _write_of(job: JobState, record: CheckpointRecord, tier: Tier) -> CarriedWrite:
    """Return a carried write, or one that has ended since the fault."""
    key = (record.save, tier)
    if key in job.saves.carried:
        return job.saves.carried[key]
    return _describe(job, record, tier, Write(staged=job.round.transfers.written[key]), worth_s=0.0)


def _needs_other_nodes(carried: CarriedWrite, assignments: Mapping[int, SlotRecord]) -> bool:
    nodes = {rank: slot.agent.node for rank, slot in assignments.items()}
    return nodes != carried.nodes or not carried.is_within_nodes


def _can_be_served(job: JobState, record: CheckpointRecord, tier: Tier) -> bool:
    """Whether every rank can read every shard, from nodes that stay in the job until they have written them."""
    if job.saves.failed_remote_restores >= MAX_FAILED_REMOTE_RESTORES or job.daemons.drained or job.evictions:
        return False
    # Without `save`, each node signs pickles with its own key, so others trust only a complete checkpoint's files.
    if job.settings.save is None:
        return False
    places = _places_in_memory(job, record, tier) + _places_on_disk(job, record, tier)
    return all(place.address for place in places) and locations.fits_in_packet(places)


def _places_in_memory(job: JobState, record: CheckpointRecord, tier: Tier) -> list[ShardPlace]:
    carried = _write_of(job, record, tier)
    return [_place(job, rank, carried.nodes[rank]) for rank, shard in carried.write.staged.items() if shard.address]


def _places_on_disk(job: JobState, record: CheckpointRecord, tier: Tier) -> list[ShardPlace]:
    """Return where the shards of a write to the local tier are, or will be."""
    if tier is not Tier.LOCAL:
        return []
    places: list[ShardPlace] = []
    for rank, node in job.saves.carried[record.save, tier].nodes.items():
        holders = list(record.local.usable_holders(rank)) or [node]
        places += [_place(job, rank, holder) for holder in holders]
    return places


def _place(job: JobState, rank: int, node: str) -> ShardPlace:
    return ShardPlace(rank, node, job.daemons.address(node))


def plan_resume(
    job: JobState, record: CheckpointRecord, tier: Tier, assignments: Mapping[int, SlotRecord]
) -> ResumePlan:
    """Return the plan for a round that restores from staging buffers. tier: the result of `readable_tier`."""
    carried = _write_of(job, record, tier)
    reachable = job.daemons.reachable()
    resume = Resume(
        record.save,
        record.world_size,
        durable=record.durable_is_good,
        local=tier is Tier.LOCAL,
        partial=True,
        writing=tier,
        carried=(record.save,),
    )
    plan = ResumePlan(resume)
    for rank, node in carried.nodes.items():
        shard = carried.write.staged.get(rank)
        address = shard.address if shard else ""
        plan.staged.setdefault(node, []).append((rank, address))
        holders = [holder for holder in record.on[tier].usable_holders(rank) if holder in reachable]
        plan.places[rank] = tuple(_place(job, rank, holder) for holder in holders)
    if _needs_other_nodes(carried, assignments):
        stagers = holders_of(_places_in_memory(job, record, tier))
        plan.resume = replace(plan.resume, stagers=stagers, holders=holders_of(_places_on_disk(job, record, tier)))
        plan.tables = {node: ShardTable(record.save, (), tuple(staged)) for node, staged in plan.staged.items()}
    return plan


def excuses(job: JobState, cause: Fault) -> bool:
    """Handle a failed round. Return whether it has only failed to restore from memory."""
    plan = job.round.resumes_from
    # A rank that has finished a later step has restored successfully.
    if plan is None or plan.resume.writing is None or cause.step > plan.resume.step:
        return False
    # A SIGKILL comes from outside the process, and a death whose signal is not known yet may be one.
    if is_bare_death(cause) or (cause.kind, cause.code) == (FaultKind.SIGNAL, signal.SIGKILL):
        return False
    for carried in job.saves.carried.values():
        carried.is_readable = False
    if cause.error != "RestoreError" and not cannot_restore(cause):
        return False
    if plan.resume.stagers:
        job.saves.failed_remote_restores += 1
    else:
        job.saves.failed_restores += 1
    text = f"{plan.resume.save} could not be restored from memory; the next round reads a written checkpoint"
    job.log(WriteWaitEvent(text, level="warning", step=plan.resume.step))
    return True
