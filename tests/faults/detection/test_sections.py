"""Section timeouts: a rank within its timeout is left alone, and one that exceeds it is logged with the section."""

import json
from collections.abc import Callable

import pytest

from ..harness import HANGS, Job

SECTIONS = {**HANGS, "section_warmup_timeout": 0, "rank_out_of_section_timeout": 30, "respawn": False}
"""Where no section timeout applies, interrupt after 2 s without progress and kill after 4 s."""


@pytest.mark.release
def test_long_work_in_or_between_sections_is_not_a_hang(launch: Callable[..., Job]) -> None:
    """The rank works in Python and in C for longer than soft_timeout and hard_timeout, after it has pinged."""
    job = launch(
        """
        import ctypes
        def spin(seconds):
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                time.sleep(0.01)
        def fault(round, step):
            if step != 3:
                return
            with round.section("step"):
                with round.section("eval"):
                    ctypes.CDLL(None).usleep(4_300_000)
                spin(4.3)
            ctypes.CDLL(None).usleep(4_300_000)
            spin(4.3)
            emit("done", round)
        run(fault)
        """,
        nproc=2,
        rank_section_timeouts="eval=60,step=60",
        **SECTIONS,
    )
    job.wait_event("done", rank=0)
    job.wait_event("done", rank=1)
    assert job.finish() == 0
    job.assert_rounds(1)
    assert job.log("fault") == []


@pytest.mark.smoke
@pytest.mark.alone
def test_an_overdue_section_is_logged_and_recovered_in_process(launch: Callable[..., Job]) -> None:
    """The outer section expires before the inner one. The rank hangs in Python in round 0 and in C in round 1."""
    job = launch(
        """
        import ctypes
        def fault(round, step):
            if round.index < 2 and (round.rank, step) == (1, 3):
                with round.section("step"), round.section("eval"):
                    while round.index == 0:
                        pass
                    ctypes.CDLL(None).sleep(1000)
        run(fault)
        """,
        rank_section_timeouts="eval=60,step=3",
        **SECTIONS | {"hard_timeout": 30},
    )
    for index in range(2):
        assert job.survivors(job.wait_round(index), job.wait_round(index + 1)) == 3
    assert job.finish() == 0
    job.assert_rounds(3)
    said = [line for line in job.log("fault") if "in section 'step' for 3." in line["text"]]
    assert [(line["rank"], line["kind"]) for line in said] == [(1, "soft_hang")] * 2
    assert all("rank_section_timeouts: step=3" in line["message"] for line in said)


def test_timeouts_are_learned_across_runs(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        @perdure.resilient
        def train(round):
            for step in range(30):
                with round.section("step"):
                    round.ping(step)
        train()
        """,
        nproc=2,
        rank_section_timeouts="step=100",
        calc_ft_timeouts=True,
        soft_timeout=20,  # the lower bound of a learned timeout
        section_warmup_timeout=0,
        rank_out_of_section_timeout=30,
        respawn=False,
    )
    assert job.wait_end() == 0
    assert "2 ranks: step: 100 s -> 50 s" in job.wait_log("learned")["text"]
    assert job.start().wait_end() == 0
    assert "with 2 ranks: step 50 s" in job.wait_log("limits")["text"]
    (learned,) = json.loads((job.run_dir / "ft_state.json").read_bytes())["learned_limits"]
    assert learned["limits"]["step"] == 25
    assert learned["program"].startswith("train.py ")
