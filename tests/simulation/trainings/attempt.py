"""One attempt of a training: a simulated job that records what really happens, for `rules.py` to check."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

from perdure.controller.core.state.commands import Answer, Command, Finished, Log
from perdure.controller.core.state.roster import SlotStatus
from perdure.protocol.checkpoints import SaveId, Tier
from perdure.protocol.control.operator_request import Action
from perdure.protocol.host.signals import REPEAT_WINDOW_S
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.names import Slot

from ..agents import SimAgent
from ..world import World
from . import promises, rules
from .commands import Operator
from .daemon import Daemon
from .disks import FULL, Checkpoint, Directory
from .trainer import Trainer, TrueRound
from .training import Training

UNNOTICED_S = 0.5
"""A round that begins this soon after the loss of a process may have been planned with it."""


class Attempt(World):
    """One job of `training`, which starts at the Unix time `started_at`. `others` have used the same nodes."""

    write_s = 0.2
    """The longest time that a durable shard takes."""
    slow_write_s: float | None = None
    """If set, the same for a disk that writes one shard per rank at a time; see `slow_writer.py`."""
    carries_writes = has_standbys = False
    """Whether writes may continue after their round, and whether each unsaved step is a standby checkpoint."""
    has_replicas = True
    """Whether one surviving rank has the whole state."""
    searches = False
    """Whether the script saves trial steps before it restores."""
    spends_processes = is_single_use = False
    """Whether a process is spent after one round, and whether it knows that from its start."""
    is_old_release = False
    """Whether the job stores no identity, like the releases before that existed."""

    def __init__(
        self,
        seed: int,
        layout: Sequence[int],
        training: Training,
        others: Sequence[Training],
        started_at: float,
        *,
        tracing: bool,
    ) -> None:
        self.training, self.others, self.started_at = training, others, started_at
        self.rounds: list[TrueRound] = []
        self.idle_rounds = 0
        """The failed rounds since the training last reached or saved a new highest step."""
        self.covered: set[str] = set()
        """The situations that have occurred; see `incidents.SITUATIONS`."""
        self.stop_codes: set[int] = set()
        """The exit codes that stop requests have asked for."""
        self._stops: dict[bool, float] = {}
        """When a signal (True) and an operator (False) first asked to stop."""
        self.is_stop_repeated = False
        """Whether the operator has asked again, which ends the job at once."""
        training.attempts.append(self)
        self.lost_at = -inf
        """When a process or a node was last lost."""
        self._lost_nodes: dict[str, float] = {}
        """When each node was last lost."""
        self.has_written = False
        self.doomed_writes: list[int] = []
        """For each writer that is to die, the lowest step of the checkpoint during which it does."""
        self.died_with_writer: set[SaveId] = set()
        """The checkpoints of which a shard has died with a writer that had no successor."""
        self.dismissed_at = inf
        """When the job has let its agents exit."""
        self.was_storing_at_dismissal = False
        self._joined_at: dict[SimAgent, float] = {}
        self.copy_failed_at, self.failed_copies = -inf, 0
        """When a daemon last gave up a copy or a commit that `save` had refused, and how often that has happened."""
        self.idle_since = inf
        """Since when nothing copies a step that `save` lacks."""
        self.operator = Operator(self)
        self.is_rollback_confirmed = True
        """Whether the operator's latest rollback, if any, has reported success."""
        self._rolled_back_in = -1
        """The last round before that rollback."""
        self.on_step: Callable[[], None] = lambda: None
        self.trainers: list[Trainer] = []
        """All rank processes, including dead ones."""
        self._daemons: dict[SimAgent, Daemon] = {}
        super().__init__(seed, layout, training.settings, past=training.past, tracing=tracing)

    @property
    def wall(self) -> float:
        return self.started_at + self.clock.now

    def pinged_step(self) -> int:
        index = self.controller.job.state.round.index
        return next((each.step for each in self.rounds if each.index == index), -1)

    def covers(self, situation: str) -> None:
        self.covered.add(situation)

    def note_stop(self, code: int, *, is_signal: bool = False) -> None:
        """Note a request to stop. Only one from the same source is a repeat."""
        first_at = self._stops.setdefault(is_signal, self.clock.now)
        self.is_stop_repeated |= self.clock.now >= first_at + REPEAT_WINDOW_S
        self.stop_codes.add(code)

    @property
    def first_stop_at(self) -> float:
        return min(self._stops.values(), default=inf)

    def _call_off_stop(self) -> None:
        self.covers("called-off stop")
        self._stops.clear()
        self.stop_codes.clear()
        self.is_stop_repeated = False

    def disturb(self) -> None:
        """Note that a process or a node is lost now."""
        self.rounds[-1].disturbances += 1
        self.lost_at = self.clock.now

    def kill_agent(self, agent: SimAgent, replaced_after_s: float | None) -> None:
        self._lost_nodes[agent.node] = self.clock.now
        super().kill_agent(agent, replaced_after_s)

    def nodes_lost_since(self, since: float) -> set[str]:
        return {node for node, lost_at in self._lost_nodes.items() if lost_at >= since}

    def nodes(self) -> set[str]:
        """Return the nodes whose agents have joined the job before it dismissed them, and have not been lost."""
        until = min(self.clock.now, self.dismissed_at)
        agents = (agent for agent, joined_at in self._joined_at.items() if joined_at < until)
        return {agent.node for agent in agents if agent.alive or agent.left}

    @property
    def is_storing(self) -> bool:
        return any(each.is_storing for each in (*self._daemons.values(), *self.trainers))

    def has_shard(self, save: SaveId, rank: int) -> bool:
        directories = [self.training.disks.local[node] for node in self.nodes()]
        directories += filter(None, [self.training.directory])
        return any(rank in directory.shards.get(save, ()) for directory in directories)

    def began_write(self, rank: Trainer, save: SaveId) -> None:
        for step in self.doomed_writes:
            if step <= save.step:
                self.doomed_writes.remove(step)
                self.clock.after(self.clock.chance.uniform(0.0, 0.1), rank.lose_writer)
                return

    def note_refusal(self, directory: Directory, save: SaveId) -> None:
        directory.refused_at, directory.refusal = self.wall, directory.error(save)
        self.training.disks.checkpoints[save].was_refused = True

    # ---- the parts of the world ---------------------------------------------------------------------------------

    def new_storage(self, seed: int) -> None:
        """Return nothing, because the training has the disks."""

    def new_daemon(self, agent: SimAgent) -> Daemon:
        return self._daemons.setdefault(agent, Daemon(self, agent))

    def new_rank(self, agent: SimAgent, slot: Slot, generation: int) -> Trainer:
        self.trainers.append(Trainer(self, agent, slot, generation))
        return self.trainers[-1]

    def welcomed(self, agent: SimAgent) -> None:
        self._joined_at.setdefault(agent, self.clock.now)
        self._daemons[agent].begin_session()

    # ---- events -------------------------------------------------------------------------------------------------

    def check(self, commands: list[Command]) -> None:
        super().check(commands)
        rules.check_bounds(self)
        rules.check_trials(self)
        if self.dismissed_at == inf and self.controller.job.state.has_dismissed_agents:
            self.dismissed_at = self.clock.now
            self.was_storing_at_dismissal = self.is_storing
        for command in commands:
            if isinstance(command, Log) and command.event == "struck" and command.fields.get("with_step") is not None:
                rules.check_quarantine(self, command.fields["with_step"])
                self.training.quarantined.add(self.controller.job.state.save_id(command.fields["step"]))
            elif isinstance(command, Log) and command.event == "struck":
                rules.check_quarantine(self, command.fields["step"])
                self.covers("quarantine")
                self.training.quarantined.add(self.rounds[-1].resume.save)
            elif isinstance(command, Log) and command.event == "rollback" and "abandoning" in command.text:
                self._roll_back(command)
            elif isinstance(command, Log) and command.event == "rollback" and "is undone" in command.text:
                self._undo_rollback()
            elif isinstance(command, Log) and command.event == "called_off" and "perdure stop" in command.text:
                self._call_off_stop()
            elif isinstance(command, Log) and command.event == "lost_work":
                promises.check_loss(self, command)
            elif isinstance(command, Log) and command.event == "switched_off":
                raise AssertionError(command.text)
            elif isinstance(command, Log) and command.event in ("moved", "not_moved"):
                self.covers(command.event)
            elif isinstance(command, Answer):
                self._take_answer(command)
            elif isinstance(command, Finished):
                rules.check_end(self, command)
        if self.exit_delay_s > World.exit_delay_s and self.controller.job.state.roster.census.of[SlotStatus.DYING]:
            self.covers("late exit signal")

    def _watch_copies(self) -> None:
        if self.dismissed_at == inf:
            promises.check_copies(self)
            self.clock.after(promises.WATCH_S, self._watch_copies)

    def _roll_back(self, line: Log) -> None:
        self.covers("rollback")
        training = self.training
        self._before_rollback = (training.rolled_back_to, training.base_step, self.is_rollback_confirmed)
        training.branch += 1
        training.base_step = line.fields["step"]
        training.rolled_back_to = training.furthest_step = training.furthest_save = line.fields["step"]
        training.idle_attempts = self.idle_rounds = 0
        self.is_rollback_confirmed = False
        self._rolled_back_in = line.round
        self.rounds[-1].is_abandoned = True

    def _undo_rollback(self) -> None:
        self.covers("undone rollback")
        self.training.branch -= 1
        self.training.rolled_back_to, self.training.base_step, self.is_rollback_confirmed = self._before_rollback

    def _take_answer(self, answer: Answer) -> None:
        request = self.operator.take(answer)
        if request is None:
            return
        self.covers(f"{'failed' if answer.refusal else 'successful'} {request.action.value}")
        rules.check_answer(self, request, answer)
        if request.action is Action.ROLLBACK and not answer.refusal:
            self.is_rollback_confirmed = True

    def round_of(self, order: Enter) -> TrueRound:
        """Return the round that a rank enters. The first rank begins it."""
        for round in reversed(self.rounds):
            if round.index == order.round:
                return round
        resume = None if order.resume is None else self.training.disks.checkpoints[order.resume.save]
        round = TrueRound(order.round, order.world_size, resume, self.clock.now, resume.step if resume else 0)
        round.disturbances = int(self.clock.now < self.lost_at + UNNOTICED_S)
        round.is_abandoned = round.index <= self._rolled_back_in
        round.branch = self.training.branch - round.is_abandoned
        if not round.is_abandoned:
            rules.check_resume(self, round)
        is_fallback = bool(self.rounds) and round.step < self.training.base_step  # that abandons no checkpoint
        if not round.is_abandoned and resume is not None and resume.branch < round.branch and not is_fallback:
            self.training.base_step = resume.step  # a later job may ignore a rollback that has failed
        for checkpoint in self.training.disks.checkpoints.values():
            if self.training.owns(checkpoint) and checkpoint.step > round.step and not round.is_abandoned:
                checkpoint.is_due = False  # the training has gone back, so this step no longer exists
        self.idle_rounds += bool(self.rounds and self.rounds[-1].faults)
        if self.rounds and not self.rounds[-1].has_failed:
            self.covers("planned round")
        self.rounds.append(round)
        if len(self.rounds) == 1:
            self._watch_copies()
        return round

    def reached(self, step: int) -> None:
        training = self.training
        if step > training.furthest_step:
            training.furthest_step, training.idle_attempts, self.idle_rounds = step, 0, 0
        promises.check_risk(self)
        self.on_step()

    def note_commit(self, save: SaveId) -> None:
        """A step that `save` has never had is progress, even if a lost node had once reached it unnoticed."""
        training = self.training
        if save.step > training.furthest_commit and not training.disks.checkpoints[save].is_rescue:
            training.furthest_commit = save.step
            training.idle_attempts = 0

    def begin_checkpoint(self, rank: Trainer, *, is_rescue: bool) -> SaveId:
        save, training = SaveId(rank.truth.step, rank.order.attempt_id, rank.round), self.training
        checkpoint = Checkpoint(save, rank.truth.size, training.name, rank.truth.branch, is_rescue, self.is_old_release)
        training.disks.checkpoints.setdefault(save, checkpoint)
        if is_rescue:
            self.covers("rescue")
        return save

    def begin_trial(self, rank: Trainer, step: int) -> SaveId:
        save = SaveId(step, rank.order.attempt_id, rank.round)
        trial = Checkpoint(save, rank.truth.size, self.training.name, self.training.branch, False, False, is_trial=True)
        self.training.disks.checkpoints.setdefault(save, trial)
        self.covers("search")
        return save

    def write(self, save: SaveId, rank: int, tier: Tier, node: str) -> str:
        """Write a shard. Return the error, or an empty string."""
        directory = self.training.disks.local[node] if tier is Tier.LOCAL else self.training.directory
        self.has_written |= not self.over
        if error := directory.write(save, rank):
            self.covers(f"{'full' if error == FULL else 'failing'} {tier.value} tier")
            self.note_refusal(directory, save)
        checkpoint = self.training.disks.checkpoints[save]
        if tier is Tier.LOCAL:
            checkpoint.written_at = self.wall
        is_written = len(directory.shards.get(save, ())) == checkpoint.world_size
        is_complete = is_written or self.training.disks.is_complete_locally(save)
        if is_complete and not checkpoint.is_rescue and save.step > self.training.furthest_save:
            self.training.furthest_save, self.idle_rounds = save.step, 0
        return error

    def delete(self, directory: Directory, save: SaveId) -> None:
        rules.check_deletion(self, directory, self.training.disks.checkpoints[save])
        directory.delete(save)
