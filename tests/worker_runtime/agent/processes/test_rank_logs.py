"""The limits of the ranks' log files, and the prefix of `--tee`. test_like_torchrun.py has the layout."""

import pytest

from perdure.worker_runtime.agent.processes import rank_logs
from perdure.worker_runtime.agent.processes.console_buffer import ConsoleBuffer
from perdure.worker_runtime.agent.processes.output import Outlets
from perdure.worker_runtime.agent.processes.rank_logs import EVERY_RANK, LogOptions, RankLog, RankLogs


def fail(level, text):
    raise AssertionError(text)


@pytest.mark.parametrize("is_chosen", [False, True])
def test_only_files_in_the_default_directory_are_limited(tmp_path, monkeypatch, is_chosen):
    monkeypatch.setattr(rank_logs, "DEFAULT_FILE_BYTES", 100)
    options = LogOptions(str(tmp_path / "logs") if is_chosen else None, redirects={EVERY_RANK: 1})
    logs = RankLogs(options, "a/job", "default", tmp_path, fail)
    log = RankLog(logs, 0)
    (outlet,) = log.outlets(Outlets()).stdout
    lines = [b"line %04d\n" % number for number in range(35)]
    for attempt in range(12):
        log.assign(attempt, 0)
        for line in lines:
            outlet.put("rank", line)
    logs.close(None)
    (folder,) = tmp_path.glob("logs/a-job_*" if is_chosen else "ranks/a-job_*")
    assert {path.name for path in folder.iterdir()} == {f"attempt_{n}" for n in range(0 if is_chosen else 2, 12)}
    files = {path.name: path.read_bytes().splitlines(keepends=True) for path in (folder / "attempt_11/0").iterdir()}
    assert files == ({"stdout.log": lines} if is_chosen else {"stdout.log.1": lines[20:30], "stdout.log": lines[30:]})


def test_a_line_that_arrives_in_parts_has_one_prefix(tmp_path):
    logs = RankLogs(LogOptions(tee={EVERY_RANK: 1}), "job", "rank", tmp_path, fail)
    log = RankLog(logs, 3)
    log.assign(0, 11)
    with open(tmp_path / "console", "wb") as console:
        screen = ConsoleBuffer("stdout", console.fileno(), tmp_path, "agent", fail)
        outlets = log.outlets(Outlets((screen,))).stdout
        for data in (b"a", b"b\n\nc", b"\n"):
            for outlet in outlets:
                outlet.put("rank", data)
        screen.close()
    logs.close(None)
    assert (tmp_path / "console").read_bytes() == b"[rank3]:ab\n[rank3]:\n[rank3]:c\n"


def test_output_timeout_sees_stdout_that_nothing_shows(tmp_path):
    log = RankLog(RankLogs(LogOptions(), "job", "default", tmp_path, fail), 0)
    assert log.outlets(Outlets()).stdout is None
    assert log.outlets(Outlets(), watches=True).stdout == ()
