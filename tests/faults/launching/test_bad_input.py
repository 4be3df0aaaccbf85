"""Bad settings, invalid peers, and full or unwritable directories cause a clear error and kill no healthy rank."""

import contextlib
import json
import os
import pickle
import re
import select
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import zmq

from perdure.controller.journal.journal import read_records
from perdure.protocol.exit_codes import ExitCode

from ...warm import run_warm
from ..cluster import kill_controller, same_processes, stamp, wait_new, wait_phase
from ..harness import DEADLINE_S, PERDURE, Job


class Answer:
    """Exit code and output of a command that should refuse to start."""

    def __init__(self, done: "subprocess.CompletedProcess[str]") -> None:
        self.code = done.returncode
        self.said = done.stderr + done.stdout


def run(folder: Path, *words: str, env: dict[str, str] | None = None, command: str = "run") -> Answer:
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
    end = ["--", "true"] if command == "run" else []
    line = [str(PERDURE), command, *words, *end]
    return Answer(run_warm(line, torch=False, cwd=folder, env={**clean, **(env or {})}))


def assert_refused(answer: Answer, *words: str) -> None:
    assert answer.code == ExitCode.USAGE == 78, answer.said
    assert "Traceback" not in answer.said, answer.said
    for word in words:
        assert word in answer.said, f"{word!r} is not in: {answer.said}"


# ---- configuration --------------------------------------------------------------------------------------------


def test_all_configuration_errors_are_reported_together(tmp_path: Path) -> None:
    """A wrong type, an unknown setting and a contradiction, from a file, the environment and flags."""
    (tmp_path / "perdure.toml").write_text('soft_timeout = "soon"\nsoft_timout = 3\n')
    answer = run(tmp_path, "--heartbeat-interval=60", "--heartbeat-timeout=30", env={"PERDURE_MAX_ITERATIONS": "many"})
    assert_refused(answer, "errors in the configuration", "soon", "soft_timout", "did you mean soft_timeout")
    assert_refused(answer, "PERDURE_MAX_ITERATIONS=many", "heartbeat_interval < heartbeat_timeout")
    assert not (tmp_path / "perdure-runs").exists()


@pytest.mark.parametrize("command", ["run", "controller"])
def test_contradictions_are_refused_by_both_commands(tmp_path: Path, command: str) -> None:
    answer = run(tmp_path, "--soft-timeout=300", "--hard-timeout=300", "--barrier-timeout=30", command=command)
    assert_refused(answer, "soft_timeout < hard_timeout", "hard_timeout < barrier_timeout")


def test_active_world_size_above_the_rank_count_is_refused(tmp_path: Path) -> None:
    assert_refused(run(tmp_path, "--nproc=2", "--active-world-size=3"), "active_world_size", "which is 2")


def test_a_missing_program_is_refused(tmp_path: Path) -> None:
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
    line = [str(PERDURE), "run", "--nproc", "0"]
    answer = Answer(run_warm(line, torch=False, cwd=tmp_path, env=clean))
    assert_refused(answer, "nothing after --", "--nproc 0", "give --nproc 1 or more")
    assert "min_world_size" not in answer.said, "the error must not name an unrelated setting"


def test_another_launcher_as_the_program_is_refused(tmp_path: Path) -> None:
    """Each rank would start its own torchrun job."""
    line = [str(PERDURE), "run", "--nproc=2", "--", "torchrun", "--nproc-per-node=2", "train.py"]
    done = run_warm(line, torch=False, cwd=tmp_path)
    assert_refused(Answer(done), "torchrun --nproc-per-node=2 train.py", "remove torchrun")


def test_a_nonexistent_program_exits_with_127(tmp_path: Path) -> None:
    line = [str(PERDURE), "run", "--run-dir", str(tmp_path / "run"), "--", "/no/such/program"]
    done = run_warm(line, torch=False, cwd=tmp_path)
    assert done.returncode == 127, done.stderr
    assert "/no/such/program" in done.stderr
    assert "Traceback" not in done.stderr


# ---- addresses ------------------------------------------------------------------------------------------------


def test_a_port_in_use_is_refused(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        answer = run(
            tmp_path,
            "--agents=1",
            "--host=127.0.0.1",
            f"--port={port}",
            f"--run-dir={tmp_path}/r",
            command="controller",
        )
    assert_refused(answer, f"port {port}", "the port is already in use")


def test_an_unresolvable_host_is_refused(tmp_path: Path) -> None:
    answer = run(tmp_path, "--agents=1", "--host=no-such-host.invalid", "--run-dir=r", command="controller")
    assert_refused(answer, "no-such-host.invalid")


def test_an_address_of_another_host_is_refused(tmp_path: Path) -> None:
    answer = run(tmp_path, "--agents=1", "--host=192.0.2.7", "--run-dir=r", command="controller")
    assert_refused(answer, "192.0.2.7", "this host has no such address")


def test_a_job_runs_on_a_machine_with_an_unresolvable_hostname(launch: Callable[..., Job]) -> None:
    prefix = ["unshare", "--uts", "sh", "-c", 'hostname no-such-host.invalid; exec "$@"', "sh"]
    if subprocess.run([*prefix, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no UTS namespaces can be made here")
    job = launch(prefix=prefix, nproc=1, respawn=False)
    job.wait_round(0)
    assert job.finish() == 0


# ---- the run directory ----------------------------------------------------------------------------------------


def controller_on(job: Job, *words: str) -> Answer:
    """Run a controller on the job's run directory and return its result."""
    line = [str(PERDURE), "controller", "--run-dir", str(job.run_dir), "--agents", "2", "--host", "127.0.0.1", *words]
    return Answer(run_warm(line, torch=False, env=job.env, cwd=job.folder))


@pytest.fixture
def headless(launch: Callable[..., Job]) -> Iterator[Job]:
    """Yield a running job whose controller was just killed. Afterwards, check that a new controller completes it."""
    job = launch(nodes=("n0", "n1"), nproc=1)
    before = job.wait_round(0)
    wait_phase(job, "running")
    kill_controller(job)
    journal = (job.run_dir / "journal").read_bytes()
    yield job
    path = job.run_dir / "journal"
    if path.is_fifo():
        path.unlink()
    path.write_bytes(journal)
    path.chmod(0o600)
    since = stamp(job)
    job.start_controller()
    wait_new(job, since, "controller_back")
    same_processes(before, job)
    assert job.finish() == 0
    job.assert_rounds(1)


@pytest.mark.release
def test_the_journal_of_another_job_is_refused(headless: Job) -> None:
    answer = controller_on(headless, "--job", "somebody-else")
    assert_refused(answer, headless.env["PERDURE_JOB"], "somebody-else")


def test_a_damaged_journal_is_refused_with_the_offset(headless: Job) -> None:
    path = headless.run_dir / "journal"
    offset, payload = list(read_records(path))[1]  # not the last record, which may be torn
    content = bytearray(path.read_bytes())
    place = content.index(payload)
    content[place + len(payload) // 2] ^= 0x40
    path.write_bytes(content)
    assert_refused(controller_on(headless), str(offset), str(path))


@pytest.mark.release
def test_a_journal_that_is_a_fifo_is_refused(headless: Job) -> None:
    path = headless.run_dir / "journal"
    path.unlink()
    os.mkfifo(path)
    assert_refused(controller_on(headless), "is not a regular file")


def test_a_torn_journal_tail_is_truncated(launch: Callable[..., Job]) -> None:
    job = launch(nodes=("n0", "n1"), nproc=1)
    before = job.wait_round(0)
    wait_phase(job, "running")
    kill_controller(job)
    with open(job.run_dir / "journal", "ab") as file:
        file.write(b"\x40\x00\x00\x00\x12\x34")
    since = stamp(job)
    job.start_controller()
    wait_new(job, since, "controller_back")
    same_processes(before, job)
    assert job.finish() == 0


@pytest.fixture
def open_folder() -> Iterator[Path]:
    """Yield a directory that other users can read."""
    folder = Path(tempfile.mkdtemp(prefix="perdure-test-", dir="/tmp"))
    folder.chmod(0o755)
    yield folder
    shutil.rmtree(folder)


def as_nobody(folder: Path, run_dir: Path) -> Answer:
    if os.geteuid() != 0 or not shutil.which("setpriv"):
        pytest.skip("another user's rights need root and setpriv")
    user = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
    if subprocess.run([*user, str(PERDURE), "--version"], capture_output=True, check=False).returncode:
        pytest.skip("user nobody cannot run this installation")
    line = [*user, str(PERDURE), "controller", "--agents=1", "--host=127.0.0.1", f"--run-dir={run_dir}"]
    return Answer(subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=300, check=False))


def test_a_run_directory_of_another_user_is_refused(open_folder: Path) -> None:
    run_dir = open_folder / "run"
    run_dir.mkdir(mode=0o700)
    assert_refused(as_nobody(open_folder, run_dir), str(run_dir))


def test_a_run_directory_without_permission_to_create_it_is_refused(open_folder: Path) -> None:
    assert_refused(as_nobody(open_folder, open_folder / "run"), "cannot create the run directory", "Permission denied")


@pytest.mark.parametrize("below", ["", "/run", "/" + "x" * 300])
def test_an_impossible_run_directory_is_refused_without_waiting(tmp_path: Path, below: str) -> None:
    place = tmp_path if len(below) > 100 else tmp_path / "file"
    (tmp_path / "file").touch()
    why = "File name too long" if len(below) > 100 else f"{place} is not a directory"
    assert_refused(run(tmp_path, "--agents=2", f"--run-dir={place}{below}"), why, "--run-dir")


def test_a_world_writable_run_directory_is_refused(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    run_dir.chmod(0o777)
    answer = run(tmp_path, f"--run-dir={run_dir}", "--agents=1", command="controller")
    assert_refused(answer, "other users can write", f"chmod go-w {run_dir}")


def test_an_agent_exits_if_its_own_controller_refuses_to_start(tmp_path: Path) -> None:
    """A single-node `perdure run` shows the controller's error and does not continue without a controller."""
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    run_dir.chmod(0o777)
    answer = run(tmp_path, f"--run-dir={run_dir}")
    assert_refused(answer, "other users can write")


def test_waiting_agents_exit_if_the_controller_refuses_to_start(tmp_path: Path) -> None:
    words = ("--run-dir=run", "--job=j")
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
    line = [str(PERDURE), "run", "--agents=2", *words, "--", "sleep", "1000"]
    waiting = subprocess.Popen(line, cwd=tmp_path, env=clean, stderr=subprocess.PIPE, text=True)
    try:
        assert_refused(run(tmp_path, *words, "--soft-timeout=never", command="controller"), "never")
        _, said = waiting.communicate(timeout=DEADLINE_S)
    finally:
        waiting.kill()
        waiting.communicate()
    assert waiting.returncode == ExitCode.USAGE, said
    assert "the controller could not start: " in said
    assert (tmp_path / "run" / "verdict.json").exists()


# ---- full disks -----------------------------------------------------------------------------------------------


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a 2 MB file system."""
    folder = tmp_path / "small"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=2m,mode=700", "perdure-test", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("no file system can be mounted here")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)


def fill(folder: Path) -> None:
    with open(folder / "filler", "ab", buffering=0) as file:
        for size in (1 << 16, 1 << 10, 1):
            try:
                while True:
                    file.write(b"x" * size)
            except OSError:
                continue


def test_a_full_disk_at_startup_is_refused(small_disk: Path, tmp_path: Path) -> None:
    fill(small_disk)
    answer = run(tmp_path, f"--run-dir={small_disk}", "--agents=1", "--host=127.0.0.1", command="controller")
    assert_refused(answer, "No space left on device", str(small_disk))


def test_a_job_survives_a_full_journal_disk(small_disk: Path, launch: Callable[..., Job]) -> None:
    """The job continues and still recovers from faults."""
    job = launch(nodes=("n0", "n1"), nproc=2, run_dir=small_disk)
    before = job.wait_round(0)
    wait_phase(job, "running")
    fill(small_disk)
    for index in range(3):
        job.kill(before[3])
        after = job.wait_round(index + 1)
        assert job.survivors(before, after, dead={3}) == 3
        before = after
    assert job.finish() == 0
    job.assert_rounds(4)
    assert "Traceback" not in job.output("controller")


@pytest.mark.release
def test_a_job_survives_a_full_disk_under_the_rank_logs(small_disk: Path, launch: Callable[..., Job]) -> None:
    fill(small_disk)
    job = launch(
        "print('x' * 100000, file=sys.stderr)\nrun()\n", nproc=2, monitor_process_logdir=str(small_disk / "logs")
    )
    before = job.wait_round(0)
    job.kill(before[1])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 1
    assert job.finish() == 0


# ---- streams --------------------------------------------------------------------------------------------------


@pytest.mark.release
def test_a_job_survives_a_closed_output_pipe(launch: Callable[..., Job]) -> None:
    """`perdure run ... 2>&1 | head -1`"""
    job = launch(
        """
        def fault(round, step):
            print("a line of output", round.rank, step, flush=False)
            print("a line of stderr", round.rank, step, file=sys.stderr)
        run(fault)
        """,
        prefix=["sh", "-c", '("$@"; echo $? > code) 2>&1 | head -1 > first', "sh"],
        nproc=2,
    )
    before = job.wait_round(0)
    job.wait_for(lambda: (job.folder / "first").stat().st_size > 0, "the first line")
    job.kill(before[0])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 1
    job.finish()
    assert (job.folder / "code").read_text() == "0\n"
    assert len((job.folder / "first").read_text().splitlines()) == 1


PRINTING = """
SIZE = 75_000
def enter(round):
    for number in range(SIZE):
        print(f"rank {round.rank} line {number:06} {'x' * 60}")
        if number % 100 == 0:
            round.ping(number)
    print("warned", file=sys.stderr)
    emit("printed", round, terminal=sys.stdout.isatty())
run(enter=enter, together=False)
"""
PRINTED = 75_000
PATIENT: dict[str, object] = {"soft_timeout": 10, "hard_timeout": 12}
"""A blocked `print` blocks forever, so the timeouts can be long enough for a busy machine."""


def numbers(output: bytes, rank: int) -> list[int]:
    """Return the line numbers that `rank` printed, in order of arrival. Torn lines are omitted."""
    mine = re.findall(rb"^rank %d line (\d{6}) x{60}\r?$" % rank, output, re.MULTILINE)
    return [int(number) for number in mine]


def test_a_paused_terminal_blocks_no_rank_and_loses_no_output(launch: Callable[..., Job]) -> None:
    """The ranks also get a terminal, so that Python buffers by line."""
    ours, theirs = os.openpty()
    try:
        shell = ["sh", "-c", f'exec "$@" > {os.ttyname(theirs)} 2>&1', "sh"]
        job = launch(PRINTING, prefix=shell, nproc=2, **PATIENT)
        for each in job.wait_round(0, "printed").values():
            assert each.more["terminal"] is True
        job.wait_log("output", "stdout is read slowly or not at all")
        shown, count = bytearray(), 0
        while count < 2 * PRINTED:
            assert select.select([ours], [], [], DEADLINE_S)[0], f"nothing is shown after {count} lines"
            shown += os.read(ours, 1 << 16)
            # Count line endings, because a read may stop in the middle of the last line.
            count = shown.count(b"x" * 60) if len(shown) > 80 * 2 * PRINTED - (1 << 16) else 0
    finally:
        os.close(theirs)
        os.close(ours)
    assert numbers(bytes(shown), 0) == numbers(bytes(shown), 1) == list(range(PRINTED))
    assert job.finish() == 0
    job.assert_rounds(1)


@pytest.mark.release
def test_output_that_is_never_read_is_left_in_a_file(launch: Callable[..., Job], tmp_path: Path) -> None:
    """The job still ends, and logs the file's path."""
    os.mkfifo(tmp_path / "unread")
    reader = os.open(tmp_path / "unread", os.O_RDWR)
    try:
        shell = ["sh", "-c", f'"$@" > {tmp_path}/unread 2>&1; echo $? > code', "sh"]
        job = launch(PRINTING, prefix=shell, nproc=2, **PATIENT)
        for each in job.wait_round(0, "printed").values():
            assert each.more["terminal"] is False
        assert job.finish() == 0
        assert (job.folder / "code").read_text() == "0\n"
    finally:
        os.close(reader)
    job.assert_rounds(1)
    said = job.wait_log("output", "stdout are not shown yet")["text"]
    (left,) = job.run_dir.glob("*.stdout.unshown")
    assert str(left) in said
    for rank in (0, 1):
        found = numbers(left.read_bytes(), rank)
        assert found == list(range(PRINTED - len(found), PRINTED))
    assert not list(job.run_dir.glob("*.waiting"))


# ---- peers ----------------------------------------------------------------------------------------------------


def garbage(address: tuple[str, int]) -> None:
    """Send typical stray traffic: an HTTP request, random bytes, a pickle, a bare handshake and an empty connection."""
    zmtp = b"\xff" + b"\0" * 8 + b"\x7f\x03\x00NULL" + b"\0" * 48
    for data in (b"GET / HTTP/1.0\r\n\r\n", os.urandom(5000), pickle.dumps({"rank": 0}), zmtp, b""):
        for _ in range(5):
            with socket.create_connection(address, timeout=5) as stranger:
                stranger.sendall(data)


REJECTED_EVENTS = zmq.EVENT_DISCONNECTED | zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL


def knock(address: str, **options: str) -> None:
    """Connect as a ZeroMQ peer with missing or wrong keys, and assert that it is rejected."""
    context = zmq.Context()
    try:
        peer = context.socket(zmq.DEALER)
        if options:
            public, secret = zmq.curve_keypair()
            peer.setsockopt(zmq.CURVE_PUBLICKEY, public)
            peer.setsockopt(zmq.CURVE_SECRETKEY, secret)
            peer.setsockopt(zmq.CURVE_SERVERKEY, options["server_public"].encode())
        events = peer.get_monitor_socket(REJECTED_EVENTS)
        peer.connect(address)
        with contextlib.suppress(zmq.Again):  # once the peer is rejected, a blocking send would wait forever
            for _ in range(20):
                peer.send(pickle.dumps({"stop": True}), zmq.NOBLOCK)
        assert events.poll(60_000), "the peer was not rejected"
    finally:
        context.destroy(linger=0)


def test_unauthenticated_peers_do_not_affect_the_job(launch: Callable[..., Job]) -> None:
    job = launch(nodes=("n0", "n1"), nproc=2)
    before = job.wait_round(0)
    endpoint = job.endpoint()
    host, _, port = endpoint["address"].rpartition("//")[2].rpartition(":")
    garbage((host, int(port)))
    knock(endpoint["address"])
    knock(endpoint["address"], server_public=endpoint["server_public"])
    same_processes(before, job)
    job.kill(before[2])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={2}) == 3
    assert job.finish() == 0
    job.assert_rounds(2)
    totals = job.log("refused")[-1]["text"]
    assert re.search(r"\d connections? \(key refused\)", totals), totals
    assert re.search(r"\d connections? \((invalid handshake|ended without a message)\)", totals), totals


def test_invalid_messages_from_an_authenticated_peer_are_refused(launch: Callable[..., Job]) -> None:
    """The peer uses the job's own keys, as another process of the same user could."""
    job = launch(nodes=("n0", "n1"), nproc=2)
    before = job.wait_round(0)
    endpoint, keys = job.endpoint(), json.loads((job.run_dir / "keys.json").read_bytes())
    context = zmq.Context()
    try:
        peer = context.socket(zmq.DEALER)
        peer.setsockopt(zmq.LINGER, 0)
        peer.setsockopt(zmq.CURVE_PUBLICKEY, keys["client_public"].encode())
        peer.setsockopt(zmq.CURVE_SECRETKEY, keys["client_secret"].encode())
        peer.setsockopt(zmq.CURVE_SERVERKEY, endpoint["server_public"].encode())
        peer.connect(endpoint["address"])
        for data in (b"", b"\x00", os.urandom(1000), pickle.dumps(["stop"]), b"\xdf\xff\xff\xff\xff", b"[" * 1000):
            peer.send(data)
            peer.send_multipart([data, data])
        job.wait_log("refused")
        peer.close()
    finally:
        context.term()
    same_processes(before, job)
    job.kill(before[0])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 3
    assert job.finish() == 0
