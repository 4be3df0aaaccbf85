"""Decides how many steps a restart may lose. Pure.

A *floor* is a step whose state is known to have survived, so the next round must not resume from a lower one. There
are four sources: the ranks' memory, their standby checkpoints, the durable tier, and checkpoints that may be on the
local tier only. The floors also hold when the job ends and continues on empty nodes, because its newest trusted state
must reach `save` before any end.

Each floor rests on evidence, and never on an assumption about speed. Where the evidence leaves open whether a state
has survived, there is no floor. A slow machine can therefore hide a lost step, but cannot cause a false alarm.
"""

from math import inf
from typing import NamedTuple

from ..exemptions import Exemption, is_exempt
from .history import Action, History, Note, Point, Round
from .schedule import (
    BUCKET_OUTAGES,
    DIRECTORY_OUTAGES,
    ENDS,
    LOCAL_OUTAGES,
    PREVENTIVE_MOVES,
    RUN_DIR_FAULTS,
    STOPS,
    TIMEOUT_S,
    Kind,
)

DURABLE_OUTAGES = DIRECTORY_OUTAGES | BUCKET_OUTAGES
NODE_FAULTS = {Kind.KILL_AGENT, Kind.FREEZE_AGENT, Kind.LOSE_NODE, Kind.PARTITION}
PROCESS_FAULTS = {Kind.KILL_RANK, Kind.KILL_SPARE, Kind.FREEZE_RANK}
WRITER_FAULTS = {Kind.KILL_WRITER, Kind.FREEZE_WRITER}
DAEMON_FAULTS = {Kind.KILL_DAEMON, Kind.FREEZE_DAEMON}
INTERRUPTIONS = {Kind.RAISE, Kind.HANG, Kind.GPU_NETWORK_ERROR, *STOPS}
"""These end a round, but destroy no rank's state."""
RESCUE_SURVIVES = {Kind.RAISE, Kind.HANG, Kind.KILL_RANK, Kind.KILL_SPARE, *ENDS}
"""A rescue survives any combination of these. Other faults may cut it off from a rank or from a written shard."""
STANDBY_SURVIVES = (
    RESCUE_SURVIVES | INTERRUPTIONS | {Kind.GPU_ERROR, Kind.KILL_CONTROLLER, Kind.KILL_FORK_SERVER, *PREVENTIVE_MOVES}
)
"""A standby checkpoint survives any combination of these, because they spare the writers and the storage."""
FREEZES = {Kind.FREEZE_RANK, Kind.FREEZE_AGENT, Kind.FREEZE_WRITER, Kind.FREEZE_DAEMON}
SHORT_FREEZE_S = TIMEOUT_S / 2
"""A shorter freeze expires no timeout, so it must cost nothing."""


class Floor(NamedTuple):
    """A step that has survived, with the evidence."""

    step: int
    why: str


NO_FLOOR = Floor(0, "nothing is known to have survived")


class Restart:
    """The time from the end of the round `before` until the next round is entered at `until`, or the job gives up."""

    def __init__(self, history: History, earlier: list[Round], until: float) -> None:
        """earlier: all rounds so far, of which `before` is the last."""
        self.history = history
        self.earlier = earlier
        self.before = earlier[-1]
        self.until = until
        unsettled = history.unsettled(self.before.whole_until, until)
        self.actions = [action for action in _harmful(unsettled) if action.end > self.before.entered]
        """The actions that may have ended the round, or have disturbed the restart."""
        if self._has_replaced_writer():
            self.actions = [action for action in self.actions if action.kind is not Kind.KILL_WRITER]
        self.end = next((end for end in history.ends if self.before.entered < end.at < until), None)
        """Set if the next round has other nodes."""
        self.rollbacks = _of_kind(unsettled, {Kind.ROLLBACK})
        self.damaged = {action.step for action in self._earlier_actions(Kind.DAMAGE)}

    def floor(self) -> Floor:
        """Return the highest floor."""
        floors = self._durable()
        if not is_exempt({Exemption.OUTAGE: self._has_ended_in_outage()}):
            floors += [*self._in_memory(), *self._on_standby(), *self._maybe_local(), *self._left_on_nodes()]
            floors += self._after_training()
        floor = max((floor for floor in floors if floor.step not in self.damaged), default=NO_FLOOR)
        for rollback in self.rollbacks:
            if is_exempt({Exemption.FURTHER_FAULT: is_disturbed(self.history, rollback)}):
                return NO_FLOOR
            if rollback.code == 0 or self._has_followed(rollback):
                floor = min(floor, Floor(rollback.step, "a rollback has asked for it"))
        return floor

    def _has_replaced_writer(self) -> bool:
        """Whether one writer has died, and its rank has lived to give the orders to the next."""
        others = [action for action in self.actions if action.kind is not Kind.KILL_WRITER]
        if len(others) != len(self.actions) - 1:
            return False
        seen_later = {note.pid for note in self.history.notes if note.at >= self.until}
        have_survived = all(note.pid in seen_later for note in self.before.last_notes.values())
        return have_survived or all(action.kind in STOPS for action in others)

    def _has_ended_in_outage(self) -> bool:
        """Whether the job has ended before its next try could find that `save` works again.

        The pause before a try is as long as the outage has lasted.
        """
        if self.end is None:
            return False
        outages = _of_kind(self.actions, DURABLE_OUTAGES | {Kind.FREEZE_DAEMON})
        return any(self.end.at < outage.end + (outage.end - outage.start) for outage in outages)

    def _has_followed(self, rollback: Action) -> bool:
        """Whether a round has resumed from the step of a rollback, which can happen although the command fails."""
        entries = [note for note in self.history.notes if note.point is Point.ENTER and note.step == rollback.step]
        return any(rollback.start < note.at <= self.until for note in entries)

    def _earlier_actions(self, kind: Kind) -> list[Action]:
        return _of_kind(self.history.during(-inf, self.until), {kind})

    # ---- the ranks' memory: docs/faults.md ------------------------------------------------------------------------

    def _in_memory(self) -> list[Floor]:
        boundaries = self._last_boundaries()
        if not boundaries or not self._can_be_saved(boundaries):
            return []
        step = boundaries[0].step
        blows = self._blows(boundaries)
        is_cut_off = len(blows) > 1 and any(blow.kind not in RESCUE_SURVIVES for blow in blows)
        if is_exempt({Exemption.FURTHER_FAULT: is_cut_off}):
            return []
        lost = self._lost_ranks(blows)
        if not lost:
            return [Floor(step, "all ranks had finished it, and have survived")]
        if self._have_replicas(lost, boundaries, blows):
            return [Floor(step, f"all ranks had finished it, and replicas of the ranks {sorted(lost)} have survived")]
        return []

    def _last_boundaries(self) -> list[Note]:
        """Return each rank's FINISH of the last step that all have finished, unless an update may have changed it."""
        world_size = self.history.setup.world_size
        finished = self.before.at_point(Point.FINISH)
        last_steps = {note.rank: note.step for note in finished if note.step > self.before.resumed_step}
        if len(last_steps) < world_size:
            return []
        step = min(last_steps.values())
        updating = {note.rank for note in self.before.at_point(Point.UPDATE) if note.step > step}
        if len(updating) == world_size:
            return []
        return [note for note in finished if note.step == step]

    def _can_be_saved(self, boundaries: list[Note]) -> bool:
        """Whether the manual promises to save the step, provided that its state has survived."""
        step = boundaries[0].step
        kinds = {action.kind for action in self.actions}
        # After a fault, nothing is read from a GPU that needs a reset.
        needs_reset = Kind.FAULT_DURING_MOVE in kinds and kinds & {Kind.RAISE, Kind.KILL_RANK}
        furthest = max((round.highest_step(Point.UPDATE) for round in self.earlier[:-1]), default=-inf)
        is_repeated = Kind.RAISE in kinds and step <= furthest + 1
        is_slow = any(line.step == step and line.at > self.before.entered for line in self.history.slow_writes)
        is_costly = any(self.before.entered < line.at < self.until for line in self.history.costly_rescues)
        has_lost_controller = any(action.hits_controller for action in self.actions)
        outages = {action.kind for action in self.actions if action.end > boundaries[0].at}
        has_local_tier = self.history.setup.local_interval is not None and not outages & LOCAL_OUTAGES
        conditions = {
            Exemption.SUSPECT_STATE: needs_reset or Kind.GPU_ERROR in kinds or is_repeated,
            Exemption.SLOW_WRITE: is_slow or is_costly,
            Exemption.LOST_JOURNAL: has_lost_controller and kinds & {Kind.PARTITION, *RUN_DIR_FAULTS},
            Exemption.OUTAGE: outages & DURABLE_OUTAGES and not has_local_tier,
        }
        return not is_exempt(conditions)

    def _blows(self, boundaries: list[Note]) -> list[Action]:
        """Return the actions that hit the round's ranks, or the writers of their last step."""
        nodes = {note.node for note in boundaries}
        pids = {note.pid for note in boundaries}
        return [
            action
            for action in self.actions
            if action.kind in INTERRUPTIONS
            or (action.kind in PROCESS_FAULTS and action.pid in pids)
            or (action.kind in NODE_FAULTS and not nodes.isdisjoint(action.nodes))
            or (action.kind in WRITER_FAULTS and action.end > boundaries[0].at)
        ]

    def _lost_ranks(self, blows: list[Action]) -> set[int]:
        """Return the ranks that may have been unable to save their own state.

        A process has survived if it appears in a later round. The job may have given up its node in between, though.
        """
        seen_later = {note.pid for note in self.history.notes if note.at >= self.until}
        lost = set()
        for blow in blows:
            for rank, note in self.before.last_notes.items():
                is_node_hit = blow.kind in NODE_FAULTS and note.node in blow.nodes
                is_gone = blow.kind in PROCESS_FAULTS and note.pid == blow.pid and note.pid not in seen_later
                if is_node_hit or is_gone:
                    lost.add(rank)
        return lost

    def _have_replicas(self, lost: set[int], boundaries: list[Note], blows: list[Action]) -> bool:
        """Whether the survivors had received the state of the `lost` ranks.

        Two replicas keep the state of each DDP rank, at least one of them on another node.
        """
        setup = self.history.setup
        if setup.model != "ddp" or len(lost) == setup.world_size or len(lost) > 2:
            return False
        leaves = [note.at for note in self.before.at_point(Point.LEAVE)]
        cuts = [blow.start for blow in _of_kind(blows, {Kind.PARTITION, Kind.LOSE_NODE})]
        receiving_until = min([*leaves, *cuts], default=inf)
        return all(note.at < receiving_until for note in boundaries if note.rank in lost)

    # ---- standby checkpoints --------------------------------------------------------------------------------------

    def _on_standby(self) -> list[Floor]:
        step = self._standby_step()
        kinds = {action.kind for action in self.actions}
        furthest = max((round.highest_step(Point.BEGIN) for round in self.earlier[:-1]), default=-inf)
        is_repeated = self.before.highest_step(Point.BEGIN) <= furthest + 1
        conditions = {
            Exemption.FURTHER_FAULT: not kinds <= STANDBY_SURVIVES,
            Exemption.SUSPECT_STATE: is_repeated and kinds & {Kind.RAISE, Kind.HANG, Kind.GPU_ERROR},
            Exemption.SLOW_WRITE: any(
                self.before.entered < each.at < self.until for each in self.history.costly_writes
            ),
        }
        if step is None or is_exempt(conditions):
            return []
        return [Floor(step, "the writers of all ranks had it as a standby checkpoint")]

    def _standby_step(self) -> int | None:
        """Return the step that all ranks kept in the round's last step, unless a newer one may have displaced it."""
        before = self.before
        world_size = self.history.setup.world_size
        last_step = before.highest_step(Point.BEGIN)
        if sum(note.step == last_step for note in before.at_point(Point.UPDATE)) == world_size:
            return None
        began = {note.rank: note.at for note in before.at_point(Point.BEGIN) if note.step == last_step}
        kept = [note.step for note in before.at_point(Point.STANDBY) if note.at > began.get(note.rank, inf)]
        if len(kept) < world_size or len(set(kept)) > 1:
            return None
        return kept[0]

    # ---- checkpoints: docs/checkpoints.md -------------------------------------------------------------------------

    def _durable(self) -> list[Floor]:
        """Return the latest commit, unless a damaged one has displaced it, and those exempt from retention."""
        floors = []
        commits = [line for line in self.history.commits if line.at < self.before.whole_until]
        for commit in commits[-1:]:
            successors = {line.step for line in self.history.commits if commit.at < line.at < self.until}
            if successors.isdisjoint(self.damaged) and not self._may_be_abandoned(commit.step, commit.at):
                floors.append(Floor(commit.step, "the log has reported its commit"))
        moved_until = max((move.settled for move in self._earlier_actions(Kind.MOVE)), default=-inf)
        for kept in self._earlier_actions(Kind.CHECKPOINT):
            is_in_home = kept.start > moved_until  # a later attempt does not search a former directory
            is_acknowledged = kept.code == 0 and kept.end < self.before.whole_until
            if is_acknowledged and is_in_home and not self._may_be_abandoned(kept.step, kept.start):
                floors.append(Floor(kept.step, "`perdure checkpoint --keep` has acknowledged it"))
        return floors

    def _maybe_local(self) -> list[Floor]:
        """Return the checkpoint that the round resumed from and its latest local one, if all their shards remain."""
        before = self.before
        floors = []
        threats = NODE_FAULTS | {Kind.FREEZE_DAEMON, Kind.DRAIN, Kind.GPU_ERROR, Kind.DAMAGE}
        is_only_stopped = self.end is not None and all(action.kind in ENDS for action in self.actions)
        is_written = is_only_stopped or not before.at_point(Point.UNWRITTEN)
        # A failed rollback is undone. Its step may be on an abandoned branch, beyond the job's newest checkpoint.
        is_undone = any(each.code != 0 and each.step == before.resumed_step for each in self.rollbacks)
        if is_written and not is_undone and not self._has_happened(threats, since=before.entered):
            floors.append(Floor(before.resumed_step, "the previous round had resumed from it"))
        saves = [line for line in self.history.local_saves if before.entered < line.at < before.whole_until]
        for save in saves[-1:]:
            if not self._has_happened(threats, since=save.at) and not self._may_be_abandoned(save.step, save.at):
                floors.append(Floor(save.step, "the log has reported it as complete on the local tier"))
        return floors

    def _left_on_nodes(self) -> list[Floor]:
        """Return the local checkpoints of the present branch that were whole when the job ended."""
        if self.end is None or _of_kind(self.actions, {Kind.GPU_ERROR}):
            return []
        before = self.before
        own = [each for each in self.end.on_nodes if each.at > before.entered or each.step == before.resumed_step]
        return [Floor(each.step, "the job's nodes had all its shards at the end") for each in own]

    def _after_training(self) -> list[Floor]:
        """Return the last step if all ranks have left the loop, because their writers then had its checkpoint."""
        ends = self.before.at_point(Point.END)
        if len(ends) < self.history.setup.world_size or not {each.kind for each in self.actions} <= STANDBY_SURVIVES:
            return []
        return [Floor(ends[0].step - 1, "all ranks had finished the training")]

    def _has_happened(self, kinds: set[Kind], *, since: float) -> bool:
        return bool(_of_kind([*self.actions, *_harmful(self.history.during(since, self.until))], kinds))

    def _may_be_abandoned(self, step: int, saved_at: float) -> bool:
        """Whether a rollback before this restart may have abandoned a checkpoint."""
        rollbacks = [action for action in self._earlier_actions(Kind.ROLLBACK) if action not in self.rollbacks]
        return any(rollback.step < step and saved_at < rollback.settled for rollback in rollbacks)


def is_disturbed(history: History, rollback: Action) -> bool:
    """Whether the checkpoint of a rollback may have been lost after the job had accepted it.

    Damage from before the command does not count, because the job must find that before it abandons anything.
    """
    others = [action for action in history.during(rollback.start, rollback.settled) if action is not rollback]
    return bool(_of_kind(_harmful(others), NODE_FAULTS | DAEMON_FAULTS | {Kind.DAMAGE, Kind.DRAIN, Kind.ROLLBACK}))


def _harmful(actions: list[Action]) -> list[Action]:
    return [action for action in actions if action.kind not in FREEZES or _is_long(action)]


def _is_long(freeze: Action) -> bool:
    return freeze.end - freeze.start > SHORT_FREEZE_S


def _of_kind(actions: list[Action], kinds: set[Kind]) -> list[Action]:
    return [action for action in actions if action.kind in kinds]
