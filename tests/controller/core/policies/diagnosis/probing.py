"""A core whose agents answer inquiries about their file systems."""

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.faults import FaultKind
from perdure.protocol.names import AgentName
from perdure.protocol.reports.probes import ProbeReport, ProbeRequest

from ...harness import CoreHarness


class ProbingCore(CoreHarness):
    """The probes of the agents in `stalled` are blocked, and the reads of those in `reading`."""

    stalled = ()
    reading = ()
    step = 7

    def hello(self, agent, /, **changes):
        return super().hello(agent, can_probe=True, **changes)

    def answer(self, *agents):
        for agent in agents or self.nodes:
            blocked = ("/lustre/job",) if agent in self.stalled else ()
            read = "/lustre/corpus.bin" if agent in self.reading else None
            self.do(ProbeReport(AgentName(agent), self.order(agent).probe, blocked, self.step, read))

    def ask(self):
        """Let a timeout of an agent expire."""
        self.do(ProbeRequest(self.order("n0").probed))

    def stall(self, *agents):
        """Let a timeout expire while these agents, or else all, are stalled."""
        self.stalled = agents or tuple(self.nodes)
        self.ask()
        self.answer()

    def block_reads(self, *agents):
        """Let a timeout expire after the reads of these agents have blocked."""
        self.reading = agents
        self.answer()
        self.ask()
        self.answer()

    def recover(self):
        self.stalled = ()
        self.reading = ()
        self.answer()

    def pass_time(self, seconds):
        """Fire the timers of the next `seconds`, and answer the inquiries that they cause."""
        until = self.now + seconds
        while (deadline := self.job.deadline()) is not None and deadline <= until:
            if self.phase is JobPhase.STOPPING:
                return
            self.wait()
            if self.state.file_systems.awaited:
                self.answer()
        self.now = max(self.now, until)

    def hang(self, slot="n0/0"):
        self.fault(slot, FaultKind.SOFT_HANG, in_collective=True, step=self.step)
