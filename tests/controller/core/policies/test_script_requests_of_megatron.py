"""The settings that the Megatron adapter derives, and settings that arrive after the first round has begun."""

import pytest

from perdure.controller.core.state.events import ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.config.knobs import limits_of
from perdure.protocol.exit_codes import ExitCode

from ..phases.test_running_plain import plain, renew
from .test_script_requests import forming, start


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
    core.do(ScriptConfigured(rules))
    start(core)
    core.gone("n0/5")
    core.gate(*(f"n0/{index}" for index in range(5)))
    if size is None:
        assert core.ending[0] == ExitCode.WORLD_TOO_SMALL
    else:
        assert (core.index, len(core.seats)) == (1, size)


@pytest.mark.parametrize(
    ("launchers", "limit_s"),
    [({}, 50), ({"soft_timeout": 80.0}, 80), ({"rank_section_timeouts": "setup=600,step=180,checkpointing=420"}, 180)],
)
def test_an_implied_step_timeout_follows_the_launcher(launchers, limit_s):
    core = forming(**launchers)
    core.do(ScriptConfigured({"soft_timeout": 50.0, "rank_section_timeouts": "setup=600,step=50,checkpointing=420"}))
    assert limits_of(core.state.settings.rank_section_timeouts)["step"] == limit_s
    assert not any("the script has rank_section_timeouts" in line for line in core.logged("settings"))


def test_late_settings_restart_the_first_round_but_no_later_one():
    core = plain()
    core.do(ScriptConfigured({"active_world_size": 2}))
    renew(core, *core.states)
    core.do(ScriptConfigured({"active_world_size": 2}))
    assert (core.phase, core.index, len(core.seats), core.state.budget.rank_faults) == (JobPhase.RUNNING, 1, 2, 0)
    core.do(ScriptConfigured({"active_world_size": 3}))
    assert core.ending[0] == ExitCode.USAGE
