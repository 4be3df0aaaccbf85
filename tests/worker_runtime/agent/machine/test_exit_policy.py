"""Exit codes and signals for the agent's own controller and its Slurm allocation."""

import signal

import pytest

from perdure.protocol.exit_codes import ExitCode
from perdure.worker_runtime.agent.machine.exit_policy import (
    after_controller_exit,
    allocation_delay_s,
    controller_stop_signal,
)
from perdure.worker_runtime.agent.machine.failover import TURN_S


@pytest.mark.parametrize(
    ("code", "agents", "connected", "expected"),
    [
        (ExitCode.USAGE, 2, False, None),
        (ExitCode.USAGE, 1, False, ExitCode.USAGE),
        (ExitCode.INTERNAL, 2, True, ExitCode.INTERNAL),
        (0, 1, True, None),
        (0, 1, False, ExitCode.INTERNAL),
    ],
)
def test_the_agent_exits_only_if_its_controller_left_the_job_without_one(code, agents, connected, expected):
    leave = after_controller_exit(code, agents=agents, connected=connected)
    assert (leave and leave.code) == expected


def test_the_controller_gets_the_agents_signal_unless_the_agent_is_drained():
    assert controller_stop_signal(130, drained=False, is_failover=True) == signal.SIGINT
    assert controller_stop_signal(130, drained=True, is_failover=True) == signal.SIGKILL
    assert controller_stop_signal(1, drained=False, is_failover=False) == signal.SIGTERM


def test_agents_without_a_controller_take_turns_to_release_the_allocation():
    assert allocation_delay_s(0, 3, ran_last_controller=True) == 0
    assert allocation_delay_s(ExitCode.CONTROLLER_LOST, 3, ran_last_controller=False) == 3 * TURN_S
    assert allocation_delay_s(0, 3, ran_last_controller=False) is None
