"""A job whose world can grow."""

import msgspec

from perdure.controller.core.state.events import Attached, InventoryReceived, Tick
from perdure.controller.core.state.phase import JobPhase

from ..harness import RANK, CoreHarness


class Elastic(CoreHarness):
    """Four nodes of two slots with --nnodes=LEAST:MOST, of which `present` have started to train."""

    def __init__(self, present=1, least=1, most=4, *, plain=False, **given):
        given = {"save": "/ckpt", "elastic_wait": 1.0, **given}
        super().__init__((2,) * 4, msgspec.structs.replace(RANK, **given), expected=0)
        self.state.sources = dict.fromkeys(given, "perdure.toml")
        self.nnodes = {"min_agents": least, "expected": most}
        self.states = {slot: msgspec.structs.replace(state, plain=plain) for slot, state in self.states.items()}
        first = list(self.nodes)[:present]
        self.attach(*first)
        self.ready(*first)
        while self.phase is not JobPhase.RUNNING:
            self.wait()
        self.enter(*self.assigned)

    def attach(self, *agents):
        for agent in agents:
            self.do(Attached(self.hello(agent, **self.nnodes)))
            self.do(InventoryReceived(agent, f"tcp://{agent}", ()))

    def ready(self, *agents):
        self.reach_barrier(*(f"{agent}/{index}" for agent in agents for index in (0, 1)))

    def join(self, *agents):
        self.attach(*agents)
        self.ready(*agents)

    def after(self, seconds):
        self.do(Tick(), seconds)
        return self.state.stop.planned

    def restart(self):
        assigned = self.assigned
        for slot in assigned:
            self.passed(slot, 7)
        self.returns(*assigned, left=True)
        self.reach_barrier(*assigned)
        self.enter(*self.assigned)
