"""A Megatron training continues with another learning rate, and keeps its optimizer's state."""

import re
from functools import partial
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron import learning_rates
from perdure.integrations.megatron.checkpoints.job_save import ConfigurationMismatch
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.patching.patches import Patches

from ...faults.operator_commands import begin, outcome
from ...suites import in_release
from . import lm_jobs
from .fp8_jobs import fp8_options
from .held_jobs import holds, release, save, wait_before
from .jobs import BRIDGES, DEADLINE_S, SHORT, options, reports, resumed_from, weights

KEYS = ("max_lr", "min_lr", "wd_mult", "is_expert_parallel")
SCRIPT = "rate_job.py"
HIGH = 0.004
LOW = 0.002
"""The embeddings' new rate is the former one of the other weights."""


BRIDGE = SimpleNamespace(name="Bridge", option="checkpoint.{}".format)
take_rates = partial(learning_rates.take_rates, framework=BRIDGE)
refuse_other_rates = partial(learning_rates.refuse_other_rates, framework=BRIDGE)


def group(max_lr, **fields):
    return {"max_lr": max_lr, "min_lr": 0.0, "wd_mult": 1.0, "is_expert_parallel": False, **fields}


def test_groups_are_matched_by_their_other_options_in_any_order():
    saved = [group(0.4, wd_mult=0.0, step=7), group(0.8, step=8), group(0.8, is_expert_parallel=True)]
    change = take_rates([group(0.2), group(0.1, wd_mult=0.0, min_lr=0.01)], saved, KEYS)
    assert saved == [
        group(0.1, wd_mult=0.0, min_lr=0.01, step=7),
        group(0.2, step=8),
        group(0.8, is_expert_parallel=True),
    ]
    assert change == "optimizer.lr is 0.2, and the checkpoint has 0.8"


def test_groups_that_differ_only_in_the_rate_are_matched_by_their_order():
    saved = [group(0.2, eps=1), group(0.4, eps=2)]
    take_rates([group(0.1), group(0.2)], saved, KEYS)
    assert saved == [group(0.1, eps=1), group(0.2, eps=2)]


@pytest.mark.parametrize("check", [take_rates, refuse_other_rates])
@pytest.mark.parametrize(
    "built", [[group(0.4), group(0.2)], [group(0.4)], [group(0.1, wd_mult=0.5)]], ids=["order", "fewer", "decay"]
)
def test_a_change_of_anything_else_is_left_to_megatron(check, built):
    saved = [group(0.2), group(0.4)]
    assert not check(built, saved, KEYS)
    assert saved == [group(0.2), group(0.4)]


def test_a_checkpoint_may_lack_a_flag_and_have_nemos_names():
    saved = [{"max_lr": 0.4, "min_lr": 0.0, "pre_wd_mult": 1.0}]
    take_rates([group(0.1)], saved, KEYS)
    assert saved[0]["max_lr"] == 0.1


def test_another_number_of_groups_is_refused():
    with pytest.raises(
        ConfigurationMismatch, match=r"rates 0\.1, where the checkpoint has 0\.2, 0\.4.*not their number"
    ):
        take_rates([group(0.1)], [group(0.2), group(0.4)], KEYS)


@pytest.mark.parametrize(
    ("built", "value"),
    [
        ([group(0.1)], "optimizer.lr is 0.1, and the checkpoint has 0.4"),
        ([group(0.4, min_lr=0.1)], "optimizer.min_lr is 0.1, and the checkpoint has 0.0"),
        ([group(0.1, default_config=False)], "the max_lr of a parameter group is 0.1"),
        ([group(0.4), group(0.1)], "more groups, with the rates 0.4, 0.1"),
    ],
)
def test_without_the_override_another_rate_is_refused_with_the_fix(built, value):
    with pytest.raises(ConfigurationMismatch, match=f"{value}.*only with scheduler.override_opt_param_scheduler: turn"):
        refuse_other_rates(built, [group(0.4)], KEYS)


def test_a_megatron_that_matches_without_the_rates_decides_by_itself():
    assert refuse_other_rates([group(0.1)], [group(0.4)], ("wd_mult",)) is None


def test_a_group_keeps_its_own_rate_where_megatron_would_overwrite_it():
    groups = [group(0.4, default_config=True), group(0.8, min_lr=0.2, default_config=False)]
    scheduled = []

    class Scheduler:
        override_opt_param_scheduler = True
        optimizer = SimpleNamespace(param_groups=groups)

        def load_state_dict(self, state):
            pass

        def step(self, increment):
            scheduled.append([each["max_lr"] for each in groups])

    def load_checkpoint(scheduler):
        scheduler.load_state_dict({})
        for each in groups:
            each.update(max_lr=0.1, min_lr=0.01)
        scheduler.step(increment=0)

    megatron = SimpleNamespace(load_checkpoint=load_checkpoint)
    with Patches() as patches:
        learning_rates.follow_schedule(patches, SimpleNamespace(checkpointing=megatron), Scheduler)
        megatron.load_checkpoint(Scheduler())
    assert [each["min_lr"] for each in groups] == [0.01, 0.2]
    assert scheduled[-1] == [0.1, 0.8]


# ---- real jobs ------------------------------------------------------------------------------------------------


def set_rate(home, rate):
    home.mkdir(exist_ok=True)
    (home / "rate.txt").write_text(str(rate))


def rates(job):
    """Return the number and the base rate of each step that rank 0 has begun."""
    return [(each["step"], each["rates"][0]) for each in reports(job, "rates") if each["rank"] == 0]


@pytest.fixture
def lowered_after(plain, tmp_path):
    """Return a function that gives the weights of a plain run that lowers its rates after a step, without a load."""

    def run(step, build=options, train=SHORT, **blocks):
        set_rate(tmp_path / "plain", HIGH)
        given = build(train=train, checkpoint={"save": None, "load": None}, **blocks)
        job = plain(given | {"lowers": [step, LOW]}, script=SCRIPT)
        assert reports(job, "rates")[-1]["rates"] == [LOW, 2 * LOW, LOW]
        return weights(job)

    return run


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize(
    ("build", "writer"),
    [in_release(options, {}), in_release(options, BRIDGES), in_release(partial(fp8_options, "delayed"), {})],
    ids=["perdure", "bridge", "fp8"],
)
def test_a_reloaded_rate_lasts_through_a_rollback_a_fault_and_a_requeue(
    pretrain, lowered_after, tmp_path, build, writer
):
    set_rate(tmp_path / "home", HIGH)
    faults = [*holds(5, 6, 7, 9), "barrier:8", "kill:1:8"]
    given = build(faults=faults, train=SHORT, checkpoint=writer | {"save_interval": 3})
    job = pretrain(given, script=SCRIPT, standby_interval=1)
    wait_before(job, 5)
    set_rate(job.home, LOW)
    reload = begin(job, "reload")
    job.wait_log("stop_step", deadline_s=DEADLINE_S)
    release(job, 5)
    wait_before(job, 6)
    release(job, 6)
    outcome(reload)
    wait_before(job, 7)
    set_rate(job.home, HIGH)  # only a reload applies an edit
    save(job, 7, 3, action="rollback")
    wait_before(job, 9)
    job.signal_agent()
    job.wait_log("stop_step", "step 9", deadline_s=DEADLINE_S)
    release(job, 9)
    assert job.wait_end(DEADLINE_S) == ExitCode.TERMINATED, job.output()
    assert f"optimizer.lr is {LOW}, and the checkpoint has {HIGH}" in job.output()
    assert "exact" not in job.output().splitlines()[-1]

    job = pretrain(given, script=SCRIPT, standby_interval=1, run_dir=job.run_dir)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert resumed_from(job) == [0, 5, 3, 7, 9]
    assert {rate for _, rate in rates(job)[5:]} == {LOW}
    assert weights(job) == lowered_after(3, build)


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.release
def test_a_later_job_needs_the_override_to_go_back_with_another_rate(pretrain, lowered_after, tmp_path):
    undivided = {"optimizer": {"use_distributed_optimizer": False}}
    undivided["ddp"] = {"use_distributed_optimizer": False, "overlap_param_gather": False}

    def run(checkpoint=(), train=(), **blocks):
        given = options(train=SHORT | dict(train), checkpoint=BRIDGES | dict(checkpoint), **undivided, **blocks)
        job = pretrain(given, script=SCRIPT)
        return job, job.wait_end(DEADLINE_S)

    set_rate(tmp_path / "home", HIGH)
    job, code = run(train={"exit_interval": 6})
    assert code == 0, job.output()

    set_rate(job.home, LOW)
    job, code = run(scheduler={"override_opt_param_scheduler": False})
    assert code == ExitCode.STATE_MISMATCH, job.output()
    assert f"optimizer.lr is {LOW}, and the checkpoint has {HIGH}. Bridge accepts" in job.output().splitlines()[-1]

    job, code = run(checkpoint={"ckpt_step": 4})
    assert code == 0, job.output()
    assert (resumed_from(job), weights(job)) == ([0, 4], lowered_after(4, **undivided))


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.release
def test_a_later_job_with_another_rate_keeps_its_position_in_the_schedule_after_a_skip(
    pretrain, lowered_after, tmp_path
):
    skipping = SHORT | {"iterations_to_skip": [3]}
    set_rate(tmp_path / "home", HIGH)
    job = pretrain(options(train=skipping | {"exit_interval": 6}), script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == 0, job.output()

    set_rate(job.home, LOW)
    job = pretrain(options(train=skipping), script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (resumed_from(job), weights(job)) == ([0, 6], lowered_after(6, train=skipping))


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.release
def test_a_group_keeps_its_own_rate_through_a_restart_of_bridge_0_7(pretrain, tmp_path):
    set_rate(tmp_path / "home", HIGH)
    given = options(faults=["kill:0:5"], train=SHORT, checkpoint={"save_interval": 3})
    job = pretrain(given, script=SCRIPT, nproc=1, old="0.7")
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert resumed_from(job)[1] > 0
    assert {tuple(each["rates"]) for each in reports(job, "rates")} == {(HIGH, 2 * HIGH, HIGH)}
    assert "another learning rate" not in job.output()


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize(
    "changes", [{}, in_release({"new_entry": "extra"})], ids=["perdure's writer", "megatron's writer"]
)
def test_megatron_lm_needs_the_override_and_then_continues_with_a_lower_rate(pretrain, changes):
    def run(arguments, code=0, faults=()):
        common = "--save checkpoints --load checkpoints --save-interval 2 --lr-decay-style constant --log-interval 1"
        given = {"arguments": f"{common} {arguments}", "faults": faults, **changes}
        return lm_jobs.run(pretrain, given, code, nproc=1, standby_interval=1)

    run("--exit-interval 2")
    job = run("--lr 5e-4", ExitCode.STATE_MISMATCH)
    assert "--lr is 0.0005, and the checkpoint has 0.001" in job.reason()
    assert "only with --override-opt-param-scheduler" in job.reason()

    job = run("--lr 5e-4 --override-opt-param-scheduler --exit-interval 4", faults=["raise:0:4"])
    assert resumed_from(job) == [0, 2, 3]
    assert re.findall(r"learning rate: (\S+)", job.output()) == ["5.000000E-04"] * 2
