"""A load that refuses the job's options ends the job in its first round, and any other failed load is retried."""

import re
import sys
from types import SimpleNamespace

import pytest
from torch.distributed.checkpoint.api import CheckpointException, _wrap_exception

from perdure.integrations.megatron.checkpoints.job_save import ConfigurationMismatch
from perdure.integrations.megatron.checkpoints.resume.refusals import changes_from, load_or_refuse
from perdure.integrations.megatron.checkpoints.resume.verified_reads import DamagedCheckpoint
from perdure.protocol.exit_codes import ExitCode

from ...faults.operator_commands import begin, outcome
from ...mentions import Mentions
from ...suites import in_release
from . import lm_jobs
from .conftest import UNIFIED
from .held_jobs import holds, release, wait_before
from .jobs import BRIDGES, DEADLINE_S, MOE, options, resumed_from
from .test_learning_rates import HIGH, LOW, rates, set_rate
from .writer_jobs import LOCAL, largest_shard

SAVED = {
    "model": {"_target_": "GPT", "transformer": {"num_layers": 2, "pipeline_model_parallel_size": 1}},
    "optimizer": {"optimizer": "adam", "lr": 0.1, "use_distributed_optimizer": True},
    "checkpoint": {"dist_ckpt_optim_fully_reshardable": False},
}


def framework(optimizer="adam", **changes):
    transformer = SimpleNamespace(**SAVED["model"]["transformer"] | changes)
    config = SimpleNamespace(
        model=SimpleNamespace(transformer=transformer), optimizer=SimpleNamespace(optimizer=optimizer, lr=0.05)
    )

    def option(name, value=None):
        return f"checkpoint.{name}" if value is None else f"checkpoint.{name}={value}"

    return SimpleNamespace(name="Bridge", config=config, checkpointing=None, option=option)


@pytest.fixture
def raised_in(monkeypatch):
    """Return a function that gives a load which raises an error in a file, by default in one of Megatron."""
    monkeypatch.setitem(sys.modules, "megatron", SimpleNamespace(__path__=["/packages/megatron"]))

    def build(error, file="/packages/megatron/checkpointing.py", function="load"):
        names = {"error": error}
        exec(compile(f"def {function}():\n    raise error", file, "exec"), names)
        return names[function]

    return build


def on_ranks(*loads):
    """Return a load that fails as torch's does after an error on each of some ranks."""

    def load():
        failures = {}
        for rank, each in enumerate(loads):
            try:
                each()
            except BaseException as error:
                failures[rank] = _wrap_exception(error)
        raise CheckpointException("read", failures)

    return load


def error_of(load, framework, read_options=SAVED.copy, *, loads_optimizer=True):
    with pytest.raises((Exception, CheckpointException, DamagedCheckpoint)) as raised:
        load_or_refuse(load, framework, read_options, loads_optimizer=loads_optimizer)
    return raised.value


def test_a_refusal_names_the_changed_options_and_quotes_megatron(raised_in):
    for load in (raised_in(ValueError("no such key")), on_ranks(raised_in(ValueError("no such key")))):
        error = error_of(load, framework(num_layers=4))
        assert isinstance(error, ConfigurationMismatch)
        assert str(error) == Mentions("model.transformer.num_layers is 4 instead of 2.", "ValueError: no such key")


def test_a_refusal_names_the_option_that_would_have_allowed_the_load(raised_in):
    load = raised_in(RuntimeError("use fully_parallel_save"))
    staged = framework(pipeline_model_parallel_size=2)
    assert "checkpoint.dist_ckpt_optim_fully_reshardable" in str(error_of(load, staged))
    assert "fully_parallel_save" not in str(error_of(load, staged))
    assert "reshardable" not in str(error_of(load, staged, loads_optimizer=False))
    assert "checkpoint.load_optim=False" in str(error_of(load, framework("sgd")))
    assert "load_optim" not in str(error_of(load, framework("sgd", num_layers=4)))


@pytest.mark.parametrize(
    "error",
    [
        OSError("stale"),
        MemoryError(),
        RuntimeError("rank 0 could not read: [Errno 5] Input/output error"),
        RuntimeError("CUDA out of memory"),
        RuntimeError("CUDA error: unspecified launch failure"),
        RuntimeError("Connection closed by peer"),
    ],
    ids=repr,
)
def test_an_error_of_the_machine_is_no_refusal(raised_in, error):
    changed = framework(num_layers=4)
    assert error_of(raised_in(error), changed) is error
    assert isinstance(error_of(on_ranks(raised_in(KeyError()), raised_in(error)), changed), CheckpointException)
    wrapper = ValueError("cannot load")
    wrapper.__cause__ = error
    assert error_of(raised_in(wrapper), changed) is wrapper


@pytest.mark.parametrize("file", ["/home/train.py", "/packages/megatron_extras/hooks.py", "/torch/serialization.py"])
def test_an_error_from_outside_megatron_is_no_refusal(raised_in, file):
    error = RuntimeError("boom")
    assert error_of(raised_in(error, file), framework(num_layers=4)) is error


def test_without_a_known_change_only_megatrons_comparison_refuses(raised_in):
    def unreadable():
        raise OSError("stale")

    error = AssertionError("global_batch_size is not equal")
    assert error_of(raised_in(error), framework()) is error, "only the rate differs"
    assert error_of(raised_in(error), framework(num_layers=4), unreadable) is error
    assert isinstance(error_of(raised_in(error, function="check_checkpoint_args"), framework()), ConfigurationMismatch)


def test_only_plain_values_that_both_sides_have_are_compared():
    saved = {
        "model": {"pattern": [1, 0], "dtype": {"_target_": "torch.bfloat16"}, "hook": None, "gone": 1, "fp8": None}
    }
    live = SimpleNamespace(pattern=(1, 0), dtype=object(), hook=print, fp8="hybrid", new=2)
    assert changes_from(saved, {"model": live}) == [("model.fp8", "hybrid", None)]


# ---- real jobs ------------------------------------------------------------------------------------------------


def in_bridge_group(test):
    return pytest.mark.fault(pytest.mark.xdist_group("bridge")(test))


def ended(job, code=0):
    assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
    return job


def refusal_of(job):
    """Return the first line of the reason for a job that has ended without a retry."""
    ended(job, ExitCode.STATE_MISMATCH)
    assert not [event for event in ("RECOVERED", "QUARANTINE") if event in job.output()]
    return job.reason().splitlines()[0]


@in_bridge_group
@pytest.mark.parametrize("writer", ["perdure", in_release("bridge"), in_release("plain"), in_release("local")])
def test_bridge_refuses_other_options_in_the_first_round(pretrain, plain, writer):
    checkpoint = {"bridge": BRIDGES, "local": BRIDGES | LOCAL}.get(writer, {})
    model = {"num_layers": 2}
    first = options(model=model, train={"exit_interval": 4}, checkpoint=checkpoint)
    if writer == "plain":
        plain(first, nproc=1, home="home")
    elif writer == "local":  # the last checkpoint is the local one of step 6
        first = options("dp", ["raise_after_local_save:0:9"], model=model, checkpoint=checkpoint | {"save_interval": 5})
        ended(pretrain(first, nproc=1, num_in_job_restarts=0, standby_interval="off"), ExitCode.BUDGET_SPENT)
    else:
        ended(pretrain(first, nproc=1))

    def refusal(nproc=1, changes=(), **blocks):
        return refusal_of(pretrain(options(model=model | dict(changes), checkpoint=checkpoint, **blocks), nproc=nproc))

    text = refusal(2, {"pipeline_model_parallel_size": 2})
    assert text == Mentions("pipeline_model_parallel_size is 2 instead of 1", "dist_ckpt_optim_fully_reshardable")
    assert "options: model.ffn_hidden_size is 96 instead of" in refusal(changes={"ffn_hidden_size": 96})
    text = refusal(scheduler={"override_opt_param_scheduler": False, "lr_warmup_iters": 3})
    assert text == Mentions("warmup", "only with scheduler.override_opt_param_scheduler")
    if writer == "plain":
        undivided = {"use_distributed_optimizer": False, "overlap_param_gather": False}
        text = refusal(optimizer=undivided | {"optimizer": "sgd"}, ddp=undivided)
        assert text == Mentions("optimizer.optimizer is sgd instead of adam", "checkpoint.load_optim=False")


@in_bridge_group
@pytest.mark.release
def test_other_sizes_load_once_the_named_option_is_set(pretrain):
    def start(stages=1, experts=1, **checkpoint):
        model = {"num_layers": 2, **MOE, "pipeline_model_parallel_size": stages, "expert_model_parallel_size": experts}
        return pretrain(options(model=model, train={"exit_interval": 2}, checkpoint=checkpoint))

    ended(start())
    assert "dist_ckpt_optim_fully_reshardable" in refusal_of(start(experts=2))
    ended(start(dist_ckpt_optim_fully_reshardable=True))
    assert resumed_from(ended(start(stages=2))) == [0, 2, 4]


@in_bridge_group
@pytest.mark.parametrize("writer", [{}, in_release({"manager": "named"})], ids=["perdure", "own manager"])
def test_a_recipe_refuses_other_options_and_continues_with_a_lower_rate(pretrain, writer):
    def start(nproc=1, model=(), **blocks):
        blocks |= {"model": {"num_layers": 2, **dict(model)}, "train": {"exit_interval": 2}}
        given = {"blocks": blocks | {"logger": {"log_interval": 1}}, **writer}
        return pretrain(given, script="tiny_recipe.py", old=UNIFIED, nproc=nproc)

    ended(start())
    text = refusal_of(start(2, {"pipeline_model_parallel_size": 2}))
    assert text == Mentions(
        "model.transformer.pipeline_model_parallel_size is 2", "checkpoint.dist_ckpt_optim_fully_reshardable"
    )
    assert "options: model.transformer.ffn_hidden_size is 96 instead of 128. " in refusal_of(
        start(model={"ffn_hidden_size": 96})
    )
    text = refusal_of(start(optimizer={"lr": 1e-4}, scheduler={"override_opt_param_scheduler": False}))
    assert text == Mentions("optimizer.lr is 0.0001", "only with scheduler.override_opt_param_scheduler")
    job = ended(start(optimizer={"lr": 1e-4}, scheduler={"lr_decay_style": "constant"}))
    assert re.findall(r"learning rate: (\S+)", job.output()) == ["1.000000E-04"] * 2


@in_bridge_group
@pytest.mark.release
def test_a_job_returns_from_a_refused_rate_and_keeps_an_appended_one(pretrain, tmp_path):
    def reload(step, *arguments, code):
        wait_before(job, step)
        earlier = len(job.log("stop_step"))
        command = begin(job, "reload", "--", *arguments)
        job.wait_for(lambda: len(job.log("stop_step")) > earlier, "the order", DEADLINE_S)
        release(job, step)
        return outcome(command, code)

    set_rate(tmp_path / "home", HIGH)
    faults = [*holds(3, 5), "barrier:8", "kill:1:8"]
    given = options(faults=faults, train={"train_iters": 9}, scheduler={"override_opt_param_scheduler": False})
    job = pretrain(given, script="rate_job.py")
    assert reload(3, f"optimizer.lr={LOW / 2}", code=1) == Mentions("trains on", "optimizer.lr")
    answer = reload(5, f"optimizer.lr={LOW}", "scheduler.override_opt_param_scheduler=true", code=0)
    assert answer == Mentions(f"arguments optimizer.lr={LOW}")
    ended(job)
    assert dict(rates(job)) == {step: HIGH if step <= 5 else LOW for step in range(1, 10)}


@in_bridge_group
@pytest.mark.release
@pytest.mark.parametrize("save", ["checkpoints", "branch"])
def test_megatron_lm_refuses_other_options_in_the_first_round(pretrain, save):
    common = "--load checkpoints --save-interval 2 --exit-interval 2"
    lm_jobs.run(pretrain, {"arguments": f"{common} --save checkpoints"}, nproc=1)

    def refusal(arguments, nproc=1):
        given = {"arguments": f"{common} --save {save} {arguments}"}
        return refusal_of(pretrain(given, script=lm_jobs.SCRIPT, nproc=nproc))

    assert "--dist-ckpt-optim-fully-reshardable" in refusal("--tensor-model-parallel-size 2", 2)
    assert "--num-layers is 2 instead of 1" in refusal("--num-layers 2")
    assert "--num-attention-heads is 2 instead of 4" in refusal("--num-attention-heads 2")
    assert "only with --override-opt-param-scheduler" in refusal("--train-iters 20")


@in_bridge_group
@pytest.mark.parametrize("faults", [[], in_release([0]), in_release([1]), in_release([2]), in_release([3])], ids=str)
def test_damage_and_passing_faults_are_retried_although_options_have_changed(pretrain, plain, faults):
    often = {"save_interval": 2}
    job = plain(options(train={"exit_interval": 4}, checkpoint=often), nproc=1, home="home")
    if not faults:
        largest_shard(job, 4).write_bytes(bytes(largest_shard(job, 4).stat().st_size))
    model = {"num_layers": 1, "recompute_granularity": "selective"}
    given = options(model=model, train={"exit_interval": 5}, optimizer={"lr": 1e-4}, checkpoint=often)
    job = ended(pretrain(given | {"load_faults": faults}, nproc=1, script="failing_load_job.py"))
    assert "RECOVERED" in job.output()
    assert resumed_from(job) == [0, 4 if faults else 2]


@in_bridge_group
@pytest.mark.release
@pytest.mark.parametrize("old", ["0.6", "0.7"], ids=["0.19", "0.20"])
def test_an_earlier_megatron_lm_refuses_other_options_and_continues_with_a_lower_rate(pretrain, old):
    def start(arguments=""):
        common = "--save checkpoints --load checkpoints --save-interval 2 --exit-interval 2 --train-iters 9"
        given = {"arguments": f"{common} --log-interval 1 --lr-decay-style constant {arguments}", "faults": []}
        return pretrain(given, script="any_megatron_lm.py", old=old, env={"CUDA_DEVICE_MAX_CONNECTIONS": "1"})

    ended(start())
    assert "--dist-ckpt-optim-fully-reshardable" in refusal_of(start("--tensor-model-parallel-size 2"))
    assert "options: --ffn-hidden-size is 96 instead of 128. " in refusal_of(start("--ffn-hidden-size 96"))
    assert "only with --override-opt-param-scheduler" in refusal_of(start("--lr 5e-4"))
    job = ended(start("--lr 5e-4 --override-opt-param-scheduler"))
    assert re.findall(r"learning rate: (\S+)", job.output()) == ["5.000000E-04"] * 2
