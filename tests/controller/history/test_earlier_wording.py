"""A history's typed fields decide. Its wording decides only if an earlier release has written it."""

import pytest

from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.records import AttemptEnded, LoggedLine, ProcessEnd, RankFailure, RoundFailed
from perdure.controller.model.build import build_model
from perdure.controller.model.types import Remedy
from perdure.protocol.faults import ExpiredTimeout, TimeoutSituation
from perdure.protocol.run_files.verdict import JobEnd
from perdure.protocol.run_files.versions import encode_readable

from ..synthetic_history import running


@pytest.fixture(params=[True, False], ids=["earlier", "present"])
def is_earlier(request):
    return request.param


def stored(path, is_earlier, make_record):
    past = running(path)
    past.store([make_record(past.wall)])
    if is_earlier:
        past.file.write_text(past.file.read_text().replace(',"has_typed_fields":true', ""))
    return HistoryReader(path).read()


def failure(kind, message, **fields):
    return RankFailure(1, None, "n0", "n0", 101, "n0/1", 1, 0, kind, message, **fields)


def incident_of(path, is_earlier, cause, **fields):
    attempts = stored(path, is_earlier, lambda at: RoundFailed(at, 0, cause, **fields))
    return build_model(attempts, 0.0).incidents[0]


def test_the_words_for_a_stopped_rank(tmp_path, is_earlier):
    hang = "rank 1 hangs; it is stopped (SIGSTOP, or a debugger)"
    incident = incident_of(tmp_path, is_earlier, failure("soft_hang", "no progress"), hang=hang)
    assert (incident.remedy is Remedy.FIX_OTHER_CAUSE) == is_earlier


def test_a_stopped_rank_in_other_words(tmp_path):
    incident = incident_of(tmp_path, False, failure("soft_hang", "no progress"), hang="suspended", was_stopped=True)
    assert incident.remedy is Remedy.FIX_OTHER_CAUSE


def test_the_words_for_a_dying_process(tmp_path, is_earlier):
    cause = failure("signal", "the process has died; its signal or exit code is not known yet", exit=ProcessEnd(3))
    assert (incident_of(tmp_path, is_earlier, cause).kind == "exit") == is_earlier


def test_a_dying_process_in_other_words(tmp_path):
    cause = failure("signal", "gone", exit=ProcessEnd(3))
    assert incident_of(tmp_path, False, cause, awaits_exit=True).kind == "exit"


@pytest.mark.parametrize("text", ["skipped: both buffers are in use", "skipped: its only buffer is in use"])
def test_the_words_for_busy_buffers(tmp_path, is_earlier, text):
    attempts = stored(tmp_path, is_earlier, lambda at: LoggedLine(at, "save_failed", text, round=0))
    assert build_model(attempts, 0.0).failed_saves["durable"].is_busy == is_earlier


def test_the_words_for_a_fault_that_was_not_injected(tmp_path, is_earlier):
    text = "fault injection: kill did not strike: step 5 is past"
    (attempt,) = stored(tmp_path, is_earlier, lambda at: LoggedLine(at, "chaos", text, round=0))
    assert attempt.latest.logged("chaos")[0].fields.get("cause") == ("step 5 is past" if is_earlier else None)


def test_the_words_for_the_end(tmp_path, is_earlier):
    text = "ending the job with code 1: rank 0: KeyError\nTraceback"
    (attempt,) = stored(tmp_path, is_earlier, lambda at: LoggedLine(at, "ending", text, round=0))
    assert attempt.ending_reason == ("rank 0: KeyError" if is_earlier else None)


def test_the_words_for_a_timeout(tmp_path, is_earlier):
    incident = incident_of(tmp_path, is_earlier, failure("soft_hang", "no progress (soft_timeout=60)"))
    assert ("raise the timeout" in incident.action) == is_earlier


def test_the_words_for_the_timeout_of_a_kill(tmp_path, is_earlier):
    label = "rank_section_timeouts: eval=5, hard_timeout=9"
    killed = {1: f"in section 'eval' for 9 s after a pause of 3 s expired ({label})"}
    (attempt,) = stored(tmp_path, is_earlier, lambda at: RoundFailed(at, 0, failure("hard_hang", ""), killed=killed))
    timeout = ExpiredTimeout("rank_section_timeouts", "eval", TimeoutSituation.AFTER_PAUSE, label)
    assert attempt.round(0).failure.kill_timeouts == ({1: timeout} if is_earlier else {})


def test_the_words_for_the_timeout_that_ends_a_job(tmp_path, is_earlier):
    (attempt,) = stored(tmp_path, is_earlier, lambda at: AttemptEnded(at, 1, "missing after 9 s (forming_timeout)"))
    assert attempt.end.timeout == (ExpiredTimeout("forming_timeout") if is_earlier else None)


@pytest.mark.parametrize("reason", ["completed", "completed (exit_interval=5)", "stopped"])
def test_the_words_for_the_end_of_a_training(tmp_path, is_earlier, reason):
    (attempt,) = stored(tmp_path, is_earlier, lambda at: AttemptEnded(at, 0, reason))
    assert bool(attempt.end.completes_training) == (is_earlier and reason == "completed")


def test_a_verdict_has_the_timeout_if_the_history_lacks_its_end(tmp_path, is_earlier):
    timeout = ExpiredTimeout("forming_timeout")
    verdict = (
        JobEnd(1, "late (forming_timeout)", "", 0.0) if is_earlier else JobEnd(1, "late", "", 0.0, timeout=timeout)
    )
    stored(tmp_path, is_earlier, lambda at: LoggedLine(at, "rank", "a note"))
    (tmp_path / "verdict.json").write_bytes(encode_readable(verdict))
    (attempt,) = HistoryReader(tmp_path).read()
    assert attempt.end.timeout == timeout
