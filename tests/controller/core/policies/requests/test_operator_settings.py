"""`perdure set` applies all values or none, and they outlive failovers, reloads and requeues."""

import pytest

from perdure.controller.core.job import Job
from perdure.controller.core.state.commands import KeepSettings
from perdure.controller.core.state.events import Opened, ScriptConfigured
from perdure.controller.core.state.phase import Timer
from perdure.protocol.checkpoints import Tier
from perdure.protocol.run_files.changed_settings import ChangedSetting
from perdure.protocol.settings import Settings

from ...harness_with_operator import OperatedHarness


def test_timeouts_change_at_once_and_raise_those_that_are_not_set():
    core = OperatedHarness().open()
    core.set(soft_timeout=600.0)
    assert core.outcome().startswith("soft_timeout = 600 s (was 60 s), hard_timeout = 630 s (was 90 s), barrier")
    order = core.order("n1")
    assert (order.from_script["hard_timeout"], order.given, order.orders.question) == (630, ("soft_timeout",), None)
    assert core.inherited == {"soft_timeout": 600}


def test_other_sections_keep_their_timeouts():
    core = OperatedHarness(rank_section_timeouts="setup=5,step=6,checkpointing=7,eval=8").open()
    core.set(rank_section_timeouts="step=off")
    assert core.state.settings.rank_section_timeouts == "setup=5,step=off,checkpointing=7,eval=8"
    core.set(rank_section_timeouts="setup=600")
    assert core.order("n0").orders.values["given_sections"] == "step=off,setup=600"
    assert core.state.operator.stored["rank_section_timeouts"].value == "step=off,setup=600"


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"granularity": "node"}, "cannot change granularity"),
        ({"ckpt_step": 3}, "use `perdure rollback STEP`"),
        ({"soft_timeout": 50.0, "hard_timeout": 40.0}, "soft_timeout < hard_timeout"),
        ({"save_interval": "auto"}, "needs most_recent_k"),
        ({"non_persistent_save_interval": 5}, "needs non_persistent_local_ckpt_dir"),
        ({"save": None}, "cannot turn it on or off"),
        ({"soft_timeout": "long"}, "invalid settings"),
        ({"rank_section_timeouts": 5}, "invalid settings"),
        ({"rank_section_timeouts": ",".join(f"part{n}=5" for n in range(14))}, "at most 16"),
        ({"soft_timout": 5.0}, "did you mean soft_timeout?"),
        ({"output_timeout": 5.0}, "output_timeout was off"),
    ],
)
def test_a_refused_request_changes_nothing(values, reason):
    core = OperatedHarness().open()
    core.set(exit_timeout=7.0, **values)
    assert reason in core.outcome()
    assert (core.state.settings, core.inherited) == (core.settings, {})


def test_lowering_retention_frees_the_disk_without_another_checkpoint():
    core = OperatedHarness().open()
    for step in (1, 2, 3):
        core.published(step)
    core.set(most_recent_k=1)
    assert core.pruned("n0", Tier.DURABLE) == [1, 2]
    assert core.outcome().endswith("which deletes the checkpoints of these steps: 1, 2")


def test_a_wait_that_has_begun_is_extended():
    core = OperatedHarness(barrier_timeout=200.0).open()
    core.fault("n1/0")
    deadline = core.state.timers[Timer.BARRIER]
    core.set(barrier_timeout=500.0)
    assert core.state.timers[Timer.BARRIER] == deadline + 300


def test_the_operator_wins_over_a_failover_controller_and_the_script():
    core = OperatedHarness().open()
    core.set(soft_timeout=600.0)
    core.fail_over(soft_timeout=20.0)
    core.do(ScriptConfigured({"soft_timeout": 30.0, "exit_timeout": 9.0}))
    expected = {"soft_timeout": 600, "hard_timeout": 630, "exit_timeout": 9}
    assert {name: core.order("n0").from_script[name] for name in expected} == expected


@pytest.mark.parametrize(
    ("launcher", "soft_s", "inherited"),
    [
        ({}, 600, {"soft_timeout", "exit_timeout"}),
        ({"soft_timeout": 45.0}, 45, {"exit_timeout"}),
        ({"hard_timeout": 100.0}, 60, {"exit_timeout"}),
    ],
)
def test_the_next_attempt_inherits_a_value_unless_its_launcher_has_changed(launcher, soft_s, inherited):
    changed = {"soft_timeout": ChangedSetting(600.0, 60.0), "exit_timeout": ChangedSetting(7.0, 300.0)}
    job, sources = Job(), dict.fromkeys(launcher, "--flag")
    commands = job.on(Opened("job", 2, 1, 2, Settings(**launcher), sources=sources, changed=changed), 0.0)
    settings = job.state.settings
    assert (settings.soft_timeout, settings.exit_timeout) == (soft_s, 7)
    assert settings.soft_timeout < settings.hard_timeout
    assert [each.changed.keys() for each in commands if isinstance(each, KeepSettings)] == [inherited]


def test_a_value_that_is_valid_with_the_scripts_settings_is_inherited():
    job = Job()
    job.on(Opened("job", 2, 1, 2, Settings(), changed={"hard_timeout": ChangedSetting(40.0, 90.0)}), 0.0)
    job.on(ScriptConfigured({"soft_timeout": 10.0}), 1.0)
    assert (job.state.settings.soft_timeout, job.state.settings.hard_timeout, job.state.code) == (
        10,
        40,
        Job().state.code,
    )


def test_a_job_that_is_stopping_can_still_free_its_disk():
    core = OperatedHarness().open()
    for step in (1, 2):
        core.published(step)
    core.stop()
    core.set(save="/new")
    assert core.outcome().endswith("free some space, for example with `perdure set most_recent_k=1`")
    core.set(most_recent_k=1)
    assert core.pruned("n0", Tier.DURABLE) == [1]
