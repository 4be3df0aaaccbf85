"""New processes start like the first ones, and their settings do not replace the job's."""

from perdure.controller.core.state.events import Opened, ScriptConfigured
from perdure.controller.core.state.script import ScriptState
from perdure.protocol.control.script_requests import MEGATRON_SAVE
from perdure.protocol.settings import Settings

from ..forming_job import forming, start


def configure(core, soft_timeout, function=0):
    values = {"soft_timeout": soft_timeout, MEGATRON_SAVE: f"/run-{soft_timeout:g}"}
    core.do(ScriptConfigured(values, function=function))


def test_a_new_process_changes_nothing_and_is_reported_once_also_after_a_failover():
    core = forming()
    configure(core, 7.0)  # an earlier call in the same script
    configure(core, 5.0)
    start(core)
    core.do(Opened("job", 1, 2, 2, Settings()))
    core.attach()
    for soft_timeout in (7.0, 5.0, 9.0, 9.0):
        configure(core, soft_timeout)
    assert core.order("n0").from_script["soft_timeout"] == 5
    assert core.order("n0").megatron_save == "/run-5"
    [line] = [line for line in core.logged("settings") if "new process" in line]
    assert "soft_timeout = 9 s instead of 5 s" in line


def test_a_further_function_has_its_own_settings_which_a_process_that_catches_up_does_not_undo():
    core = forming()
    configure(core, 5.0)
    start(core)
    configure(core, 9.0, function=1)
    configure(core, 5.0)
    assert core.state.settings.soft_timeout == 9


def test_the_first_world_outlasts_a_shrink_and_a_failover():
    core = forming(respawn=False, min_world_size=1)
    start(core)
    core.silent("n1")
    core.reach_barrier("n0/0", "n0/1")
    core.do(Opened("job", 1, 2, 2, Settings(respawn=False, min_world_size=1)))
    core.attach("n0")
    assert core.order("n0").world_size == 2
    assert core.order("n0").first_world == (4, 2)


def test_between_two_functions_the_ranks_win_over_a_hot_spare():
    core = forming(active_world_size=2)
    start(core)
    core.returns(*core.assigned)
    configure(core, 7.0, function=1)
    configure(core, 5.0, function=None)
    configure(core, 7.0, function=1)
    assert core.state.settings.soft_timeout == 5


def test_the_job_remembers_the_last_world_of_each_function_that_changes_it():
    script = ScriptState()
    for function, size in ((0, 4), (0, 3), (1, 3), (2, 2), (3, 4), (3, 2)):
        script.begin_round(function, (size, 1))
    assert script.last_worlds == ((0, 3, 1), (2, 2, 1))
