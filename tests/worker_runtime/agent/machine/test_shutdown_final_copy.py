"""An agent stays for the final copy after its ranks are gone, but not beyond a second signal or its controller."""

import signal

from perdure.protocol.messages.controller_agent import Directive, ExitRecord, Phase, StopRequest
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.actions import Leave

from .driving import kinds, running

SETTINGS = Settings(save="/save", non_persistent_local_ckpt_dir="/local")


def copying():
    agent = running(SETTINGS)
    actions = agent.directed(1, Directive(0, Phase.END, code=91, awaits_copy=True), 1.0)
    for slot in list(agent.slots):
        actions += agent.exited(slot, 1, ExitRecord(91), 0, 2.0)
    assert Leave not in kinds(actions)
    return agent


def test_the_agent_exits_with_the_code_that_follows_the_copy():
    assert Leave(99, "") in copying().directed(1, Directive(0, Phase.END, code=99), 3.0)


def test_only_a_second_signal_ends_the_wait():
    agent = copying()
    assert Leave not in kinds(agent.signalled(signal.SIGTERM, None, 3.0) + agent.tick({}, 30.0))
    actions = agent.signalled(signal.SIGTERM, None, 31.0)
    assert Leave(91, "") in actions
    assert [action.is_second for action in actions if isinstance(action, StopRequest)] == [True]


def test_the_wait_ends_if_no_controller_returns():
    agent = copying()
    actions = agent.link_lost(3.0)
    while Leave not in kinds(actions):
        now = agent.deadline()
        actions = agent.tick({}, now)
    assert now == 3.0 + SETTINGS.controller_timeout
