"""The oracle's rules for the parallel seeds, on lines that real jobs have printed."""

import json
from datetime import datetime

import pytest
from msgspec.structs import replace

from .. import oracle
from ..history import Action, History, Note, Point, Training
from ..schedule import PARALLEL_SEEDS, Kind, draw_setup
from . import blames, parallel_promises

TIME = "2027-01-04 22:02:14.743"
NOW = datetime.fromisoformat(TIME).timestamp()

HANG_OF_3 = "ERROR HANG       rank 3 (n1/1) never received from rank 1; ranks 0-2 wait; rank 1 timed out"
HANG_OF_2 = "ERROR HANG       rank 2 (n1/0) never sent to rank 0; ranks 0-1, 3 wait"
HANG_OF_1 = "ERROR rank 1 (n0/1) HANG       never sent to rank 3"
HANG_OF_NOBODY = "ERROR HANG       all ranks have entered all_reduce; rank 1 timed out"
FAULT_OF_1 = "ERROR rank 1 (n0/1) FAULT      killed by SIGKILL, after 4 steps"
RECOVERED = "      RECOVERED  4 ranks restarted for round 1 in 4.37 s; n2/0-1 take ranks 2-3"
ABOUT_RESULTS = (
    "      SUSPECT    rerunning step 7 on another device: a hot spare replaces n1/0-1",
    f"{RECOVERED}; the root cause is a rejected result of rank 2; also failed: ranks 0-1, 3",
    "ERROR rank 3 (n2/1) RESULT     step 5 passed on another device, so GPU-3 of n1/1 computes wrong results",
    "WARN  ENDED      the job ended with code 0: completed; rejected results: 1 on n1/0 (GPU-2); goodput 19.1 %",
)
SWAP = "      PLANNED    rank 2 (n1/0) is a straggler and cost 12 s (on_straggler=swap): restarting"


def enter(history, round, nodes, at):
    history.notes += [Note(at, round, rank, node, 100 + rank, Point.ENTER, 0) for rank, node in enumerate(nodes)]


def job_with(kind, *, rank, ago_s=5.0):
    """Return a job of two nodes, in which an action has hit that rank. It has settled after ten seconds."""
    history = History(setup=draw_setup(PARALLEL_SEEDS.start))
    enter(history, "1/0", ["n0", "n0", "n1", "n1"], NOW - 100)
    start = NOW - ago_s
    target = {"nodes": (f"n{rank // 2}",), "pid": 100 + rank}
    history.actions.append(Action(number=1, kind=kind, start=start, end=start + 1, settled=start + 10, **target))
    return history


def rules(history, *console):
    history.blames += blames.on_console("".join(f"Megatron's output\n{TIME} {line}\n" for line in console))
    return [violation.rule for check in parallel_promises.CHECKS for violation in check(history)]


def inspected(*, rank, kind="soft_hang", error="", action="read the stack of the hung rank"):
    node = None if rank is None else f"n{rank // 2}"
    cause = {"at": TIME, "rank": rank, "node": node, "kind": kind, "error": error, "summary": "no progress"}
    rounds = [{"cause": cause, "incident": {"action": action}}, {"cause": None, "incident": None}]
    return list(blames.in_rounds("\n".join(map(json.dumps, rounds))))


@pytest.mark.parametrize("line", [HANG_OF_3, HANG_OF_NOBODY])
def test_the_console_may_name_the_hung_rank_or_nobody(line):
    history = job_with(Kind.HANG_IN_STEP, rank=3)
    assert rules(history, line, RECOVERED) == []
    assert [blame.names_culprit for blame in history.blames] == [line == HANG_OF_3]


@pytest.mark.parametrize("line", [HANG_OF_1, HANG_OF_2, FAULT_OF_1, f"{RECOVERED}; after rank 2 (n1/0): hung"])
def test_the_console_must_name_no_other_rank_even_on_the_same_node(line):
    assert rules(job_with(Kind.HANG_IN_STEP, rank=3), line) == ["wrong blame"]


def test_a_root_cause_corrects_the_fault_of_a_victim():
    assert rules(job_with(Kind.RAISE, rank=3), FAULT_OF_1, RECOVERED) == ["wrong blame"]
    assert rules(job_with(Kind.RAISE, rank=3), FAULT_OF_1, f"{RECOVERED}; the root cause is rank 3; also") == []


@pytest.mark.parametrize(("line", "expected"), [(HANG_OF_2, []), (HANG_OF_3, []), (HANG_OF_1, ["wrong blame"])])
def test_any_rank_of_a_lost_node_may_be_named(line, expected):
    assert rules(job_with(Kind.LOSE_NODE, rank=3), line) == expected


def test_an_action_of_an_earlier_episode_explains_no_blame():
    assert rules(job_with(Kind.HANG_IN_STEP, rank=3, ago_s=50), HANG_OF_3) == ["wrong blame"]


@pytest.mark.parametrize(("rank", "expected"), [(3, []), (None, []), (2, ["wrong blame"]), (1, ["wrong blame"])])
def test_inspect_must_name_the_hung_rank_or_nobody(rank, expected):
    history = job_with(Kind.HANG_IN_STEP, rank=3)
    history.blames = inspected(rank=rank)
    assert rules(history) == expected


@pytest.mark.parametrize(("kind", "expected"), [("soft_hang", ["wrong blame"]), ("exception", [])])
def test_only_an_exception_may_get_the_advice_to_fix_the_program(kind, expected):
    history = job_with(Kind.HANG_IN_STEP, rank=3)
    history.blames = inspected(rank=3, kind=kind, action="fix the program, which failed 2 times at this place")
    assert rules(history) == expected


@pytest.mark.parametrize("line", ABOUT_RESULTS)
def test_a_rejected_result_is_blamed_on_the_node_of_the_faulty_gpu(line):
    assert rules(job_with(Kind.FAULTY_GPU, rank=3, ago_s=50), line) == []
    assert rules(job_with(Kind.FAULTY_GPU, rank=1), line) == ["wrong blame"]
    assert rules(job_with(Kind.KILL_RANK, rank=2), line) == ["wrong blame"]


@pytest.mark.parametrize(("rank", "expected"), [(3, []), (1, ["wrong blame"] * 2)])
def test_inspect_blames_a_rejected_result_on_the_node_of_the_faulty_gpu(rank, expected):
    history = job_with(Kind.FAULTY_GPU, rank=rank)
    history.blames = inspected(rank=2, kind="exception", error=blames.REJECTED)
    history.blames += blames.in_summary("  warning    rejected results: 1 on n1/0 (GPU-2)\n  started", NOW)
    assert rules(history) == expected


def test_one_of_several_suspects_is_not_blamed_alone():
    line = "ERROR rank 3 (n2/1) RESULT     so GPU-3 of n1/1, or the device of another suspect, computes wrong results"
    assert rules(job_with(Kind.FAULTY_GPU, rank=1), line) == []


def test_a_faulty_gpu_explains_neither_a_hang_nor_a_result_of_a_later_training():
    assert rules(job_with(Kind.FAULTY_GPU, rank=3), HANG_OF_3) == ["wrong blame"]
    history = job_with(Kind.FAULTY_GPU, rank=3, ago_s=50)
    history.trainings.append(Training(start=NOW - 100, end=NOW - 20))
    assert rules(history, ABOUT_RESULTS[0]) == ["wrong blame"]


@pytest.mark.parametrize(
    "why", ["on another device too, so the hardware is not the cause", "because of the previous checkpoint"]
)
def test_the_hardware_is_never_innocent(why):
    line = f"WARN  rank 0 (n2/0) RESULT     step 2 failed a check {why}"
    assert rules(job_with(Kind.FAULTY_GPU, rank=0), line) == ["wrong blame"]


@pytest.mark.parametrize(("rank", "expected"), [(2, []), (0, ["wrong blame"])])
def test_only_the_node_of_the_slow_gpu_is_swapped(rank, expected):
    assert rules(job_with(Kind.SLOW_GPU, rank=rank, ago_s=50), SWAP) == expected


def test_a_group_may_span_two_nodes_only_with_the_granularity_of_ranks():
    history = job_with(Kind.KILL_RANK, rank=3)
    enter(history, "1/1", ["n0", "n0", "n2", "n2"], NOW)
    assert oracle.violations(history) == []
    enter(history, "1/2", ["n0", "n0", "n2", "n1"], NOW + 1)
    assert [violation.rule for violation in oracle.violations(history)] == ["split group"]
    history.setup = replace(history.setup, granularity="rank")
    assert oracle.violations(history) == []
