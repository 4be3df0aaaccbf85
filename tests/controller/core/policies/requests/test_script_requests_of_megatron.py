"""The settings that the Megatron adapter derives, and settings that arrive after the first round has begun."""

import pytest

from perdure.controller.core.state.events import ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode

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


def test_late_settings_restart_the_first_round_but_no_later_one():
    core = plain()
    core.do(ScriptConfigured({"active_world_size": 2}))
    renew(core, *core.states)
    core.do(ScriptConfigured({"active_world_size": 2}))
    assert (core.phase, core.index, len(core.assigned), core.state.budget.rank_faults) == (JobPhase.RUNNING, 1, 2, 0)
    core.do(ScriptConfigured({"active_world_size": 3}))
    assert core.ending[0] == ExitCode.USAGE
