"""A rank's death is detected immediately, or later if the watcher thread cannot start."""

import subprocess
import sys
import threading

import pytest

from perdure.worker_runtime.shared.beat_page import BeatPage
from perdure.worker_runtime.shared.death_watch import DeathWatch


def test_where_no_thread_may_be_started_the_rank_runs_without_the_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    """`ulimit -u`, or a cgroup's pids.max, is reached while a rank is replaced."""

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    page, heard = BeatPage.create(), threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        watch = DeathWatch(page.fd, heard.set)
    watch.stop()
    assert not heard.is_set()
    page.close()


def test_a_stopped_watch_reports_no_death() -> None:
    page = BeatPage.create()
    reported = threading.Event()
    others = set(threading.enumerate())
    watch = DeathWatch(page.fd, reported.set)
    (thread,) = set(threading.enumerate()) - others
    watch.stop()
    thread.join(60)
    page.close()
    assert not thread.is_alive()
    assert not reported.is_set()


HOLDER = """
import os, sys
from perdure.worker_runtime.shared.death_watch import hold
assert hold(int(sys.argv[1]))
if not sys.argv[2:]:
    os.execv(sys.executable, [*sys.orig_argv, "again"])
print(flush=True)
input()
"""


def test_the_watch_goes_on_after_an_exec() -> None:
    page = BeatPage.create()
    is_killed = threading.Event()
    reported = threading.Event()
    watch = DeathWatch(page.fd, lambda: reported.set() if is_killed.is_set() else None)
    command = [sys.executable, "-c", HOLDER, str(page.fd)]
    with subprocess.Popen(command, pass_fds=[page.fd], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline()
        is_killed.set()
        holder.kill()
    assert reported.wait(60)
    watch.stop()
    page.close()
