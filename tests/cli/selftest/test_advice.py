"""The timeouts that a self-test derives from its measurements."""

from perdure.cli.selftest.advice import advise
from perdure.cli.selftest.judging import CaseResult

MEASURED = {"stall_s": 20.0, "write_s": 240.0, "restore_s": 480.0}
RESULTS = [
    CaseResult("checkpoint", "pass", "", 34.0, 30.0, 8, 8, 8, measurements=MEASURED),
    CaseResult("kill-item", "pass", "", 90.0, 30.0, 7, 7, 8),
    CaseResult("hang-item", "fail", "", 90.0, 30.0, 8, 8, 8),
]


def test_slow_storage_and_a_slow_abort_exceed_the_defaults():
    advice = {each.setting: (each.at_least_s, "ABOVE" in str(each)) for each in advise(RESULTS, is_sized=True)}
    assert advice == {
        "recovery_timeout": (12, True),
        "rank_section_timeouts checkpointing": (60, False),
        "preempt_time": (400, True),
        "save_interval": (360, False),
    }


def test_a_token_state_gives_no_advice_on_checkpoints():
    assert [each.setting for each in advise(RESULTS, is_sized=False)] == ["recovery_timeout"]
