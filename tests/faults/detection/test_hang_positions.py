"""For each way to hang, the log names the hung rank and its source line before the round is aborted."""

import os
import signal
from collections.abc import Callable
from typing import Any

import pytest

from perdure.worker_runtime.agent.processes.locating import find_spy

from ...suites import in_release
from ..harness import KITS, Event, Job

TRAINER = KITS / "hanging.py"


def lines_of_hangs() -> dict[str, int]:
    """Map each way to hang to its line number in the trainer."""
    found: dict[str, int] = {}
    lines = TRAINER.read_text().splitlines()
    ways = lines[lines.index("WAYS: tuple[Callable[[perdure.Round, State], None], ...] = (") + 1 :]
    names = [line.strip(" ,") for line in ways[: ways.index(")")]]
    marked = [number for number, line in enumerate(lines, 1) if line.endswith("# HANGS")]
    assert len(marked) == len(names), "each way needs exactly one marked line, in order"
    found.update(zip(names, marked, strict=True))
    return found


def release(job: Job, way: str, who: Event) -> None:
    """Unblock the hangs that an interrupt cannot end at once."""
    match way:
        case "is_in_c_with_the_interpreters_lock":
            (job.folder / "release-c").write_bytes(b"x")
        case "is_stopped":
            os.kill(who.pid, signal.SIGCONT)
        case "waits_for_a_worker":
            job.set_flag("worker-seen")
        case "is_in_an_except_block":
            (job.folder / "release-except").write_bytes(b"x")
        case "saves":
            (job.folder / "save").read_bytes()
        case _:
            pass


DISTINCT = (
    "sleeps_in_the_loader",
    "is_in_c_with_the_interpreters_lock",
    "is_stopped",
    "enters_groups_in_another_order",
    "gives_no_gradient",
    "makes_no_group",
)
"""One way for each source of a stack, and for each kind of wait of the healthy ranks."""


@pytest.mark.parametrize("ways", [DISTINCT, in_release(tuple(lines_of_hangs()))], ids=["distinct", "all"])
@pytest.mark.alone
def test_the_rank_and_its_line_are_named_in_each_hang(launch: Callable[..., Job], ways: tuple[str, ...]) -> None:
    job = launch(
        f"import runpy; runpy.run_path({str(TRAINER)!r}, run_name='__main__')",
        torch=True,
        env={"WAYS": ",".join(ways)},
        soft_timeout=2,
        hard_timeout=60,
        barrier_timeout=90,
        section_warmup_timeout=2,
        rank_section_timeouts="setup=2,step=2",
    )
    expected, reported = dict[str, tuple[int, str]](), dict[str, tuple[int, str]]()
    lines = {way: line for way, line in lines_of_hangs().items() if way in ways}
    for index, (way, line) in enumerate(lines.items()):
        record: dict[str, Any] = job.wait_for(
            lambda index=index: next((each for each in job.log("hang") if each["round"] == index), None), f"hang {way}"
        )
        rank = index % 3
        [who] = job.events("entered", round=index, rank=rank)
        assert who.more["way"] == way
        release(job, way, who)
        reported[way], expected[way] = (record["rank"], record["place"]), (rank, f"{TRAINER}:{line}")
        assert " wait" in record["text"]
    if find_spy() is None:  # a stopped process cannot report its own stack
        expected["is_stopped"] = (expected["is_stopped"][0], "")
    assert reported == expected
    assert job.finish() == 0
    assert [line["event"] for line in job.log() if line["level"] == "error"] == ["hang"] * len(expected), (
        "waiting ranks must not be logged as errors"
    )
    assert "(most recent call first):\n  File" not in job.output()
