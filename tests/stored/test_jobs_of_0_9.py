"""The jobs that 0.9.0 has left show the same history, and continue as job-99302b1e/README.md says.

tests/integrations/megatron/test_stored_jobs.py continues those of Megatron Bridge.
"""

import json
import sys
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory.training_file import IN_HOME
from perdure.controller.history.reader import HistoryReader
from perdure.controller.journal.counts import past_of
from perdure.controller.journal.run_directory import RunDirectory
from perdure.controller.model.build import build_model

from ..mentions import Mentions
from .test_stopped_job import VARYING, assert_prints, each_command
from .test_unfinished_jobs import Lines
from .two_nodes import implied_tier, restore_tier, run_nodes, unpack

SAMPLE = Path(__file__).with_name("job-99302b1e")
ORIGINAL_SAVE = "/tmp/sample-0.9.0/checkpoints"
NODE_RECORDS = "*/.perdure-training-*.json"
PREFIXES = {"stored": ""} | {name: f"{name}-" for name in ("requeued", "killed", "bridge-skips", "bridge-full")}
UNDISTURBED = ("rank 0 ends with 1c326e3c08cd49ff", "rank 1 ends with 842c70c2cfceb161")
"""What `torchrun --nproc-per-node 2 train.py --plain` prints."""
SCRIPT = ("--", sys.executable, "train.py")
REQUEUED = {"SLURM_RESTART_COUNT": "3"}


def archive(name):
    return pytest.mark.parametrize("job", [name], indirect=True)


@pytest.fixture
def job(request, tmp_path, monkeypatch):
    """Unpack an archive into the working directory."""
    unpack(SAMPLE / f"{request.param}.tar.xz", tmp_path, "train.py", "perdure.toml")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def local_tier(job):
    with implied_tier(job) as directory:
        if (job / "shm").exists():
            restore_tier(job, directory)
        yield directory


def record_new_path(job, records):
    """Make the training's records name this copy's `save`, as if that had the original's path. They keep the inode."""
    for record in records:
        record.write_text(record.read_text().replace(ORIGINAL_SAVE, str(job / "checkpoints")))


def continue_job(job, *flags, env=None):
    """Run both nodes to the end, check the result, and return their output."""
    output = run_nodes(job, *flags, *SCRIPT, env=env)
    assert all(line in output for line in UNDISTURBED), output
    return output


@pytest.mark.parametrize(("job", "prefix"), PREFIXES.items(), indirect=["job"])
@each_command
def test_the_commands_print_what_the_release_printed(job, local_tier, prefix, capsys, monkeypatch, command, printed):
    record_new_path(job, local_tier.glob(NODE_RECORDS))  # the listing finds the implied tier by that path
    options = {}
    if prefix == "bridge-full-":
        # The release did not verify Megatron's checkpoint. The size of its subdirectory depends on the file system.
        options = {"varying": (*VARYING, ".0.bytes", ".0.verified")}
    files = SAMPLE / f"{prefix}{printed}", SAMPLE / f"{prefix}status.json"
    assert_prints(command, *files, capsys, monkeypatch, **options)


@archive("bridge-skips")
def test_the_advice_blames_no_batch_that_has_since_passed(job):
    """The batch of step 10 is bad. Steps 15 and 16 have failed because of a damaged state."""
    model = build_model(HistoryReader(job / "run").read(), 0.0)
    bad_batch = Mentions("the batch of step 10", "skipped")
    passed_15, passed_16 = (Mentions("checkpoint of step 12", f"step {step} has passed") for step in (15, 16))
    actions = [incident.action for incident in model.incidents]
    assert actions == [bad_batch, bad_batch, passed_15, passed_15, passed_16, passed_15]


@archive("bridge-full")
def test_steps_beyond_the_checkpoint_of_a_stopped_job_are_progress(job):
    run = RunDirectory(job / "run")
    run.rotate_finished()
    past = past_of(run, Lines())
    assert past.unstored_stops == 1
    assert not past.is_exceeded_by((0, 4))
    assert past.is_exceeded_by((0, 12))


@pytest.mark.fault
@archive("requeued")
def test_the_requeued_job_continues_as_its_second_retry(job, local_tier):
    output = continue_job(job, "--num-job-retries-on-failure=2", env=REQUEUED)
    assert output == Mentions("previous attempt was killed", "retry 2 of 2")
    assert "resumes from step 14" in output


@pytest.mark.fault
@archive("requeued")
def test_the_requeued_job_ends_if_it_may_have_only_one_retry(job, local_tier):
    output = run_nodes(job, "--num-job-retries-on-failure=1", *SCRIPT, env=REQUEUED, code=93)
    assert output == Mentions("previous attempt was killed", "not trying again")


@pytest.mark.fault
@archive("killed")
def test_the_killed_job_continues_from_its_local_tier(job, local_tier):
    assert "resumes from step 27 (local tier)" in continue_job(job)


@pytest.mark.fault
@archive("killed")
def test_a_copy_of_the_killed_job_at_the_originals_path_keeps_the_local_tier_unused(job, local_tier):
    record_new_path(job, [job / "checkpoints" / IN_HOME, *local_tier.glob(NODE_RECORDS)])
    output = continue_job(job)
    if not json.loads((job / "checkpoints" / IN_HOME).read_text())["inode"]:  # this file system cannot show a copy
        assert "resumes from step 27 (local tier)" in output
        return
    assert output == Mentions("another inode", "ckpt_step = 27")
    assert "resumes from step 24" in output
    assert len(list(local_tier.glob("*/iter_0000027.*"))) == 2


@pytest.mark.fault
@archive("stored")
def test_the_stopped_job_continues_from_a_disowned_checkpoint_on_request(job, local_tier):
    assert "resumes from step 27 (local tier)" in continue_job(job, "--ckpt-step=27")
