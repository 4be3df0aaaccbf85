"""The parts that all checkpoints of a process pass through: the staging buffers, the writer process, and the records.

Ordinary checkpoints (`saver.py`), standby checkpoints (`standby.py`) and rescues (`rescue.py`) are its clients. The
pipeline decides nothing about them. It starts and ends the parts with each round, and routes the writer's replies.

Checkpoints belong to a round, and `begin` drops those that an earlier round left unfinished. The buffers and the writer
process are kept across rounds.
"""

from collections.abc import Callable, Mapping
from math import inf
from time import monotonic
from typing import Any

from msgspec.structs import replace

from ...protocol.checkpoints import NOT_COPIED, SaveId, ShardFailure
from ...protocol.host.notes import Note
from ..memory_budget import NodeDemand
from ..settings import CheckpointSettings
from ..state.flatten import Flat
from ..state.round_context import RoundContext
from ..state.store_threads import join_connecting_threads
from ..writer.messages import BufferReleased, Failed, Hashed, WriteSave
from ..writer.transfer import OnReport
from .buffers import Buffers
from .optional_tier import OptionalTier
from .overlap import Overlap
from .pending import PendingSaves
from .replicas import ReplicaFinder
from .schedule import Schedule
from .sharing import NodeSharing
from .writer_client import Outcome, Writer

Flatten = Callable[[Mapping[str, Any], int], Flat]
"""Flattens a state for the shard of a rank."""

STUCK = "checkpoints: abandoning a background thread that is stuck in the client of the round's store"


class Pipeline:
    """The saving machinery of one process. Its methods are for the main thread, unless they say otherwise.

    Attributes:
        context: The current round; None before the first one.
        replicas: Compares checksums with the other ranks. Replaced in each round; None if there are no others.
        staged_step: The step that was copied into a staging buffer last.
        is_untracked: See `CheckpointSettings`. An adapter sets this for the rest of a round.
    """

    def __init__(
        self, settings: CheckpointSettings, send_report: OnReport, log: Note, flatten: Flatten, agent: int
    ) -> None:
        """See `Saver` for the arguments."""
        self.settings = settings
        self.send_report = send_report
        self.log = log
        self.flatten = flatten
        self.context: RoundContext | None = None
        self.writer = Writer(self._on_outcome, log, agent, send_report)
        is_atomic = settings.non_persistent_local_ckpt_algo == "atomic" and settings.local is not None
        self.buffers = Buffers(self.writer, atomic=is_atomic)
        self.optional_tier = OptionalTier(self.buffers)
        self.overlap = Overlap()
        self.schedule = Schedule(settings, log)
        self.pending = PendingSaves(settings.node, self.schedule, send_report)
        self.replicas: ReplicaFinder | None = None
        self.staged_step = -1
        self.is_untracked = False
        # Called, in any thread, whenever the writer fails a shard or releases its staging buffer.
        self.subscribers: list[Callable[[Failed | BufferReleased], None]] = []
        self._warned: set[str] = set()

    def current_context(self) -> RoundContext:
        if self.context is None:
            raise RuntimeError("no round has begun: call this inside the function that perdure.resilient runs")
        return self.context

    def settings_of(self, step: int) -> CheckpointSettings:
        """Return the settings with the durable directory of `step`, which may be saved after `save` has changed."""
        if self.is_untracked:  # such a directory cannot be moved
            return replace(self.settings, is_untracked=True)
        directory = self.current_context().orders.directory_of(step)
        if directory is None or directory == self.settings.save:
            return self.settings
        return replace(self.settings, save=directory)

    def warn_once(self, topic: str, text: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            self.log("warning", f"checkpoints: {text}")

    # ---- rounds -----------------------------------------------------------------------------------------------

    def begin(self, context: RoundContext) -> None:
        """Start a round. Unfinished checkpoints of earlier rounds are dropped, unless the controller carries them."""
        self.overlap.end_round()
        self.context = context
        self.is_untracked = False
        self.pending.steps.clear()
        carried = context.resume.carried if context.resume is not None else ()
        self.writer.abandon(context.attempt_id, context.round, carried)
        required_tier = None if self.settings.has_optional_tier else self.settings.local
        self.buffers.begin(NodeDemand(context.node_ranks, required_tier, self.settings.replication))
        self.optional_tier = OptionalTier(self.buffers)
        self.end_store_threads()
        if not self.buffers.is_atomic:  # with that algorithm, each rank's local shard must have all its tensors
            self.buffers.sharing = NodeSharing.of(context, self.settings.node)
        if context.world_size > 1 and context.store is not None:
            self.replicas = ReplicaFinder(context, context.store, self.writer.assign)
        self.schedule.begin(context)
        self.pending.abandon(carried)

    def configure(self, settings: CheckpointSettings, *, in_round: bool) -> None:
        """Adopt other settings; see `CheckpointSettings.can_change_to`. Unless `in_round`, `begin` must follow."""
        self.settings = settings
        self.schedule.configure(settings, self.context if in_round else None)

    def end_round(self) -> None:
        """Stop this round's threads. Checkpoints that are being written continue."""
        self.overlap.end_round()
        self.buffers.end_round()
        self.end_store_threads()

    def end_store_threads(self) -> None:
        """Stop the threads that communicate with other ranks through the round's store."""
        store_users = (self.replicas, self.schedule, self.buffers.sharing)
        self.replicas = None
        self.buffers.sharing = None
        for store_user in store_users:
            if store_user is not None and not store_user.end():
                self.log("debug", STUCK)

    def close(self) -> None:
        """Stop the writer process and free the buffers. Call `end_round` first."""
        self.writer.close()
        self.buffers.close()
        if not join_connecting_threads():
            self.log("debug", STUCK)

    # ---- requests to the writer -------------------------------------------------------------------------------

    def hand_over(self, order: WriteSave, context: RoundContext, failure: str | None = None) -> None:
        """Pass a filled staging buffer to the writer, or skip its checkpoint if its copy has failed. Thread-safe."""
        if failure:
            self._on_outcome(BufferReleased(order.save, order.buffer_id))
            for tier in order.tiers:
                self.pending.settle(Failed(order.save, tier, NOT_COPIED + failure, ShardFailure.NOT_COPIED))
            return
        self.writer.write(order)
        if order.save in context.orders.cancelled:  # cancelled just now, so `drop` may have come too early
            self.writer.drop((order.save,))

    def abstain(self, save: SaveId) -> None:
        """Announce that this rank has no checksums to compare for `save`, so that other ranks do not wait for them."""
        if self.replicas is not None:
            self.replicas.abstain(save)

    def await_writer[T](self, wait: Callable[[float], T], stall_s: float, total_s: float = inf) -> T:
        """Call `wait` with a timeout until its result is true, or the writer has not advanced for `stall_s` seconds.

        The writer itself enforces a `save_timeout` that is a total, for each of its shards.
        """
        began = monotonic()
        context = self.current_context()
        while True:
            advanced_at = max(began, self.writer.moved_at)
            deadline = min(advanced_at + stall_s, began + total_s)
            left_s = max(deadline - monotonic(), 0.0)
            # Pause even without a wait: hang timeouts count from the end of the pause.
            with context.pause(max(left_s, self.settings.save_timeout)):
                result = wait(left_s)
                # The writer may have advanced during a wait that has timed out, so give up only when no time was left.
                if result or not left_s:
                    return result

    # ---- replies of the writer, in the writer client's thread -------------------------------------------------

    def _on_outcome(self, outcome: Outcome) -> None:
        if isinstance(outcome, Hashed):
            self._assign_writers(outcome)
        elif isinstance(outcome, BufferReleased):
            if self.buffers.staging is not None:
                self.buffers.staging.release(outcome.buffer_id)
        else:
            self.pending.settle(outcome)
        if isinstance(outcome, Failed | BufferReleased):
            for subscriber in self.subscribers:
                subscriber(outcome)

    def _assign_writers(self, hashed: Hashed) -> None:
        """Start the comparison of checksums. If there is none, the writer writes all that is staged."""
        replicas = self.replicas  # the main thread may replace it
        if replicas is None or not replicas.compare(hashed):
            self.writer.assign(hashed.save, ())
