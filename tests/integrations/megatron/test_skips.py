"""Real jobs with a batch that gives NaN on any device."""

import json
from datetime import datetime

import pytest

from perdure.cli.main import main
from perdure.integrations.megatron.rejected_tracker import record_skips, skipped_steps
from perdure.protocol.skips import Skip

from ...mentions import Mentions, unwrapped
from .jobs import DEADLINE_S, IN_PROCESS, SHORT, logged, options, reports, resume_results, resumed_from, weights
from .lm_jobs import OVERLAPS
from .lm_jobs import SCRIPT as MEGATRON_LM
from .lm_jobs import run as run_megatron_lm
from .writer_jobs import lines, run

release = pytest.mark.release

SPARE = {"nproc": 3, "active_world_size": 2}
BAD_BATCH = "nan:1:5:always"
WRITERS = {"perdure": {}, "megatron": {"fully_parallel_save": False, "async_save": False}}


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize("writer", ["perdure", pytest.param("megatron", marks=release)])
def test_a_bad_batch_is_skipped_also_after_an_exception_and_in_the_next_job(pretrain, undisturbed, writer, capsys):
    """The next job goes back before the skip, and has no option."""
    faults = (BAD_BATCH, "raise_in_forward:0:6", "preempt:0:7")
    given = options("dp", faults, train=SHORT, checkpoint=WRITERS[writer], inprocess_restart=IN_PROCESS)
    first = run(pretrain, given, code=143, skip_bad_batches=1, **SPARE)
    assert logged(first, "skip") == [Mentions("step 5", "train.iterations_to_skip=[5]")]
    assert "differs" not in resume_results(first)
    main(["inspect", str(first.run_dir)])
    assert unwrapped(capsys.readouterr().out).count("examine the batch of step 5") == 2
    second = run(pretrain, given, save=first.home / "checkpoints", ckpt_step=4)
    assert resumed_from(second)[-1] == 4
    assert weights(second) == undisturbed(train=SHORT | {"iterations_to_skip": [5]})
    assert lines(second, "ended with code 0") == [Mentions("step 5", "train.iterations_to_skip=[5]")]
    verdict = json.loads((second.run_dir / "verdict.json").read_text())
    assert verdict["remarks"]["skipped_steps"] == Mentions("step 5")


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
def test_another_experiment_in_the_same_save_skips_nothing(pretrain):
    blocks = {"train": {"train_iters": 4}, "validation": {"eval_iters": 0}, "checkpoint": {"load": None}}
    blocks["inprocess_restart"] = IN_PROCESS
    first = run(pretrain, options("dp", ["nan:1:2:always"], **blocks), skip_bad_batches=1, **SPARE)
    assert logged(first, "skip") == [Mentions("step 2")]
    second = run(pretrain, options("dp", rng={"seed": 7}, **blocks) | {"reports_batches": True}, nproc=1)
    assert resumed_from(second)[-1] == 0
    assert not second.log("skip")
    assert "skipped_steps" not in json.loads((second.run_dir / "verdict.json").read_text()).get("remarks", {})
    assert {each["step"] for each in reports(second, "batch")} == {1, 2, 3, 4}


@release
@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize("writer", WRITERS)
def test_a_fault_right_after_the_skip_is_exact(pretrain, undisturbed, writer):
    faults = ("nan:1:6:always", "raise_in_forward:0:7", "barrier:8", "kill:1:8", "barrier:10", "kill:0:10")
    job = run(pretrain, options("dp", faults, train=SHORT, checkpoint=WRITERS[writer]), skip_bad_batches=1, **SPARE)
    assert weights(job) == undisturbed(train=SHORT | {"iterations_to_skip": [6]})
    assert "differs" not in resume_results(job)


@release
@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize("fault", ["raise:0:7", "raise_in_forward:0:7"])
def test_the_step_before_a_skipped_one_is_rescued_exactly(pretrain, undisturbed, fault):
    train = SHORT | {"iterations_to_skip": [6]}
    job = run(pretrain, options("dp", (fault,), train=train))
    assert resumed_from(job) == [0, 5]
    assert weights(job) == undisturbed(train=train)


@release
@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize("writer", WRITERS)
def test_a_faulty_gpu_skips_nothing(pretrain, undisturbed, writer):
    faulty = {"error_injection_rate": 5, "error_injection_type": "persistent_error"}
    given = options("dp", train=SHORT, checkpoint=WRITERS[writer], rerun_state_machine=faulty)
    job = run(pretrain, given, skip_bad_batches=1, **SPARE)
    assert job.log("result")[-1]["verdict"] == "persistent"
    assert (logged(job, "skip"), lines(job, "no effect, because")) == ([], [])
    assert weights(job) == undisturbed(train=SHORT)


@release
@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
def test_without_reruns_the_end_names_the_step_that_megatron_must_skip(pretrain):
    job = pretrain(options("dp", ("nan:0:5:always",), train=SHORT), nproc=1, num_in_job_restarts=2)
    assert job.wait_end(DEADLINE_S) == 93
    assert job.reason() == Mentions("train.iterations_to_skip=[5]", "--skip-bad-batches 1")


@release
@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
def test_megatron_lm_alone_skips_the_step_that_perdure_has_written_to_its_tracker_file(pretrain, plain, tmp_path):
    tracker = f"--rerun-mode validate_results --result-rejected-tracker-filename {tmp_path / 'rejected.txt'}"
    given = {"arguments": f"{OVERLAPS} --save checkpoints --save-interval 4 {tracker}", "faults": [BAD_BATCH]}
    job = run_megatron_lm(pretrain, given, **SPARE)
    assert logged(job, "skip") == [Mentions("--iterations-to-skip 5")]
    alone = plain({"arguments": f"{OVERLAPS} {tracker}"}, script=MEGATRON_LM)
    assert "Will skip these iterations from tracker file: [5]" in alone.output()
    assert weights(job) == weights(alone)


def batches(job, without_step=None):
    """Return what each rank has read in each step, as sorted tuples."""
    read = ((each["step"], each["rank"], each["tokens"]) for each in reports(job, "batch"))
    return sorted(each for each in read if each[0] != without_step)


@release
@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
def test_a_skip_advances_the_loader_of_a_middle_stage(pretrain):
    three_stages = {"num_layers": 3, "pipeline_model_parallel_size": 3}

    def train(skipped):
        given = options(model=three_stages, train={"train_iters": 4, "iterations_to_skip": skipped})
        return run(pretrain, given | {"reports_batches": True}, nproc=3, home=f"skips{len(skipped)}")

    assert batches(train([2])) == batches(train([]), without_step=2)


@release
@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
def test_megatron_lm_skips_with_virtual_stages(pretrain):
    layout = "--num-layers 4 --pipeline-model-parallel-size 2 --num-layers-per-virtual-pipeline-stage 1"

    def train(home, skip=""):
        given = {"arguments": f"{layout} --train-iters 4 {skip}", "reports_batches": True}
        return run_megatron_lm(pretrain, given, home=home)

    assert batches(train("skipping", "--iterations-to-skip 2")) == batches(train("whole"), without_step=2)


def megatrons_line(job, rank, step, status):
    place = f"node=n0 device=0 jobID={job} rank={rank} iteration={step}"
    return f"ts={datetime.now()} {place} status=RerunValidationStatus.{status} result=nan message='found NaN'\n"


def test_the_tracker_file_is_read_as_megatron_reads_it(tmp_path):
    rows = [
        *[(1, 0, 7, "INITIAL_RUN"), (1, 0, 7, "FIRST_RERUN_REPRODUCIBLE"), (2, 0, 7, "SECOND_RERUN_REPRODUCIBLE")],
        *[(1, 0, 8, "INITIAL_RUN"), (1, 0, 8, "FIRST_RERUN_REPRODUCIBLE")],  # only once
        *[(1, 0, 9, "RERUN_DISABLED"), (2, 0, 9, "RERUN_DISABLED"), (2, 1, 9, "RERUN_DISABLED")],  # several ranks
    ]
    path = tmp_path / "rejected.txt"
    assert skipped_steps(path) == []
    path.write_text("".join(megatrons_line(*row) for row in rows))
    assert skipped_steps(path) == [7]


def test_a_skip_is_written_once_and_can_be_withdrawn(tmp_path):
    path = tmp_path / "rejected.txt"
    for _ in range(2):
        record_skips(path, [Skip(5, 3), Skip(9, 0)])
    assert (skipped_steps(path), len(path.read_text().splitlines())) == ([5, 9], 4)
    record_skips(path, [Skip(5, 3, is_withdrawn=True), Skip(9, 0)])
    assert skipped_steps(path) == [9]
