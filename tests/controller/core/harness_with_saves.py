"""A core harness that also plays the checkpoint writers and checkpoint daemons."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from perdure.controller.core.state.events import InventoryReceived, SavesReported
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import DaemonOrders, Resume, SaveEvent, SaveId, SaveReport, Tier
from perdure.protocol.messages.controller_agent import Phase, SlotPhase
from perdure.protocol.names import AgentName
from perdure.protocol.settings import Settings

from .harness import RANK, CoreHarness

LOCAL, DURABLE = Tier.LOCAL, Tier.DURABLE
BOTH = msgspec.structs.replace(RANK, save="/save", non_persistent_local_ckpt_dir="/local")


class SavingHarness(CoreHarness):
    """Saves go to the current round unless another is given. `inventory` holds each agent's checkpoint inventory."""

    def __init__(
        self,
        layout: tuple[int, ...] = (2, 2),
        settings: Settings = BOTH,
        *,
        per_group: int = 0,
        per_node: int = 1,
        wall: float = 0.0,
        past=None,
    ) -> None:
        super().__init__(layout, settings, per_group=per_group, per_node=per_node, wall=wall, past=past)
        self.inventory: dict[str, list[SaveReport]] = {}

    def open(self) -> SavingHarness:
        """Attach all agents, send their inventories, and let all ranks enter round 0."""
        self.arrive()
        assert self.phase is JobPhase.RUNNING, self.phase
        self.enter(*self.assigned)
        return self

    def arrive(self) -> None:
        """Attach all agents, send their inventories, and bring all ranks to the restart barrier."""
        self.attach()
        for agent in self.nodes:
            self.report_inventory(agent)
        self.reach_barrier(*self.states)

    def report_inventory(self, agent: str) -> None:
        self.do(InventoryReceived(AgentName(agent), f"tcp://{agent}", tuple(self.inventory.get(agent, ()))))

    # ---- reports ----------------------------------------------------------------------------------------------

    def save(self, step: int, round: int | None = None) -> SaveId:
        return SaveId(step, self.state.attempt_id, self.index if round is None else round)

    def save_report(
        self, save: SaveId, event: SaveEvent, tier: Tier, rank: int = -1, node: str = "", **rest: object
    ) -> SaveReport:
        size = self.state.round.size if self.state.round else 4
        save_report = SaveReport(save, event, tier, rank, node, size, 1000, f"{save}{rank}".encode(), 0.5)
        return msgspec.structs.replace(save_report, **rest)

    def report_saves(self, agent: str, *reports: SaveReport) -> None:
        self.do(SavesReported(AgentName(agent), reports))

    def written(self, step: int, tier: Tier, ranks: Iterable[int] | None = None, round: int | None = None) -> SaveId:
        """Report the shards of `ranks`, each from its own node."""
        save = self.save(step, round)
        for rank in range(self.state.round.size) if ranks is None else ranks:
            agent = self.assigned[rank].split("/")[0]
            node = self.nodes[agent] if tier is LOCAL else ""
            self.report_saves(agent, self.save_report(save, SaveEvent.WRITTEN, tier, rank, node))
        return save

    def only_local(self, step: int) -> SaveId:
        """Report a checkpoint that was not meant for `save`."""
        save = self.save(step)
        for rank in range(self.state.round.size):
            agent = self.assigned[rank].split("/")[0]
            report = self.save_report(save, SaveEvent.WRITTEN, LOCAL, rank, self.nodes[agent], alone=True)
            self.report_saves(agent, report)
        return save

    def published(self, step: int, agent: str = "n0", round: int | None = None) -> SaveId:
        """Write all shards to the durable tier, and let the assigned daemon commit the checkpoint."""
        save = self.written(step, DURABLE, round=round)
        assert [order.save for order in self.orders(agent).commit] == [save]
        self.report_saves(agent, self.save_report(save, SaveEvent.COMMITTED, DURABLE))
        return save

    def found(self, step: int, attempt_id: int = 1, **rest: object) -> SaveReport:
        """Return an inventory entry for a committed checkpoint of an earlier job."""
        return msgspec.structs.replace(
            SaveReport(SaveId(step, attempt_id, 3), SaveEvent.COMMITTED, DURABLE, world_size=2, nbytes=2000), **rest
        )

    def bad(self, save: SaveId, tier: Tier, rank: int = -1, node: str = "") -> None:
        self.report_saves("n0", self.save_report(save, SaveEvent.BAD, tier, rank, node, why="a flipped bit"))

    # ---- rounds -----------------------------------------------------------------------------------------------

    def again(self, slot: str = "n1/0", error: str = "", **fault: object) -> None:
        """Fail a rank, by default with a new error each time, and run the next round."""
        error = error or f"Error{self.index}"
        self.fault(slot, error=error, **fault)
        self.settle()

    def restart(self, slot: str = "n1/0") -> None:
        """Fail a rank and run the next round."""
        self.again(slot)

    def next_function(self) -> None:
        """Let all ranks return and call another resilient function."""
        self.returns(*self.assigned)
        for slot, state in self.states.items():
            self.report(slot, phase=SlotPhase.OUTSIDE, functions=state.functions + 1, step=-1)
        self.reach_barrier(*self.states)
        self.enter(*self.assigned)

    # ---- results ----------------------------------------------------------------------------------------------

    def orders(self, agent: str) -> DaemonOrders:
        return self.order(agent).daemon_orders

    def pruned(self, agent: str, tier: Tier) -> list[int]:
        """Return the steps that the agent's daemon is ordered to delete from `tier`."""
        return [order.save.step for order in self.orders(agent).prune if order.tier is tier]

    def resume(self, agent: str = "n0") -> Resume | None:
        """Return the checkpoint that the agent's ranks are ordered to resume from."""
        order = self.order(agent)
        assert order.phase is Phase.RUN
        return order.resume

    @property
    def resumed(self) -> tuple[int, str] | None:
        """The resume step and the preferred tier."""
        resume = self.resume()
        return None if resume is None else (resume.step, "local" if resume.local else "durable")


class SingleUseHarness(SavingHarness):
    is_single_use = True


# ---- the end --------------------------------------------------------------------------------------------------


def leave(core: SavingHarness) -> None:
    for slot in core.states:
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=1)
        core.gone(slot, 0)
