"""The log is complete and readable, and a failing output never blocks the caller."""

import fcntl
import io
import json
import os
import re
import select
import struct
import subprocess
import termios
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from perdure.controller.core.state.commands import Log
from perdure.controller.log.logbook import Logbook
from perdure.controller.log.outputs import QUEUE_LIMIT, Output, target_of


def log(book, event, text, level="info", round=None, rank=None, slot=None, host=None, **fields):
    book.write(Log(event, text, level, round, rank, slot, host, fields))


def records(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / "perdure.jsonl").read_text().splitlines()]


def texts(folder: Path) -> list[str]:
    return (folder / "perdure.log").read_text().splitlines()


def until(condition: Callable[[], object]) -> None:
    """Wait for another thread, 20 s at most."""
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline, "it did not come true in 20 s"
        select.select([], [], [], 0.002)


def test_readable_and_json_formats(tmp_path: Path) -> None:
    stream = io.StringIO()
    book = Logbook(tmp_path, "llama", "head", stream)
    log(book, "running", "controller 1 leads job llama: 4 agents expected")
    log(book, "fault", "exit: killed by SIGKILL", round=7, rank=3, slot="n2/1", host="n2", signal=9)
    log(book, "node_lost", "no sign of life for 60 s", level="error", round=12, host="n7")
    log(book, "slow", "has not quiesced", level="warning", rank=-1, slot="n2/1")
    book.close(20)
    lines = texts(tmp_path)
    assert [re.sub(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} ", "", line) for line in lines] == [
        "                                RUNNING    controller 1 leads job llama: 4 agents expected",
        "      round 7   rank 3 (n2/1)   FAULT      exit: killed by SIGKILL",
        "ERROR round 12  n7              NODE_LOST  no sign of life for 60 s",
        "WARN            spare (n2/1)    SLOW       has not quiesced",
    ]
    assert stream.getvalue().splitlines()[1][24:] == "      rank 3 (n2/1) FAULT      exit: killed by SIGKILL"
    fault = records(tmp_path)[1]
    stamp = fault.pop("time")
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}[+-]\d\d:\d\d", stamp)
    assert fault == {
        "seq": 2,
        "level": "info",
        "job": "llama",
        "round": 7,
        "rank": 3,
        "slot": "n2/1",
        "host": "n2",
        "event": "fault",
        "text": "exit: killed by SIGKILL",
        "signal": 9,
    }


@pytest.mark.parametrize(
    "text",
    ["two\nlines\r\n", "\x1b[2J\x07bell", "a\u2028b\x85c\u202ed", "nul\0", "lone \udce9 surrogate", "héllo ✓"],
)
def test_one_record_is_one_line_whatever_the_text(tmp_path: Path, text: str) -> None:
    book = Logbook(tmp_path, "llama", "head")
    log(book, "rank", text)
    log(book, "rank", "event", slot=text, host=text)
    book.close(20)
    raw = (tmp_path / "perdure.log").read_text(encoding="utf-8")
    assert len(raw.splitlines()) == raw.count("\n") == 2
    assert "\x1b" not in raw
    assert len(records(tmp_path)) == 2
    assert book.lost == {}


def test_fields_can_be_anything(tmp_path: Path) -> None:
    class Nasty:
        def __repr__(self) -> str:
            raise RuntimeError("no repr")

    book = Logbook(tmp_path, "llama", "head")
    log(book, "rank", "odd", path=Path("/x"), nan=float("nan"), error=ValueError("v"), job="another", seq=99)
    log(book, "rank", "nasty", nasty=Nasty(), fine=1)
    log(book, "rank", "huge", huge="h" * 1_000_000)
    log(book, "rank", "t" * 1_000_000)
    book.close(20)
    odd, nasty, huge, long = records(tmp_path)
    assert (odd["job"], odd["seq"], odd["nan"], odd["error"]) == ("llama", 1, None, "ValueError('v')")
    assert nasty["left_out"] == "fields nasty, fine: RuntimeError: no repr"
    assert "fields huge: 1000" in huge["left_out"]
    assert "characters cut" in long["text"]
    assert len(texts(tmp_path)[3]) < 20_000


def test_further_lines_of_a_message_go_to_the_detail_field(tmp_path: Path) -> None:
    stream = io.StringIO()
    book = Logbook(tmp_path, "llama", "head", stream)
    log(book, "ending", "ending the job with code 1: boom\nTraceback:\n  File x\nboom", level="error")
    book.close(20)
    assert texts(tmp_path)[0].endswith("ending the job with code 1: boom [3 more lines in perdure.jsonl]")
    assert stream.getvalue().count("\n") == 1
    (record,) = records(tmp_path)
    assert record["text"] == "ending the job with code 1: boom"
    assert record["detail"] == "Traceback:\n  File x\nboom"


def test_debug_lines_are_not_written_to_the_stream(tmp_path: Path) -> None:
    stream = io.StringIO()
    book = Logbook(tmp_path, "llama", "head", stream)
    log(book, "setting", "soft_timeout = 60 s (default)", level="debug")
    log(book, "settings", "all settings have their defaults")
    book.close(20)
    assert "soft_timeout" not in stream.getvalue()
    assert [record["event"] for record in records(tmp_path)] == ["setting", "settings"]
    assert "soft_timeout" in texts(tmp_path)[0]


@pytest.mark.parametrize(("then", "shown"), [("fault", ["FAULT", "RESCUE"]), ("ended", ["RESCUE", "ENDED"])])
def test_a_rescue_waits_on_the_console_for_the_signal_of_a_death(then, shown) -> None:
    stream = io.StringIO()
    book = Logbook(None, "llama", "head", stream)
    book.write(Log("fault", "it has died", fields={"awaits_exit": True}, brief=""))
    for event in ("rescue", then, "rescue"):
        log(book, event, "text")
    book.close(20)
    assert [line[30:].split()[0] for line in stream.getvalue().splitlines()] == [*shown, "RESCUE"]


def test_a_standbys_write_and_a_spares_new_start_follow_their_fault_on_the_console() -> None:
    stream = io.StringIO()
    book = Logbook(None, "llama", "head", stream)
    book.write(Log("fault", "it has died", fields={"awaits_exit": True}, brief=""))
    for event in ("standby", "checkpoint", "program", "fault"):
        log(book, event, "text")
    book.close(20)
    shown = [line[30:].split()[0] for line in stream.getvalue().splitlines()]
    assert shown == ["FAULT", "STANDBY", "CHECKPOINT", "PROGRAM"]


def test_the_log_has_the_consoles_names_and_also_the_routine_lines(tmp_path: Path) -> None:
    stream = io.StringIO()
    book = Logbook(tmp_path, "llama", "head", stream)
    log(book, "depot", "cannot scan", level="warning")
    log(book, "save_failed", "skipped: busy", level="warning", skipped=True)
    log(book, "save_failed", "ENOSPC", level="warning")
    log(book, "complete", "completed")
    log(book, "ending", "SIGTERM", level="warning")
    book.close(20)
    released = ["depot", "save_failed", "save_failed", "complete", "ending"]
    assert [record["event"] for record in records(tmp_path)] == released
    named = [line[56:].split()[0] for line in texts(tmp_path)]
    assert named == ["STORAGE", "SKIPPED", "SAVE_FAILED", "COMPLETE", "ENDING"]
    shown = [line[30:].split()[0] for line in stream.getvalue().splitlines()]
    assert shown == ["STORAGE", "SKIPPED", "SAVE_FAILED", "ENDING"]


def test_the_rank_column_is_not_repeated_in_the_text(tmp_path: Path) -> None:
    book = Logbook(tmp_path, "llama", "head")
    log(book, "fault", "rank 3 (n2/1): killed by SIGKILL", round=7, rank=3, slot="n2/1")
    log(book, "killed", "rank 3 (n2/1) was killed: no progress", round=7, rank=3, slot="n2/1")
    log(book, "slot_gone", "n2/15: killed by SIGKILL", slot="n2/1")
    book.close(20)
    assert [line[56:] for line in texts(tmp_path)] == [
        "FAULT      killed by SIGKILL",
        "KILLED     was killed: no progress",
        "EXITED     n2/15: killed by SIGKILL",
    ]
    assert records(tmp_path)[0]["text"] == "rank 3 (n2/1): killed by SIGKILL"


def test_without_a_directory_only_the_stream_is_written() -> None:
    stream = io.StringIO()
    book = Logbook(None, "llama", "head", stream)
    log(book, "running", "hello")
    book.close(20)
    assert "RUNNING    hello\n" in stream.getvalue()
    Logbook(None, "llama", "head").close()


def test_two_threads_write_at_once(tmp_path: Path) -> None:
    book = Logbook(tmp_path, "llama", "head")

    def write(name: str) -> None:
        for count in range(1000):
            log(book, "rank", f"{name} {count}")

    threads = [threading.Thread(target=write, args=(name,)) for name in "ab"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    book.close(20)
    found = records(tmp_path)
    assert sorted(record["seq"] for record in found) == list(range(1, 2001))
    for name in "ab":
        own = [record["text"] for record in found if record["text"].startswith(name)]
        assert own == [f"{name} {count}" for count in range(1000)]
    assert len(texts(tmp_path)) == 2000


def test_half_a_line_of_a_killed_writer_does_not_swallow_the_next(tmp_path: Path) -> None:
    (tmp_path / "perdure.log").write_text("2026-11-30 03:12:45.120 hal")
    book = Logbook(tmp_path, "llama", "head")
    log(book, "running", "again")
    book.close(20)
    assert len(texts(tmp_path)) == 2
    assert texts(tmp_path)[1].endswith("again")


def test_a_full_disk_only_drops_lines(
    small_disk: Path, fill: Callable[[Path], Path], capfd: pytest.CaptureFixture[str]
) -> None:
    book = Logbook(small_disk, "llama", "head")
    log(book, "rank", "before")
    until(lambda: len(texts(small_disk)) == 1 if (small_disk / "perdure.log").exists() else False)
    filler = fill(small_disk)
    for _ in range(300):
        log(book, "rank", "x" * 500)
    until(lambda: len(book.lost) == 2)
    # Each line is in its file or lost: the last one may be under way when the queue is empty.
    for file in (small_disk / "perdure.log", small_disk / "perdure.jsonl"):
        until(lambda file=file: file.read_bytes().count(b"\n") == 301 - book.lost[str(file)])
    filler.unlink()
    log(book, "rank", "after")
    book.close(20)
    lost = book.lost[str(small_disk / "perdure.log")]
    assert 0 < lost <= 300
    lines = texts(small_disk)
    assert len(lines) == 1 + (300 - lost) + 2
    assert f"LOG_GAP    {lost} lines left out here" in lines[-2]
    assert lines[-1].endswith("after")
    found = records(small_disk)
    assert found[-2]["missing"] == book.lost[str(small_disk / "perdure.jsonl")]
    assert capfd.readouterr().err.count("No space left on device; its lines are dropped") == 2


def test_a_closed_pipe_does_not_affect_the_files(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with subprocess.Popen(["head", "-1"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as head:
        assert head.stdin is not None
        assert head.stdout is not None
        book = Logbook(tmp_path, "llama", "head", head.stdin)
        log(book, "rank", "the first")
        assert head.stdout.readline().endswith("the first\n")
        head.wait(20)
        for _ in range(100):
            log(book, "rank", "more")
        book.close(20)
    assert len(texts(tmp_path)) == 101
    assert list(book.lost.values()) == [100]
    assert capfd.readouterr().err.count("Broken pipe") == 1


def test_a_fifo_without_a_reader_and_a_device_that_is_full(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "perdure.log")
    (tmp_path / "perdure.jsonl").symlink_to("/dev/full")
    book = Logbook(tmp_path, "llama", "head")
    for _ in range(10):
        log(book, "rank", "nobody listens")
    until(lambda: sorted(book.lost.values()) == [10, 10])
    reader = os.open(tmp_path / "perdure.log", os.O_RDONLY | os.O_NONBLOCK)
    log(book, "rank", "somebody listens")
    book.close(20)
    heard = os.read(reader, 65536).decode().splitlines()
    os.close(reader)
    assert "10 lines left out" in heard[0]
    assert heard[1].endswith("somebody listens")


def test_a_stalled_reader_does_not_block_logging(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "perdure.log")
    frozen = os.open(tmp_path / "perdure.log", os.O_RDONLY | os.O_NONBLOCK)
    reading, writing = os.pipe()
    stream = open(writing, "w")  # noqa: SIM115 - closed below
    book = Logbook(tmp_path, "llama", "head", stream)
    slowest = 0.0
    text = "x" * 10_000
    count = 2 * QUEUE_LIMIT // len(text)
    for _ in range(count):
        begun = time.monotonic()
        log(book, "rank", text)
        slowest = max(slowest, time.monotonic() - begun)
    begun = time.monotonic()
    book.close(0.2)
    assert time.monotonic() - begun < 10.0
    assert slowest < 5.0
    assert book.lost[str(tmp_path / "perdure.log")] > count // 2
    assert book.lost[str(stream.name)] > count // 2
    os.close(frozen)
    os.close(reading)
    # Wait for the writer threads, which could otherwise write to a descriptor that the next test reuses.
    book.close(20)
    stream.close()


def unread_bytes(pipe: int) -> int:
    return struct.unpack("i", fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)))[0]


def test_half_a_line_in_a_pipe_is_ended_before_the_next() -> None:
    """JSON lines into a FIFO: they may be longer than what a pipe takes whole."""
    reading, writing = os.pipe()
    with open(writing, "w") as stream, open(reading, "rb", buffering=0) as reader:
        output = Output(target_of(stream), lambda count: f"{count} left out\n".encode())
        for _ in range(20):
            output.put(b"y" * 9_001 + b"\n")
        # Each line is in the pipe or lost: the last one may be under way when the queue is empty.
        until(lambda: unread_bytes(reading) // 9_002 + output.lost == 20)
        heard = reader.read(1 << 20) or b""
        output.put(b"after\n")
        output.close(time.monotonic() + 20)
        heard += reader.read(1 << 20) or b""
    lines = heard.decode().splitlines()
    assert lines[-1] == "after"
    assert lines[-2] == f"{output.lost} left out"
    assert len(lines[-3]) < len(lines[0]), "the pipe was full in the middle of a line"


@pytest.mark.parametrize(
    "text", ["x" * 500, "word " * 100, "\N{PERSON WITH FOLDED HANDS}" * 500, "\x1b" * 500, "é\u0301" * 500]
)
@pytest.mark.parametrize("level", ["info", "warning", "error"])
def test_a_long_message_is_one_complete_line(tmp_path: Path, text: str, level: str) -> None:
    stream = io.StringIO()
    book = Logbook(tmp_path, "llama", "head", stream)
    log(book, "rank", text, level=level, round=12, rank=3, slot="n2/1")
    log(book, "rank", f"{text}\nmore\nand more", level=level)
    book.close(20)
    first, second = texts(tmp_path)
    shown = text.replace("\x1b", "\\x1b")
    assert first.endswith(f" NOTE       {shown}".rstrip())
    assert shown.rstrip() in second
    assert second.endswith("[2 more lines in perdure.jsonl]")
    on_console = [line.partition(" NOTE ")[2] for line in stream.getvalue().splitlines()]
    assert on_console == [line.partition(" NOTE ")[2] for line in (first, second)]
    assert [record["text"] for record in records(tmp_path)] == [text, text]


def test_a_closed_stream_and_lines_after_close_are_counted(tmp_path: Path) -> None:
    stream = io.StringIO()
    book = Logbook(tmp_path, "llama", "head", stream)
    stream.close()
    log(book, "rank", "one")
    book.close(20)
    log(book, "rank", "late")
    assert sorted(book.lost.values()) == [1, 1, 2]
