"""Real jobs whose durable tier is a bucket. tests/checkpoint_io has the variants."""

import os
import shutil
import signal
from contextlib import closing

import pytest

from perdure.cli.main import main
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.run_files.keys import new_keys
from perdure.worker_runtime.agent.processes.held_port import HeldPort

from ...s3.server import KEY, SECRET
from ...suites import in_release
from ..harness import command_line
from ..processes import descendants_of, kill_all_with

pytestmark = pytest.mark.fault

SIGNING_KEY = "the signing key of this test"
TRAINER = """
import hashlib, torch, torch.distributed as dist
from torch import nn

class Label:
    __slots__ = ("text",)

torch.manual_seed(0)

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2)))
    optimizer = torch.optim.Adam(model.parameters())
    own = torch.full((int(os.environ["ELEMENTS"]),), float(round.rank))
    loop = round.steps(12, model=model, optimizer=optimizer, own=own, labels=[Label])
    emit("entered", round, step=loop.step)
    for step, _ in loop:
        if str(step) in os.environ.get("HOLD", "").split():
            emit(f"at{step}", round)
            wait_flag(f"pass{step}", round)
        model(torch.randn(2, 3)).square().mean().backward()
        assert (str(step), round.index, round.rank) != (os.environ.get("RAISE"), 0, 1)
        optimizer.step()
        optimizer.zero_grad()
        own.add_(torch.rand(()))
    data = b"".join(each.detach().numpy().tobytes() for each in (own, *model.parameters()))
    emit("result", round, digest=hashlib.sha256(data).hexdigest())

train()
"""


def results(job):
    assert job.wait_end() == 0, job.output()
    return {each.rank: each.more["digest"] for each in job.events("result")}


def committed(s3):
    return [
        int(key.split("/")[1][5:]) for key in s3.keys("run/") if key.endswith("manifest.json") and key.count("/") == 2
    ]


def assert_no_secret_and_no_directory(s3, folder):
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert [path for path in files for each in (KEY, SECRET, SIGNING_KEY) if each.encode() in path.read_bytes()] == []
    assert not list(folder.rglob("s3:*"))


@pytest.mark.loses_work("failing_storage")
def test_two_nodes_train_through_a_kill_during_an_upload_an_outage_and_the_loss_of_both(s3, launch, tmp_path):
    env = {"ELEMENTS": str(17 << 18), "PERDURE_SIGNING_KEY": SIGNING_KEY}
    expected = results(launch(TRAINER, nproc=2, env=env))
    settings = {"save": f"{s3.url}/run", "save_interval": 2, "most_recent_k": 2, "on_busy": "wait"}
    settings["non_persistent_save_interval"] = 1

    def start(name, port, hold):
        """Start two nodes that share nothing but the network."""
        (tmp_path / name).mkdir()
        place = ["--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}"]
        knobs = command_line(settings | {"non_persistent_local_ckpt_dir": tmp_path / name / "local"})
        return launch(
            TRAINER,
            nodes=("n0", "n1"),
            launcher=lambda order: [*place, f"--node-rank={order}", f"--run-dir={tmp_path}/{name}/{order}", *knobs],
            run_dir=tmp_path / name / "0",
            env=env | {"HOLD": hold, "PERDURE_KEYS": new_keys().text()},
        )

    upload = s3.proxy.hold("PUT", r"iter_0000004/.*__1_0.distcp.*partNumber=2")
    with closing(HeldPort()) as port:
        job = start("first", port.number, "5 7 9 11")
        victim = job.wait_round(0, "at5")[1]
        upload.wait()
        assert committed(s3) in ([], [2])
        for pid in (*descendants_of(victim.pid), victim.pid):  # the writer process too
            os.kill(pid, signal.SIGKILL)
        upload.release(forward=False)
        job.wait_round(1)
        job.set_flag("pass5")

        job.wait_log("checkpoint", "step 6 ")
        s3.proxy.down()
        job.set_flag("pass7")
        victim = job.wait_round(1, "at9")[1]  # training has continued without the store
        job.wait_for(lambda: "the connection was refused; retrying" in job.output(), "a failed upload")
        job.kill(victim)
        job.wait_for(lambda: "cannot use s3://" in job.output(), "a new process that needs the store")
        s3.proxy.up()
        job.set_flag("pass9")

        job.wait_log("checkpoint", "step 10 ")
        assert {each.more["step"] for each in job.events("entered") if each.round > 1} == {8}
        job.wait_for(lambda: committed(s3)[0] > 2 and len(committed(s3)) <= 3, "retention")
        kill_all_with(job.mark)
        for process in job.processes():
            process.wait(120)
    assert_no_secret_and_no_directory(s3, tmp_path)
    shutil.rmtree(tmp_path / "first/local")

    with closing(HeldPort()) as port:
        job = start("second", port.number, "")
        assert results(job) == expected
    assert [each.more["step"] for each in job.events("entered")] == [10, 10]
    assert committed(s3)[-2:] == [10, 12]


@pytest.mark.release
def test_without_a_local_tier_a_rescue_and_a_stop_lose_no_step_and_a_second_job_is_refused(s3, launch, tmp_path):
    env = {"ELEMENTS": "8", "XDG_STATE_HOME": str(tmp_path / "state")}
    expected = results(launch(TRAINER, nproc=2, env=env))
    options = {"nproc": 2, "save": f"{s3.url}/run", "save_interval": 100}
    job = launch(TRAINER, env=env | {"RAISE": "4", "HOLD": "5"}, exit_interval=7, **options)
    assert [each.more["step"] for each in job.wait_round(1).values()] == [3, 3], job.output()
    assert launch("run()", **options).wait_end() == ExitCode.DIRECTORY_IN_USE
    job.set_flag("pass5")
    assert results(job) == {}
    job = launch(TRAINER, env=env, **options)
    assert (results(job), job.events("entered")[0].more["step"]) == (expected, 7)
    assert_no_secret_and_no_directory(s3, tmp_path)


@pytest.mark.parametrize(
    ("bucket", "secret", "nodes", "expected"),
    [
        ("no-such-bucket", SECRET, ["n0"], "does not exist"),
        in_release("", "wrong", ["n0", "n1"], "check the credentials"),
    ],
)
def test_a_wrong_bucket_or_key_ends_the_job_before_its_first_step(s3, launch, bucket, secret, nodes, expected):
    url = f"s3://{bucket or s3.name}/run"
    job = launch("run()", nproc=1, nodes=nodes, save=url, env={"AWS_SECRET_ACCESS_KEY": secret})
    assert (job.wait_end(), job.events("entered")) == (ExitCode.USAGE, [])
    assert (expected in job.output(), "Traceback" in job.output()) == (True, False), job.output()
    assert_no_secret_and_no_directory(s3, job.folder)


def test_doctor_tests_the_bucket_and_slurm_passes_it_on(s3, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    main(["doctor", "--save", "s3://no-such-bucket/run"])
    assert "the bucket does not exist" in "".join(capsys.readouterr())
    container = ["--srun", "container-image=image"]
    assert main(["slurm", "--nodes=1", "--nproc=1", "--save", s3.url, *container, "--", "python", "train.py"]) == 0
    script, warnings = capsys.readouterr()
    assert ([line for line in script.splitlines() if s3.name in line and "mkdir" in line], s3.url in script) == (
        [],
        True,
    )
    assert (s3.name in warnings, list(tmp_path.rglob("s3:*"))) == (False, [])
