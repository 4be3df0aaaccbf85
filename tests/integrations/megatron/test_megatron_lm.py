"""Megatron-LM's `pretrain()` from the megatron-core wheel, with real faults."""

import os
import shutil
import signal

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from ...faults.operator_commands import ask, steps_in
from ...faults.restart_parts import assert_divided, restarts_in
from ...mentions import Mentions
from ...suites import in_release
from .held_jobs import holds, save, saved, wait_before
from .jobs import DEADLINE_S, processes, reports, resume_results, resumed_from, tracked_step, weights
from .lm_jobs import OVERLAPS, SCRIPT, run
from .writer_jobs import largest_shard, lines, risk_warnings, steps

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
SAVES = "--save checkpoints --save-interval 4"
LOCAL = "--non-persistent-ckpt-type local --non-persistent-local-ckpt-dir local --non-persistent-save-interval 3"
ASYNC = "--async-save --use-persistent-ckpt-worker"
IN_PROCESS = "--inprocess-restart"
OWN_WRITER = "--no-ckpt-fully-parallel-save"
"""An option that only Megatron-LM's own writer obeys."""
_bases = []


def steps_in_tensorboard(directory):
    events = EventAccumulator(str(directory), purge_orphaned_data=False).Reload()
    return {event.step for event in events.Scalars("lm loss")}


@pytest.fixture
def base(plain, tmp_path_factory):
    """Return a directory with a checkpoint of step 2 that Megatron-LM has written without perdure."""
    if not _bases:
        directory = tmp_path_factory.mktemp("base")
        plain(
            {"arguments": f"--save {directory} --save-interval 2 --exit-interval 2"},
            nproc=1,
            home="base",
            script=SCRIPT,
        )
        _bases.append(directory)
    return _bases[0]


@pytest.mark.gpus(3)
def test_a_job_obeys_commands_and_survives_faults_and_plain_megatron_continues(pretrain, plain, tmp_path):
    root = tmp_path / "home" / "checkpoints"
    faults = ["nan:1:2", *holds(3, 6), "raise_in_forward:0:5", "barrier:9", "kill:1:9", "preempt:0:10"]
    logs = f"--tensorboard-dir {tmp_path / 'events'} --exit-duration-in-mins 600"
    given = {"arguments": f"--enable-ft-package {OVERLAPS} {logs}", "faults": faults}
    settings = {"save": root, "save_interval": 6, "active_world_size": 2, "standby_interval": 1}
    job = pretrain(given, nproc=3, script=SCRIPT, granularity="rank", recovery_timeout=60, **settings)
    wait_before(job, 3)
    assert "step 3 is committed" in save(job, 3, "--keep")
    wait_before(job, 6)
    assert (resumed_from(job), processes(job)) == ([0, 4], 4)
    assert {1, 2, 3, 4} <= steps_in_tensorboard(tmp_path / "events"), "a replaced process has written its events"
    ask(job, "set", "most_recent_k=1")
    assert "resumes from step 3" in save(job, 6, 3, action="rollback")
    assert job.wait_end(DEADLINE_S) == 128 + signal.SIGTERM, job.output()[-6000:]
    assert resumed_from(job) == [0, 4, 3, 8]
    assert resume_results(job)[1] == "verified", "the rollback repeats step 4"
    assert {each["nvls"] for each in reports(job, "begin")} == {None}
    assert len({each["start_time"] for each in reports(job, "begin") if each["rank"] == 0}) == 1
    assert {(line["step"], line["verdict"]) for line in job.log("result")} == {(2, "transient")}
    assert (tracked_step(job), steps(job, having="manifest.json")) == (10, steps_in(root))
    assert steps_in(root)[0] == 3

    arguments = f"{OVERLAPS} --load {root} --dist-ckpt-strictness raise_all"
    continued = plain({"arguments": arguments}, home="continued", script=SCRIPT)
    assert resumed_from(continued) == [10]
    assert weights(continued) == weights(plain({"arguments": OVERLAPS}, script=SCRIPT))


@pytest.mark.parametrize(
    ("mode", "nproc"), [("", 1), in_release(f"{OWN_WRITER} {ASYNC} {IN_PROCESS}", 2)], ids=["writer", "own"]
)
def test_a_growing_batch_is_relaunched_until_a_requested_exit_and_one_fault_is_injected(pretrain, plain, mode, nproc):
    schedule = "--step-batch-size-schedule '0:4 128:8 384:12' --exit-interval 4"  # it grows after steps 2 and 4
    injector = "--fault-injector-ranks 0 --fault-injector-fault-types sigkill --fault-injector-fault-delay 0"
    arguments = f"{schedule} {SAVES} {mode} {injector} --fault-injector-delay-start-iteration 0"
    given = {"arguments": arguments, "faults": ["hang_in_first_round:0:2"]}  # the signal may be late
    job = run(pretrain, given, nproc=nproc, max_rank_faults=2, standby_interval="off")
    assert (resumed_from(job), tracked_step(job), len(job.log("recovered"))) == ([0, 0, 2], 4, 1)
    assert "fault injector is armed only once" not in job.output(), "that needs no action"
    assert weights(job) == weights(plain({"arguments": schedule}, nproc=nproc, script=SCRIPT))


@pytest.mark.release
def test_a_relaunch_that_cannot_resume_does_not_loop(pretrain):
    given = {"arguments": f"--step-batch-size-schedule '0:4 128:8' {SAVES} --freeze-all-layers"}
    job = run(pretrain, given, 90, nproc=1, max_rank_faults=1)
    assert lines(job, "did not resume from step 2")


@pytest.mark.parametrize("writer", ["", in_release(OWN_WRITER)], ids=["writer", "own"])
def test_a_damaged_checkpoint_falls_back(pretrain, plain, writer):
    arguments = "--save checkpoints --load checkpoints --save-interval 2 --train-iters 6"
    reference = plain({"arguments": arguments}, nproc=1, home="home", script=SCRIPT)
    expected = weights(reference)
    os.truncate(largest_shard(reference, 6), 1000)
    largest_shard(reference, 4).write_bytes(bytes(largest_shard(reference, 4).stat().st_size))
    job = run(pretrain, {"arguments": f"{arguments} {writer}"}, nproc=1)
    assert (resumed_from(job), tracked_step(job), weights(job)) == ([0, 2], 6, expected)
    assert len(lines(job, "is damaged, and is not used")) >= 2


@pytest.mark.parametrize("mode", [ASYNC, in_release("--ckpt-format torch")], ids=["async", "legacy"])
def test_megatrons_own_writer_commits_before_its_callbacks(pretrain, tmp_path, mode):
    given = {"arguments": f"--save checkpoints --save-interval 2 --train-iters 6 {mode}", "reports_saves": True}
    job = run(pretrain, given, nproc=1, save=tmp_path / "home" / "checkpoints", most_recent_k=2)
    assert len(risk_warnings(job, "Megatron-LM writes the checkpoints itself")) == 1
    assert [(each["step"], each["tracked"]) for each in reports(job, "saved")] == [(n, [n, n]) for n in (2, 4, 6)]
    assert saved(job, "checkpoint") == [2, 4, 6]
    assert steps_in(job.home / "checkpoints") == [4, 6]


@pytest.mark.release
def test_a_version_that_saves_more_keeps_its_own_writer(pretrain):
    given = {"arguments": f"{SAVES} {ASYNC} --train-iters 5", "new_entry": "curriculum"}
    job = run(pretrain, given, nproc=1)
    [line] = lines(job, "local save, because Megatron-LM writes the checkpoints itself")
    assert "that perdure's writer does not know: curriculum" in line
    assert (steps(job), steps(job, having="manifest.json")) == ([4, 5], [])


@pytest.mark.release
def test_a_version_that_loads_through_another_module_resumes(pretrain):
    job = run(pretrain, {"arguments": f"{SAVES} --train-iters 4", "faults": ["raise:0:3"], "moves_load": True}, nproc=1)
    assert resumed_from(job) == [0, 2]


@pytest.mark.release
def test_a_script_that_wraps_the_save_keeps_megatrons_writer(pretrain):
    job = run(pretrain, {"arguments": f"{SAVES} --train-iters 5", "wraps_save": True}, nproc=1)
    [line] = risk_warnings(job, "Megatron-LM writes the checkpoints itself")
    assert "the script's own save_checkpoint" in line
    assert sorted(path.name for path in job.home.glob("extra*")) == ["extra4", "extra5"]


@pytest.mark.release
@pytest.mark.parametrize("writer", ["", f"{OWN_WRITER} {ASYNC}"], ids=["writer", "own"])
def test_the_last_step_is_saved_although_a_fault_precedes_the_final_save(pretrain, writer):
    given = {"arguments": f"{SAVES} {LOCAL} {OVERLAPS} {writer} --train-iters 6", "dies_at_end": True}
    job = run(pretrain, given, nproc=1)
    assert (resumed_from(job), tracked_step(job)) == ([0, 6], 6)
    assert "no step ran" not in job.reason()
    if not writer:
        assert "no step ran" in run(pretrain, {"arguments": given["arguments"]}, nproc=1).reason()


@pytest.mark.release
def test_a_feature_that_cannot_be_reset_gets_new_processes_and_the_save_at_a_fault(pretrain):
    arguments = f"{SAVES} {IN_PROCESS} --train-iters 4 --moe-routing-trace-path traces"
    given = {"arguments": arguments, "faults": ["raise:0:3"]}
    job = run(pretrain, given, nproc=1)
    assert (resumed_from(job), processes(job)) == ([0, 2], 2)
    assert lines(job, "moe_routing_trace_path, which cannot be reset")
    assert_divided(restarts_in(job)[-1])


@pytest.mark.release
def test_a_release_checkpoint_is_finetuned_in_its_own_directory(pretrain, plain, base, tmp_path):
    checkpoints = tmp_path / "home" / "checkpoints"
    shutil.copytree(base / "iter_0000002", checkpoints / "release")
    (checkpoints / "latest_checkpointed_iteration.txt").write_text("release")
    arguments = f"--load {checkpoints} --finetune --train-iters 4"
    expected = weights(plain({"arguments": arguments}, nproc=1, script=SCRIPT))
    job = run(pretrain, {"arguments": f"{arguments} {SAVES}", "faults": ["raise:0:1", "raise:0:3"]}, nproc=1)
    assert (resumed_from(job), weights(job)) == ([0, 0, 2], expected)


@pytest.mark.release
@pytest.mark.parametrize(
    "arguments",
    [
        "--tensor-model-parallel-size 2 --swiglu",
        "--num-layers 2 --pipeline-model-parallel-size 2",
        f"--data-parallel-random-init {LOCAL} {ASYNC}",
        "--num-experts 4 --expert-model-parallel-size 2 --disable-bias-linear --moe-token-dispatcher-type alltoall",
    ],
    ids=["tp", "pp", "seeds", "ep"],
)
def test_rescues_are_exact_in_parallel_layouts(pretrain, plain, arguments):
    arguments += " --train-iters 6"
    job = run(pretrain, {"arguments": f"{arguments} {SAVES} {IN_PROCESS}", "faults": ["raise:1:3", "raise:0:6"]})
    assert (resumed_from(job), processes(job)) == ([0, 2, 5], 2)
    arguments = arguments.replace(LOCAL, "")
    assert weights(job) == weights(plain({"arguments": arguments}, script=SCRIPT))
    continued = plain(
        {"arguments": f"{arguments} --load {job.home}/checkpoints --ckpt-step 4"}, home="4", script=SCRIPT
    )
    assert (resumed_from(continued), weights(continued)) == ([4], weights(job))


@pytest.mark.release
def test_an_evaluation_and_another_model_find_the_checkpoint_of_perdures_writer(pretrain, tmp_path):
    settings = {"nproc": 1, "save": tmp_path / "home" / "checkpoints"}
    run(pretrain, {"arguments": "--train-iters 2"}, **settings)
    job = run(pretrain, {"arguments": "--train-iters 2 --skip-train"}, **settings)
    assert "validation loss at iteration 2 on validation set" in job.output()
    job = pretrain({"arguments": "--num-attention-heads 2"}, script=SCRIPT, max_iterations=1, **settings)
    assert job.wait_end(DEADLINE_S) != 0
    assert "num_attention_heads value from checkpoint (4)" in job.output()


@pytest.mark.parametrize(
    ("first_load", "saves", "faults", "steps"),
    [
        in_release(
            "--load {} --finetune --no-load-optim", f"{SAVES} {IN_PROCESS}", ["raise:0:1", "raise:0:6"], [0, 0, 5]
        ),
        (
            "--pretrained-checkpoint {}",
            f"{SAVES} {LOCAL} {OWN_WRITER} {IN_PROCESS} --save-interval 8",
            ["raise_after_local_save:0:6"],
            [0, 3],
        ),
        in_release("--load {} --no-load-optim --no-load-rng", SAVES, ["raise:0:6"], [2, 5]),
        in_release("", SAVES, ["kill:0:6"], [0, 5]),
    ],
    ids=["finetune", "pretrained_and_local", "no_load_optim", "no_load"],
)
def test_options_for_the_first_load_apply_once(pretrain, plain, base, first_load, saves, faults, steps):
    first_load = first_load.format(base)
    given = {"arguments": f"{first_load} {saves}", "faults": faults}
    job = pretrain(given, nproc=1, script=SCRIPT, standby_interval="off" if LOCAL in saves else 1)
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == steps
    assert weights(job) == weights(plain({"arguments": first_load}, nproc=1, script=SCRIPT))


def test_a_checkpoint_that_holds_another_step_is_refused(pretrain, base, tmp_path):
    checkpoints = tmp_path / "home" / "checkpoints"
    shutil.copytree(base / "iter_0000002", checkpoints / "iter_0000008")
    (checkpoints / "latest_checkpointed_iteration.txt").write_text("8")
    job = pretrain({"arguments": f"{SAVES} --load checkpoints"}, nproc=1, script=SCRIPT, max_iterations=1)
    assert job.wait_end(DEADLINE_S) != 0
    assert "at step 2 after Megatron-LM's load, but the round resumes from step 8" in job.output()


def test_a_call_without_the_global_arguments_ends_the_job(pretrain, tmp_path):
    script = tmp_path / "without_arguments.py"
    script.write_text(
        "import perdure.megatron\n"
        "perdure.megatron.enable()\n"
        "from megatron.training import pretrain\n"
        "pretrain(None, None, None, None)\n"
    )
    job = pretrain({}, script=script, nproc=1)
    assert job.wait_end(DEADLINE_S) == 78, job.output()
    assert job.reason() == Mentions("parse_and_validate_args", "--plain")
