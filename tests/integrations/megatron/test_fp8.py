"""Bridge in FP8, with Transformer Engine's own layers and optimizer. Each step must have the bits of plain Bridge."""

import os

import pytest

from ...mentions import Mentions
from ...warm import run_warm
from .conftest import HERE, BridgePopen, environment
from .fp8_jobs import ALLOW_PICKLE, EXPERTS, SCRIPT, TENSOR, fp8_options, states
from .jobs import DEADLINE_S, IN_PROCESS, logged, processes, resume_results, resumed_from
from .writer_jobs import lines, steps

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

KILL = ("barrier:6", "kill_in_forward:0:6")
EXCEPTION = ("barrier:10", "raise_in_forward:1:10")
SEVEN_STEPS = {"train_iters": 7}
LOCAL_EXPERTS = EXPERTS | {"expert_model_parallel_size": 1}


def case(name, recipe, *, marks=release, **options):
    return pytest.param(recipe, options, id=name, marks=marks)


def run(pretrain, given, **settings):
    job = pretrain(given, script=SCRIPT, **settings)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    return job


def test_the_kernels_are_close_to_fp32(gpus, tmp_path):
    command = [BridgePopen.python, HERE / "check_engine_kernels.py"]
    done = run_warm(command, popen=BridgePopen, env=os.environ | environment(gpus, engine=True), cwd=tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("recipe", "options"),
    [
        case("delayed", "delayed", marks=()),
        case("current", "current"),
        case("mxfp8", "mxfp8"),
        case("blockwise", "blockwise"),
        case("current-tensor", "current", model=TENSOR, bf16_moments=True),
        case("mxfp8-experts", "mxfp8", model=EXPERTS, bf16_moments=True),
        case("delayed-experts", "delayed", model=EXPERTS, mixed_precision={"fp8_param_gather": False}),
    ],
)
def test_standby_checkpoints_cover_a_kill_and_an_exception(pretrain, plain_states, recipe, options):
    given = fp8_options(recipe, KILL + EXCEPTION, **options)
    job = run(pretrain, given, standby_interval=2)
    assert resumed_from(job) == [0, 4, 8]
    assert states(job) == plain_states(given)
    assert resume_results(job) == ["verified", "verified"]
    at_risk = logged(job, "at_risk")[0]
    assert at_risk == Mentions("model.fp8")
    assert ("--megatron-untested" in at_risk) == (recipe != "delayed")
    assert lines(job, "no resume is possible") == []


@release
def test_a_restart_in_process_is_exact(pretrain, plain_states):
    """The processes keep Transformer Engine's tables of the amax histories, which must not outlive their layers."""
    faults = ("barrier:4", "raise_in_backward:1:4", *KILL, *EXCEPTION)
    given = fp8_options("delayed", faults, inprocess_restart=IN_PROCESS)
    job = run(pretrain, given, standby_interval=2)
    assert resumed_from(job) == [0, 2, 4, 8]
    assert processes(job) == 3, "only the killed rank gets a new process"
    assert states(job) == plain_states(given)


@pytest.mark.parametrize("recipe", ["mxfp8", pytest.param("current", marks=release)])
def test_perdures_writer_loses_no_step_at_an_exception(pretrain, plain, plain_states, recipe):
    barriers = ("barrier:4", "barrier:8", "barrier:10")
    faults = (*barriers, "raise_in_forward:1:4", "kill_in_forward:0:8", "raise_in_backward:1:10")
    given = fp8_options(recipe, faults, checkpoint={"save_interval": 11})
    job = run(pretrain, given, standby_interval=2, megatron_untested=True)
    assert resumed_from(job) == [0, 3, 6, 9]
    assert states(job) == plain_states(given)

    assert 11 in steps(job, having="manifest.json")
    source = {"save": None, "load": str(job.home / "checkpoints"), "ckpt_step": 11}
    continued = plain(fp8_options(recipe, checkpoint=source), home="continued", script=SCRIPT)
    assert states(continued) == {(rank, 12): states(job)[rank, 12] for rank in range(2)}


@pytest.mark.parametrize(
    ("recipe", "options"),
    [
        case("dense", "delayed", marks=()),
        case("experts", "delayed", model=LOCAL_EXPERTS, mixed_precision={"fp8_param_gather": False}),
    ],
)
def test_lora_continues_a_checkpoint_of_plain_bridge_and_then_keeps_the_scales(pretrain, plain, recipe, options):
    def lora(faults=(), stop=None, **checkpoint):
        checkpoint["pretrained_checkpoint"] = str(base.home / "checkpoints")
        train = {"train_iters": 9, "exit_interval": stop}
        return fp8_options(recipe, faults, train=train, checkpoint=checkpoint, **options) | {"lora": True}

    machine = {"nproc": 1, "script": SCRIPT}
    base_options = {"model": options.get("model", {}), "train": {"train_iters": 3}}
    base = plain(fp8_options("bf16", **base_options), home="base", **machine)
    older = plain(lora(stop=2), home="home", **machine)
    expected = states(plain(lora(load=str(older.home / "checkpoints"), save=None), **machine))

    run(pretrain, lora(KILL, stop=7), nproc=1, standby_interval=2)
    job = run(pretrain, lora(), nproc=1)
    assert resumed_from(job) == [0, 2, 4, 7]
    assert {key: states(job)[key] for key in expected} == expected
    assert expected[0, 9][0]["scales"] != expected[0, 3][0]["scales"]


@release
def test_ckpt_step_goes_back_and_spares_a_milestone(pretrain, tmp_path):
    def train(**checkpoint):
        given = fp8_options("delayed", train=SEVEN_STEPS, checkpoint={"save_interval": 2, **checkpoint})
        return run(pretrain, given, nproc=1, save=save, most_recent_k=2, save_retain_interval=2)

    save = tmp_path / "save"
    train()
    job = train(ckpt_step=4)
    assert [path.name for path in (save / "superseded").iterdir()] == ["abandoned_0000006_1"]
    assert {len(found) for found in states(job).values()} == {1}
    assert lines(job, "not written by perdure") == []


def test_delayed_scaling_never_gets_perdures_writer(pretrain, plain_states):
    given = fp8_options("delayed", KILL, train=SEVEN_STEPS)
    job = run(pretrain, given, nproc=1, standby_interval=2, megatron_untested=True)
    assert logged(job, "at_risk")[0] == Mentions("Bridge writes the checkpoints itself", "extra state")
    assert (steps(job), steps(job, having="manifest.json")) == ([7], [])
    assert resumed_from(job) == [0, 4]
    assert states(job) == plain_states(given, nproc=1)


@pytest.mark.not_exact
def test_a_resume_that_drops_the_fp8_state_differs(pretrain, plain_states):
    """This control shows that the other tests would notice lost scales and amax histories."""
    given = fp8_options("delayed", KILL, train=SEVEN_STEPS)
    job = run(pretrain, given | {"drops_fp8_state": True}, nproc=1, standby_interval=2)
    assert resumed_from(job) == [0, 4]
    assert logged(job, "resume_check") == [Mentions("not exact", "FP8 scales and amax histories")]
    found, expected = states(job), plain_states(given, nproc=1)
    assert [step for rank, step in found if found[rank, step] != expected[rank, step]] == [5, 6, 7]
    for part in ("weights", "moments", "scales", "histories"):
        assert found[0, 5][-1][part] != expected[0, 5][0][part]


@release
@pytest.mark.parametrize(
    ("model", "allows_pickle", "remedy", "error"),
    [
        pytest.param({}, "0", f"unset {ALLOW_PICKLE}", ALLOW_PICKLE, id="pickle"),
        pytest.param(LOCAL_EXPERTS, "1", "fp8_param_gather", "must match", id="experts"),
    ],
)
def test_a_job_warns_if_bridge_cannot_load_its_checkpoints(pretrain, plain, model, allows_pickle, remedy, error):
    given = fp8_options("delayed", model=model, train={"train_iters": 3})
    env = {ALLOW_PICKLE: allows_pickle}
    job = run(pretrain, given, nproc=1, env=env)
    assert lines(job, "no resume is possible") == [Mentions(remedy)]

    plain(given, nproc=1, script=SCRIPT, env=env)
    assert error in plain(given, nproc=1, script=SCRIPT, env=env, code=1).output()
