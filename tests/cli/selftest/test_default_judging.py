"""A case of the default job passes only with the promised resume and equal bits, and reports its figures."""

from itertools import accumulate

import pytest
from msgspec.structs import replace

from perdure.cli.selftest.default_judging import judge_default_case
from perdure.cli.selftest.report import figures
from perdure.worker_runtime.selftest import timeline
from perdure.worker_runtime.selftest.cases import BY_NAME
from perdure.worker_runtime.selftest.records import LoggedEvent, RankObservation, RoundRecord

DDP = BY_NAME["default-ddp-kill"]
FSDP2 = BY_NAME["default-fsdp2-sticky"]
COSTS = {"plain_step_ms": 20.0, "step_ms": 21.5, "standby_stall_ms": 7.0, "state_bytes": 1e8, "gpu_memory_percent": 97}
TIMES = {"connect_s": 3.0, "setup_s": 0.5, "restore_s": 0.25, "first_step_s": 1.0}
PHASES = {"abort_ms": 1500.0, "respawn_ms": 400.0, "plan_ms": 400.0, "enter_ms": 100.0, "total_ms": 2000.0}
KILLED = LoggedEvent("recovered", "2 s; after rank 1: killed", 1, 1, "signal", phases=PHASES, cause="rank 1: killed")
RESCUE = LoggedEvent("rescue", round=0, step=34)
STANDBY = LoggedEvent("standby", round=0, step=32)
NO_RESCUE = LoggedEvent("no_rescue", "writing it takes 9 s", 0, step=34)
NOT_EXACT = LoggedEvent("resume_check", "another batch", 1, result="not_exact")


def before(digests="aa"):
    rank = RankObservation("old", "n0", numbers=COSTS, resumed_step=0, reference_digests=["a", "b"])
    return RoundRecord(0, "trained", [replace(rank, digest=digest) for digest in digests])


def after(resumed_step, digests="bb"):
    rank = RankObservation("new", "n0", numbers=TIMES, resumed_step=resumed_step)
    return RoundRecord(1, "trained", [replace(rank, digest=digest) for digest in digests])


@pytest.mark.parametrize(
    ("case", "records", "events", "means"),
    [
        (DDP, [before(), after(34)], [STANDBY, RESCUE, KILLED], "rescue of step 34"),
        (DDP, [before(), after(34)], [replace(STANDBY, step=34), KILLED], "standby of step 34"),
        (DDP, [before("a"), after(32, "b")], [STANDBY, replace(KILLED, rank=0)], "standby of step 32"),
        (FSDP2, [before(), after(32)], [NO_RESCUE, STANDBY, KILLED], "standby of step 32"),
    ],
)
def test_passes(case, records, events, means):
    result = judge_default_case(case, 0, records, events)
    assert (result.status, result.detail) == ("pass", f"same bits after the {means}")


@pytest.mark.parametrize(
    ("case", "records", "events", "reason"),
    [
        (DDP, [before(), after(0)], [KILLED], "from step 0 instead of the rescue of step 34"),
        (DDP, [before(), after(32)], [NO_RESCUE, STANDBY, KILLED], "rescue of step 34; writing it takes 9 s"),
        (DDP, [before(), after(34)], [KILLED], "the log has no rescue"),
        (FSDP2, [before(), after(28)], [replace(STANDBY, step=28), KILLED], "instead of the standby of step 32"),
        (FSDP2, [before(), after(32, "bx")], [STANDBY, KILLED], "after step 36, the bits of rank 1 differ"),
        (DDP, [before("xx"), after(34, "yy")], [RESCUE, KILLED], "even before any fault"),
        (DDP, [before(), after(34)], [RESCUE, KILLED, NOT_EXACT], "another batch"),
        (DDP, [before(), after(34, "b")], [RESCUE, KILLED], "instead of 2"),
        (DDP, [before(), after(34)], [RESCUE, replace(KILLED, rank=0)], "is not the root cause"),
        (DDP, [], [KILLED], "an unexpected fault ended a round: rank 1: killed"),
        (
            DDP,
            [before()],
            [RESCUE, KILLED, replace(KILLED, round=2, text="OutOfMemoryError", cause="OutOfMemoryError")],
            "OutOfMemoryError",
        ),
    ],
)
def test_failures(case, records, events, reason):
    result = judge_default_case(case, 0, records, events)
    assert result.status == "fail"
    assert reason in result.detail


def test_a_case_is_running_until_the_ranks_and_the_log_have_both_reported():
    assert judge_default_case(DDP, 0, [before()], [RESCUE, KILLED]) is None
    assert judge_default_case(DDP, 0, [before(), after(34)], [RESCUE]) is None


def test_the_figures_count_each_delay_once():
    resumed = after(32)
    resumed.ranks[0].numbers = TIMES | {"restore_s": 1.0, "first_step_s": 0.25}  # rank 1 waits for it in its step
    result = judge_default_case(FSDP2, 0, [before(), resumed], [STANDBY, KILLED])
    assert result.recovery_s == 5.0
    assert [" ".join(line.split()) for line in figures([result]) if line] == [
        "FSDP2 with 100.0 MB of state per rank and 97 % of the GPU's memory in use:",
        "a step takes 20.0 ms in a plain loop, and 21.5 ms in perdure's (+1.5 ms)",
        "a standby checkpoint adds 7.0 ms to the steps that it touches",
    ]
    assert list(result.recovery_parts_s.values()) == [1.5, 0.4, 0.0, 0.0, 0.1, 3.0, 0.5, 1.0, 0.25]


def test_the_stall_of_a_standby_includes_the_next_two_steps_but_no_warm_up_or_outlier():
    step_ms = dict.fromkeys(range(1, timeline.compared_step(0)), 20)
    for step in range(4, 32, 4):
        step_ms[step] += 5
        step_ms[step + 1] += 2
        step_ms[step + 2] += 3
    step_ms |= {1: 900, 4: 300, 8: 300, 18: 80, 24: 80}
    starts_ms = list(accumulate(step_ms.values(), initial=0))
    assert (timeline.usual_step_ms(starts_ms), timeline.standby_stall_ms(starts_ms)) == (20, 10)
