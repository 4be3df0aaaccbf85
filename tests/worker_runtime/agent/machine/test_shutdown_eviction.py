"""Which signals an agent reports as an eviction, and when an evicted agent exits."""

import signal

import msgspec
import pytest

from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import Directive, Phase, StopRequest
from perdure.protocol.names import NO_ROUND
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.exit_policy import controller_stop_signal
from perdure.worker_runtime.agent.machine.machine import AgentMachine
from perdure.worker_runtime.agent.machine.reconcile import JobTerms

RUN = Directive(0, Phase.RUN, world_size=2)


def running(on_sigterm="auto", *, evictable=True, in_batch_job=False, directive=RUN):
    agent = AgentMachine("n0", JobTerms("job", Settings()), 1, evictable=evictable, in_batch_job=in_batch_job)
    agent.start(0.0)
    agent.welcomed(1, Settings(on_sigterm=on_sigterm))
    agent.directed(1, directive, 0.0)
    agent.spawned("n0/0", 1, 77, 0.0)
    return agent


def drains(actions):
    return [action.drains for action in actions if isinstance(action, StopRequest)]


@pytest.mark.parametrize(
    ("setting", "evictable", "number", "slot", "expected"),
    [
        ("auto", True, signal.SIGTERM, None, True),
        ("auto", False, signal.SIGTERM, None, False),
        ("drain", False, signal.SIGTERM, None, True),
        ("stop", True, signal.SIGTERM, None, False),
        ("drain", True, signal.SIGINT, None, False),
        ("drain", True, signal.SIGUSR1, None, False),
        ("drain", True, signal.SIGTERM, "n0/0", False),
    ],
)
def test_only_sigterm_to_the_agent_drains(setting, evictable, number, slot, expected):
    assert drains(running(setting, evictable=evictable).signalled(number, slot, 1.0)) == [expected]


def test_the_same_signal_to_the_ranks_of_an_evicted_node_does_not_stop_the_job():
    agent = running()
    agent.signalled(signal.SIGTERM, None, 1.0)
    assert drains(agent.signalled(signal.SIGTERM, "n0/0", 1.1)) == []


def test_ranks_that_do_not_stop_are_ended_within_preempt_time_and_the_job_continues():
    agent = running()
    agent.signalled(signal.SIGTERM, None, 1.0)
    agent.directed(1, msgspec.structs.replace(RUN, hold=True, drained=True), 2.0)
    assert agent.deadline() == 1.0 + Settings().lead_s
    agent.tick({}, agent.deadline())
    assert (agent.directive.phase, agent.directive.code) == (Phase.END, 143)
    assert drains(agent.welcomed(2, Settings())) == [True]
    assert controller_stop_signal(143, drained=agent.directive.drained, is_failover=False) == signal.SIGKILL


def test_before_the_first_round_an_evicted_agent_does_not_wait_for_its_ranks():
    hold = Directive(NO_ROUND, Phase.HOLD, world_size=2)
    agent = running(directive=hold)
    agent.signalled(signal.SIGTERM, None, 1.0)
    agent.directed(1, msgspec.structs.replace(hold, drained=True), 2.0)
    assert agent.directive.phase is Phase.END


def objecting(directive):
    """Return an agent that cannot run ranks, and its stop requests."""
    agent = AgentMachine("n0", JobTerms("job", Settings()), 1)
    actions = agent.start(0.0)
    actions += agent.welcomed(1, Settings(), "no such interface")
    actions += agent.directed(1, directive, 0.0)
    actions += agent.directed(1, directive, 1.0)
    return agent, [action for action in actions if isinstance(action, StopRequest)]


def test_a_node_that_cannot_run_ranks_ends_a_new_job_even_without_an_answer():
    agent, requests = objecting(Directive(NO_ROUND, Phase.HOLD, world_size=2))
    assert requests == [StopRequest(ExitCode.USAGE, "no such interface")]
    agent.tick({}, agent.deadline())
    assert (agent.directive.phase, agent.directive.code) == (Phase.END, ExitCode.USAGE)


def test_a_late_node_that_cannot_run_ranks_ends_only_itself():
    agent, requests = objecting(RUN)
    assert requests == []
    assert (agent.directive.phase, agent.directive.code) == (Phase.END, ExitCode.USAGE)


def test_in_a_batch_job_a_rank_may_get_the_signal_first():
    agent = running(in_batch_job=True)
    assert drains(agent.signalled(signal.SIGTERM, "n0/0", 1.0)) == [True]
