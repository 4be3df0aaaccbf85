"""Completes the launcher's `replication` to a local tier and standby checkpoints, for a job that has `save`.

Rules:
1. The implied values yield to those of the launcher and of the script, also to `off`. A script's own `replication`
   implies nothing, and neither does one beside which the launcher has configured the local tier.
2. The implied directory is in shared memory (`protocol/host/private_tier.py`). With the automatic interval, that tier
   is *optional*: it never ends a job, and a round does without it if it does not fit or has no second node.
   With little room, it keeps fewer checkpoints (`tight_tier.py`).
3. The directory is removed when the job ends, if `save` has its newest state (`phases/last_work.py`).

Sending standby checkpoints straight into a partner's memory would need half the memory. But that path would need its
own retention, checksums and restore, and it computes to only 0.04 minutes less per fault. Replication is no default,
because it takes up to four times the memory of standby checkpoints, and a small job rarely loses a node.
"""

from collections.abc import Mapping

from .....protocol.checkpoints import NoRoomForTier, SaveReport, ShardFailure, Tier
from .....protocol.config.knobs import Value
from .....protocol.host.private_tier import private_directory
from .....protocol.settings import LOCAL, LOCAL_INTERVAL, Settings
from ...state.job_state import JobState
from ...state.script import IMPLIED, SCRIPT
from ...state.transfers import RoomReview, TierObstacle
from .. import orders, retention
from . import shard_replication, tight_tier

_ON_A_DISK = "add --non-persistent-local-ckpt-dir with a directory on each node's own disk"


def is_requested(settings: Settings, sources: Mapping[str, str]) -> bool:
    """Whether the launcher has asked for replication, and has left a part of the local tier's settings out."""
    launchers = {name for name, source in sources.items() if source not in (SCRIPT, IMPLIED)}
    is_configured = all(name in launchers and getattr(settings, name) for name in (LOCAL, LOCAL_INTERVAL))
    return settings.replication > 0 and "replication" in launchers and not is_configured


def values(job: JobState, settings: Settings, sources: Mapping[str, str]) -> dict[str, Value]:
    """Return the implied values, given the settings of the launcher and the script, and their sources."""
    local = settings.non_persistent_local_ckpt_dir
    if not is_requested(settings, sources) or (settings.save is None and local is None):
        return {}
    implied: dict[str, Value] = {}
    if local is None and (directory := _directory(job, settings, sources)):
        implied[LOCAL] = local = directory
    if local is not None and LOCAL_INTERVAL not in sources:
        implied[LOCAL_INTERVAL] = "auto"
    if "standby_interval" not in sources:
        implied["standby_interval"] = "auto"
    return implied


def _directory(job: JobState, settings: Settings, sources: Mapping[str, str]) -> str | None:
    if job.round.assignments:  # a running job cannot change its directories
        return job.settings.non_persistent_local_ckpt_dir if job.sources.get(LOCAL) == IMPLIED else None
    is_interval_off = LOCAL_INTERVAL in sources and settings.non_persistent_save_interval is None
    if LOCAL in sources or is_interval_off or job.declined_tier is not None or settings.save is None:
        return None
    # `perdure set` may have moved `save` in an earlier attempt, which has kept its directory.
    return private_directory(job.user, job.operator.launched.save or settings.save)


def decline(job: JobState, why: str) -> None:
    """Do without the implied directory, which a node cannot use. The caller must derive the settings again."""
    job.declined_tier = TierObstacle(why, _ON_A_DISK)


def on_no_room(job: JobState, report: NoRoomForTier) -> None:
    if report.round != job.round.index:
        return
    tight_tier.note_shortage(job)
    if report.why is not None:
        _turn_off(job, TierObstacle(report.why, f"{report.fix}, or {_ON_A_DISK}"))


def note_copies(job: JobState, reports: tuple[SaveReport, ...]) -> None:
    """Make room if a node cannot store copies, or turn the tier off if that node has nothing to delete.

    That finds a node with only hot spares, whose memory no rank has checked.
    """
    for report in reports:
        if report.failure is not ShardFailure.NO_ROOM_FOR_COPY:
            continue
        tight_tier.note_shortage(job)
        if not job.speeds.is_replicating and not _has_other_checkpoint(job, report):
            _turn_off(job, TierObstacle(f"node {report.node} cannot store shard copies ({report.why})", _ON_A_DISK))


def _has_other_checkpoint(job: JobState, report: SaveReport) -> bool:
    return any(report.node in record.local.held for save, record in job.saves.records.items() if save != report.save)


def make_room(job: JobState) -> bool:
    """Delete what a tight tier does not need, and let rank 0 know whether the next checkpoint fits."""
    transfers = job.round.transfers
    if not tight_tier.may_make_room(job):
        transfers.room_review = None
        return False
    review = RoomReview(job.speeds.failing.get(Tier.LOCAL), job.training.losses.finite_step)
    if review != transfers.room_review:
        transfers.room_review = review
        retention.drop_superseded(job, Tier.LOCAL)
    newest = job.saves.last_local
    if tight_tier.is_clearing(job):
        _announce_room(job, after=-1)
    elif newest is None or not job.is_of_round(newest.save):
        _announce_room(job, after=0)
    elif job.speeds.lacks_copies and transfers.recopied != newest.save:
        # The deletions may have freed the room that its copies have lacked.
        transfers.recopied = newest.save
        shard_replication.order_again(job)
        return True
    else:
        _announce_room(job, after=newest.step)
    return False


def _announce_room(job: JobState, *, after: int) -> None:
    """All ranks learn that the tier is tight, but only rank 0 follows its changes."""
    transfers = job.round.transfers
    first = orders.first_rank(job)
    if transfers.room_after is None:
        job.touch_all()
    elif transfers.room_after != after and first is not None:
        job.touch(first)
    transfers.room_after = after


def require_second_node(job: JobState) -> bool:
    """Turn the tier off for the rest of a round that has no node for copies, not even one with only hot spares."""
    if len(job.round.ranks_on) == 1 and len(job.daemons.remaining) == 1:
        _turn_off(job, TierObstacle("the job has only one node", "lower save_interval, or add a spare node"))
    return False


def _turn_off(job: JobState, why: TierObstacle) -> None:
    if job.settings.has_optional_tier and job.round.transfers.tier_obstacle is None:
        job.round.transfers.tier_obstacle = why
        job.touch_all()


def obstacle(job: JobState) -> TierObstacle | None:
    """Return why the settings or the nodes give a job that has asked for the tier none."""
    settings = job.settings
    if not is_requested(settings, job.sources):
        return None
    for name in (LOCAL, LOCAL_INTERVAL):
        if name in job.sources and getattr(settings, name) is None:
            return TierObstacle(f"{name} is off ({job.sources[name]})", "leave that setting out")
    if job.has_local_tier:
        return job.round.transfers.tier_obstacle
    return job.declined_tier
