"""A rank's death is detected immediately, or later if the watcher thread cannot start."""

import subprocess
import sys
import threading

import pytest

from perdure.protocol.host import futex
from perdure.worker_runtime.shared.beat_page import BeatPage
from perdure.worker_runtime.shared.death_watch import OWNER_DIED, WAITERS, DeathWatch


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
if sys.argv[2:]:
    input()
assert hold(int(sys.argv[1]))
if not sys.argv[2:]:
    os.execv(sys.executable, [*sys.orig_argv, "again"])
input()
"""


def test_the_watch_goes_on_after_an_exec(monkeypatch) -> None:
    page = BeatPage.create()
    reported = threading.Event()
    is_held_again = threading.Event()
    wait = futex.wait

    def observed_wait(address, value):
        if reported.is_set() and value & WAITERS and not value & OWNER_DIED:
            reported.clear()
            is_held_again.set()
        wait(address, value)

    monkeypatch.setattr(futex, "wait", observed_wait)
    watch = DeathWatch(page.fd, reported.set)
    command = [sys.executable, "-c", HOLDER, str(page.fd)]
    with subprocess.Popen(command, pass_fds=[page.fd], stdin=subprocess.PIPE, bufsize=0) as holder:
        assert reported.wait(60)
        holder.stdin.write(b"\n")
        assert is_held_again.wait(60)
        holder.kill()
    assert reported.wait(60)
    watch.stop()
    page.close()
