"""The writer process and the trainer's side of it: what is written, and how the process lives and dies."""

import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from perdure.checkpoint_io.format.names import local_name, saving_name
from perdure.checkpoint_io.format.sidecar import digest_of
from perdure.checkpoint_io.save_plan import SaveReason
from perdure.checkpoint_io.saving.writer_client import FREE_DEATHS, MAX_WRITERS
from perdure.checkpoint_io.writer.messages import (
    BufferReleased,
    Failed,
    Hashed,
    UseLayout,
    Written,
)
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, SaveReports, Tier
from perdure.protocol.host.syscalls import pidfd_open
from perdure.protocol.messages.agent_rank import RANK_MESSAGE_LIMIT
from perdure.protocol.messages.codec import decode_from_rank

from ...mentions import Mentions
from ..writing import (
    DEADLINE_S,
    SHARE,
    SIZE,
    VALUES,
    Trainer,
    await_passed_on,
    check_shard,
    children,
    item,
    names,
    sidecar_of,
    training,
)


@pytest.fixture
def trainer() -> Iterator[Trainer]:
    with training() as trainer:
        yield trainer


# ---- what is written ------------------------------------------------------------------------------------------


def test_the_writer_reports_a_shard_directly_to_the_agent(tmp_path: Path) -> None:
    """The rank may be frozen by then. If the agent cannot receive the report, the rank sends it."""
    agent, rank = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    agent.settimeout(DEADLINE_S)
    with agent, rank, training(agent=rank.fileno()) as trainer:
        trainer.write(7, tmp_path / "l", tmp_path / "d", node="n1")
        messages = iter(lambda: decode_from_rank(agent.recv(RANK_MESSAGE_LIMIT)), None)
        heard = [next(each for each in messages if each.reports[0].event is not SaveEvent.PROGRESS) for _ in range(2)]
        written = [each for each in trainer.finish(7) if isinstance(each, Written)]
        assert heard == [
            SaveReports(
                (
                    SaveReport(
                        *(SaveId(7, 9, 4), SaveEvent.WRITTEN, each.tier, 2, "n1" if each.tier is Tier.LOCAL else "", 3),
                        *(each.nbytes, each.digest, each.seconds),
                        write_s=each.write_s,
                    ),
                )
            )
            for each in written
        ]
        assert all(each.reported for each in written)
        agent.close()
        trainer.write(8, durable=tmp_path / "d")
        assert [each.reported for each in trainer.finish(8) if isinstance(each, Written)] == [False]


def test_two_tiers_the_durable_one_holds_only_the_share(trainer: Trainer, tmp_path: Path) -> None:
    data = trainer.buffers[1].fill()
    trainer.write(7, tmp_path / "l", tmp_path / "d", 1, values=VALUES)
    outcomes = trainer.finish(7)
    kinds = [(type(each), getattr(each, "tier", None)) for each in outcomes]
    # The staging buffer is released before the durable tier is written.
    assert kinds == [(BufferReleased, None), (Written, Tier.LOCAL), (Written, Tier.DURABLE)]
    assert outcomes[0] == BufferReleased(SaveId(7, 9, 4), 1)

    local, durable = tmp_path / "l" / local_name(SaveId(7, 9, 4)), tmp_path / "d" / saving_name(SaveId(7, 9, 4))
    sidecar = check_shard(local, data, values=2, extra=1)
    assert [each.fqn for each in sidecar.items] == ["w0", "step", "extra", "w1"]
    assert (sidecar.rank, sidecar.world_size, sidecar.held) == (2, 3, ("left.to.others",))
    values = (local / "__2_1.distcp").read_bytes()
    step, extra = sidecar.items[1], sidecar.items[2]
    assert values[step.at : step.at + step.length] == VALUES[0][2]
    assert values[extra.at : extra.at + extra.length] == VALUES[1][2]
    assert (step.file, step.offsets, step.dtype, step.path, step.at % 64, extra.at % 64) == (
        1,
        None,
        "",
        ("step",),
        0,
        0,
    )

    sidecar = check_shard(durable, data[:SHARE], values=1, extra=0)
    assert [each.fqn for each in sidecar.items] == ["w0", "step", "extra"]
    for written, folder in zip(outcomes[1:], (local, durable), strict=True):
        assert isinstance(written, Written)
        assert written.digest == digest_of((folder / "__2.shard").read_bytes())
        assert written.nbytes == sum(path.stat().st_size for path in folder.glob("*.distcp"))
        assert 0 < written.seconds < 20


def test_a_durable_only_shard_is_written_from_the_buffer(trainer: Trainer, tmp_path: Path) -> None:
    data = trainer.buffers[0].fill()
    trainer.write(7, durable=tmp_path)
    assert [type(each) for each in trainer.finish(7)] == [BufferReleased, Written]
    check_shard(tmp_path / saving_name(SaveId(7, 9, 4)), data[:SHARE], values=0, extra=0)


def test_large_values_and_layouts_need_no_reader(trainer: Trainer, tmp_path: Path) -> None:
    """They are sent without blocking while the process is not reading."""
    os.kill(trainer.pid(), signal.SIGSTOP)
    items = tuple(item(number, number, 1) for number in range(20_000))
    trainer.writer.use_layout(UseLayout(2, items, len(items), SIZE, SIZE))
    began = time.monotonic()
    trainer.write(7, tmp_path, values=(("big", ("big",), os.urandom(4 << 20)),), layout=2)
    assert time.monotonic() - began < 10
    os.kill(trainer.pid(), signal.SIGCONT)
    trainer.finish(7)
    assert len(sidecar_of(tmp_path / local_name(SaveId(7, 9, 4))).items) == 20_001


def test_results_come_in_order_on_each_tier(trainer: Trainer, tmp_path: Path) -> None:
    for step in range(10):
        trainer.write(step, tmp_path / "l" if step % 2 else None, tmp_path / "d", step % 2)
    trainer.finish(9)
    for tier, steps in ((Tier.LOCAL, [1, 3, 5, 7, 9]), (Tier.DURABLE, list(range(10)))):
        assert [e.save.step for e in trainer.outcomes if isinstance(e, Written) and e.tier is tier] == steps


def test_a_layout_that_is_not_known_fails_the_save_only(trainer: Trainer, tmp_path: Path) -> None:
    trainer.write(7, tmp_path, layout=77)
    failed, released = trainer.finish(7)
    assert isinstance(failed, Failed)
    assert "layout 77" in failed.why
    assert isinstance(released, BufferReleased)


def test_invalid_requests(trainer: Trainer, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="no tier"):
        trainer.write(7)
    os.kill(trainer.pid(), signal.SIGSTOP)
    trainer.write(7, tmp_path)
    with pytest.raises(ValueError, match="already"):
        trainer.write(7, tmp_path)
    os.kill(trainer.pid(), signal.SIGCONT)
    trainer.writer.close()
    with pytest.raises(RuntimeError, match="closed"):
        trainer.write(8, tmp_path)


# ---- the process ----------------------------------------------------------------------------------------------


def test_it_imports_nothing_heavy() -> None:
    code = "import sys, perdure.checkpoint_io.writer.process; print(*sorted({m.split('.')[0] for m in sys.modules}))"
    run = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, timeout=300, check=True)
    assert not {"torch", "zmq", "trio", "numpy", "tqdm"} & set(run.stdout.split())


@pytest.mark.cold
def test_signals_that_stop_jobs_do_not_reach_it(trainer: Trainer, tmp_path: Path) -> None:
    # At once: it has hardly started.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP):
        os.kill(trainer.pid(), number)
    trainer.write(7, tmp_path)
    assert isinstance(trainer.finish(7)[-1], Written)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP):
        os.kill(trainer.pid(), number)
    trainer.write(8, tmp_path)
    assert isinstance(trainer.finish(8)[-1], Written)


@pytest.mark.cold
def test_it_has_only_its_own_descriptors(trainer: Trainer, tmp_path: Path) -> None:
    read, write = os.pipe()
    os.set_inheritable(write, True)
    trainer.write(7, tmp_path)
    trainer.finish(7)
    pid = trainer.pid()
    links = [os.readlink(f"/proc/{pid}/fd/{name}") for name in os.listdir(f"/proc/{pid}/fd")]
    # stdin, stdout, stderr, the socket and the used staging buffer with its mapping, but no inherited descriptors.
    assert links.count("/dev/null") == 2
    assert len(links) == 6
    assert os.readlink(f"/proc/self/fd/{write}") not in links
    assert os.getsid(pid) == os.getsid(0)
    os.close(read)
    os.close(write)


@pytest.mark.cold
def test_it_ends_with_its_socket_and_leaves_nothing_unfinished(tmp_path: Path) -> None:
    trainer = Trainer(64 << 20)
    pid = trainer.pid()
    for step in range(8):
        trainer.write(step, tmp_path, buffer_id=step % 2)
    trainer.until(lambda: trainer.is_free(0))
    assert sum(not trainer.is_free(step) for step in range(8)) >= 4
    trainer.writer.close()
    assert pid not in children()
    left = names(tmp_path)
    assert not [name for name in left if "tmp" in name]
    complete = {name.split("/")[0] for name in left if name.endswith(".shard")}
    assert {name.split("/")[0] for name in left} == complete
    assert all(any(isinstance(each, Failed | Written) for each in trainer.of(step)) for step in range(8))
    assert all(trainer.is_free(step) for step in range(8))
    trainer.close()


def test_the_next_process_takes_over_the_shards_of_a_killed_one(trainer: Trainer, tmp_path: Path) -> None:
    first = trainer.pid()
    os.kill(first, signal.SIGSTOP)
    data = [buffer.fill() for buffer in trainer.buffers]
    for step in range(2):
        trainer.write(step, tmp_path / "l", tmp_path / "d", buffer_id=step, values=VALUES)
    trainer.writer.use_layout(UseLayout(1, (), 0, SHARE, SHARE))  # only for later checkpoints
    os.kill(first, signal.SIGKILL)
    for step in range(2):
        assert [type(each) for each in trainer.finish(step)] == [BufferReleased, Written, Written]
        check_shard(tmp_path / "l" / local_name(SaveId(step, 9, 4)), data[step], values=2, extra=1)
        check_shard(tmp_path / "d" / saving_name(SaveId(step, 9, 4)), data[step][:SHARE], values=2, extra=0)
    assert trainer.pid() != first
    assert any("SIGKILL" in note for note in trainer.notes)


def test_the_next_process_does_not_write_a_cancelled_shard(trainer: Trainer, tmp_path: Path) -> None:
    os.kill(trainer.pid(), signal.SIGSTOP)
    trainer.write(1, tmp_path)
    trainer.writer.drop([SaveId(1, 9, 4)])
    await_passed_on(trainer.writer)
    os.kill(trainer.pid(), signal.SIGKILL)
    assert [type(each) for each in trainer.finish(1)] == [Failed, BufferReleased]
    assert children() == []


@pytest.mark.parametrize("is_assigned", [False, True])
def test_the_next_process_keeps_the_comparison_of_checksums(trainer, tmp_path, is_assigned):
    save = SaveId(1, 9, 4)
    items = (item(0, 0, SHARE), item(1, SHARE, SIZE - SHARE))
    trainer.writer.use_layout(UseLayout(2, items, 2, SIZE, SIZE, hashed=(0, 1), shareable=(0, 1)))
    data = trainer.buffers[0].fill()
    trainer.write(1, durable=tmp_path, layout=2)
    trainer.until(lambda: trainer.of(1))
    os.kill(trainer.pid(), signal.SIGSTOP)
    if is_assigned:
        trainer.writer.assign(save, (2, 0))
        await_passed_on(trainer.writer)
    os.kill(trainer.pid(), signal.SIGKILL)
    trainer.until(lambda: trainer.notes)
    if not is_assigned:
        trainer.writer.assign(save, (2, 0))
    assert [type(each) for each in trainer.finish(1)] == [Hashed, BufferReleased, Written]
    check_shard(tmp_path / saving_name(save), data[:SHARE], values=0, extra=0)


def run_at_start(source: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each writer process that starts from now on run `source` first."""
    (folder / "sitecustomize.py").write_text(source)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)


def test_the_next_process_writes_only_the_tier_that_has_no_outcome(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        run_at_start("import os, threading; os.pwrite = lambda *_: threading.Event().wait()", tmp_path, patch)
        trainer = Trainer(128 << 20)
    (tmp_path / "file").touch()
    folder = tmp_path / saving_name(SaveId(1, 9, 4))
    temporary = folder / ".__2_0.distcp.tmp"
    data = trainer.buffers[0].fill()
    pid = trainer.pid()
    trainer.write(1, tmp_path / "file", tmp_path)
    deadline = time.monotonic() + 60
    while not temporary.exists():
        assert time.monotonic() < deadline
    os.kill(pid, signal.SIGKILL)
    assert [type(each) for each in trainer.finish(1)] == [Failed, BufferReleased, Written]
    assert trainer.notes == [Mentions("SIGKILL", "step 1")]
    check_shard(folder, data, values=0, extra=0)
    trainer.close()


STUCK_IN_SAVE = """
import os, threading

def pwrite(descriptor, *args, pwrite=os.pwrite):
    if "/save/" in os.readlink(f"/proc/self/fd/{descriptor}"):
        threading.Event().wait()
    return pwrite(descriptor, *args)

os.pwrite = pwrite
"""


@pytest.mark.parametrize("reason", [SaveReason.LAST, SaveReason.STOP])
def test_the_next_process_stores_the_last_shard_without_its_local_copy(tmp_path: Path, reason) -> None:
    """The job deletes the local shards of a checkpoint that has failed on another node's local tier."""
    with pytest.MonkeyPatch.context() as patch:
        run_at_start(STUCK_IN_SAVE, tmp_path, patch)
        trainer = Trainer()
    data = trainer.buffers[0].fill()
    trainer.write(1, tmp_path / "local", tmp_path / "save", reason=reason)
    trainer.until(lambda: any(isinstance(each, Written) for each in trainer.of(1)))
    shutil.rmtree(tmp_path / "local")
    os.kill(trainer.pid(), signal.SIGKILL)
    assert [type(each) for each in trainer.finish(1)] == [Written, BufferReleased, Written]
    check_shard(tmp_path / "save" / saving_name(SaveId(1, 9, 4)), data[:SHARE], values=0, extra=0)
    trainer.close()


@pytest.mark.cold
def test_restarts_are_limited(trainer: Trainer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run_at_start("import os, signal; os.pwrite = lambda *_: signal.raise_signal(9)", tmp_path, monkeypatch)
    os.kill(trainer.pid(), signal.SIGSTOP)
    trainer.write(1, tmp_path)
    os.kill(trainer.pid(), signal.SIGKILL)
    assert [type(each) for each in trainer.finish(1)] == [Failed, BufferReleased]
    assert "SIGKILL" in trainer.why(1)
    assert len(trainer.notes) == MAX_WRITERS
    trainer.write(50, tmp_path)
    trainer.until(lambda: trainer.is_free(50))
    assert f"died {FREE_DEATHS} times in a row" in trainer.why(50)
    assert children() == []


@pytest.mark.cold
def test_a_forked_child_does_not_disturb(trainer: Trainer, tmp_path: Path) -> None:
    pid = os.fork()
    if pid == 0:
        try:
            trainer.write(5, tmp_path)
        except RuntimeError:
            trainer.writer.close()
            os._exit(0)
        os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    trainer.write(7, tmp_path)
    assert isinstance(trainer.finish(7)[-1], Written)


def test_a_living_fork_does_not_keep_the_process_alive(tmp_path: Path) -> None:
    """The trainer dies, a child of it lives on: the writer process must end."""
    code = f"""
import os, sys, time
sys.path.insert(0, {str(Path(__file__).parents[1])!r})
import writing
trainer = writing.Trainer()
pid = trainer.pid()
child = os.fork()
if child == 0:
    time.sleep(60)
print(pid, child, flush=True)
os._exit(0)
"""
    run = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert run.stdout is not None
    pid, child = map(int, run.stdout.readline().split())
    try:
        writer = pidfd_open(pid)
        assert select.select([writer], [], [], 10)[0]
        os.close(writer)
    except ProcessLookupError:
        pass
    finally:
        os.kill(child, signal.SIGKILL)
        run.stdout.close()
        run.wait(120)
