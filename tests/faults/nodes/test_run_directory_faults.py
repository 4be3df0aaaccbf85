"""The run directory of a real job freezes, fills up or is removed, and two controllers share it without a lock."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ...nemesis.waiting import wait_until
from ..cluster import freeze, kill_controller, same_processes, stamp, wait_new, wait_phase
from ..harness import PERDURE, Job
from ..network import Network
from ..processes import lives


def system(*words: object) -> None:
    if os.geteuid() != 0 or not shutil.which(str(words[0])):
        pytest.skip(f"needs root and {words[0]}")
    done = subprocess.run([*map(str, words)], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"{words[0]} does not work here: {done.stderr.strip()}")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """An ext4 file system of 16 MB. Request it before `launch`, so that it is unmounted after the job's end."""
    image, place = tmp_path / "image", tmp_path / "disk"
    place.mkdir()
    system("mkfs.ext4", "-q", "-m0", image, "16M")
    system("mount", "-o", "loop", image, place)
    yield place
    subprocess.run(["umount", "-l", place], check=True)


@contextlib.contextmanager
def frozen(disk: Path) -> Iterator[None]:
    system("fsfreeze", "-f", disk)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "-u", disk], check=True)


def wait_output(job: Job, text: str, count: int = 1, name: str = "n0") -> None:
    """Wait for a line on stderr, which does not depend on the run directory."""
    job.wait_for(lambda: job.output(name).count(text) >= count, f"{text!r} on stderr")


@pytest.fixture
def dead_mount(tmp_path: Path) -> Iterator[Path]:
    """A mount whose server has died, so that every access fails with ENOTCONN until it is unmounted."""
    place = tmp_path / "mount"
    files = tmp_path / "files"
    place.mkdir()
    files.mkdir()
    system("bindfs", "--version")
    with subprocess.Popen(["bindfs", "-f", "-o", "attr_timeout=0,entry_timeout=0", files, place]) as server:
        wait_until(place.is_mount, "the mount")
        server.kill()
    yield place
    subprocess.run(["umount", "-l", place], capture_output=True, check=False)


@pytest.mark.parametrize("in_slurm", [False, True])
def test_a_start_waits_for_the_end_of_an_outage_of_its_run_directory(dead_mount: Path, in_slurm: bool) -> None:
    command = [PERDURE, "run", f"--run-dir={dead_mount}/runs/job", "--", "true"]
    env = dict(os.environ)
    if in_slurm:
        env |= {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1"}
    impatient = subprocess.run(
        command, env=env | {"PERDURE_FORMING_TIMEOUT": "1"}, capture_output=True, text=True, timeout=100, check=False
    )
    assert impatient.returncode == 92, impatient.stderr
    assert "has an outage (Transport endpoint is not connected) after 1 s" in impatient.stderr

    with subprocess.Popen(command, env=env, stderr=subprocess.PIPE, text=True) as patient:
        assert any("has an outage" in line for line in patient.stderr)
        system("umount", "-l", dead_mount)
        _, errors = patient.communicate(timeout=100)
    assert patient.returncode == 0, errors


@pytest.mark.parametrize(
    ("setting", "waiting"), [("save", "waiting for the storage"), ("run_dir", "has an outage (Read-only file system)")]
)
def test_a_later_attempt_waits_for_a_directory_that_has_become_read_only(
    disk: Path, launch: Callable[..., Job], setting: str, waiting: str
) -> None:
    options = {"nproc": 1, setting: disk / "used"}
    first = launch(**options)
    first.wait_round(0)
    assert first.finish() == 0

    system("mount", "-o", "remount,ro", disk)
    second = launch(**options)
    wait_output(second, waiting)
    system("mount", "-o", "remount,rw", disk)
    second.wait_round(0)
    assert second.finish() == 0


def test_a_new_controller_waits_for_a_read_only_run_directory(disk: Path, launch: Callable[..., Job]) -> None:
    """The attempt is unfinished, so nothing is written before the lease."""
    job = launch(nodes=("n0", "n1"), nproc=1, run_dir=disk / "run", controller_timeout=120)
    before = job.wait_round(0)
    wait_phase(job, "running")
    kill_controller(job)
    system("mount", "--bind", "-o", "ro", disk, disk)
    job.start_controller()
    wait_output(job, "has an outage (Read-only file system)", name="controller")
    system("umount", "-l", disk)
    job.wait_log("controller_back")
    same_processes(before, job)
    assert job.finish() == 0


def test_a_job_recovers_while_its_run_directory_is_frozen_or_full(disk: Path, launch: Callable[..., Job]) -> None:
    job = launch(nproc=2, run_dir=disk / "run", controller_timeout=120)
    first = job.wait_round(0)
    wait_phase(job, "running")
    with frozen(disk):
        job.kill(first[1])
        second = job.wait_round(1)
        wait_output(job, "has not responded for 5 s")
    wait_output(job, "fully synced to disk again")

    with open(disk / "filler", "wb", buffering=0) as filler:
        for size in (1 << 16, 1 << 10, 1 << 10):
            with contextlib.suppress(OSError):
                while filler.write(bytes(size)):
                    pass
            os.fsync(filler.fileno())
    os.kill(job.controller_pid(), signal.SIGKILL)
    wait_output(job, "agent n0 is back")
    job.kill(second[0])
    job.wait_round(2)
    (disk / "filler").unlink()
    assert job.finish() == 0
    job.assert_rounds(3)
    assert job.reason() == "completed"


@pytest.mark.release
def test_a_new_controller_waits_for_a_frozen_run_directory(disk: Path, launch: Callable[..., Job]) -> None:
    job = launch(nodes=("n0", "n1"), nproc=1, run_dir=disk / "run", controller_timeout=120)
    before = job.wait_round(0)
    wait_phase(job, "running")
    kill_controller(job)
    with frozen(disk):
        job.start_controller()
        wait_output(job, "has not responded for 5 s; waiting for it", name="controller")
    job.wait_log("controller_back")
    same_processes(before, job)
    assert job.finish() == 0
    job.assert_rounds(1)


@pytest.mark.release
def test_a_job_restores_a_removed_run_directory_and_its_next_controller_continues(
    tmp_path: Path, launch: Callable[..., Job]
) -> None:
    umask = ["sh", "-c", 'umask 027 && exec "$@"', "sh"]
    (run_dir := tmp_path / "run").mkdir(0o710)
    options = {"prefix": umask, "prefixes": {"controller": umask}, "run_dir": run_dir}
    job = launch(nodes=("n0", "n1"), nproc=1, takeover_timeout=1, **options)
    before = job.wait_round(0)
    wait_phase(job, "running")
    keys = (job.run_dir / "keys.json").read_bytes()
    freeze(job.controller.pid)  # so that it does not write between the steps of the removal
    shutil.rmtree(job.run_dir)
    job.controller.send_signal(signal.SIGCONT)
    wait_output(job, "files were removed from the run directory", name="controller")
    wait_phase(job, "running")
    assert (job.run_dir / "keys.json").read_bytes() == keys
    job.controller.kill()
    job.controller.wait(120)
    job.controller = None
    job.wait_log("controller_back", "(running)")
    for node in job.nodes:
        job.wait_log("agent", f"{node} is back")
    same_processes(before, job)
    job.kill(before[1])
    job.wait_round(1)
    assert job.finish() == 0
    modes = {path.name: path.stat().st_mode & 0o777 for path in (job.run_dir, *job.run_dir.iterdir())}
    assert (modes["run"], modes["keys.json"]) == (0o710, 0o600)
    assert {modes[name] for name in ("perdure.log", "perdure.jsonl", "journal", "verdict.json")} == {0o640}


# ---- one leader ---------------------------------------------------------------------------------------------------


class Mounts:
    """Two bindfs mounts of one directory. Each has locks of its own, and caches lookups for 3 s."""

    def __init__(self, folder: Path) -> None:
        self.source = folder / "source"
        self.source.mkdir()
        self.daemons: dict[Path, subprocess.Popen[bytes]] = {}

    def mount(self, place: Path) -> Path:
        place.mkdir()
        options = "attr_timeout=3,entry_timeout=3,negative_timeout=3"
        daemon = subprocess.Popen(["bindfs", "-f", "-o", options, self.source, place], stderr=subprocess.DEVNULL)
        self.daemons[place] = daemon
        while not place.is_mount():
            with contextlib.suppress(subprocess.TimeoutExpired):
                pytest.skip(f"bindfs does not work here: exit code {daemon.wait(0.01)}")
        return place

    def close(self) -> None:
        for place, daemon in self.daemons.items():
            daemon.kill()
            daemon.wait(120)
            subprocess.run(["umount", "-l", place], capture_output=True, check=False)


@pytest.fixture
def mounts() -> Iterator[Mounts]:
    system("bindfs", "--version")
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(Mounts(Path(folder))) as made:
        yield made


@pytest.fixture
def network() -> Iterator[Network]:
    try:
        made = Network("n0", "n1")
    except RuntimeError as error:
        pytest.skip(f"no network namespaces can be made here: {error}")
    yield made
    made.remove()


def test_a_waiting_controller_does_not_replace_a_leader_whose_mount_stalls(
    mounts: Mounts, launch: Callable[..., Job], tmp_path: Path
) -> None:
    first, second = (mounts.mount(mounts.source.with_name(name)) for name in ("first", "second"))
    view = tmp_path / "view"
    view.symlink_to(first)
    prefix = ["unshare", "--mount", "sh", "-c", f'mount --bind {view} {mounts.source} && exec "$@"', "sh"]
    run_dir = mounts.source / "run"
    job = launch(nodes=("n0", "n1"), nproc=1, run_dir=run_dir, prefixes={"controller": prefix}, takeover_timeout=3)
    job.wait_round(0)
    wait_phase(job, "running")
    leader = job.controller
    view.unlink()
    view.symlink_to(second)
    job.start_controller()
    wait_output(job, "this controller waits until it exits", name="controller")

    server = mounts.daemons[first]
    freeze(server.pid)
    try:
        job.wait_for(
            lambda: "still answers" in job.output("controller") or job.endpoint()["incarnation"] > 1, "the decision"
        )
    finally:
        server.send_signal(signal.SIGCONT)
    assert job.finish() == 0
    assert leader.wait(120) == 0
    assert job.endpoint()["incarnation"] == 1
    job.assert_rounds(1)


@pytest.mark.netns
@pytest.mark.alone
def test_one_controller_leads_after_a_partition_with_separate_locks(
    mounts: Mounts, network: Network, launch: Callable[..., Job]
) -> None:
    """The controller runs on n0. That node loses first its peer, and then the file server too."""
    views = {node: mounts.mount(mounts.source.with_name(node)) for node in network.names}

    def on(node: str) -> list[str]:
        """The same path leads to each node's own mount."""
        script = f'mount --bind {views[node]} {mounts.source} && exec "$@"'
        return [*network.prefix(node), "sh", "-c", script, "sh"]

    job = launch(
        nodes=("n0", "n1"),
        nproc=1,
        run_dir=mounts.source / "run",
        prefixes={"controller": on("n0"), "n0": on("n0"), "n1": on("n1")},
        host=network.address("n0"),
        min_world_size=1,
        heartbeat_timeout=4,
        takeover_timeout=1,
        controller_timeout=120,
    )
    job.wait_round(0)
    wait_phase(job, "running")
    network.cut("n0")
    assert [each.slot for each in job.wait_round(1).values()] == ["n0/0"]
    wait_output(job, "does not take over", name="n1")
    assert job.endpoint()["incarnation"] == 1, "a leader that reaches the run directory keeps the job"

    server = mounts.daemons[views["n0"]]
    freeze(server.pid)
    try:
        job.wait_for(lambda: job.endpoint()["incarnation"] == 2, "the failover controller on n1")
        job.wait_round(2)
    finally:
        server.send_signal(signal.SIGCONT)
    since = stamp(job)
    network.reconnect("n0")
    job.wait_log("replaced", "incarnation 2 took over")
    wait_output(job, "this controller waits until it exits", name="controller")
    wait_new(job, since, "agent", "n0 is back")
    assert not (job.run_dir / "verdict.json").exists()

    job.kill(job.wait_round(2)[0])
    last = job.wait_round(3)
    assert len(last) == 2
    assert all(lives(each.key) for each in last.values())
    assert job.finish() == 0
    job.assert_rounds(4)
    assert job.endpoint()["incarnation"] == 2
    shown = subprocess.run([PERDURE, "inspect", job.run_dir, "--json"], capture_output=True, text=True, check=True)
    assert [json.loads(line)["round"] for line in shown.stdout.splitlines()] == [0, 1, 2, 3]
