"""A job that an earlier version left unfinished starts again with its counts, and newer formats are refused."""

import json
import shutil
from pathlib import Path

import pytest

from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.journal.counts import past_of
from perdure.controller.journal.format import FORMAT
from perdure.controller.journal.identity import job_identity
from perdure.controller.journal.journal import read_header, read_records
from perdure.controller.journal.lease import read_holder
from perdure.controller.journal.limits_file import LimitsFile
from perdure.controller.journal.run_directory import RunDirectory, RunDirectoryError, attempt_number
from perdure.protocol.run_files.endpoint import Endpoint, EndpointError
from perdure.protocol.run_files.keys import KeysError, create_keys, load_keys
from perdure.protocol.run_files.verdict import RESTARTED, JobEnd
from perdure.protocol.run_files.versions import NewerFormat

from ..faults.harness import Job

HERE = Path(__file__).parent
SAMPLES = {"unfinished/dce0f70": 1, "unfinished/782fc1d": 3, "unfinished/b299275b": 3, "journal-2": 3}
"""The unfinished attempt of each sample. It had two faults at step 7, and each earlier attempt had one."""


class Lines(list):
    def line(self, event) -> None:
        self.append(event.text)


def copy_of(sample: str, tmp_path: Path) -> RunDirectory:
    shutil.copytree(HERE / sample, tmp_path / "run")
    (tmp_path / "run").chmod(0o755)
    return RunDirectory(tmp_path / "run")


@pytest.mark.parametrize(("sample", "attempt"), SAMPLES.items())
def test_the_files_open_and_a_requeue_continues_the_retry_count(tmp_path: Path, sample: str, attempt: int) -> None:
    run, lines = copy_of(sample, tmp_path), Lines()
    assert read_header(run.journal).attempt == Endpoint.read(run.endpoint).attempt == attempt
    assert list(read_records(run.journal)) or read_header(run.journal).snapshot_records
    assert read_holder(run.lock).who == "controller of job sample"
    if attempt > 1:
        assert JobEnd.read(run.path / "attempt-2" / "verdict.json").code == 75
        assert past_of(run, lines) == AttemptCarryover(retries=2, step=7, failed_at=7)
    assert attempt_number(run, {"SLURM_RESTART_COUNT": str(attempt)}.get) == attempt + 1
    assert past_of(run, lines) == AttemptCarryover(retries=attempt - 1, step=7, failed_at=7)
    assert lines == []


@pytest.mark.parametrize("sample", ["unfinished/b299275b", "journal-2"])
def test_the_identity_and_the_learned_timeouts_open(tmp_path: Path, sample: str) -> None:
    run = copy_of(sample, tmp_path)
    token = json.loads(run.identity.read_bytes())["token"]
    assert job_identity(run, "sample", failover=True).token == token
    assert [limits.world_size for limits in LimitsFile(run.path, pytest.fail).read()] == [2]


def test_the_newest_journal_format_has_a_sample() -> None:
    assert read_header(HERE / f"journal-{FORMAT}" / "journal").format == FORMAT


def test_keys_without_a_version_open(tmp_path: Path) -> None:
    path = tmp_path / "keys.json"
    keys = create_keys(path)
    path.write_text(json.dumps({name: key for name, key in json.loads(path.read_bytes()).items() if name != "version"}))
    assert load_keys(path) == keys


def run_in(run: RunDirectory, tmp_path: Path, source: str, env: dict[str, str], **settings: object) -> tuple[int, Job]:
    job = Job(tmp_path / "job", source, nproc=1, run_dir=run.path, env={"PERDURE_JOB": "sample", **env}, **settings)
    try:
        return job.start().wait_end(), job
    finally:
        job.kill_everything()


FAILS = """
@perdure.resilient
def train(round):
    round.ping(7)
    raise OSError("again")
train()
"""


@pytest.mark.fault
@pytest.mark.parametrize(("sample", "attempt"), SAMPLES.items())
def test_an_unfinished_job_starts_again_with_its_counts(tmp_path: Path, sample: str, attempt: int) -> None:
    run = copy_of(sample, tmp_path)
    code, job = run_in(run, tmp_path, FAILS, {}, num_in_job_restarts=2, num_job_retries_on_failure=3)
    assert code == 75, job.output()
    assert len(job.log("fault")) == 1, "the two restarts were used up before the upgrade"
    assert f"retry {attempt} of 3" in job.reason()
    assert f"job retries {attempt - 1}, rank faults 2, restarts 2" in job.log("journal")[0]["text"]
    for name in ("journal", "perdure.jsonl"):
        assert (run.path / f"attempt-{attempt}" / name).read_bytes() == (HERE / sample / name).read_bytes()


@pytest.mark.fault
def test_an_upgrade_under_a_running_job_requests_a_requeue(tmp_path: Path) -> None:
    run = copy_of("journal-2", tmp_path)
    job = Job(tmp_path / "job", "", run_dir=run.path, env={"PERDURE_JOB": "sample", RESTARTED: "yes"})
    try:
        job.start_controller()
        assert job.wait_end() == 75
    finally:
        job.kill_everything()
    assert job.reason() == "another version of perdure left attempt 3 unfinished"
    run.rotate_finished()
    assert past_of(run, Lines()) == AttemptCarryover(retries=2, step=7, failed_at=7, rank_faults=2, restarts=2)


NEWER = "has format version 2, and this perdure reads versions up to 1"


@pytest.mark.parametrize(
    ("name", "read", "error"),
    [
        ("endpoint.json", Endpoint.read, EndpointError),
        ("keys.json", load_keys, KeysError),
        ("verdict.json", JobEnd.read, NewerFormat),
        *((name, lambda path: RunDirectory(path.parent), RunDirectoryError) for name in ("lock", "identity.json")),
        ("retries.json", lambda path: RunDirectory(path.parent), RunDirectoryError),
    ],
)
def test_a_newer_format_is_refused(tmp_path: Path, name: str, read, error: type[Exception]) -> None:
    path = tmp_path / name
    path.write_text('{"version": 2}')
    path.chmod(0o600)
    with pytest.raises(error, match=f"{name} {NEWER}"):
        read(path)
    with pytest.raises(RunDirectoryError, match=f"{name} {NEWER}"):
        RunDirectory(tmp_path)


def test_newer_learned_timeouts_are_left_unchanged(tmp_path: Path) -> None:
    warnings = list[str]()
    file = LimitsFile(tmp_path, warnings.append)
    file.path.write_text('{"version": 2}')
    file.keep(LimitsFile(HERE / "journal-2", pytest.fail).read())
    assert NEWER in warnings[0]
    assert file.path.read_text() == '{"version": 2}'


def test_a_newer_history_is_refused(tmp_path: Path) -> None:
    (tmp_path / "history").mkdir()
    (tmp_path / "history" / "1.jsonl").write_text('{"type": "header", "version": 2}\n{"type": "new"}\n')
    with pytest.raises(RunDirectoryError, match=f"1.jsonl {NEWER}"):
        RunDirectory(tmp_path)
