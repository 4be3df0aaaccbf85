"""Bridge jobs with the real Energon have plain Bridge's samples and bits after any fault."""

import json
import re
import shutil
import signal
import tarfile

import pytest

from ...mentions import Mentions
from ..extra_packages import python_path
from .conftest import HERE
from .fp8_jobs import fp8_options, states
from .jobs import DEADLINE_S, IN_PROCESS, TWO_STAGES, logged, options, reports, resumed_from, tracked_step, weights
from .test_replication_alone import EVENTS, STEP, WITH_SPARE, private_directory_of, take_node_of_rank_0

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

SCRIPT = "energon_job.py"
RARE = {"save_interval": 500, "async_save": False}
LOCAL = RARE | {
    "non_persistent_ckpt_type": "local",
    "non_persistent_local_ckpt_dir": "local",
    "non_persistent_save_interval": 3,
}


def energon_options(layout="dp", faults=(), *, steps, replicas=1, checkpoint=RARE, **blocks):
    train = {"train_iters": steps, "global_batch_size": 2 * replicas}
    given = options(layout, faults, train=train, checkpoint=checkpoint, **blocks)
    return given | {"energon": python_path("cuda/bridge-requirements")}


def batches(job):
    return {(each["rank"], each["step"], each["tokens"]) for each in reports(job, "batch")}


@pytest.fixture
def assert_like_plain(plain):
    def compare(job, layout="dp", *, nproc=1, old=False, **sizes):
        given = energon_options(layout, checkpoint={"save": None, "load": None}, **sizes)
        undisturbed = plain(given, nproc=nproc, script=SCRIPT, old=old)
        assert batches(job) == batches(undisturbed)
        assert weights(job) == weights(undisturbed)

    return compare


def run(pretrain, given, *, nproc=1, code=0, **settings):
    job = pretrain(given, script=SCRIPT, nproc=nproc, **settings)
    assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
    return job


def guides_row():
    """Return the point to which the manual says that a job with Energon goes back, by the kind of fault."""
    page = (HERE.parents[2] / "docs" / "faults.md").read_text()
    header, *rows = (line.split(" | ") for line in re.findall(r"^\| (.+) \|$", page, re.M))
    (row,) = (cells for cells in rows if "Energon" in cells[0])
    return dict(zip(header[1:], row[1:], strict=True))


@pytest.mark.gpus(3)
def test_a_pipeline_goes_through_the_faults_of_the_guides_column(pretrain, assert_like_plain, capsys):
    faults = [*EVENTS, "barrier:15", "kill:1:15", "barrier:18", "raise:0:18", "preempt:0:19"]
    given = energon_options("pp", faults, steps=24)
    job = pretrain(given, script=SCRIPT, **WITH_SPARE)
    with private_directory_of(job.home) as directory:
        promised = take_node_of_rank_0(job, directory, capsys)
        assert job.wait_end(2 * DEADLINE_S) == 143, job.output()[-6000:]
        stopped = job.log("stop_step")[0]["step"]
        assert tracked_step(job) == stopped
        assert logged(job, "at_risk")[0] == Mentions("Bridge writes", "external")
        job = run(pretrain, given, **WITH_SPARE)
    _, after_node, after_kill, after_exception, after_stop = resumed_from(job)
    assert max(STEP - 1 - promised, 1) <= after_node <= after_kill <= after_exception
    assert after_node < after_exception
    assert after_stop == stopped
    assert_like_plain(job, "pp", nproc=2, steps=24)
    assert guides_row() == {
        "An exception or a hang": "The standby checkpoint",
        "A dead process or a failed GPU": "The standby checkpoint",
        "A lost node": "The local checkpoint",
    }


def test_bridge_0_6_needs_no_option_for_an_exception_a_kill_and_a_time_limit(pretrain, plain):
    machine = {"script": "unedited_energon_job.py", "nproc": 2, "old": "0.6"}
    given = fp8_options("bf16", model=TWO_STAGES, train={"train_iters": 12}, checkpoint={"save_interval": 3})
    given["energon"] = python_path("cuda/bridge-requirements")
    expected = states(plain(given, **machine))
    given["faults"] = ["raise:1:3", "kill:0:8", "hold:0:9"]

    def submit():
        """The run directory only shows the harness where the log is."""
        return pretrain(given, launcher=lambda order: ["--nproc=2", "--run-dir=run"], **machine)

    job = submit()
    job.wait_for((job.home / "hold:0:9").exists, "the step of the time limit", 3 * DEADLINE_S)
    job.agents["n0"].send_signal(signal.SIGUSR1)
    job.wait_for(lambda: "all ranks stop after" in job.output(), "the stop", DEADLINE_S)
    (job.home / "release:9").touch()
    assert job.wait_end(DEADLINE_S) == 75, job.output()[-6000:]
    stopped = max(step for _, step in states(job))

    job = submit()
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    start, after_exception, after_kill, after_time_limit = resumed_from(job)
    assert 0 == start < after_exception < 3  # a standby checkpoint
    assert after_kill >= 6
    assert after_time_limit == stopped
    assert states(job) == expected
    assert not [line for line in job.log() if "external loader" in line["text"]], "each checkpoint has the state"


@release
def test_bridge_0_6_catches_up_a_checkpoint_without_a_state_and_then_keeps_one(pretrain, assert_like_plain):
    given = energon_options(steps=8, checkpoint=RARE | {"save_interval": 3})
    given["blocks"]["train"]["exit_interval"] = 2
    saved = run(pretrain, given, old="0.6").home / "checkpoints"
    (saved / "energon/iter_0000002").rename(saved / "energon/iter_0000001")  # only another step has a state
    origin = saved / "iter_0000002/perdure_origin.json"
    origin.write_text(json.dumps(json.loads(origin.read_text()) | {"first_batches": None}))
    for standby in saved.glob("standby_*"):
        shutil.rmtree(standby)

    job = run(pretrain, energon_options("dp", ["kill:0:6"], steps=8, checkpoint=RARE | {"save_interval": 3}), old="0.6")
    assert resumed_from(job)[:2] == [0, 2]
    assert resumed_from(job)[2] >= 3
    assert [line["text"] for line in job.log() if "started over" in line["text"]] == [Mentions("2 batches", "state")]
    assert_like_plain(job, steps=8, old="0.6")


def test_a_state_is_right_before_every_worker_has_delivered(plain):
    given = energon_options(steps=0) | {"reports_states": True}
    output = plain(given, nproc=1, script=SCRIPT).output()
    assert "corrected=False: [False, False, True]" in output, "Energon no longer needs the correction"
    assert "corrected=True: [True, True, True]" in output


@release
@pytest.mark.parametrize(
    ("blocks", "old"), [({}, False), ({"inprocess_restart": IN_PROCESS}, False), ({}, "0.7")], ids=str
)
def test_a_standby_checkpoint_and_a_save_in_the_first_step_after_a_resume_are_exact(
    pretrain, assert_like_plain, blocks, old
):
    faults = ("raise:0:9", "kill:0:10", "raise:0:11")
    given = energon_options("dp", faults, steps=14, checkpoint=RARE | {"save_interval": 10}, **blocks)
    job = run(pretrain, given, standby_interval=1, old=old)
    assert resumed_from(job) == [0, 8, 9, 10]
    assert_like_plain(job, steps=14, old=old)


@release
@pytest.mark.gpus(3)
def test_a_local_checkpoint_without_the_loaders_state_is_not_used(pretrain, assert_like_plain):
    given = energon_options("dp", ["kill_in_loader_save:1:6"], steps=8, replicas=2, checkpoint=LOCAL)
    job = run(pretrain, given, **{name: value for name, value in WITH_SPARE.items() if name != "replication"})
    assert resumed_from(job) == [0, 3]
    assert logged(job, "struck") == [Mentions("step 6", "data loader is missing")]
    assert not job.log("suspect")
    assert_like_plain(job, nproc=2, steps=8, replicas=2)


@pytest.mark.parametrize("hides_state", [False, pytest.param(True, marks=release)])
def test_standby_checkpoints_need_no_setting(pretrain, assert_like_plain, hides_state):
    job = run(pretrain, energon_options("dp", ["raise:0:2"], steps=3, dataset={"hides_state": hides_state}))
    assert resumed_from(job) == [0, 1]
    assert_like_plain(job, steps=3)


@release
@pytest.mark.stub
def test_a_stored_copy_with_a_loader_still_resumes(pretrain, plain, tmp_path):
    with tarfile.open(HERE.parents[1] / "stored" / "megatron-standby-2.tar.xz") as archive:
        archive.extractall(tmp_path / "home" / "checkpoints", filter="data")
    given = energon_options(steps=12)
    job = run(pretrain, given, save=tmp_path / "home" / "checkpoints", ckpt_step=8, standby_interval=1)
    assert resumed_from(job) == [8]
    assert weights(job) == weights(plain(given, nproc=1, script=SCRIPT))
