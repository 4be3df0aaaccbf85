"""The heartbeat page: what a round writes and what the agent reads."""

import math
import os
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from perdure.protocol.host.syscalls import memfd_create
from perdure.protocol.reports.round_progress import Pass
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.hang import Limits, check_hang, progress_of
from perdure.worker_runtime.rank.checkpoints import Checkpoints
from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall
from perdure.worker_runtime.rank.round import Round, end_round, limit_passes, note_pass
from perdure.worker_runtime.results.validation import Results
from perdure.worker_runtime.shared.beat_page import (
    EXITING,
    PAGE_BYTES,
    SECTIONS_RECORDED,
    STEP_MAX,
    W_AUTO,
    W_HEARTBEAT_LIMIT,
    W_LEFT,
    W_LIMITS,
    W_PING,
    W_SECTIONS,
    BeatPage,
)

from ..harness import trainer


class _NoAbort:
    quick, has_ended_waits = True, False

    def run(self) -> None: ...

    def again(self) -> None: ...


@pytest.fixture
def page() -> Iterator[BeatPage]:
    page = BeatPage.create()
    yield page
    page.close()


@pytest.fixture
def round(page: BeatPage) -> Round:
    page.begin_round(3, Settings())
    call = FunctionCall(3, _NoAbort(), lambda: None)
    checkpoints = Checkpoints(lambda report: None, lambda level, text: None)
    results = Results(lambda checked: None, lambda level, text: None)
    return Round(
        call,
        page.words,
        rank=0,
        world_size=1,
        local_rank=0,
        local_world_size=1,
        checkpoints=checkpoints,
        results=results,
    )


def test_the_page_shows_when_the_interrupt_is_deferred(page: BeatPage, round: Round) -> None:
    with round.atomic():
        with round.atomic():
            pass
        assert page.read().defers_interrupt
    assert not page.read().defers_interrupt
    end_round(round)
    assert page.read().defers_interrupt
    page.begin_round(4, Settings())
    assert not page.read().defers_interrupt


def test_the_agent_reads_what_the_rank_writes(page: BeatPage, round: Round) -> None:
    reader = BeatPage.attach(os.dup(page.fd))
    before = time.monotonic_ns()
    with round.section("setup"), round.section("step"):
        round.ping(17)
        beat = reader.read()
    assert (beat.step, beat.round) == (17, 3)
    assert before <= beat.ping_ns <= time.monotonic_ns()
    assert [each.name for each in beat.sections] == ["setup", "step"]
    assert before <= beat.sections[0].entered_ns <= beat.sections[1].entered_ns
    assert reader.read().sections == ()
    page.record_ending(EXITING, 16)
    assert (reader.read().dying, reader.read().code) == (EXITING, 16)
    page.begin_round(4, Settings())
    assert (reader.read().step, reader.read().ping_ns, reader.read().round) == (-1, 0, 4)
    reader.close()


@pytest.mark.parametrize(("limit_s", "written"), [(math.inf, 0), (1e12, 0), (9e9, 9 * 10**18), (0.5, 500_000_000)])
def test_a_huge_timeout_does_not_overflow_its_word(page: BeatPage, limit_s: float, written: int) -> None:
    page.begin_round(0, Settings(rank_heartbeat_timeout=limit_s, rank_section_timeouts=f"step={limit_s}"))
    assert page.words[W_HEARTBEAT_LIMIT] == page.words[W_LIMITS] == written


@pytest.mark.parametrize(("step", "shown"), [(2**70, STEP_MAX), (-5, -5), (True, 1), (0, 0)])
def test_steps_of_every_kind(page: BeatPage, round: Round, step: int, shown: int) -> None:
    round.ping(step)
    assert page.read().step == shown


def test_wrong_names_and_values_are_refused_where_they_are_made(round: Round) -> None:
    unknown = r"'stpe' has no timeout \(known sections: setup, step, checkpointing\): add it to rank_section_timeouts"
    with pytest.raises(ValueError, match=unknown):
        round.section("stpe")
    with pytest.raises(TypeError, match="an integer"):
        round.ping(1.5)  # pyright: ignore[reportArgumentType]
    for seconds in (0, -1, float("nan"), float("inf")):
        with pytest.raises(ValueError, match="positive number of seconds"), round.pause(max=seconds):
            pass


def test_deep_sections_are_counted(page: BeatPage, round: Round) -> None:
    sections = [round.section("step") for _ in range(SECTIONS_RECORDED + 9)]
    for section in sections:
        section.__enter__()
    assert len(page.read().sections) == SECTIONS_RECORDED
    for section in sections:
        section.__exit__(None, None, None)
    assert page.read().sections == ()


def test_a_pause_is_bounded_and_nests(page: BeatPage, round: Round) -> None:
    round.ping(1)
    began = time.monotonic_ns()
    with round.pause(max=10):
        outer = page.read().pause_until_ns
        assert began <= outer - 10 * 10**9 <= time.monotonic_ns()
        with round.pause(max=1):
            assert page.read().pause_until_ns < outer
        assert page.read().pause_until_ns == outer
        before = time.monotonic_ns()
    assert before <= page.read().pause_until_ns <= time.monotonic_ns()


def test_the_time_in_a_pause_is_forgotten_with_the_pause(page: BeatPage, round: Round) -> None:
    """The pause occurs in a section, after a ping and in a C call, each of which has its own timeout."""
    limits = Limits(Settings())
    round.ping(1)
    with round.section("step"):
        for word in (W_PING, W_AUTO, W_SECTIONS + 1):
            page.words[word] = 1
        with round.pause(max=100):
            pass
        verdict = check_hang(progress_of(page.read()), time.monotonic(), limits, with_ping=True)
        assert not verdict.soft
    page.words[W_LEFT] = 1
    assert not check_hang(progress_of(page.read()), time.monotonic(), limits, with_ping=True).soft


def test_a_pass_of_the_first_step_outlasts_the_timeout_of_the_setup(page: BeatPage, round: Round) -> None:
    def hangs_after(seconds: float) -> bool:
        return check_hang(progress_of(page.read()), time.monotonic() + seconds, Limits(Settings()), with_ping=True).soft

    note_pass(round, Pass.BACKWARD)
    assert hangs_after(700)
    limit_passes(round, 1800)
    assert not hangs_after(1700)
    assert hangs_after(1801)


def test_sections_are_restricted_to_the_main_thread(round: Round) -> None:
    with ThreadPoolExecutor(1) as threads, pytest.raises(RuntimeError, match="main thread only"):
        threads.submit(round.section, "step").result()


def test_a_corrupted_page_does_not_break_the_reader(page: BeatPage) -> None:
    for at in range(1, PAGE_BYTES // 8):
        page.words[at] = -(1 << 60) + at
    page.read()
    for at in range(1, PAGE_BYTES // 8):
        page.words[at] = (1 << 60) + at
    assert len(page.read().sections) == SECTIONS_RECORDED
    with pytest.raises(PermissionError):
        os.ftruncate(page.fd, 0)


def test_an_invalid_page_is_refused() -> None:
    fd = memfd_create("not-a-page")
    with pytest.raises(ValueError, match="0 bytes"):
        BeatPage.attach(fd)
    os.ftruncate(fd, PAGE_BYTES)
    with pytest.raises(ValueError, match="magic"):
        BeatPage.attach(fd)
    os.close(fd)


def test_hot_calls_are_cheap(round: Round) -> None:
    """Counts function calls, which do not depend on the load. benchmarks/overhead.py measures the time."""
    steps = 2000

    def calls_per_step(loop) -> float:
        events = []
        sys.setprofile(lambda frame, event, argument: events.append(event))
        try:
            loop()
        finally:
            sys.setprofile(None)
        return (events.count("call") + events.count("c_call")) / steps

    def pings() -> None:
        for step in range(steps):
            round.ping(step)

    def sections() -> None:
        for _ in range(steps):
            with round.section("step"):
                pass

    assert 1 <= calls_per_step(pings) < 5
    assert 1 <= calls_per_step(sections) < 12


def test_the_automatic_heartbeat_distinguishes_stuck_from_busy(tmp_path: Path) -> None:
    """The trainer stays in a loop of Python, then in a call into C, until the test has seen what the stamp does."""
    os.mkfifo(fifo := tmp_path / "fifo")
    (flag := tmp_path / "flag").write_bytes(b"\0")
    source = f"""
        import ctypes, mmap
        fifo = os.open({str(fifo)!r}, os.O_RDWR)
        flag = mmap.mmap(os.open({str(flag)!r}, os.O_RDWR), 1)
        @perdure.resilient
        def train(round):
            for step, library in ((1, ctypes.CDLL(None)), (3, ctypes.PyDLL(None))):
                round.ping(step)
                while flag[0] < step: pass
                round.ping(step + 1)
                library.read(fifo, ctypes.create_string_buffer(1), 1)
        train()
        """
    with (
        open(fifo, "r+b", buffering=0) as ends_call,
        open(flag, "r+b", buffering=0) as ends_loop,
        trainer(source, settings=Settings(soft_timeout=1.0)) as rank,
    ):
        rank.start()
        for step in (1, 3):
            rank.wait_page(step)
            end, stamps = time.monotonic() + 20, set[int]()
            while len(stamps) < 4:
                assert time.monotonic() < end, "the stamp stands still in a loop of Python"
                stamps.add(rank.page.read().auto_ns)
                time.sleep(0.005)
            os.pwrite(ends_loop.fileno(), bytes([step]), 0)
            rank.wait_page(step + 1)
            while time.monotonic_ns() - rank.page.read().auto_ns < 0.5e9:
                assert time.monotonic() < end, "the stamp moves in a call into C"
                time.sleep(0.005)
            ends_call.write(b"x")
