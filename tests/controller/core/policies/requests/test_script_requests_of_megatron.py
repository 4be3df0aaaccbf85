"""The settings that the Megatron adapter derives, and settings that arrive after the first round has begun."""

import pytest

from perdure.controller.core.state.events import ScriptConfigured, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.script_requests import GROUP_SIZE, PEER_WAIT
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import Phase, SlotPhase
from perdure.protocol.names import NO_ROUND

from ...phases.unmodified_job import plain, renew
from ..forming_job import forming, start


@pytest.mark.parametrize(
    ("rules", "size"),
    [
        ({"world_size_divisor_of": 6}, 3),
        ({"world_size_divisor_of": 6, "world_size_multiple_of": 2}, 2),
        ({"world_size_divisor_of": 6, "min_world_size": 4}, None),
        ({"world_size_multiple_of": 3, "min_world_size": 4}, None),
    ],
)
def test_a_job_shrinks_to_an_allowed_size_or_ends(rules, size):
    core = forming((6,), granularity="rank", respawn=False, num_job_retries_on_failure=0)
    core.do(ScriptConfigured({"min_world_size": 1} | rules))
    start(core)
    core.gone("n0/5")
    core.reach_barrier(*(f"n0/{index}" for index in range(5)))
    if size is None:
        assert core.ending[0] == ExitCode.WORLD_TOO_SMALL
    else:
        assert (core.index, len(core.assigned)) == (1, size)


MEGATRON = {GROUP_SIZE: 1, PEER_WAIT: 3 * 3600.0, "max_iterations": 1}


def withdraw(core, *slots):
    for slot in slots:
        core.report(slot, plain=False, phase=SlotPhase.STARTING, round=NO_ROUND)


def test_a_call_of_pretrain_lets_the_job_form_again_with_the_same_processes():
    core = plain()
    ranks = core.assigned
    core.do(ScriptConfigured(MEGATRON))
    order = core.order("n1")
    assert (order.phase, order.plain, order.is_attached_late) == (Phase.HOLD, False, True)

    withdraw(core, "n0/0", "n0/1")
    core.reach_barrier("n0/0", "n0/1")
    assert core.phase is JobPhase.FORMING, "n1 has yet to answer"
    withdraw(core, "n1/0", "n1/1")
    core.do(Tick(), after_s=2 * 3600.0)  # these ranks prepare the data
    assert (core.order("n1").kill, core.order("n1").generations) == ((), {})

    core.reach_barrier("n1/0", "n1/1")
    assert (core.phase, core.index, core.assigned) == (JobPhase.RUNNING, 1, ranks)
    assert core.state.budget.restarts == 0


def test_a_failure_before_all_ranks_have_called_pretrain_starts_all_again():
    core = plain(2)
    core.do(ScriptConfigured(MEGATRON))
    withdraw(core, "n0/0", "n0/1")
    core.reach_barrier("n0/0")
    core.gone("n0/1", 1, stderr="ConnectionError: the hub is away")
    assert core.order("n0").generations == {"n0/0": 2, "n0/1": 2}


def test_a_call_of_pretrain_in_a_failed_round_is_left_to_the_next_one():
    core = plain(2)
    core.gone("n0/1")
    core.do(ScriptConfigured(MEGATRON))
    renew(core, *core.states)
    core.enter(*core.assigned)
    assert (core.index, core.state.round.is_unmodified_script) == (1, True)
    core.do(ScriptConfigured(MEGATRON))
    assert (core.phase, core.state.settings.max_iterations) == (JobPhase.FORMING, 1)


def test_late_settings_restart_the_first_round_but_no_later_one():
    core = plain()
    core.do(ScriptConfigured({"active_world_size": 2}))
    renew(core, *core.states)
    core.do(ScriptConfigured({"active_world_size": 2}))
    assert (core.phase, core.index, len(core.assigned), core.state.budget.rank_faults) == (JobPhase.RUNNING, 1, 2, 0)
    core.do(ScriptConfigured({"active_world_size": 3}))
    assert core.ending[0] == ExitCode.USAGE
