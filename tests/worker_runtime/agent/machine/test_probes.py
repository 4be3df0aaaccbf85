"""An agent's timeouts count only once the job's file system is known to answer."""

import pytest
from msgspec.structs import replace

from perdure.protocol.messages.agent_rank import Entered, Exiting, Ready, Recovering
from perdure.protocol.names import AgentName
from perdure.protocol.reports.probes import ProbeReport, ProbeRequest
from perdure.worker_runtime.agent.machine.actions import KillProcess, ProbeDirectory
from perdure.worker_runtime.agent.machine.hang import RankProgress, RankSection
from perdure.worker_runtime.agent.machine.machine import AgentMachine
from perdure.worker_runtime.agent.machine.reconcile import JobTerms

from .driving import HOLD, S0, SETTINGS, lines_of, run_order

STUCK = RankProgress(10.0, 10.0, 0.0, 7)


class ProbingAgent:
    """A machine with one slot whose page shows `page`, and a clock."""

    def __init__(self, page=STUCK, *, enters=True):
        self.machine = AgentMachine(AgentName("n0"), JobTerms("job", SETTINGS), 1, directories=("/job",))
        self.pages = {S0: page}
        self.actions = []
        self.now = 0.0
        self.machine.start(0.0)
        self.machine.welcomed(1, replace(SETTINGS, save="/save", controller_timeout=5000.0))
        self.machine.directed(1, HOLD, 0.0)
        self.machine.spawned(S0, 1, 1000, 0.0)
        if enters:
            self.machine.rank_message(S0, 1, Ready(port=9000), -1, 0.0)
            self.machine.directed(1, run_order(0), 0.0)
            self.machine.rank_message(S0, 1, Entered(0), -1, 0.0)

    def run(self, seconds, until=lambda: False):
        """Call the machine at its deadlines, and with a sample each second."""
        end = self.now + seconds
        while self.now < end and not until():
            deadline = self.machine.deadline()
            if deadline is not None and deadline <= min(self.now + 1, end):
                self.now = max(self.now, deadline)
                self.actions += self.machine.tick(self.pages, self.now)
            else:
                self.now = min(self.now + 1, end)
            self.actions += self.machine.sampled(self.pages, self.now)

    def run_to_request(self):
        self.run(5000, until=lambda: self.of(ProbeRequest))
        assert self.of(ProbeRequest)

    def direct(self, **changes):
        self.actions += self.machine.directed(1, replace(self.machine.directive, **changes), self.now)

    def answer(self):
        for directory in ("/job", "/save"):
            self.actions += self.machine.probe_returned(directory, self.now)

    def of(self, kind):
        return [action for action in self.actions if isinstance(action, kind)]

    @property
    def has_timed_out(self):
        return self.machine.slots[S0].state.fault is not None or bool(self.of(KillProcess))


def in_a_step():
    return ProbingAgent()


def in_a_section():
    return ProbingAgent(RankProgress(10.0, 10.0, 0.0, 7, (RankSection("step", 10.0),), uses_sections=True))


def before_the_first_step():
    return ProbingAgent(RankProgress(1.0, None, 0.0, entered=1.0))


def starting():
    return ProbingAgent(enters=False)


def recovering():
    agent = ProbingAgent()
    agent.machine.rank_message(S0, 1, Recovering("the abort"), 7, 0.0)
    return agent


def exiting():
    agent = ProbingAgent(RankProgress(1e9, 1e9, 0.0, 7))
    agent.machine.rank_message(S0, 1, Exiting(0), 7, 0.0)
    return agent


SITUATIONS = [in_a_step, in_a_section, before_the_first_step, starting, recovering, exiting]


def test_healthy_training_makes_no_probes():
    agent = ProbingAgent()
    for step in range(20):
        agent.pages[S0] = RankProgress(agent.now, agent.now, 0.0, step)
        agent.run(55)
    assert not agent.of(ProbeDirectory | ProbeRequest)


@pytest.mark.parametrize("situation", SITUATIONS)
@pytest.mark.parametrize("delay_s", [0.01, 4.0])
def test_a_timeout_counts_as_soon_as_the_inquiry_is_concluded(situation, delay_s):
    agent = situation()
    agent.run_to_request()
    agent.direct(probe=1)
    agent.answer()
    assert [(report.inquiry, report.blocked) for report in agent.of(ProbeReport)] == [(1, ())]
    agent.run(delay_s)
    assert not agent.has_timed_out
    agent.direct(probed=1)
    agent.run(0.001)
    assert agent.has_timed_out
    assert not any("suspended" in line.text for line in lines_of(agent.actions))


@pytest.mark.parametrize("situation", SITUATIONS)
def test_no_timeout_runs_during_a_stall_and_all_begin_anew_after_it(situation):
    agent = situation()
    agent.run_to_request()
    agent.direct(probe=1)
    agent.run(2.1)
    assert agent.of(ProbeReport)[-1].blocked == ("/job", "/save")
    agent.direct(probed=1, is_stalled=True)
    agent.run(400)
    agent.direct(probe=2, probed=2)
    agent.run(400)
    assert agent.of(ProbeDirectory) == [ProbeDirectory("/job"), ProbeDirectory("/save")]
    agent.answer()
    assert agent.of(ProbeReport)[-1].blocked == ()
    agent.direct(is_stalled=False)
    agent.actions.clear()
    agent.run(9)
    assert not agent.has_timed_out
    assert not agent.of(ProbeRequest)
    agent.run_to_request()


def test_a_stall_of_this_node_alone_does_not_hold_its_timeouts():
    agent = ProbingAgent()
    agent.run_to_request()
    agent.direct(probe=1, probed=1)
    agent.run(0.001)
    assert agent.has_timed_out


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize(("blocks", "waits_s"), [(True, 890), (False, 0)])
def test_without_the_controllers_answer_the_agent_follows_its_own_probe(is_connected, blocks, waits_s):
    agent = ProbingAgent()
    if not is_connected:
        agent.machine.link_lost(0.0)
    agent.run_to_request()
    if not blocks:
        agent.answer()
    agent.run(waits_s)
    assert not agent.has_timed_out
    agent.run(80 if blocks else 7)
    assert agent.has_timed_out


def test_a_stop_needs_no_inquiry():
    agent = ProbingAgent()
    agent.direct(hold=True, ends=True)
    agent.run(71)
    assert agent.has_timed_out
    assert not agent.of(ProbeRequest)


def test_a_wait_inside_a_rank_causes_one_inquiry_before_it_ends():
    agent = ProbingAgent(RankProgress(10.0, 10.0, 40.0, 7, pause_max_s=30.0))
    agent.run_to_request()
    assert 30 <= agent.now <= 31
    agent.direct(probe=1, probed=1)
    agent.answer()
    agent.run(9)
    assert len(agent.of(ProbeRequest)) == 1


def test_a_blocked_read_is_reported_at_once_and_holds_the_timeouts_without_a_controller():
    agent = ProbingAgent()
    agent.actions += agent.machine.reads_changed("/data/corpus.bin", 0.0)
    assert [report.blocked_read for report in agent.of(ProbeReport)] == ["/data/corpus.bin"]
    agent.machine.link_lost(0.0)
    agent.run_to_request()
    agent.answer()
    agent.run(800)
    assert not agent.has_timed_out
    agent.actions.clear()
    agent.run_to_request()
    agent.answer()
    agent.run(0.001)
    assert agent.has_timed_out
    assert agent.now < 1000
