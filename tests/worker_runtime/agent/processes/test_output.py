"""Rank output is forwarded, buffered within bounds, and never blocks the agent."""

import contextlib
import fcntl
import os
import select
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from perdure.protocol.names import Slot
from perdure.worker_runtime.agent.processes import console_buffer as screen_module
from perdure.worker_runtime.agent.processes.console_buffer import ConsoleBuffer
from perdure.worker_runtime.agent.processes.output import (
    DYING_S,
    KEEP_BYTES,
    KEEP_LINES,
    LAST_OUTPUT_S,
    PARTIAL_S,
    Outlets,
    OutputFiles,
    RankStream,
    StderrTail,
)
from perdure.worker_runtime.agent.processes.rank_process import (
    TERMINATED,
    finish,
    spawn,
    wait_exit,
)

MEMORY, FILE = 10_000, 100_000
Run = Callable[[Callable[[], Any]], Any]
Python = Callable[[str], list[str]]
SLOT = Slot("n0/3")


def test_stderr_without_newlines_is_bounded_and_passed_on(
    run: Run, env: dict[str, str], python: Python, tmp_path: Path
) -> None:
    source = (
        "import os\nfor i in range(500): os.write(2, b'x' * 10000)\nos.write(2, b'\\xff\\xfe the end')\nos._exit(3)"
    )

    async def main() -> None:
        outlet = OutputFiles(str(tmp_path), queue_bytes=10_000_000)
        process = await spawn(python(source), SLOT, 1, env, outlets=Outlets(stderr=(outlet,)))
        assert await wait_exit(process) == 3
        await finish(process, 0)
        text = process.stderr.text()
        assert text.endswith("xxx\\xff\\xfe the end")
        assert len(text) <= KEEP_BYTES + 20
        outlet.close(5.0)
        assert (tmp_path / "n0-3.1.stderr").stat().st_size == 5_000_010

    run(main)


def test_only_the_last_lines_and_the_last_state_of_a_progress_bar_are_kept(run: Run) -> None:
    async def main() -> None:
        read, write = os.pipe()
        tail = StderrTail(read, "x")
        os.write(write, b"".join(b"line %d\r\n" % i for i in range(300)) + b"10%\r50%\r100%\n")
        os.close(write)
        await tail.pump()
        lines = tail.text().split("\n")
        assert lines[-1] == "100%"
        assert lines[-2] == "line 299"
        assert len(lines) <= KEEP_LINES
        tail.close()

    run(main)


def test_the_last_output_omits_what_was_written_long_before_the_exit(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        read, write = os.pipe()
        os.close(write)
        tail = StderrTail(read, "x")
        with monkeypatch.context() as patch:
            for at, chunk in ((0.0, b"a child's crash\n"), (LAST_OUTPUT_S + 1, b"its "), (LAST_OUTPUT_S + 2, b"own")):
                patch.setattr(time, "monotonic", lambda at=at: at)
                tail.feed(chunk)
        assert tail.last_output(tail.fed_at + 1) == "its own"
        assert tail.last_output(tail.fed_at + DYING_S + 1) == ""
        tail.close()

    run(main)


def test_a_full_disk_or_a_missing_directory_loses_only_the_file_copy(tmp_path: Path) -> None:
    (tmp_path / "full").symlink_to("/dev/full")
    warnings: list[str] = []
    outlet = OutputFiles(str(tmp_path), log=lambda _, text: warnings.append(text))
    outlet.put("full", b"12345")
    outlet.put("good", b"123")
    outlet.close(5.0)
    assert "No space left" in warnings.pop()
    assert (tmp_path / "good").read_bytes() == b"123"
    gone = OutputFiles(str(tmp_path / "good" / "nowhere"), log=lambda _, text: warnings.append(text))
    gone.put("a", b"12")
    gone.close(5.0)
    assert "Not a directory" in warnings.pop()


def test_a_stalled_reader_does_not_block_the_writer(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "stuck")
    warnings: list[str] = []
    outlet = OutputFiles(str(tmp_path), log=lambda _, text: warnings.append(text))
    started = time.monotonic()
    for _ in range(100):
        outlet.put("stuck", bytes(100_000))
    outlet.close(0.05)
    assert time.monotonic() - started < 10.0
    (warning,) = warnings
    assert "print faster" in warning
    # Let the thread go: it sits in the open of a FIFO that nobody reads.
    reader = os.open(tmp_path / "stuck", os.O_RDONLY)
    while os.read(reader, 1 << 20):
        pass
    os.close(reader)


def test_a_grandchild_that_holds_stderr_does_not_delay_the_exit_report(run: Run, env: dict[str, str]) -> None:
    async def main() -> None:
        process = await spawn(["/bin/sh", "-c", "sleep 60 & echo last words >&2; exit 9"], SLOT, 1, env)
        started = time.monotonic()
        assert await wait_exit(process) == 9
        assert time.monotonic() - started < 20.0
        assert process.stderr.text() == "last words"
        assert len(process.family()) == 1
        assert await finish(process, 30.0) == TERMINATED
        assert process.family() == []

    run(main)


class ScreenReader:
    """A `ConsoleBuffer` whose reader is the test, and the messages that it logged."""

    def __init__(self, folder: Path) -> None:
        self.logged: list[tuple[str, str]] = []
        self._before = set(threading.enumerate())
        self.read, self._write = os.pipe()
        fcntl.fcntl(self.read, fcntl.F_SETPIPE_SZ, 4096)
        self.screen = ConsoleBuffer("stdout", self._write, folder, "n0.7", self._log)
        self.folder = folder

    def _log(self, level: str, text: str) -> None:
        self.logged.append((level, text))

    def until(self, condition: Callable[[], object]) -> None:
        end = time.monotonic() + 20.0
        while not condition():
            assert time.monotonic() < end, self.logged
            time.sleep(0.002)

    def take(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            data += os.read(self.read, size - len(data))
        return data

    def put(self, data: bytes) -> None:
        """As ranks do: piece by piece, so that the disk keeps up."""
        for at in range(0, len(data), 1000):
            self.screen.put("n0/0", data[at : at + 1000])
            self.until(lambda: self.screen._memory.size <= MEMORY)  # pyright: ignore[reportPrivateUsage]

    def close(self) -> None:
        os.set_blocking(self.read, False)
        try:
            while os.read(self.read, 1 << 16):
                pass
        except BlockingIOError:
            pass
        os.close(self.read)
        self.screen.close()
        # trio keeps an idle worker thread for 10 s.
        self.until(lambda: all(thread.name.startswith("Trio") for thread in set(threading.enumerate()) - self._before))
        os.close(self._write)


@pytest.fixture
def shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ScreenReader]:
    monkeypatch.setattr(screen_module, "MEMORY_BYTES", MEMORY)
    monkeypatch.setattr(screen_module, "FILE_BYTES", FILE)
    made = ScreenReader(tmp_path)
    yield made
    made.close()


def lines_of(rank: int, size: int) -> bytes:
    return b"".join(b"rank %d line %06d\n" % (rank, number) for number in range(size // 19 + 1))[:size]


def test_unread_output_is_spilled_to_a_file_and_shown_in_order(shown: ScreenReader) -> None:
    for again in (1, 2):
        printed = lines_of(again, 60_000)
        shown.put(printed)
        assert (shown.folder / "n0.7.stdout.waiting").stat().st_size > 0
        assert shown.take(len(printed)) == printed
        shown.until(lambda: not os.listdir(shown.folder) and shown.logged[-1][0] == "info")
        assert [level for level, _ in shown.logged] == ["warning", "info"] * again
    assert "n0.7.stdout.waiting" in shown.logged[0][1]
    assert shown.screen.close() == ""
    assert shown.screen.lost == 0


def test_the_spill_file_is_read_in_whole_lines(tmp_path):
    file = screen_module._SpillFile(tmp_path / "spill")
    assert file.append([b"one\ntwo\n", b"a long line\nno end"])
    assert [file.read(10) for _ in range(4)] == [b"one\ntwo\n", b"a long lin", b"e\n", b"no end"]
    file.remove()


def test_dropped_output_is_replaced_by_its_size(shown: ScreenReader) -> None:
    printed = lines_of(0, 300_000)
    shown.put(printed)
    lost = shown.screen.lost
    assert 100_000 < lost < 250_000
    assert "output is dropped from here on" in shown.logged[1][1]
    assert shown.take(len(printed) - lost) == printed[: len(printed) - lost]
    shown.until(lambda: shown.logged[-1][0] == "info")
    shown.screen.put("n0/0", b"again\n")
    mark = b"\n[perdure: %d bytes of output are missing here]\nagain\n" % lost
    assert shown.take(len(mark)) == mark
    assert f"{lost} bytes" in shown.screen.close()


def test_unread_output_is_saved_on_close(shown: ScreenReader) -> None:
    """Nothing is lost or duplicated, whether it was in memory, in the spill file or being written."""
    printed = lines_of(0, 60_000)
    shown.put(printed)
    assert "are not shown yet" in shown.screen.stall_warnings()
    read = shown.take(5000)
    assert str(shown.screen.unshown) in shown.screen.close()
    os.set_blocking(shown.read, False)
    read += os.read(shown.read, 1 << 16)
    left = shown.screen.unshown.read_bytes()
    assert left.endswith(printed[len(read) :])
    assert len(left) - (len(printed) - len(read)) <= 4096
    assert os.listdir(shown.folder) == ["n0.7.stdout.unshown"]


def test_output_that_is_being_spilled_counts_as_pending(shown: ScreenReader, monkeypatch: pytest.MonkeyPatch) -> None:
    """A job of a second may end while all that it printed is on its way from memory to the file."""
    write, go_on, begun = os.pwrite, threading.Event(), threading.Event()

    def slow(descriptor: int, data: bytes, offset: int) -> int:
        begun.set()
        assert go_on.wait(60)
        return write(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", slow)
    printed = lines_of(0, 2 * MEMORY)
    shown.put(printed)
    assert begun.wait(60)
    try:
        warning = shown.screen.stall_warnings()
    finally:
        go_on.set()
    assert "are not shown yet" in warning
    assert len(printed) - 8192 <= int(warning.split()[0]) <= len(printed)


def test_close_waits_for_a_slow_spill_and_saves_it(shown: ScreenReader, monkeypatch: pytest.MonkeyPatch) -> None:
    write, begun, closing = os.pwrite, threading.Event(), threading.Event()

    def slow(descriptor: int, data: bytes, offset: int) -> int:
        begun.set()
        assert closing.wait(60)
        return write(descriptor, data, offset)

    def leave() -> None:
        closing.set()
        save_unread()

    monkeypatch.setattr(os, "pwrite", slow)
    save_unread = shown.screen._save_unread  # pyright: ignore[reportPrivateUsage]
    monkeypatch.setattr(shown.screen, "_save_unread", leave)
    printed = lines_of(0, 2 * MEMORY)
    shown.put(printed)
    assert begun.wait(60)
    assert "dropped" not in shown.screen.close()
    os.set_blocking(shown.read, False)
    read = b""
    with contextlib.suppress(BlockingIOError):  # nothing was shown
        read = os.read(shown.read, 1 << 16)
    left = shown.screen.unshown.read_bytes()
    assert left.endswith(printed[len(read) :])


def test_a_line_after_a_long_silence_is_not_reported_as_stalled(shown: ScreenReader) -> None:
    def an_hour_later() -> None:
        shown.screen._last_read_at = time.monotonic() - 3600  # pyright: ignore[reportPrivateUsage]

    shown.put(lines_of(0, 4096))  # all that the pipe takes
    shown.until(lambda: not shown.screen._pending_bytes())  # pyright: ignore[reportPrivateUsage]
    an_hour_later()
    shown.screen.put("n0/0", b"the end\n")
    assert shown.screen.stall_warnings() == ""
    shown.until(lambda: bytes(shown.screen._rest) == b"the end\n")  # pyright: ignore[reportPrivateUsage]
    an_hour_later()
    assert "8 bytes of stdout are not shown yet" in shown.screen.stall_warnings()


def test_output_is_dropped_if_the_spill_fails_or_the_reader_exits(shown: ScreenReader, tmp_path: Path) -> None:
    shown.folder.rmdir()
    shown.put(lines_of(0, 60_000))
    shown.until(lambda: shown.logged)
    assert "No such file" in shown.logged[0][1]
    assert shown.screen.lost > 0
    reader, shown.read = shown.read, os.open("/dev/null", os.O_RDONLY)
    os.close(reader)
    shown.until(lambda: len(shown.logged) == 2)
    assert "lost its reader (Broken pipe)" in shown.logged[1][1]
    before = shown.screen.lost
    shown.screen.put("n0/0", b"x" * 10)
    assert shown.screen.lost == before + 10
    tmp_path.mkdir()


def test_lines_of_ranks_do_not_run_into_each_other(run: Run, shown: ScreenReader) -> None:
    """Output arrives in pieces that end mid-line, and progress bars and prompts have no newline."""
    clock = trio.testing.MockClock()

    async def take_after_the_wait(size: int) -> bytes:
        await trio.testing.wait_all_tasks_blocked()
        clock.jump(PARTIAL_S)
        return await trio.to_thread.run_sync(shown.take, size)

    async def main() -> None:
        pipes = [os.pipe() for _ in range(2)]
        streams = [RankStream(read, f"n0-{n}", (shown.screen,)) for n, (read, _) in enumerate(pipes)]
        async with trio.open_nursery() as nursery:
            for stream in streams:
                nursery.start_soon(stream.pump)
            expected = [lines_of(rank, 19 * 300) for rank in (0, 1)]
            got = b""
            for at in range(0, len(expected[0]), 30):
                for rank, (_, write) in enumerate(pipes):
                    os.write(write, expected[rank][at : at + 30])
                await trio.testing.wait_all_tasks_blocked()
            got = await trio.to_thread.run_sync(shown.take, 2 * len(expected[0]))
            for rank in (0, 1):
                mine = [line for line in got.splitlines(True) if line.startswith(b"rank %d " % rank)]
                assert b"".join(mine) == expected[rank]
            os.write(pipes[0][1], b"\r10%")
            assert await trio.to_thread.run_sync(shown.take, 4) == b"\r10%"
            os.write(pipes[1][1], b"loss 1\n")
            assert await trio.to_thread.run_sync(shown.take, 8) == b"\nloss 1\n"
            os.write(pipes[0][1], b"\r20%\xff\x00")
            assert await trio.to_thread.run_sync(shown.take, 6) == b"\r20%\xff\x00"
            os.write(pipes[0][1], b"\rprompt> ")
            assert await take_after_the_wait(9) == b"\rprompt> "
            os.write(pipes[1][1], b"no end")
            assert await take_after_the_wait(7) == b"\nno end"
            for _, write in pipes:
                os.close(write)
        for stream in streams:
            stream.close()

    run(main, clock)


def test_output_being_read_from_the_spill_file_survives_close(
    shown: ScreenReader, monkeypatch: pytest.MonkeyPatch
) -> None:
    console_buffer: Any = shown.screen
    read, wait_for, taken, ending = (
        console_buffer._file.read,
        console_buffer._changed.wait_for,
        threading.Event(),
        threading.Event(),
    )

    def slow(size: int) -> bytes:
        data = read(size)
        taken.set()
        assert ending.wait(60)
        return data

    def end(is_settled: Callable[[], bool], limit_s: float) -> bool:
        if not is_settled():
            ending.set()
        return wait_for(is_settled, limit_s)

    monkeypatch.setattr(console_buffer._file, "read", slow)
    monkeypatch.setattr(console_buffer._changed, "wait_for", end)
    printed, seen = lines_of(0, 4 * MEMORY), bytearray()
    shown.put(printed)

    def look() -> bool:
        if select.select([shown.read], [], [], 0)[0]:
            seen.extend(os.read(shown.read, 1 << 16))
        return taken.is_set()

    shown.until(look)
    console_buffer.close()
    ending.set()
    look()
    assert console_buffer.unshown.read_bytes().endswith(printed[len(seen) :])


def test_only_the_cpp_stack_of_a_lost_store_is_dropped(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    dist = pytest.importorskip("torch.distributed")
    server = dist.TCPStore("127.0.0.1", 0, is_master=True)
    client = dist.TCPStore("127.0.0.1", server.port)
    del server
    with pytest.raises(RuntimeError):
        client.add("key", 1)
    logged = capfdbinary.readouterr().err
    other = logged.replace(b"TCPStore.cpp", b"reducer.cpp")
    read_end, write_end = os.pipe()
    os.close(write_end)

    async def check() -> None:
        with contextlib.closing(StderrTail(read_end, "n0/0")) as tail:
            tail.feed(logged)
            assert "TCPStore.cpp" in tail.text()
            assert "frame #" not in tail.text()
            tail.feed(other)
            assert "frame #" in tail.text()

    trio.run(check)


def test_a_fault_report_has_no_colours(run: Run, env: dict[str, str], python: Python) -> None:
    async def main() -> None:
        process = await spawn(python(r"import os; os.write(2, b'\x1b[1;35mKeyError\x1b[0m: 1')"), SLOT, 1, env)
        await wait_exit(process)
        await finish(process, 0)
        assert process.stderr.text() == process.stderr.last_output(process.stderr.fed_at) == "KeyError: 1"

    run(main)
