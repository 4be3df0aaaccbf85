"""Identifies the job's training, and keeps the local checkpoints of other trainings out of the ledger.

What the ledger does not know, no round resumes from and no retention deletes. Local inventories are therefore held back
until the job has formed. The record in the home (see `protocol/training.py`) then decides:

    the home                                  ID         earlier local checkpoints   abandoned branches
    has a record that names it                the same   are used                    stay abandoned
    was moved: the named directory is gone    new        are used                    stay abandoned
    is a copy: the named one still exists     new        are ignored                 stay abandoned
    is a backup: it once had a newer record   new        are ignored                 stay abandoned
    has the same path but another inode       see `same_path.py`
    has no record, or lost its checkpoints    new        are ignored

If the latest record could not be written to the home, the one on the nodes takes its place.

Earlier releases stored no identity. Their local checkpoints are used if the same attempt has committed in the home or
has only failed at that last step, if its run directory names the home, or if the job has no home. `ckpt_step` can
select the others, and those of jobs without a home.
"""

from itertools import filterfalse

from msgspec.structs import replace

from .....protocol.arguments import digest_of
from .....protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from .....protocol.control.script_requests import MEGATRON_BLOCKS
from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.checkpoints import TrainingEvent
from .....protocol.training import (
    LOCAL_ONLY,
    NEVER_STORED,
    NO_ID,
    UNANSWERED,
    TrainingRecord,
    TrainingScan,
    home_of,
    new_attempt_id,
    training_id_of,
)
from ...state.events import InventoryReceived, SavesReported
from ...state.job_state import JobState
from ...state.phase import JobPhase
from .. import ledger
from ..resume import rollback
from ..tiers import implied_tier
from . import framework, inherited, launches, same_path

ATTEMPT_IDS_KEPT = 32
"""How many of the latest attempts stay in the record, for their checkpoints on nodes that this job does not have."""


def on_inventory(job: JobState, event: InventoryReceived) -> None:
    """Pass an inventory to the ledger, without the local shards that are not known to be this training's."""
    state = job.training
    scan = event.training
    agent = job.roster.agents.get(event.agent)
    if scan is not None and agent is not None:
        if job.phase is JobPhase.FORMING:
            state.scans[scan.home] = max(scan, state.scans.get(scan.home, scan), key=_evidence)
            state.on_nodes.update(scan.on_node)
            if scan.leftovers:
                state.leftovers[agent.node] = scan.leftovers
            state.held.setdefault(agent, []).extend(report for report in event.reports if report.tier is Tier.LOCAL)
            durable = (report for report in event.reports if report.tier is Tier.DURABLE)
            state.uncommitted.update(report.save for report in durable if report.event is SaveEvent.WRITTEN)
            if scan.problem:
                job.end(ExitCode.USAGE, scan.problem)
        event = replace(event, reports=tuple(report for report in event.reports if _is_own(job, report)))
    ledger.on_inventory(job, event)
    search = job.operator.search
    if search is not None and scan is not None and event.last and scan.included_step == search[1]:
        job.operator.search = None
        job.touch_all()
    _note_progress(job, event.reports)


def _evidence(scan: TrainingScan) -> tuple[tuple[int, int], bool]:
    """Rank the scans of one home. A node may lack the mount, or see an outdated state of it."""
    age = scan.stored.age if scan.stored else NEVER_STORED
    return age, bool(scan.saved_here or scan.saved_elsewhere)


def on_saves(job: JobState, event: SavesReported) -> None:
    framework.note_progress(job, event.reports)
    implied_tier.note_copies(job, event.reports)
    ledger.on_saves(job, replace(event, reports=tuple(filterfalse(framework.is_progress, event.reports))))
    _note_progress(job, event.reports)


def _is_own(job: JobState, report: SaveReport) -> bool:
    if report.tier is Tier.DURABLE:
        return True
    if (record := job.training.record) is None:
        return bool(job.round.assignments) and report.save.attempt_id == job.attempt_id
    return record.owns(report.save.attempt_id)


def _note_progress(job: JobState, reports: tuple[SaveReport, ...]) -> None:
    """Update the record at the attempt's first checkpoints, and at the first one after a rollback."""
    has_committed = any(
        report.event is SaveEvent.COMMITTED and report.save.attempt_id == job.attempt_id for report in reports
    )
    has_local = job.saves.last_local is not None and job.saves.last_local.ours
    if has_committed or has_local:
        launches.note_saved(job)
    record = before = job.training.record
    if record is None or (record.has_committed and record.pending is None):
        return
    # After `perdure rollback`, a local checkpoint suffices only in a job that commits none.
    local_suffices = not job.training.first_attempt_id or job.settings.save is None
    if has_committed:
        record = replace(record.with_rollback_in_effect(), has_committed=True)
    elif has_local and local_suffices:
        record = record.with_rollback_in_effect()
    if record is not before:
        job.training.revise(record)
        job.touch_all()


def is_home_unknown(job: JobState) -> bool:
    """Whether daemons have reported on trainings, but none has scanned this job's home yet."""
    home = home_of(job.settings)
    scans = job.training.scans
    return home is not None and bool(scans) and home not in scans


def identify(job: JobState) -> None:
    """Decide on the training and the attempt ID of a job that has formed, and give the ledger its local checkpoints."""
    state = job.training
    if (scan := state.scans.get(home_of(job.settings))) is None:
        return
    local = {report.save for reports in state.held.values() for report in reports}
    durable = set(job.saves.records)
    record = _record_on_nodes(job) if scan.home is None else _record_in_home(job, scan, durable)
    record = same_path.disown(job, scan, record, local)
    state.arguments = min(job.roster.agents.values(), key=lambda agent: agent.order).arguments
    launches.note_changes(job, record)
    launch = digest_of(state.arguments)
    sibling = _sibling_to_continue(job, scan, record)
    if sibling and not _may_continue(job, scan, record, sibling):
        return
    is_doubtful = record.was_killed and record.had_other_arguments(launch)
    record = replace(record, launch=launch, is_paused=False, ended_early=False)
    attempt_ids = (*record.attempt_ids, *_adopted(job, scan, record, local, durable))
    record = replace(record, element=scan.element.removesuffix(UNANSWERED), attempt_ids=attempt_ids)

    # The new attempt ID must exceed all known ones, even if this host's clock is behind that of an earlier job.
    recorded = (known.age[0] for known in (*state.on_nodes, scan.stored or record))
    job.attempt_id = new_attempt_id(
        record.id, job.attempt_id, max((*recorded, *(save.attempt_id for save in local | durable)))
    )
    in_use = {save.attempt_id for save in local} | {max((save.attempt_id for save in durable), default=0)}
    attempt_ids = sorted(
        {*sorted(record.attempt_ids)[-ATTEMPT_IDS_KEPT:], *in_use.intersection(record.attempt_ids), job.attempt_id}
    )
    record = replace(record, directory=scan.directory, attempt_ids=tuple(attempt_ids), revision=0, has_ended=False)

    for agent, reports in state.held.items():
        # An agent that has been replaced may have had another disk. Its successor reports its own.
        if job.roster.agents.get(agent.name) is agent:
            own = tuple(report for report in reports if record.owns(report.save.attempt_id))
            ledger.take(job, agent, own, from_scan=True)
    ignored = {save for save in local if not record.owns(save.attempt_id)}
    disowned = {save for save in ignored if save.attempt_id in record.disowned}
    _log_ignored(job, scan, ignored - disowned)
    same_path.warn(job, scan, disowned)
    state.record = rollback.inherit(job, record, is_copy=scan.is_copy)
    if sibling and is_doubtful:
        inherited.begin(job, sibling)
    job.resumes.inherit(record)
    if scan.home is not None:
        state.skips = record.skips
    state.home = scan.home
    state.held = {}
    state.uncommitted = set()
    state.on_nodes = set()


def _record_on_nodes(job: JobState) -> TrainingRecord:
    records = (record for record in job.training.on_nodes if record.id == LOCAL_ONLY)
    return max(records, key=lambda record: record.age, default=TrainingRecord(LOCAL_ONLY))


def _record_in_home(job: JobState, scan: TrainingScan, durable: set[SaveId]) -> TrainingRecord:
    stored = scan.stored
    new = TrainingRecord(scan.new_id)
    if stored is None:
        return _never_stored(job, scan) or new
    has_own = any(stored.owns(save.attempt_id) or training_id_of(save.attempt_id) == stored.id for save in durable)
    if scan.is_emptied or (stored.has_committed and durable and not has_own):
        job.log(TrainingEvent(f"the checkpoints in {scan.home} were deleted or replaced, so this is a new training"))
        return new
    if scan.is_copy:
        job.log(TrainingEvent(f"{scan.home} is a copy of {stored.directory}, and is now a training of its own"))
        new = replace(new, arguments=stored.arguments, appended=stored.appended, heirs=stored.heirs, skips=stored.skips)
        new = replace(new, divergences=stored.divergences, longest_setup_s=stored.longest_setup_s)
        new = replace(new, longest_first_step_s=stored.longest_first_step_s, begun_function=stored.begun_function)
        new = replace(new, exactness=stored.exactness, skip_ranges=stored.skip_ranges)
        return replace(new, rollbacks=stored.rollbacks, pending=stored.pending, repeating=stored.repeating)
    later = [record for record in job.training.on_nodes if record.id == stored.id or record.owns(stored.age[0])]
    if any(record.home_age is not None and record.home_age > stored.age for record in later):
        job.log(TrainingEvent(f"{scan.home} is an earlier copy of a training, and is now a training of its own"))
        return replace(stored, id=scan.new_id, attempt_ids=(), has_committed=False)
    # Only a node that writes to the home knows that a whole attempt is missing there.
    missed = (record for record in later if record.home_age is not None or record.age[0] == stored.age[0])
    stored = replace(max((stored, *missed), key=lambda record: record.age), home_age=None)
    if stored.directory == scan.directory:
        return stored
    job.log(TrainingEvent(f"{scan.home} was moved from {stored.directory}; continuing that training"))
    return replace(stored, id=scan.new_id)  # two copies of a deleted directory both look moved


def _never_stored(job: JobState, scan: TrainingScan) -> TrainingRecord | None:
    """Return the record of the home's latest training, if every attempt to store it in the home has failed."""
    records = [record for record in job.training.on_nodes if record.directory == scan.directory]
    newest = max(records, key=lambda record: record.age, default=None)
    if newest is None or newest.has_committed:
        return None
    ages = {record.home_age for record in records if record.id == newest.id} - {None}
    return replace(newest, home_age=None) if ages == {NEVER_STORED} else None


def _sibling_to_continue(job: JobState, scan: TrainingScan, record: TrainingRecord) -> str | None:
    """Return the other element of the job's array whose training perdure would resume, if there is one."""
    if job.script.has_optional_save and not job.needs_local_tier:
        return None  # the directory is the trainer's, which decides what it resumes from
    return record.sibling_of(scan.element) or None


def _may_continue(job: JobState, scan: TrainingScan, record: TrainingRecord, sibling: str) -> bool:
    """Decide whether this job continues the training of the array element `sibling`. If not, end the job."""
    where = scan.home or job.settings.non_persistent_local_ckpt_dir
    if MEGATRON_BLOCKS in job.script.asked and record.has_ended and not record.ended_early:
        # Megatron may end a job early by itself, and its adapter knows whether steps are left.
        record = replace(record, ended_early=True, is_paused=True)
    if scan.element.endswith(UNANSWERED):
        why = "scontrol has not answered whether the array runs one element at a time (%1)"
        reason = f"{where} holds the training of array element {sibling}, and {why}"
        job.end(ExitCode.DIRECTORY_IN_USE, reason, retry=True)
        return False
    if why := record.sibling_refusal(scan.element, digest_of(job.training.arguments)):
        fix = "put $SLURM_ARRAY_TASK_ID into the path, or export PERDURE_JOB=NAME if the elements continue one training"
        job.end(ExitCode.DIRECTORY_IN_USE, f"{where} holds the training of array element {sibling}, and {why}: {fix}")
        return False
    job.log(TrainingEvent(f"continuing the unfinished training of array element {sibling} in {where}"))
    return True


def _adopted(
    job: JobState, scan: TrainingScan, record: TrainingRecord, local: set[SaveId], durable: set[SaveId]
) -> set[int]:
    """Return the attempt IDs without a home that become part of this training."""
    taken = {
        attempt_id for other in job.training.on_nodes if other.id != LOCAL_ONLY for attempt_id in other.attempt_ids
    }
    if scan.home is None:
        evidence = local
    elif scan.stored:
        evidence = set[SaveId]()  # the record already says which attempt IDs belong here
    elif scan.lacks_tracker:
        # No job has committed in the home, so a checkpoint with its final name is a copy from elsewhere.
        evidence = {save for save in durable & job.training.uncommitted if job.saves.records[save].durable.complete}
    else:
        evidence = durable
    attempt_ids = {save.attempt_id for save in evidence if training_id_of(save.attempt_id) == NO_ID}
    newest = max((save.attempt_id for save in durable), default=0)
    if not (durable and scan.lacks_tracker):
        attempt_ids |= {save.attempt_id for save in local if save.attempt_id > newest}.intersection(scan.saved_here)
    attempt_ids -= taken.union(scan.saved_elsewhere)
    own = durable | {save for save in local if record.owns(save.attempt_id) or save.attempt_id in attempt_ids}
    step = job.settings.ckpt_step
    if all(save.step != step for save in own):
        of_step = {save for save in local if save.step == step}
        if not record.is_step_used:
            attempt_ids |= {save.attempt_id for save in of_step if _has_no_home(save)} - taken
        if not rollback.is_rollback_done(job, record):
            attempt_ids |= {save.attempt_id for save in of_step}.intersection(record.disowned)
    return attempt_ids


def _has_no_home(save: SaveId) -> bool:
    return training_id_of(save.attempt_id) in (NO_ID, LOCAL_ONLY)


def _log_ignored(job: JobState, scan: TrainingScan, ignored: set[SaveId]) -> None:
    if not ignored:
        return
    newest = max(ignored, key=lambda save: (save.attempt_id, save.step))
    homes = sorted(
        other.directory for other in job.training.on_nodes if other.directory and other.owns(newest.attempt_id)
    )
    where = job.settings.non_persistent_local_ckpt_dir
    text = f"ignoring the local checkpoints of other trainings in {where}; the newest is step {newest.step}"
    if scan.stored is None and scan.directory in homes:
        for agent, reports in job.training.held.items():
            if any(report.save in ignored for report in reports):
                job.training.orphans_on.add(agent.node)
        fix = "if that directory was not deleted on purpose, stop the job and check its mount"
        job.log(TrainingEvent(f"{text}, of a training that {scan.home} no longer holds; {fix}", level="warning"))
        return
    if homes or not _has_no_home(newest):
        job.log(TrainingEvent(f"{text}, of a job that saved to {homes[0] if homes else 'another directory'}"))
        return
    writer = "an earlier release" if training_id_of(newest.attempt_id) == NO_ID else "a job without durable checkpoints"
    fix = f"if it belongs to this training, set ckpt_step = {newest.step} to resume from it"
    job.log(TrainingEvent(f"{text}, of {writer}; {fix}", level="warning"))
