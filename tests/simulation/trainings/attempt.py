"""One attempt of a training: a simulated job that records what really happens, for `rules.py` to check."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

from perdure.controller.core.state.commands import Answer, Command, Finished, Log
from perdure.controller.core.state.roster import SlotStatus
from perdure.protocol.checkpoints import SaveId, Tier
from perdure.protocol.control.operator_request import Action
from perdure.protocol.exit_codes import ExitCode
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
        self._first_stop_at = inf
        self.is_stop_repeated = False
        """Whether the operator has asked again, which ends the job at once."""
        training.attempts.append(self)
        self.disturbances = 0
        self.lost_at = -inf
        """When a process or a node was last lost."""
        self.had_storage_fault = self.has_written = False
        self.unsteady_at = -inf
        """When a node was last lost or drained, or a tier was last broken or repaired."""
        self.ending_at = inf
        self.last_nodes: set[str] = set()
        """The nodes whose checkpoints the job knew at `ending_at`, when the job began to end."""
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

    def covers(self, situation: str) -> None:
        self.covered.add(situation)

    def note_stop(self, code: int) -> None:
        """Note a request to stop. One that only turns a requeue into an end is no repeat."""
        is_override = self.stop_codes == {ExitCode.REQUEUE} and code != ExitCode.REQUEUE
        if self.clock.now >= self._first_stop_at + REPEAT_WINDOW_S and not is_override:
            self.is_stop_repeated = True
        self._first_stop_at = min(self._first_stop_at, self.clock.now)
        self.stop_codes.add(code)

    def disturb(self) -> None:
        """Note that a process or a node is lost now."""
        self.rounds[-1].is_disturbed = True
        self.disturbances += 1
        self.lost_at = self.clock.now

    # ---- the parts of the world ---------------------------------------------------------------------------------

    def new_storage(self, seed: int) -> None:
        """Return nothing, because the training has the disks."""

    def new_daemon(self, agent: SimAgent) -> Daemon:
        return self._daemons.setdefault(agent, Daemon(self, agent))

    def new_rank(self, agent: SimAgent, slot: Slot, generation: int) -> Trainer:
        self.trainers.append(Trainer(self, agent, slot, generation))
        return self.trainers[-1]

    def welcomed(self, agent: SimAgent) -> None:
        self._daemons[agent].begin_session()

    # ---- events -------------------------------------------------------------------------------------------------

    def check(self, commands: list[Command]) -> None:
        super().check(commands)
        rules.check_bounds(self)
        rules.check_trials(self)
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
            elif isinstance(command, Log) and command.event == "ending" and self.ending_at == inf:
                self.ending_at = self.clock.now
                self.last_nodes = {agent.node for agent in self.agents if self._has_sent_inventory(agent)}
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

    def _has_sent_inventory(self, agent: SimAgent) -> bool:
        return agent.alive and agent.welcomed and self._daemons[agent].scanned_at < self.clock.now - rules.NOTICED_S

    def _roll_back(self, line: Log) -> None:
        self.covers("rollback")
        training = self.training
        self._before_rollback = (training.rolled_back_to, self.is_rollback_confirmed)
        training.branch += 1
        training.rolled_back_to = training.furthest_step = training.furthest_save = line.fields["step"]
        training.idle_attempts = self.idle_rounds = 0
        self.is_rollback_confirmed = False
        self._rolled_back_in = line.round
        self.rounds[-1].is_abandoned = True

    def _undo_rollback(self) -> None:
        self.covers("undone rollback")
        self.training.branch -= 1
        self.training.rolled_back_to, self.is_rollback_confirmed = self._before_rollback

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
        round.is_disturbed = self.clock.now < self.lost_at + UNNOTICED_S
        round.is_abandoned = round.index <= self._rolled_back_in
        round.branch = self.training.branch - round.is_abandoned
        if not round.is_abandoned:
            rules.check_resume(self, round)
        self.idle_rounds += bool(self.rounds and self.rounds[-1].faults)
        if self.rounds and not self.rounds[-1].has_failed:
            self.covers("planned round")
        self.rounds.append(round)
        return round

    def reached(self, step: int) -> None:
        training = self.training
        if step > training.furthest_step:
            training.furthest_step, training.idle_attempts, self.idle_rounds = step, 0, 0
        self.on_step()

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
