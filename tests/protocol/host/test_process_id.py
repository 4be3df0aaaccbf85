"""A process is identified by boot id, pid and start time."""

import os
import signal
import subprocess

import msgspec

from perdure.protocol.host.process_id import identify, is_alive, start_time, state_of, this_process


def test_this_process_is_alive_and_others_with_the_same_pid_are_not() -> None:
    me = this_process()
    assert me == identify(os.getpid())
    assert is_alive(me)
    assert state_of(me) == "R"
    for other in (msgspec.structs.replace(me, boot="another"), msgspec.structs.replace(me, start=me.start + 1)):
        assert not is_alive(other)
        assert state_of(other) == ""


def test_a_zombie_is_dead_and_a_reaped_process_is_gone() -> None:
    with subprocess.Popen(["sleep", "60"]) as process:
        child = identify(process.pid)
        os.kill(process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)
        assert (state_of(child), is_alive(child)) == ("T", True)
        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert (state_of(child), is_alive(child)) == ("Z", False)
    assert (state_of(child), is_alive(child)) == ("", False)
    assert start_time(process.pid) is None
