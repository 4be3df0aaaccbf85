"""Unedited recipes of the unified Megatron-LM, from the checkout that the variable MEGATRON_LM names."""

import json
import re
import signal

import pytest

from ...faults.harness import PERDURE
from ...faults.operator_commands import begin, outcome, steps_in
from ...mentions import Mentions
from ...tree import ROOT
from ...warm import run_warm
from .conftest import UNIFIED
from .fp8_jobs import EXPERTS, states
from .held_jobs import holds, release, save, wait_before
from .jobs import (
    DEADLINE_S,
    LAYOUTS,
    logged,
    options,
    processes,
    reports,
    resume_results,
    resumed_from,
    tracked_step,
    weights,
)
from .lm_jobs import SCRIPT as COMMAND_LINE
from .test_replication_alone import EVENTS, WITH_SPARE, lose_rank_0
from .writer_jobs import WRITER, lines

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

RECIPE = {"script": "tiny_recipe.py", "old": UNIFIED}
UNSAVED = {"save": None, "load": None}
BALANCED = {
    "moe_router_enable_expert_bias": True,
    "moe_router_score_function": "sigmoid",
    "moe_aux_loss_coeff": 0.0,  # that loss needs a kernel of Triton
}


def recipe(layout="dp", faults=(), *, model=None, steps=14, **more):
    blocks = {name: more.pop(name) for name in list(more) if isinstance(more[name], dict)}
    blocks["train"] = {"train_iters": steps} | blocks.get("train", {})
    return {"blocks": {"model": LAYOUTS[layout] | (model or {}), **blocks}, "faults": list(faults), **more}


def run(pretrain, given, code=0, **settings):
    job = pretrain(given, **RECIPE, **settings)
    assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
    return job


def alone(plain, given, **arguments):
    """Run the recipe without perdure, its faults and its saves."""
    checkpoint = given["blocks"].get("checkpoint", {}) | UNSAVED
    return plain(given | {"faults": [], "blocks": given["blocks"] | {"checkpoint": checkpoint}}, **RECIPE, **arguments)


def samples(job):
    """Return the distinct microbatches of each rank and step."""
    found = {}
    for report in reports(job, "batch"):
        found.setdefault((report["rank"], report["step"]), set()).add(report["tokens"])
    return found


def assert_same_training(job, other):
    assert samples(job) == samples(other)
    assert states(job) == states(other)


def writes_itself(job):
    return bool(lines(job, "writes the checkpoints itself"))


@pytest.mark.parametrize("kind", ["bf16", "fp8", "lora"])
def test_an_exception_a_kill_and_a_time_limit_change_no_sample_and_no_bit(pretrain, plain, kind):
    faults = ["barrier:6", "raise:1:6", "kill:0:10", *holds(12)]
    if kind == "bf16":
        given = recipe("pp", faults)
    elif kind == "fp8":
        given = recipe("dp", faults, recipe="delayed")
    else:
        experts = {"model": EXPERTS | BALANCED, "recipe": "bf16"}
        base = plain(recipe("ep", steps=3, **experts), home="base", **RECIPE)
        checkpoint = {"pretrained_checkpoint": str(base.home / "checkpoints")}
        given = recipe("ep", faults, lora=True, checkpoint=checkpoint, **experts)
    first = pretrain(given, **RECIPE)
    wait_before(first, 12)
    first.signal_agent(signal.SIGUSR1)
    first.wait_log("stop_step")
    release(first, 12)
    assert first.wait_end(DEADLINE_S) == 75, first.output()[-6000:]
    stopped = tracked_step(first)
    assert stopped == max(step for _, step in states(first))
    _, after_exception, after_kill = resumed_from(first)
    assert writes_itself(first) == (kind == "fp8")
    if kind != "fp8":
        assert after_exception == 5  # the rescue
    assert after_kill >= 8
    assert "differs" not in resume_results(first)
    assert logged(first, "resume_check")[-1] == Mentions("verified")
    second = run(pretrain, given)
    assert resumed_from(second)[-1] == stopped
    assert_same_training(second, alone(plain, given))


@pytest.mark.gpus(3)
@pytest.mark.parametrize("more", [{}, {"recipe": "current"}], ids=["bf16", "fp8"])
def test_a_spare_takes_the_place_of_a_lost_node(pretrain, plain, capsys, more):
    given = recipe("dp", EVENTS, checkpoint={"save_interval": 500}, **more)
    job = pretrain(given, **RECIPE, **WITH_SPARE)
    lose_rank_0(job, capsys)
    assert_same_training(job, alone(plain, given))


def readme_words():
    """Return the options of `perdure run` and the overrides with which the README turns all features on."""
    section = (ROOT / "README.md").read_text().partition("\n## Megatron\n")[2].partition("\n## ")[0]
    _header, *rows = re.findall(r"^\| .+ \| (.+) \| (.+) \| .+ \|$", section, re.MULTILINE)
    assert len(rows) == 7
    cells = " ".join(bridges if own == "Same" else own for bridges, own in rows)
    words = re.findall("`(.+?)`", cells.replace("/scratch/checkpoints", "local").replace("=5m", "=1s"))
    flags = [word for word in words if word.startswith("--")]
    return flags, [word for word in words if word not in flags]


def test_the_rows_of_the_readme_work_together(pretrain, plain):
    flags, overrides = readme_words()
    given = recipe("dp", ["nan:0:3", "raise:0:6", "kill:1:13"])
    settings = {name.replace("-", "_"): value for name, _, value in (each[2:].partition("=") for each in flags)}
    job = run(pretrain, given | {"overrides": overrides, "step_s": 0.3}, heartbeat_interval=0.25, **settings)
    features = ("fault tolerance", "straggler detection", "preemption", "rerun state machine", "in-process restart")
    assert lines(job, "resiliency features") == [Mentions(*features, "asynchronous checkpoints", "local checkpoints")]
    assert processes(job) == 3
    assert job.log("local_save")
    assert job.log("scores")
    assert lines(job, "failed a check")
    assert weights(job) == weights(alone(plain, given))


@pytest.mark.parametrize("checkpoint", [{}, {"fully_parallel_save": False}], ids=["perdure", "megatron"])
def test_a_rollback_skips_a_spike_and_the_next_job_has_a_lower_rate(pretrain, plain, checkpoint):
    checkpoint = checkpoint | {"save_interval": 2}
    given = recipe("pp", holds(5), checkpoint=checkpoint, train={"exit_interval": 8})
    first = pretrain(given, **RECIPE)
    wait_before(first, 5)
    assert "skips steps 3-4" in save(first, 5, 2, "--skip", "3-4", action="rollback")
    assert first.wait_end(DEADLINE_S) == 0, first.output()[-6000:]
    assert logged(first, "skip") == [Mentions("train.iterations_to_skip=[3,4]")]
    skipping = recipe("pp", train={"exit_interval": 8, "iterations_to_skip": [3, 4]})
    assert weights(first) == weights(alone(plain, skipping))
    second = run(pretrain, recipe("pp", checkpoint=checkpoint, optimizer={"lr": 1e-4}))
    assert resumed_from(second) == [0, 2, 8]
    assert lines(second, "another learning rate") == [Mentions("optimizer.lr is 0.0001")]


def test_a_restart_keeps_the_options_of_an_edited_file(pretrain, plain, tmp_path):
    (tmp_path / "home").mkdir()
    edits = tmp_path / "home/edits.json"
    edits.write_text(json.dumps({"optimizer": {"lr": 3e-4}}))
    given = recipe("dp", [*holds(6), "kill:0:7"], steps=8)
    job = pretrain(given, **RECIPE)
    wait_before(job, 6)
    edits.write_text(json.dumps({"optimizer": {"lr": 0.5}, "data.dataset": {"random_seed": 7}}))
    release(job, 6)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert lines(job, "keeps the options") == [Mentions("optimizer.lr = 0.5", "data.dataset.random_seed")]
    assert_same_training(job, alone(plain, given))


def test_a_job_returns_from_a_reload_with_a_refused_pipeline_and_can_still_roll_back(pretrain, plain):
    given = recipe("dp", holds(5, 7), model={"num_layers": 2}, steps=10, checkpoint={"save_interval": 2})
    job = pretrain(given, **RECIPE)
    wait_before(job, 5)
    (job.home / "edits.json").write_text(json.dumps({"model": LAYOUTS["pp"]}))
    reload = begin(job, "reload")
    job.wait_log("stop_step", deadline_s=DEADLINE_S)
    release(job, 5)
    outcome(reload, code=1)
    wait_before(job, 7)
    assert lines(job, "the reload has failed")
    save(job, 7, 2, action="rollback")
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert resumed_from(job) == [0, 5, 2]
    assert_same_training(job, alone(plain, given))


@pytest.mark.parametrize("manager", ["named", "installed"])
def test_the_scripts_own_manager_saves_and_loads_every_checkpoint(pretrain, plain, manager):
    given = recipe("dp", ["raise:0:7"], steps=8, manager=manager)
    job = run(pretrain, given)
    assert [each["step"] for each in reports(job, "own load") if each["rank"] == 0] == [0, 4]
    assert sorted(path.name for path in job.home.glob("own*")) == ["own4", "own8"]
    assert_same_training(job, alone(plain, given))


def test_a_standby_checkpoint_has_the_state_of_an_external_loader(pretrain, plain):
    given = recipe("dp", ["barrier:11", "raise:0:11"], checkpoint={"save_interval": 500}, shuffles=True)
    job = run(pretrain, given, standby_interval=1)
    assert resumed_from(job)[1] >= 9
    assert not lines(job, "has started over")
    assert_same_training(job, alone(plain, given))


def test_plain_megatron_continues_from_the_writer_that_a_recipe_has_named(pretrain, plain, tmp_path):
    checkpoint = {"fully_parallel_save": False, "save_retain_interval": 4, "save_interval": 2}
    given = recipe("dp", checkpoint=checkpoint | WRITER, train={"exit_interval": 8})
    job = run(pretrain, given, save=str(tmp_path / "home/checkpoints"), most_recent_k=1)
    assert not writes_itself(job)
    assert steps_in(job.home / "checkpoints") == [4, 8]
    continued = plain(recipe("dp"), home="home", **RECIPE)
    assert resumed_from(continued) == [0, 8]
    assert_same_training(continued, alone(plain, recipe("dp")))


def test_a_command_line_script_has_the_rescue_and_standby_checkpoints(pretrain, plain):
    script = {"script": COMMAND_LINE, "old": UNIFIED}
    faults = ["barrier:6", "raise:1:6", "kill:0:11"]
    job = pretrain({"arguments": "--save checkpoints --save-interval 100", "faults": faults}, **script)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    _, after_exception, after_kill = resumed_from(job)
    assert (after_exception, writes_itself(job)) == (5, False)
    assert after_kill >= 5
    assert weights(job) == weights(plain({"arguments": ""}, **script))


@pytest.mark.parametrize("writer", [{}, {"fully_parallel_save": False}], ids=["perdure", "megatron"])
def test_a_training_of_bridge_continues_with_its_skips_its_milestones_and_its_account(pretrain, tmp_path, writer):
    saves = writer | {"save_interval": 2, "async_save": False}
    settings = {"save": str(tmp_path / "home/checkpoints"), "save_retain_interval": 4, "most_recent_k": 1}
    given = options("dp", [*holds(3), "preempt:0:5"], train={"train_iters": 14}, checkpoint=saves)
    first = pretrain(given, **settings)
    wait_before(first, 3)
    assert "skips steps 9-10" in save(first, 3, 2, "--skip", "9-10", action="rollback")
    assert first.wait_end(DEADLINE_S) == 143, first.output()[-6000:]

    second = run(pretrain, recipe("dp", ["kill:0:13"], checkpoint=saves), **settings)
    assert resumed_from(second)[:3] == [0, 2, 5]
    assert {step for _, step in states(second)} == {6, 7, 8, *range(11, 15)}
    assert steps_in(second.home / "checkpoints") == [3, 4, 8, 12, 14]  # the rollback has saved step 3
    assert not lines(second, "the training data has changed")
    listing = run_warm([PERDURE, "jobs", "--json", first.run_dir, second.run_dir], torch=False)
    [training] = json.loads(listing.stdout)["trainings"]
    assert (len(training["run_dirs"]), training["steps_gained"]) == (2, 14)
