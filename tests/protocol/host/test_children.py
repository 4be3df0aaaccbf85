"""Children: how they ended is one number, and one that dies too often is not started at once."""

import gc
import os
import signal
import subprocess
from math import inf

import pytest

from perdure.protocol.host.children import RestartLimiter, collect, exit_code, has_ended, kill, start


@pytest.mark.parametrize(
    ("script", "code", "text"),
    [
        ("exit 0", 0, "ended with exit code 0"),
        ("exit 41", 41, "ended with exit code 41"),
        ("kill -TERM $$", -signal.SIGTERM, "was killed by SIGTERM"),
        ("kill -40 $$", -40, "was killed by signal 40"),
    ],
)
def test_how_a_child_ended(script: str, code: int, text: str) -> None:
    pidfd = os.pidfd_open(start(["/bin/sh", "-c", script]))
    try:
        gc.collect()
        assert has_ended(pidfd, 60)
        assert exit_code(pidfd, os.WNOWAIT) == code
        assert collect(pidfd) == text
        with pytest.raises(ChildProcessError):
            exit_code(pidfd)
        assert collect(pidfd) == "ended", "somebody else has collected it"
    finally:
        os.close(pidfd)


def test_a_child_that_lives_is_killed() -> None:
    pid = start(["sleep", "60"], stdout=subprocess.DEVNULL, own_session=True)
    pidfd = os.pidfd_open(pid)
    assert os.getsid(pid) == pid
    assert not has_ended(pidfd)
    assert exit_code(pidfd) is None
    assert collect(pidfd) == ""
    kill(pidfd)
    assert has_ended(pidfd, 60)
    assert exit_code(pidfd) == -signal.SIGKILL
    kill(pidfd)
    os.close(pidfd)


def test_so_many_deaths_within_a_window_are_free() -> None:
    restarts = RestartLimiter(2, window_s=60)
    for now in (0, 50, 70):
        restarts.died(now)
        assert restarts.pause_s(now) == 0
    restarts.died(71)
    assert restarts.deaths == 3
    assert restarts.pause_s(71) == inf


def test_each_death_too_many_doubles_the_pause_until_a_success() -> None:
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


def test_an_interrupt_when_signals_are_just_blocked_leaves_the_mask_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python runs the handlers of signals that have come at the end of the call that blocks them."""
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
