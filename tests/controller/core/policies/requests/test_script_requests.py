"""Settings from the script: the launcher wins, the others reach the agents, and what comes too late is an error."""

import pytest

from perdure.controller.core.state.events import Opened, RestartRestricted, ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.settings import Settings

from .....mentions import Mentions
from ...harness import CoreHarness
from ..forming_job import forming, start


def test_the_scripts_settings_shape_the_first_round_and_reach_every_agent():
    core = forming()
    for _ in range(2):
        core.do(ScriptConfigured({"active_world_size": 2, "soft_timeout": 5.0, "hard_timeout": 90.0}))
    start(core)
    assert len(core.assigned) == 2
    assert core.logged("settings") == ["settings from the script: active_world_size = 2, soft_timeout = 5 s"]
    assert core.order("n0").from_script == core.order("n1").from_script == {"active_world_size": 2, "soft_timeout": 5}


def test_the_launcher_wins_with_one_line_even_if_it_sets_the_default():
    core = forming(soft_timeout=60.0, granularity="rank")
    core.do(ScriptConfigured({"soft_timeout": 5.0, "granularity": "rank"}))
    assert core.state.settings.soft_timeout == 60
    assert core.logged("settings") == [Mentions("script", "soft_timeout = 5 s", "60 s (perdure.toml)", "launcher wins")]


def test_the_launcher_cannot_allow_a_size_that_a_fixed_batch_rules_out():
    core = forming((2, 2, 2), world_size_multiple_of=2)
    core.do(ScriptConfigured({"world_size_multiple_of": 4, "world_size_divisor_of": 24}))
    start(core)
    assert len(core.assigned) == 4
    assert core.logged("settings")[0].endswith("both apply")


def test_a_value_that_conflicts_with_another_of_the_launcher_is_dropped():
    core = forming(active_world_size=2)
    core.do(ScriptConfigured({"active_world_size": 4, "min_world_size": 4}))
    start(core)
    assert (len(core.assigned), core.state.settings.min_world_size) == (2, "auto")
    assert "min_world_size = 4, and the launcher has active_world_size = 2" in core.logged("settings")[1]


@pytest.mark.parametrize(
    ("values", "is_running", "fix"),
    [
        ({"soft_timeout": 100.0, "hard_timeout": 90.0}, False, "raise hard_timeout above 100 s"),
        ({"heartbeat_interval": 70.0}, False, "pass --heartbeat-timeout 100 to the launcher"),
        ({"save": "/ck"}, True, "pass --save /ck to the launcher"),
    ],
)
def test_a_value_that_cannot_take_effect_ends_the_job(values, is_running, fix):
    core = forming()
    if is_running:
        start(core)
    core.do(ScriptConfigured(values))
    assert core.ending[0] == ExitCode.USAGE
    assert fix in core.ending[1]


@pytest.mark.parametrize(
    ("values", "option"),
    [
        ({"heartbeat_timeout": 200.0}, "--heartbeat-timeout 200"),
        ({"gpu_health_check": False}, "--no-gpu-health-check"),
        ({"notify_command": "mail me"}, "--notify-command 'mail me'"),
        ({"metrics_port": 9000}, "--metrics-port 9000"),
        ({"network_interface": "ib0"}, "--network-interface ib0"),
    ],
)
def test_a_setting_that_is_read_at_the_launch_gets_a_warning_and_the_others_apply(values, option):
    core = forming()
    core.do(ScriptConfigured({**values, "preload": "auto", "max_iterations": 3}))
    start(core)
    assert core.phase is JobPhase.RUNNING
    assert core.state.settings == Settings(max_iterations=3)
    assert core.logged("settings") == [Mentions("no effect", option), Mentions("max_iterations = 3")]


def test_a_section_timeout_that_equals_its_default_reaches_the_agents_also_after_a_failover():
    core = forming()
    core.do(ScriptConfigured({"rank_section_timeouts": "step=180"}))
    start(core)
    core.do(Opened("job", 1, 2, 2, core.settings))
    core.attach()
    assert Settings(**core.order("n0").from_script).is_section_given("step")
    core.do(ScriptConfigured({}))
    assert Settings(**core.order("n0").from_script) == Settings()


def test_the_first_round_waits_for_the_checkpoints_in_a_directory_from_the_script():
    core = forming()
    core.do(ScriptConfigured({"non_persistent_local_ckpt_dir": "/local", "non_persistent_save_interval": 5}))
    core.reach_barrier(*core.states)
    assert core.phase is JobPhase.FORMING


def test_later_settings_replace_earlier_ones():
    core = forming()
    core.do(ScriptConfigured({"soft_timeout": 5.0}))
    start(core)
    core.do(ScriptConfigured({"max_iterations": 3}))
    assert core.order("n0").from_script == {"soft_timeout": 60, "max_iterations": 3}


@pytest.mark.parametrize(
    ("launchers", "expected"),
    [({}, (600, 630, 660)), ({"barrier_timeout": 620.0}, (600, 610, 620)), ({"hard_timeout": 90.0}, (60, 90, 120))],
)
def test_timeouts_that_nobody_has_set_rise_with_the_scripts(launchers, expected):
    core = forming(**launchers)
    core.do(ScriptConfigured({"soft_timeout": 600.0}))
    start(core)
    settings = core.state.settings
    assert (settings.soft_timeout, settings.hard_timeout, settings.barrier_timeout) == expected
    assert core.order("n0").from_script.get("hard_timeout", 90) == expected[1]
    core.do(ScriptConfigured({}))
    assert core.state.settings == Settings(**launchers)


def test_a_new_controller_keeps_the_scripts_settings():
    core = forming()
    core.do(ScriptConfigured({"soft_timeout": 5.0, "max_iterations": 3}))
    start(core)
    core.do(Opened("job", 1, 2, 2, Settings(max_iterations=9), sources={"max_iterations": "--max-iterations"}))
    core.attach()
    assert core.order("n1").from_script == {"soft_timeout": 5, "max_iterations": 3}


def test_an_excluded_node_is_left_out_of_the_next_round():
    core = CoreHarness().form()
    core.do(RestartRestricted("n1", False, "its disk is full"))
    assert len(core.assigned) == 4
    core.fault("n0/0")
    core.settle()
    assert core.assigned == ["n0/0", "n0/1"]


def test_a_forbidden_restart_ends_the_job_at_the_next_fault():
    core = CoreHarness().form()
    core.do(RestartRestricted("n1", True, "the data is gone"))
    assert core.phase is JobPhase.RUNNING
    core.fault("n0/0")
    core.settle()
    assert core.ending == (ExitCode.FAILED, Mentions("not restarting", "host1", "the data is gone"))


def test_a_refusal_that_the_script_has_caught_ends_the_job_at_the_next_fault():
    core = CoreHarness().form()
    core.do(RestartRestricted("n1", True, "a second loop begins", is_refusal=True))
    core.fault("n0/0")
    core.settle()
    assert core.ending == (ExitCode.FAILED, "a second loop begins")


def test_a_value_of_perdure_set_is_not_attributed_to_the_launcher():
    core = forming(soft_timeout=60.0)
    core.state.sources = {"soft_timeout": "perdure set"}
    core.do(ScriptConfigured({"soft_timeout": 5.0}))
    assert core.logged("settings") == [Mentions("script", "soft_timeout = 5 s", "60 s (perdure set)", "operator wins")]
