"""Every process of a Megatron job trains the same configuration on the same data, or the job is refused."""

import json

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...suites import in_release
from .jobs import BRIDGES, DEADLINE_S, options, reports, resumed_from
from .writer_jobs import lines

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SCRIPT = "configuration_job.py"
FEW_STEPS = {"train_iters": 6}
CYCLIC = {"dataloader_type": "cyclic"}
BLOCKING = {"async_save": False}


def ended(job, code):
    assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
    return job


def test_replacements_build_the_first_configuration_and_an_edit_is_undone(pretrain):
    """The job has a hot spare by its script's choice, and a Bridge that differs only in its version number."""
    restart = {"enabled": True, "granularity": "rank", "active_world_size": 1}
    faults = ("kill:0:1", "kill:0:2", "hold:0:4", "kill:0:5", "kill:0:6")
    checkpoint = BLOCKING | {"save_interval": 1}
    given = options("dp", faults, train=FEW_STEPS, inprocess_restart=restart, checkpoint=checkpoint)
    job = pretrain(given | {"batch_per_rank": 2, "new_bridge": "nothing"}, script=SCRIPT)
    job.wait_for((job.home / "hold:0:4").exists, "step 4", DEADLINE_S)
    assert len({report["pid"] for report in reports(job, "begin")}) == 3

    edit = job.home / "edit"
    edit.write_text(json.dumps({"optimizer": {"lr": 0.5}}))
    edit.rename(job.home / "edited.json")
    (job.home / "release:4").touch()
    ended(job, 0)
    assert lines(job, "optimizer.lr = 0.5 instead of 0.0003")
    assert {report["rate"] for report in reports(job, "batch")} == {0.0003}
    assert {report["size"] for report in reports(job, "batch")} == {4}
    assert not lines(job, "Bridge writes the checkpoints itself")
    assert (job.home / "checkpoints/iter_0000005/manifest.json").exists()


@pytest.mark.parametrize(("writer", "nproc"), [({}, 1), in_release(BRIDGES, 2)], ids=["writer", "bridge"])
def test_a_script_with_another_save_in_each_process_continues_in_the_first(pretrain, writer, nproc):
    given = options("dp", ("raise:0:6",), train=FEW_STEPS, checkpoint=writer | BLOCKING)
    job = ended(pretrain(given | {"own_directory": True}, nproc=nproc, script=SCRIPT), 0)
    assert resumed_from(job)[1] >= 4
    [directory] = {checkpoint.parent for checkpoint in job.home.glob("run-*/iter_*")}
    assert (directory / "iter_0000006").is_dir()


@pytest.mark.parametrize(("writer", "relaunches"), [({}, False), in_release(BRIDGES, True)], ids=["writer", "bridge"])
def test_a_cyclic_loader_keeps_its_world_size(pretrain, writer, relaunches):
    given = options("dp", ("kill:1:6",), train=FEW_STEPS, dataset=CYCLIC, checkpoint=writer | BLOCKING)
    shrinks = {"granularity": "rank", "respawn": False, "min_world_size": 1, "inexact_data": "refuse"}
    job = ended(pretrain(given, **shrinks), ExitCode.WORLD_TOO_SMALL)
    assert "cannot continue its data on fewer (inexact_data)" in job.reason()
    assert {report["world"] for report in reports(job, "begin")} == {2}
    assert "perdure_origin" not in job.output()
    assert not lines(job, "is now smaller")
    if relaunches:
        job = ended(pretrain(given, nproc=1), ExitCode.STATE_MISMATCH)
        assert "resume on 2 ranks, or accept that with inexact_data=resize" in job.reason()
        job = ended(pretrain(given, nproc=1, inexact_data="resize"), 0)
        assert lines(job, "which inexact_data=resize allows")


@pytest.mark.release
def test_megatron_lm_refuses_another_size_for_a_cyclic_loader_of_its_own_checkpoint(pretrain, plain):
    arguments = "--save checkpoints --load checkpoints --save-interval 2 --dataloader-type cyclic"
    plain({"arguments": f"{arguments} --exit-interval 2"}, home="home", script="tiny_megatron_lm.py")
    job = ended(pretrain({"arguments": arguments}, nproc=1, script="tiny_megatron_lm.py"), ExitCode.STATE_MISMATCH)
    assert "on 1 instead of 2 ranks" in job.reason()


def test_a_second_experiment_by_samples_starts_over_and_unknown_state_is_left_to_bridge(pretrain):
    blocks = {
        "train": {"train_iters": None, "train_samples": 8},
        "scheduler": {"lr_warmup_iters": 0, "lr_decay_iters": None},
        "checkpoint": BLOCKING | {"load": None},
    }
    for rate, addition, name in ((0.001, "entry", "curriculum"), (0.01, "file", "curriculum.json")):
        given = options(**blocks, optimizer={"lr": rate}) | {"new_bridge": addition}
        job = ended(pretrain(given, nproc=1, script=SCRIPT), 0)
        [line] = lines(job, "local save, because Bridge writes the checkpoints itself")
        assert f"that perdure's writer does not know: {name}" in line
    assert resumed_from(job) == [0, 0]
