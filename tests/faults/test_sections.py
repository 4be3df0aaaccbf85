"""Ranks that say how long their work may take: who keeps to it is left alone, whoever does not is named with it."""

import json
from collections.abc import Callable

from .harness import HANGS, Job

SECTIONS = {**HANGS, "section_warmup_timeout": 0, "rank_out_of_section_timeout": 30, "respawn": False}
"""An interrupt after 1 s without progress, a kill after 2 s, where no section says otherwise."""


def test_who_takes_longer_in_a_section_or_between_two_is_left_alone(launch: Callable[..., Job]) -> None:
    """In Python and in C; there is a ping, too, and perdure's own limits are much shorter."""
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
                    ctypes.CDLL(None).usleep(2_500_000)
                spin(2.5)
            ctypes.CDLL(None).usleep(2_500_000)
            spin(2.5)
            tell("done", round)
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


def test_a_section_that_takes_too_long_is_named_and_left_in_place(launch: Callable[..., Job]) -> None:
    """The outer one is overdue; the inner one may take longer. In the first round in Python, in the second one in C."""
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
        **SECTIONS,
    )
    for index in range(2):
        assert job.survivors(job.wait_round(index), job.wait_round(index + 1)) == 3
    assert job.finish() == 0
    job.assert_rounds(3)
    said = [line for line in job.log("fault") if "in section 'step' for 3." in line["text"]]
    assert [(line["rank"], line["kind"]) for line in said] == [(1, "soft_hang")] * 2
    assert all("rank_section_timeouts: step=3" in line["message"] for line in said)


def test_limits_are_learned_from_run_to_run(launch: Callable[..., Job]) -> None:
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
        **SECTIONS,
    )
    assert job.wait_end() == 0
    assert "2 ranks: step: 100 s -> 50 s" in job.wait_log("learned")["text"]
    assert job.start().wait_end() == 0
    assert "with 2 ranks: step 50 s" in job.wait_log("limits")["text"]
    (learned,) = json.loads((job.run_dir / "ft_state.json").read_bytes())["learned_limits"]
    assert learned["limits"]["step"] == 25
    assert learned["program"].startswith("train.py ")
