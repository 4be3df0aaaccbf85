"""Each way in which a case can go wrong makes it fail, with a reason."""

import pytest

from perdure.cli.selftest.judging import judge_case
from perdure.worker_runtime.selftest.cases import BY_NAME, LEAK_ROUNDS
from perdure.worker_runtime.selftest.records import LoggedEvent, RankObservation, RoundRecord

INJECTED = "9 ms; after rank 2 (n0/2): SelftestFault: injected"


def ready(round, processes="abc", *, problems=(), numbers=(), phase="ready", devices="012"):
    ranks = [
        RankObservation(name, "n0", [*problems], {"connect_s": 0.5, **dict(numbers)}, {"device": f"GPU-{device}"})
        for name, device in zip(processes, devices, strict=False)
    ]
    return RoundRecord(round, phase, ranks)


def recovered(round, kind="exception", rank=2, text=INJECTED):
    return LoggedEvent("recovered", text, round, rank, kind, phases={"total_ms": 250.0}, cause="the logged cause")


def test_a_case_passes_with_its_recovery_time_and_survivors():
    result = judge_case(BY_NAME["kill-item"], 0, [ready(0), ready(1, "abd")], [recovered(1, "signal")])
    assert (result.status, result.recovery_s, result.survivors, result.expected_survivors) == ("pass", 0.75, 2, 2)


def test_a_case_is_running_until_the_ranks_and_the_log_have_both_reported():
    case = BY_NAME["exception-item"]
    assert judge_case(case, 0, [ready(0)], [recovered(1)]) is None
    assert judge_case(case, 0, [ready(0), ready(1)], []) is None


@pytest.mark.parametrize(
    ("name", "after", "events", "reason"),
    [
        ("exception-item", ready(1, "dec"), [recovered(1)], "ranks 0-1 did not recover in process"),
        ("sticky-error", ready(1), [recovered(1)], "rank 2 should have been replaced"),
        ("kill-item", ready(1, "ab"), [recovered(1, "signal")], "went on with 2 ranks instead of 3"),
        ("exception-item", ready(1), [recovered(1, rank=0)], "is not the root cause"),
        ("exception-item", ready(1), [recovered(1, text="; after rank 2: KeyError")], "log: the logged cause"),
        ("hang-barrier", ready(1), [recovered(1)], "(hang on rank 2) is not the root cause"),
        ("hang-item", ready(1), [LoggedEvent("hang", "all hang", 0), recovered(1, "soft_hang")], "does not name"),
        ("checkpoint", ready(1, problems=["differs"]), [recovered(1)], "rank 0: differs"),
        (
            "checkpoint",
            ready(2),
            [recovered(1), recovered(2, text="RestoreError")],
            "unexpected fault ended a round: the logged cause",
        ),
    ],
)
def test_failures(name, after, events, reason):
    result = judge_case(BY_NAME[name], 0, [ready(0), after], events)
    assert result.status == "fail"
    assert reason in result.detail


def test_ranks_that_share_a_gpu_are_found():
    result = judge_case(BY_NAME["devices"], 0, [ready(0, devices="010"), ready(1)], [recovered(1)])
    assert result.detail == "2 ranks share GPU-0"


def test_a_problem_counts_for_its_own_case_only():
    records = [ready(0), ready(1, problems=["of the first"]), ready(2), ready(2, problems=["later"], phase="armed")]
    assert judge_case(BY_NAME["rerun"], 1, records, [recovered(1), recovered(2)]).status == "pass"


def test_replaced_processes_are_shown_where_they_are_allowed():
    result = judge_case(BY_NAME["cuda-graph"], 0, [ready(0), ready(1, "dec")], [recovered(1)])
    assert (result.status, result.survivors, result.detail) == ("pass", 1, "recovered by replacing ranks 0-1")


@pytest.mark.parametrize(
    ("name", "amount", "status"),
    [
        ("threads", lambda round: 20 + round, "fail"),
        ("file descriptors", lambda round: 20 + round, "fail"),
        ("MiB of device memory", lambda round: 900 + 8 * round, "fail"),
        ("threads", lambda round: 20 + 30 * (round % 4), "pass"),
        ("MiB of device memory", lambda round: 900 + 200 * min(round, 3), "pass"),
    ],
)
def test_steady_growth_is_a_leak_but_warm_up_and_late_release_are_not(name, amount, status):
    rounds = range(LEAK_ROUNDS + 1)
    records = [ready(round, numbers={name: amount(round)}) for round in rounds]
    assert judge_case(BY_NAME["leaks"], 0, records, [*map(recovered, rounds)]).status == status
