"""Simulated ranks that train in lock step, and restore, save, rescue and stop as the worker runtime does.

They run this script:

    setup()
    for step in range(restore() + 1, steps + 1):
        compute(step)  # a collective: it ends on all ranks or on none
        if due(step) or step == steps:
            save(step, last=step == steps)
        if should_stop(step):
            break

With `Training.saves_after_loop`, the call with `last=True` follows the loop instead. With
`Attempt.carries_writes`, a rank's writer outlives its round and its process, and serves the staged shards.
"""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.controller.core.saves.after_fault.rescue import STAGED_BYTES
from perdure.protocol.checkpoints import (
    BUSY,
    GIVEN_UP,
    REPLACED,
    SKIPPED,
    SaveEvent,
    SaveId,
    SaveReport,
    SaveReports,
    ShardFailure,
    StagedShard,
    Tier,
    due_tiers,
    places_of,
)
from perdure.protocol.control.rank_orders import RankOrders
from perdure.protocol.faults import Fault
from perdure.protocol.messages.agent_rank import (
    AwaitsSave,
    CancelSaves,
    Enter,
    Entered,
    HoldSteps,
    LocalTierCondition,
    Passed,
    Returned,
    SaveReply,
    StopAt,
    ToRank,
    TrainOn,
)
from perdure.protocol.names import NO_ROUND, Slot
from perdure.protocol.reports.rescue import AskRescuable, CanRescue, Rescuable, RescueOffer, RescueOrder
from perdure.protocol.reports.reuse import Reuse
from perdure.protocol.reports.risk import Protection, ReplicaReach, RiskReport
from perdure.worker_runtime.agent.processes.staged_shards import _is_wanted

from ..agents import SimAgent
from ..ranks import Place, SimRank
from ..saving import BUFFERS
from ..storage import digest_of
from .commands import StepOrders
from .disks import FAILING, FULL, READ_ONLY, TRANSIENT, Checkpoint
from .retries import Retry
from .slow_writer import Shard, SlowWriter
from .training import ScriptFault, Where

if TYPE_CHECKING:
    from .attempt import Attempt

STEP_S = 0.1
TRIAL_STEPS = (1, 2, 10)
POISON = ScriptFault(Where.STEP, "FloatingPointError", None)
"""The failure in the first step after restoring a poisoned checkpoint."""
WRITER_DIED = "the writer process died"
WRITER_START_S = 0.3
TENTATIVE_TRIES = MAX_WRITERS = 3
"""As in `checkpoint_io/saving`, which would import torch."""

FAILURES = {
    GIVEN_UP: ShardFailure.GIVEN_UP,
    REPLACED: ShardFailure.REPLACED,
    SKIPPED + BUSY[0]: ShardFailure.BUSY,
    FAILING: ShardFailure.REFUSED,
    READ_ONLY: ShardFailure.REFUSED,
    FULL: ShardFailure.NO_SPACE,
    WRITER_DIED: ShardFailure.WRITER_GONE,
}
"""The kind of each simulated error that is not a plain one."""


@dataclass(eq=False)
class TrueRound:
    """What really happened in one round.

    resume: the checkpoint that the ranks were assigned.
    step: the last finished step.
    computing: the ranks that wait in the next step's collective.
    faults: the faults of the script that occurred.
    was_restored: a rank has begun to read `resume`.
    was_unreadable: a rank could not read `resume`.
    reuses_processes: a rank's process had run an earlier round.
    disturbances: how many processes or nodes were lost during the round, or before the next one.
    stepped_at: when `step` was finished.
    branch: see `Checkpoint.branch`.
    is_abandoned: an operator's rollback has ended the round, or has followed it.
    survivors: the ranks that have offered to save `step`.
    offered_at: when the first of them did.
    protection: what rank 0 has reported for the stated risk.
    standbys: the ranks that keep a standby checkpoint of each step; see `sharded.py`.
    """

    index: int
    size: int
    resume: Checkpoint | None
    began_at: float
    step: int
    computing: list[Trainer] = field(default_factory=list)
    faults: set[ScriptFault] = field(default_factory=set)
    was_restored: bool = False
    was_unreadable: bool = False
    reuses_processes: bool = False
    disturbances: int = 0
    stepped_at: float = -inf
    branch: int = 0
    is_abandoned: bool = False
    survivors: list[Trainer] = field(default_factory=list)
    offered_at: float = inf
    skipped_steps: set[int] = field(default_factory=set)
    nodes: set[str] = field(default_factory=set)
    protection: Protection | None = None
    standbys: dict[int, set[int]] = field(default_factory=dict)

    @property
    def standby_step(self) -> int:
        """The highest step that all ranks keep in host memory, or 0."""
        return max((step for step, ranks in self.standbys.items() if len(ranks) == self.size), default=0)

    @property
    def has_stated_risk(self) -> bool:
        return self.protection is not None

    @property
    def is_disturbed(self) -> bool:
        return self.disturbances > 0

    @property
    def has_failed(self) -> bool:
        return bool(self.faults) or self.was_unreadable or self.is_disturbed

    def run_step(self) -> None:
        ranks, self.computing = self.computing, []
        if not all(rank.runs(self) for rank in ranks) or sum(rank.fails(Where.STEP) for rank in ranks):
            return
        self.step += 1
        self.stepped_at = ranks[0].clock.now
        next(rank for rank in ranks if rank.rank == 0).report_risk()
        ranks[0].attempt.reached(self.step)
        for rank in ranks:
            rank.finish_step()


class Trainer(SimRank):
    """One rank process."""

    order: Enter
    truth: TrueRound
    step_orders: StepOrders
    is_retired = False
    """Whether the process has reached the restart barrier as spent, so that its end loses nothing."""
    dies_in_hand_over = False
    """Whether the rank dies after it has announced its next shard, and before its writer has received it."""

    def __init__(self, attempt: Attempt, agent: SimAgent, slot: Slot, generation: int) -> None:
        super().__init__(agent, slot, generation)
        self.attempt, self.training = attempt, attempt.training
        self._is_reused = False
        self._writing: dict[tuple[SaveId, int], list[Tier]] = {}
        """The tiers that are still to be written, by checkpoint and shard."""
        self._staged: set[tuple[SaveId, int]] = set()
        """Those that have been offered to the controller after a fault."""
        self._numbers: Counter[tuple[SaveId, int, Tier]] = Counter()
        """Counts the starts of each shard on each tier, so that the timers of a dead writer do nothing."""
        self._retries: dict[tuple[SaveId, int], Retry] = {}
        """The shards that `save` has refused, and that the writer tries again."""
        self._promoted: set[SaveId] = set()
        """The standby checkpoints whose write has begun; see `sharded.py`."""
        self._final_saves: set[SaveId] = set()
        """The checkpoints that end a round, and therefore keep their staging buffer."""
        self._dead_writers: Counter[tuple[SaveId, int]] = Counter()
        """How many writers have died with each shard."""
        self._reset()

    def _reset(self, carried: tuple[SaveId, ...] = ()) -> None:
        self.step = self._last_passed = -1
        self._left = self._passed = None
        self._stop_order: StopAt | None = None
        self._rescue_order: RescueOrder | None = None
        self._verdict: SaveReply | None = None
        self._called_off = 0
        self._is_asked = self._is_requested = False
        self._spills: tuple[int, ...] = ()
        self._writing = {key: tiers for key, tiers in self._writing.items() if key[0] in carried}
        self._staged &= self._writing.keys()
        self._retries = {key: retry for key, retry in self._retries.items() if key in self._writing}
        self._slow_writer = self._slow_writer if self._writing else SlowWriter(self)
        self._last_save: SaveId | None = None
        """The checkpoint for which the script has passed `last=True`."""
        self._saved: dict[int, list[Tier]] = {}
        self._written: set[tuple[SaveId, int, Tier]] = set()
        self._streamed: set[tuple[SaveId, int, Tier]] = set()
        self._is_rescuing = False
        self._cancelled: set[SaveId] = set()
        self._blocked: tuple[Callable[[], object], Callable[[], None]] | None = None

    # ---- the main thread ----------------------------------------------------------------------------------------

    def runs(self, round: TrueRound) -> bool:
        return self.place is Place.INSIDE and self.truth is round and self._left is None and self.hang is None

    def _in_function(self, action: Callable[[], None]) -> Callable[[], None]:
        """Return `action` as a callback that does nothing once the rank has left the current round."""
        round = self.truth
        return lambda: action() if self.runs(round) else None

    def _wait(self, condition: Callable[[], object], then: Callable[[], None]) -> None:
        self._blocked = condition, then
        self._wake()

    def _wake(self) -> None:
        if self.alive and self._blocked is not None and self._blocked[0]():
            then, self._blocked = self._blocked[1], None
            then()

    def _obey(self, message: ToRank) -> None:
        match message:
            case RescueOrder(round=self.round):
                self._rescue_order = message
                self._is_rescuing = True
            case RankOrders(round=self.round) if self.alive:
                self.step_orders.obey(message)
            case AskRescuable(round=self.round) if self.alive:
                self._is_asked = True
                self.say(Rescuable(self.round, self.step))
            case SaveReply(round=self.round):
                self._verdict = message
            case LocalTierCondition(round=self.round):
                self._spills = message.steps
            case StopAt(round=self.round):
                self._stop_order = message
            case TrainOn(round=self.round):
                self._passed = self._stop_order = None
                self._called_off = message.called_off
                self.attempt.covers("call-off")
            case HoldSteps(round=self.round) if self.alive:
                self._answer_hold(message)
            case _:
                super()._obey(message)
        self._wake()

    def walk(self) -> None:
        """Do nothing, because `finish_step` advances the step."""

    # ---- the script ---------------------------------------------------------------------------------------------

    def _started(self) -> None:
        if self.attempt.is_single_use:
            self.reuse_at_start = Reuse.SINGLE_USE
        if self.attempt.spends_processes:
            self.reuse_after_round = Reuse.SPENT
        if self.alive and self.training.has_syntax_error:
            self.stderr = '  File "/me/train.py", line 7\n    def train(\n             ^\nSyntaxError: invalid syntax'
            self.die(1)
        super()._started()

    def _enter(self, order: Enter) -> None:
        assert self.place is Place.AT_BARRIER, f"{self} is to enter round {order.round} while {self.place.value}"
        self._reset(order.resume.carried if order.resume else ())
        self._is_reused = self.round != NO_ROUND
        assert not self._is_reused or self.reuse_after_round is Reuse.REUSABLE, f"{self} is spent, and gets a rank"
        self.order, self.place, self.round, self.rank = order, Place.INSIDE, order.round, order.rank
        self.truth = self.attempt.round_of(order)
        self.truth.nodes.add(self.agent.node)
        self.step_orders = StepOrders(self)
        self.truth.reuses_processes |= self._is_reused
        self.is_before_restore = order.resume is not None
        self.say(Entered(order.round))
        self.attempt.entered(self)
        self.clock.after(self.clock.chance.uniform(0.02, 0.05), self._in_function(self._search))

    def _search(self) -> None:
        """With `Attempt.searches`, save trial steps below the resumed one, as many as retention keeps and more."""
        resume = self.truth.resume
        if not self.attempt.searches or resume is None:
            self._restore()
            return
        for step in (step for step in TRIAL_STEPS if step < resume.step):
            self._saved[step] = self._tiers
            self._write(self.attempt.begin_trial(self, step), self.rank, self._tiers)

        def restore() -> None:
            self._saved.clear()
            self._restore()

        self._wait(lambda: all(save.round != self.round for save, _ in self._writing), self._in_function(restore))

    def _restore(self) -> None:
        if self.fails(Where.SETUP):
            return
        self.truth.was_restored, self.is_before_restore = True, False
        if self.truth.resume is not None and not self._read(self.truth.resume):
            self.truth.was_unreadable = True
            self.raise_error("RestoreError")
        elif not self.fails(Where.RESTORED):
            self._next_step()

    def _read(self, checkpoint: Checkpoint) -> bool:
        save, resume, directory = checkpoint.save, self.order.resume, self.training.directory
        assert resume is not None
        if checkpoint.is_damaged:
            tiers = [Tier.LOCAL] * resume.local + [Tier.DURABLE] * resume.durable
            self.say(SaveReports(tuple(SaveReport(save, SaveEvent.BAD, tier, why="a flipped bit") for tier in tiers)))
            return False
        if resume.writing is not None:
            self.attempt.covers("restore from memory")
            return self._finds_carried_shard(save, resume.writing)
        if resume.local and self.training.disks.is_complete_locally(save):
            return True
        return resume.durable and directory is not None and directory.committed.get(save.step) == save

    def _finds_carried_shard(self, save: SaveId, tier: Tier) -> bool:
        nodes = {place.node for place in places_of(self.order.resume.stagers) if place.rank == self.rank}
        if nodes - {self.agent.node}:
            self.attempt.covers("restore from another node's memory")
        nodes.add(self.agent.node)
        writers = (each for each in self.attempt.trainers if each.agent.node in nodes)
        if any(each.is_writing(save, self.rank, tier) for each in writers):
            return True
        disks = self.training.disks.local.values() if tier is Tier.LOCAL else [self.training.directory]
        return any(self.rank in each.shards.get(save, ()) or each.committed.get(save.step) == save for each in disks)

    def fails(self, where: Where) -> bool:
        """Run the script's code at `where`, and return whether it has failed."""
        round = self.truth
        fault = next((each for each in self.training.faults if each.where is where and self._meets(each)), None)
        if where is Where.STEP and round.resume is not None and round.resume.is_poisoned:
            fault = POISON
        elif fault is not None:
            fault.began_at = min(fault.began_at, self.attempt.wall)
            self.attempt.covers(f"{'repeatable' if fault.is_repeatable else 'passing'} fault {_SIDES[where]}")
        else:
            return False
        round.faults.add(fault)
        self.line = f"train.py:{1 + list(Where).index(where)}"
        if fault.error:
            self.raise_error(fault.error)
        else:
            self.die(-signal.SIGSEGV)
        return True

    def _meets(self, fault: ScriptFault) -> bool:
        return (
            (fault.rank is None or fault.rank % self.truth.size == self.rank)
            and (fault.where is not Where.STEP or fault.step == self.truth.step + 1)
            and (self._is_reused or not fault.needs_reuse)
            and self.attempt.wall < fault.began_at + fault.lasts_s
        )

    def _next_step(self) -> None:
        round = self.truth
        if round.step >= self.training.steps:
            self._end_loop()
            return
        round.computing.append(self)
        if len(round.computing) == round.size:
            self.clock.after(STEP_S, round.run_step)

    def finish_step(self) -> None:
        if self.training.marks_updates and self.rank == 0 and self.step < 0:
            self.say(CanRescue(self.round))
        self.step = self.truth.step
        if self.rank == 0 and not self.truth.has_stated_risk:
            self.truth.protection = self._protection()
            report = RiskReport(self.round, 0, protection=self.truth.protection, step_s=STEP_S)
            self.attempt.controller.notices.append(report)
        if self._is_asked:
            self.say(Rescuable(self.round, self.step))
        self._wait(self._may_pass, self._in_function(self._save_if_due))

    def report_risk(self) -> None:
        """Report a change of the protection at once, as `risk_reporter.py` does."""
        protection = self._protection()
        if self.truth.has_stated_risk and protection != self.truth.protection and self.attempt.controller.up:
            self.truth.protection = protection
            self.attempt.controller.decide(RiskReport(self.round, 0, protection=protection, step_s=STEP_S))

    def _protection(self) -> Protection:
        if not self.training.marks_updates or self.truth.size == 1:
            return Protection()
        if len(self.truth.nodes) == 1:
            return Protection(ReplicaReach.SAME_NODE)
        return Protection(ReplicaReach.OTHER_NODE)

    def _may_pass(self) -> bool:
        return (self._passed is None or self._stop_order is not None) and not self.step_orders.is_held

    def _save_if_due(self) -> None:
        self._is_requested = self.step_orders.reach(self.step)
        step, settings = self.step, self.step_orders.settings
        stops = self._stop_order is not None and step >= self._stop_order.step
        tiers, self._last_passed = self._tiers, step
        last = step == self.training.steps and not self.training.saves_after_loop
        if stops and self._stop_order.step == 0 and not self._stop_order.tentative:
            self.say(AwaitsSave(self.round, step))
        if stops or last or self._is_requested:
            self._save(tiers, last=last)
        elif due := due_tiers(step, settings.non_persistent_save_interval, settings.save_interval):
            self._save(tiers if Tier.DURABLE in due or step in self._spills else due, last=False)
        if not self.alive:
            return
        if stops:
            self._confirm_stop()
        else:
            self._next_step()

    def _end_loop(self) -> None:
        def ask() -> None:
            self.say(AwaitsSave(self.round, self.step, again=True))
            self._wait(lambda: self._verdict, self._in_function(repeat))
            self.clock.after(self.order.settings.save_timeout, self._in_function(give_up))

        def give_up() -> None:
            self._verdict = self._verdict or SaveReply(self.round, self.step, again=False)
            self._wake()

        def repeat() -> None:
            if self._verdict.again:
                self.attempt.covers("repeated last save")
                self._cancelled.clear()
                self._save(self._tiers[-1:], last=True)
            self._leave_loop(left=False)

        if self.training.saves_after_loop and self.step in self._saved:
            self._wait(lambda: all(save.step != self.step for save, _ in self._writing), self._in_function(ask))
            return
        if self.training.saves_after_loop:
            self._save(self._tiers, last=True)
        self._leave_loop(left=False)

    def _leave_loop(self, *, left: bool) -> None:
        def returned() -> None:
            self.place = Place.RETURNED
            self.say(Returned(self.round, left=left))

        self._wait(lambda: self._stop_order is None or not self._writing, self._in_function(returned))

    def _finish(self, code: int) -> None:
        if self.place is Place.RETURNED and self.step < 0 and not self._saved:
            resume, settings = self.order.resume, self.order.settings
            if resume is not None and not resume.durable and settings.save and resume.step != settings.ckpt_step:
                self._save([Tier.DURABLE], last=True)  # as `checkpoint_io/saving/promoting.py` does
        self._wait(lambda: self.place is not Place.RETURNED or not self._writing, partial(super()._finish, code))

    # ---- an orderly stop ----------------------------------------------------------------------------------------

    def _answer_hold(self, order: HoldSteps) -> None:
        """Report the last passed step. A full directory passes the test write, as with an exceeded quota."""
        self._passed = self._last_passed if self._passed is None else self._passed
        directory = self.training.directory or self.training.disks.local[self.agent.node]
        answer = Passed(
            self.round,
            self._passed,
            called_off=self._called_off,
            unwritable=FAILING if order.tentative and directory.is_failing else "",
            uncompilable="SyntaxError" if order.tentative and self.training.has_syntax_error else "",
        )
        self.say(answer)

    def _confirm_stop(self) -> None:
        if self._stop_order.tentative:
            self.say(AwaitsSave(self.round, self.step))
        self._wait(
            lambda: self._stop_order is None or not self._stop_order.tentative,
            self._in_function(lambda: self._leave_loop(left=True) if self._stop_order else self._next_step()),
        )

    # ---- saving -------------------------------------------------------------------------------------------------

    @property
    def _tiers(self) -> list[Tier]:
        settings = self.order.settings
        return [Tier.LOCAL] * bool(settings.non_persistent_local_ckpt_dir) + [Tier.DURABLE] * bool(settings.save)

    @property
    def _busy_buffers(self) -> int:
        return sum(key not in self._retries or not self._has_local_copy(*key) for key in self._writing)

    def _has_local_copy(self, save: SaveId, rank: int) -> bool:
        return (save, rank, Tier.LOCAL) in self._written

    def _save(self, tiers: list[Tier], *, last: bool) -> None:
        save = self.attempt.begin_checkpoint(self, is_rescue=False)
        self._saved[save.step], self._last_save = tiers, save if last else None
        self.training.disks.checkpoints[save].is_due |= Tier.DURABLE in tiers
        if self.dies_in_hand_over and self._left is None:
            self._die_in_hand_over(save, tiers)
            return
        ends_round = last or (self._stop_order is not None and save.step >= self._stop_order.step)
        waits = ends_round or self._is_requested
        if ends_round:
            self._final_saves.add(save)
        busy = self._busy_buffers
        if self.attempt.slow_write_s is not None:  # the first tier releases the buffer
            busy = sum(self._tiers[0] in left for left in self._writing.values())
        replaces = tiers == [Tier.DURABLE] and self._slow_writer.has_replaceable
        if save in self._cancelled or (busy >= BUFFERS and not waits and not replaces):
            self.truth.skipped_steps.add(save.step)
            for tier in tiers:
                self._report(save, self.rank, tier, GIVEN_UP if save in self._cancelled else SKIPPED + BUSY[0])
        else:
            self._write(save, self.rank, tiers, is_periodic=not waits)

    def _die_in_hand_over(self, save: SaveId, tiers: list[Tier]) -> None:
        """The agent reports the announced shard as staged, and as failed when the writer has exited."""
        self.attempt.covers("death in a hand-over")
        self.attempt.disturb()
        shards = [SaveReport(save, SaveEvent.PROGRESS, tier, self.rank) for tier in tiers]
        self.say(SaveReports(tuple(replace(shard, staged=StagedShard(writer=1)) for shard in shards)))
        self.die(-signal.SIGKILL)
        failures = SaveReports(
            tuple(replace(shard, event=SaveEvent.FAILED, failure=ShardFailure.GIVEN_UP) for shard in shards)
        )
        self.clock.after(self.clock.chance.choice((0.01, 1.0, 30.0)), partial(self.agent.push, failures))

    def _write(self, save: SaveId, rank: int, tiers: list[Tier], *, is_periodic: bool = False) -> None:
        if not tiers:
            return
        self._writing.setdefault((save, rank), []).extend(tiers)
        if Tier.DURABLE in tiers:
            self._retries.pop((save, rank), None)
        self._start(save, rank, tiers, is_periodic=is_periodic)
        self.attempt.began_write(self, save)

    def _start(self, save: SaveId, rank: int, tiers: list[Tier], *, after_s: float = 0.0, is_periodic: bool) -> None:
        seconds = after_s

        def end(tier: Tier, number: int) -> None:
            if self._numbers[save, rank, tier] == number:
                self.end_write(save, rank, tier)

        for tier in tiers:
            number = self._numbers[save, rank, tier]
            if tier is Tier.DURABLE and self._retries and self._supersedes(save, rank):
                self.clock.after(seconds, partial(self._give_up_retries, save))
            if tier is Tier.DURABLE and (slow_s := self.attempt.slow_write_s) is not None:
                needs_s = 0.001 + slow_s * self.clock.chance.uniform(0.7, 1.0)
                writer = SlowWriter(self) if self._is_rescuing else self._slow_writer  # a rescue bypasses the queue
                shard = Shard(save, rank, self.clock.now, needs_s, is_periodic, number)
                self.clock.after(seconds, partial(writer.add, shard))
                continue
            seconds += self.clock.chance.uniform(0.01, 0.1 if tier is Tier.LOCAL else self.attempt.write_s)
            self.clock.after(seconds, partial(end, tier, number))

    def is_current(self, save: SaveId, rank: int, number: int) -> bool:
        """Whether a durable write that has begun with that `number` is still under way."""
        return self._numbers[save, rank, Tier.DURABLE] == number and self.is_writing(save, rank)

    def held_shards(self) -> set[tuple[SaveId, int]]:
        """Return the shards of which this rank's writer has written or is writing any tier."""
        writing = {key for key, tiers in self._writing.items() if any(self.is_writing(*key, tier) for tier in tiers)}
        return writing | {(save, rank) for save, rank, _ in self._written if self.attempt.has_shard(save, rank)}

    @property
    def is_storing(self) -> bool:
        """Whether a write to `save` is queued, runs, or awaits its next try."""
        return any(self.is_writing(save, rank) for save, rank in self._writing)

    def is_writing(self, save: SaveId, rank: int, tier: Tier = Tier.DURABLE) -> bool:
        is_kept = (save, rank) in self._staged and self.agent.alive and _is_wanted(save, self.agent.machine.directive)
        return (self.alive or is_kept) and tier in self._writing.get((save, rank), ())

    def end_write(self, save: SaveId, rank: int, tier: Tier, error: str = "", **times: float) -> None:
        if not self.is_writing(save, rank, tier):
            return
        if not error:
            error = self.attempt.write(save, rank, tier, self.agent.node)
            if tier is Tier.DURABLE and self._tries_again(save, rank, error):
                return
        left = self._writing[save, rank]
        left.remove(tier)
        if not left:
            del self._writing[save, rank]
        if tier is Tier.DURABLE:
            self._retries.pop((save, rank), None)
        if not error:
            self._written.add((save, rank, tier))
        if not error or (save, rank, tier) not in self._streamed:  # a streamed rescue only logs errors
            self._report(save, rank, tier, error, **times)
        self._wake()

    def _tries_again(self, save: SaveId, rank: int, error: str) -> bool:
        """Schedule another try of a refused durable write, unless its deadline is near or a newer one is waiting."""
        if error not in TRANSIENT or (save, rank, Tier.DURABLE) in self._streamed:
            return False
        if any(key[0] > save and self._supersedes(*key) and self.is_writing(*key) for key in self._writing):
            return False
        now = self.clock.now
        max_tries = TENTATIVE_TRIES if self._stop_order is not None and self._stop_order.tentative else 0
        retry = self._retries.setdefault((save, rank), Retry(now, now + self.order.settings.save_timeout, max_tries))
        retry.error = error
        pause_s = retry.writers_pause_s(now)
        if pause_s is not None:
            self.clock.say(self, f"retries {save!r} in {pause_s:.1f} s")
            self._numbers[save, rank, Tier.DURABLE] += 1
            self._start(save, rank, [Tier.DURABLE], after_s=pause_s, is_periodic=False)
        return pause_s is not None

    def _supersedes(self, save: SaveId, rank: int) -> bool:
        """Whether a shard makes the writer give up older ones. It never sees those that the rank streams."""
        return (save, rank, Tier.DURABLE) not in self._streamed and save not in self._promoted

    def _give_up_retries(self, successor: SaveId) -> None:
        for (save, rank), retry in list(self._retries.items()):
            if save < successor:
                self._numbers[save, rank, Tier.DURABLE] += 1
                self.end_write(save, rank, Tier.DURABLE, retry.error)

    def lose_writer(self) -> None:
        """Kill the writer process. A live rank gives each shard that it still has to the next one."""
        self.clock.say("INCIDENT", f"the writer of {self} dies")
        for (save, rank), left in list(self._writing.items()):
            tiers = [each for each in left if self.is_writing(save, rank, each)]
            if not tiers or any((save, rank, tier) in self._streamed for tier in tiers):
                continue
            self.attempt.covers("dead writer")
            self._numbers.update((save, rank, tier) for tier in tiers)
            self._retries.pop((save, rank), None)
            is_on_disk = self._has_local_copy(save, rank)
            self._dead_writers[save, rank] += 1
            has_buffer = not is_on_disk or save in self._final_saves
            if self.alive and has_buffer and self._dead_writers[save, rank] < MAX_WRITERS:
                self.attempt.covers("second writer")
                self._start(save, rank, tiers, after_s=WRITER_START_S, is_periodic=False)
                continue
            if not is_on_disk:
                self.attempt.died_with_writer.add(save)
            for tier in tiers:
                self.end_write(save, rank, tier, WRITER_DIED if self.alive else GIVEN_UP)

    def _report(self, save: SaveId, rank: int, tier: Tier, error: str, **times: float) -> None:
        event, node = SaveEvent.FAILED if error else SaveEvent.WRITTEN, self.agent.node if tier is Tier.LOCAL else ""
        alone, digest = len(self._saved.get(save.step, ())) == 1 and save.round == self.round, digest_of(save, rank)
        size = self.training.disks.checkpoints[save].world_size
        report = SaveReport(save, event, tier, rank, node, size, 1000, digest, why=error, alone=alone)
        report = replace(report, failure=FAILURES.get(error, ShardFailure.ERROR))
        self.say(SaveReports((replace(report, last=save == self._last_save and not error, **times),)))

    def _drop(self, order: CancelSaves) -> None:
        self._cancelled.update(order.saves)
        for save in order.saves:
            self._retries.pop((save, self.rank), None)
            for tier in self._writing.pop((save, self.rank), ()):
                self._report(save, self.rank, tier, GIVEN_UP)

    # ---- the rescue ---------------------------------------------------------------------------------------------

    def _come_back(self, fault: Fault | None) -> None:
        come_back = partial(super()._come_back, fault)
        if self.attempt.carries_writes:
            self._offer_shards(with_standby=fault is None)
        else:
            staged = ((save, tier) for (save, _), tiers in self._writing.items() for tier in tiers)
            self.say(SaveReports(tuple(SaveReport(save, SaveEvent.PROGRESS, tier, self.rank) for save, tier in staged)))
        if not self.training.marks_updates or self.step < 0:
            come_back()
            return
        self.truth.survivors.append(self)
        self.truth.offered_at = min(self.truth.offered_at, self.clock.now)
        self._offer(0, come_back)

    def _offer(self, attempt: int, come_back: Callable[[], None]) -> None:
        backups = tuple((rank, self.step) for rank in range(self.truth.size) if rank != self.rank)
        save = SaveId(self.step, self.order.attempt_id, self.round)
        offer = RescueOffer(
            self.round,
            self.step,
            backups=backups,
            saving=self.step in self._saved,
            staging_bytes=STAGED_BYTES * self.attempt.carries_writes,
            writing=tuple(self._writing.get((save, self.rank), ())),
            attempt=attempt,
        )
        self._rescue_order = None
        self.say(offer)
        self._wait(lambda: self._rescue_order, partial(self._rescue, come_back))

    def _rescue(self, come_back: Callable[[], None]) -> None:
        order = self._rescue_order
        assert order is not None
        if not order.tiers or self.rank in order.absent:
            come_back()
            return
        assert order.step == self.step, f"{self} has step {self.step}, and is to rescue step {order.step}"
        save = self.attempt.begin_checkpoint(self, is_rescue=True)
        if order.attempt:
            self.attempt.covers("further attempt at a rescue")
        if order.starts_over:
            self.attempt.covers("rescue that starts over")
            self._written.discard((save, self.rank, order.tiers[0]))
        for absent, replica in order.stand_ins:
            if replica == self.rank:
                self._stream(save, absent, list(order.tiers))
        self._wait(
            lambda: self._may_stage(order, save) or not self.is_writing(save, self.rank, order.tiers[0]),
            partial(self._rescue_own_shard, order, save, come_back),
        )

    def _may_stage(self, order: RescueOrder, save: SaveId) -> bool:
        is_writable = order.tiers[0] is Tier.DURABLE or not self.training.disks.local[self.agent.node].error(save)
        return order.stages and is_writable

    def _rescue_own_shard(self, order: RescueOrder, save: SaveId, come_back: Callable[[], None]) -> None:
        unwritten = (tier for tier in order.tiers if (save, self.rank, tier) not in self._written)
        tiers = [tier for tier in unwritten if not self.is_writing(save, self.rank, tier)]
        if self._may_stage(order, save) and save.step not in self._saved:
            self._write(save, self.rank, tiers)
            self._offer_shards(with_standby=False)
        else:
            self._stream(save, self.rank, tiers)
        self._wait(
            lambda: not any(self.is_writing(*shard) for shard in self._streamed),
            partial(self._offer, order.attempt + 1, come_back),
        )

    def _stream(self, save: SaveId, rank: int, tiers: list[Tier]) -> None:
        self._streamed.update((save, rank, tier) for tier in tiers)
        self._write(save, rank, tiers)

    # ---- writes that outlast the round --------------------------------------------------------------------------

    def die(self, code: int) -> None:
        if self.place is Place.AT_BARRIER and self.round != NO_ROUND:
            self.is_retired = self.attempt.spends_processes
        if self.attempt.carries_writes and self.alive and self.agent.alive and self.round != NO_ROUND:
            self._offer_shards(with_standby=self.place is Place.INSIDE and self._left is None)
        elif self.alive and self.agent.alive:
            for (save, rank), tiers in self._writing.items():
                for tier in tiers:
                    self._report(save, rank, tier, GIVEN_UP)  # as the agent's `StagedShards.give_up` does
        super().die(code)

    def _offer_shards(self, *, with_standby: bool) -> None:
        is_unsaved = self.step == self.truth.step and self.step not in self._saved and not self._is_rescuing
        if with_standby and is_unsaved and self.attempt.has_standbys and Tier.LOCAL in self._tiers:
            self.attempt.covers("standby checkpoint")
            self._save([Tier.LOCAL], last=False)
        own = [key for key in self._writing if key[1] == self.rank and key[0].round == self.round]
        self._staged.update(own)
        shard = partial(SaveReport, event=SaveEvent.PROGRESS, rank=self.rank, staged=StagedShard(repr(self)))
        self.say(SaveReports(tuple(shard(key[0], tier=tier) for key in own for tier in self._writing[key])))


_SIDES = {Where.SETUP: "before the restore", Where.RESTORED: "after the restore", Where.STEP: "after the restore"}
