"""The torchrun variables with which a process is started before it has a rank in a round. Pure.

- The first processes get the controller's preview of the first round (`controller/core/policies/processes/preview.py`).
- Every later process gets the same sizes, whatever the world has become, because a script may derive its
  configuration from them.
- A replacement gets the rank that its slot had in the latest round, if that is a rank of the first world.
- A process that the controller starts again for a rank gets that rank
  (`controller/core/policies/processes/fixed_ranks.py`).
- Any other process is a hot spare. It gets a RANK beyond the world, and a MASTER_PORT on which no store is served. So
  it cannot be mistaken for an active rank, and cannot join their rendezvous.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from ....protocol.messages.controller_agent import Directive, Phase, SlotAssignment, SlotPhase
from ....protocol.names import NO_ROUND, RESERVE, Slot
from ...shared.torchrun_variables import FIRST_PORT, SPARE, torchrun_variables
from . import unmodified
from .actions import Action
from .reconcile import JobTerms, assignment_of, enter_message
from .slot import LocalSlot


@dataclass(frozen=True, slots=True)
class EarlyPorts:
    """The port for the first round's torch store and the hot spares' MASTER_PORT, both reserved by the agent."""

    store: int
    unserved: int


class EarlyVariables:
    def __init__(self) -> None:
        self.ports: EarlyPorts | None = None
        """Set by the service. If None, processes are started immediately and without these variables."""
        self._directive: Directive | None = None
        """The latest desired state that describes a world, whether or not this agent has ranks in it."""
        self._first_local_size = 0
        """The number of ranks on this node when the agent first learned of a world; 0 if the agent had none."""
        self._start_ranks: dict[Slot, int] = {}
        self._started_as: dict[Slot, tuple[int, int]] = {}
        """The rank and the world size with which the latest process of each slot was started."""

    @property
    def port(self) -> int:
        """The port reserved for the first round's torch store, or 0 if there is none."""
        return 0 if self.ports is None else self.ports.store

    @property
    def are_awaited(self) -> bool:
        """Whether the torchrun variables are still unknown, so that no process can be started yet."""
        return self.ports is not None and self._directive is None

    def follow(self, directive: Directive) -> None:
        self._start_ranks = directive.start_ranks
        if not directive.world_size:
            return
        if self._directive is None:
            self._first_local_size = directive.local_world_size
        if self._directive is None or directive.phase in (Phase.HOLD, Phase.RUN):
            self._directive = directive

    def for_process(self, local: LocalSlot, terms: JobTerms, slots: int) -> dict[str, str]:
        """Return the torchrun variables for the process that is starting in `local`. slots: how many the agent has"""
        latest = self._directive
        if latest is None or self.ports is None:
            return {}
        size, nodes = latest.first_world or (latest.world_size, latest.group_world_size)
        directive = replace(
            latest,
            round=latest.round + 1,
            world_size=size,
            group_world_size=nodes,
            local_world_size=self._first_local_size or slots,
        )
        more: dict[str, str] = {}
        if self._has_first_store(local):
            more[FIRST_PORT] = str(latest.master_port)
        assignment = next((assignment for assignment in latest.assignments if assignment.slot == local.slot), None)
        if local.slot in self._start_ranks:
            assignment = SlotAssignment(local.slot, local.generation, self._start_ranks[local.slot])
        elif assignment is None or assignment.rank >= size or local.is_spare:
            # Beyond both the first and the present world, and different for each slot of the node.
            unused_rank = max(size, latest.world_size) + local.state.index
            assignment = SlotAssignment(local.slot, local.generation, unused_rank)
            more[SPARE] = "1"
            directive = replace(directive, master_addr="127.0.0.1", master_port=self.ports.unserved)
        # A node without ranks must not be mistaken for an active node either.
        if not latest.assignments:
            directive = replace(directive, group_rank=max(nodes, latest.group_world_size))
        local.is_spare = SPARE in more
        local.expects_rank = not local.is_spare
        local.rank_variable = RESERVE if local.is_spare else assignment.rank
        self._started_as[local.slot] = assignment.rank, size
        return torchrun_variables(enter_message(local, assignment, directive, terms)) | more

    def _has_first_store(self, local: LocalSlot) -> bool:
        directive = self._directive
        if directive is None or directive.round != NO_ROUND:
            return False
        return any((assignment.slot, assignment.rank) == (local.slot, 0) for assignment in directive.assignments)

    def may_open_store(self, local: LocalSlot) -> bool:
        """Whether the process is expected to be the first round's rank 0, and has not reached a resilient function."""
        return local.phase is SlotPhase.STARTING and self._has_first_store(local)

    def opened_store(self, local: LocalSlot) -> list[Action]:
        """Report to the controller that the user's script serves the first round's torch store by itself."""
        return local.report_change(port=self.port)

    def adopt(self, local: LocalSlot, directive: Directive, check_at: float) -> list[Action]:
        """Treat a process that has not reached the restart barrier as an unmodified script from now on."""
        if local.phase is not SlotPhase.STARTING or local.is_unmodified or local.killing:
            return []
        assignment = assignment_of(local, directive)
        # An unmodified script reads its rank from the environment, which cannot be changed after the start.
        fits = assignment is not None and self._started_as.get(local.slot) == (assignment.rank, directive.world_size)
        return unmodified.adopt(local, directive, check_at, fits=fits)
