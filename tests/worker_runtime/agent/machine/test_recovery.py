"""The agent's deadline for the steps of an in-process recovery."""

import pytest

from perdure.protocol.messages.agent_rank import Entered, Ready, Recovering
from perdure.protocol.messages.controller_agent import Directive, Phase
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.actions import KillProcess

from .driving import S0, kinds, lines_of, run_order, running

STEP = Recovering("the abort", elapsed_s=1.0)


def aborting(**settings):
    """An agent whose first rank has been in a step since 9 s."""
    agent = running(Settings(**settings))
    agent.directed(1, Directive(0, Phase.ABORT), 9.0)
    agent.rank_message(S0, 1, STEP, 5, 10.0)
    return agent


def test_an_overdue_step_kills_the_process():
    agent = aborting()
    assert agent.deadline() == 19.0
    assert KillProcess not in kinds(agent.tick({}, 18.9))
    assert KillProcess in kinds(agent.tick({}, 19.0))
    assert agent.rank_message(S0, 1, Ready(0, port=9000), 5, 19.1) == []


@pytest.mark.parametrize(
    "messages", [[Recovering("")], [Ready(0, port=9000)], [Ready(0, port=9000), STEP]], ids=["ended", "ready", "late"]
)
def test_a_rank_that_has_recovered_has_no_deadline(messages):
    """The rank looks at its main thread only a few times a second, so its last report can be out of date."""
    agent = aborting()
    for message in messages:
        agent.rank_message(S0, 1, message, 5, 11.0)
    assert KillProcess not in kinds(agent.tick({}, 21.0))


def test_a_step_does_not_outlive_its_round():
    agent = aborting()
    agent.rank_message(S0, 1, Ready(0, port=9000), 5, 11.0)
    agent.directed(1, run_order(1), 11.0)
    agent.rank_message(S0, 1, STEP, 5, 11.0)
    agent.rank_message(S0, 1, Entered(1), -1, 11.0)
    assert KillProcess not in kinds(agent.tick({}, 21.0))


def test_a_job_that_restarts_processes_does_not_wait_long():
    agent = aborting()
    assert KillProcess in kinds(agent.directed(1, Directive(0, Phase.ABORT, restarts_processes=True), 11.0))


def test_time_in_which_the_agent_was_suspended_does_not_count():
    assert KillProcess not in kinds(aborting().tick({}, 40.0))


def test_observe_only_logs_a_slow_step_but_does_not_keep_a_process_whose_abort_failed():
    agent = aborting(observe_only=True)
    actions = agent.tick({}, 19.0)
    assert (KillProcess in kinds(actions), lines_of(actions)[0].event) == (False, "observed")
    assert KillProcess in kinds(agent.rank_message(S0, 1, Recovering("the abort failed", failed=True), 5, 20.0))
