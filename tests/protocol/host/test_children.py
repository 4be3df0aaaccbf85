"""Exit statuses of child processes, and restart backoff."""

import gc
import os
import signal
import subprocess
from math import inf

import pytest

from perdure.protocol.host.children import RestartLimiter, collect, exit_code, has_ended, kill, start
from perdure.protocol.host.syscalls import pidfd_open


@pytest.mark.parametrize(
    ("script", "code", "text"),
    [
        ("exit 0", 0, "ended with exit code 0"),
        ("exit 41", 41, "ended with exit code 41"),
        ("kill -TERM $$", -signal.SIGTERM, "was killed by SIGTERM"),
        ("kill -40 $$", -40, "was killed by signal 40"),
    ],
)
def test_the_exit_status_of_a_child_is_reported(script: str, code: int, text: str) -> None:
    pidfd = pidfd_open(start(["/bin/sh", "-c", script]))
    try:
        gc.collect()
        assert has_ended(pidfd, 60)
        assert exit_code(pidfd, os.WNOWAIT) == code
        assert collect(pidfd) == text
        with pytest.raises(ChildProcessError):
            exit_code(pidfd)
        assert collect(pidfd) == "ended", "the child was already reaped"
    finally:
        os.close(pidfd)


def test_a_running_child_can_be_killed() -> None:
    pid = start(["sleep", "60"], stdout=subprocess.DEVNULL, own_session=True)
    pidfd = pidfd_open(pid)
    assert os.getsid(pid) == pid
    assert not has_ended(pidfd)
    assert exit_code(pidfd) is None
    assert collect(pidfd) == ""
    kill(pidfd)
    assert has_ended(pidfd, 60)
    assert exit_code(pidfd) == -signal.SIGKILL
    kill(pidfd)
    os.close(pidfd)


def test_restarts_are_immediate_up_to_the_limit_within_the_window() -> None:
    restarts = RestartLimiter(2, window_s=60)
    for now in (0, 50, 70):
        restarts.died(now)
        assert restarts.pause_s(now) == 0
    restarts.died(71)
    assert restarts.deaths == 3
    assert restarts.pause_s(71) == inf


def test_each_death_over_the_limit_doubles_the_delay_until_a_success() -> None:
    restarts = RestartLimiter(1, first_pause_s=10, longest_pause_s=30)
    pauses: list[float] = []
    for _ in range(5):
        restarts.died(100)
        pauses.append(restarts.pause_s(100))
    assert pauses == [0, 10, 20, 30, 30]
    assert restarts.pause_s(125) == 5
    assert restarts.pause_s(200) == 0
    restarts.succeeded()
    restarts.died(200)
    assert (restarts.deaths, restarts.pause_s(200)) == (1, 0)


def test_an_interrupt_right_after_blocking_signals_restores_the_mask(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python runs pending signal handlers at the end of pthread_sigmask, after the mask has changed."""
    set_mask = signal.pthread_sigmask

    def interrupted(how: int, numbers: set[int]) -> object:
        before = set_mask(how, numbers)
        if how == signal.SIG_BLOCK and numbers:
            raise KeyboardInterrupt
        return before

    before = set_mask(signal.SIG_BLOCK, ())
    monkeypatch.setattr(signal, "pthread_sigmask", interrupted)
    with pytest.raises(KeyboardInterrupt):
        start(["/bin/true"], blocking={signal.SIGUSR2})
    assert set_mask(signal.SIG_SETMASK, before) == before
