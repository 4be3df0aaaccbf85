"""Starts of child processes from the starter's thread, and commands whose start blocks."""

import os
import signal
import subprocess
import threading
from functools import partial

import pytest
import trio

from perdure.protocol.commands import run_process
from perdure.protocol.host.children import start, zombie_exit_code
from perdure.protocol.host.procfs import read_table
from perdure.protocol.host.syscalls import pidfd_open
from perdure.worker_runtime.agent.processes import starter
from perdure.worker_runtime.agent.processes.reaper import children, reap, reap_orphans
from perdure.worker_runtime.agent.processes.starter import start_child


def test_the_reaper_leaves_a_child_that_exits_before_its_start_returns(run, until):
    has_exited = threading.Event()
    has_reaped = threading.Event()

    def start_slowly():
        pid = start(["sh", "-c", "exit 3"])
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        has_exited.set()
        has_reaped.wait(60)
        return pid

    async def reap_meanwhile():
        await until(has_exited.is_set)
        reap_orphans()
        has_reaped.set()

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reap_meanwhile)
            pid = await start_child(start_slowly)
        pidfd = pidfd_open(pid)
        assert zombie_exit_code(pid, pidfd) == 3
        await reap(pid, pidfd)

    run(main)


def test_a_cancellation_does_not_wait_for_a_blocked_start_and_leaves_no_child(run, until, monkeypatch):
    monkeypatch.setattr(starter, "USUAL_START_S", 0.0)
    is_blocked = threading.Event()
    has_recovered = threading.Event()
    started = []

    def start_after_stall():
        is_blocked.set()
        has_recovered.wait(60)
        started.append(start(["sleep", "600"]))
        return started[0]

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_child, start_after_stall)
            await until(is_blocked.is_set)
            nursery.cancel_scope.cancel()
        assert not started
        has_recovered.set()
        await until(lambda: started and started[0] not in children())

    run(main)


def test_a_child_has_the_signal_mask_of_the_loop_and_ignores_what_it_should(run):
    async def main():
        pid = await start_child(partial(start, ["sleep", "600"], ignoring=[signal.SIGUSR2]))
        status = read_table(pid, "status")
        await reap(pid, pidfd_open(pid))
        assert int(status["SigBlk"], 16) == 0
        assert int(status["SigIgn"], 16) >> (signal.SIGUSR2 - 1) & 1

    run(main)
    assert signal.getsignal(signal.SIGUSR2) is not signal.SIG_IGN


def test_a_cancellation_does_not_wait_for_a_command_whose_start_blocks(run, until, monkeypatch):
    is_blocked = threading.Event()
    has_recovered = threading.Event()
    started = []
    real_popen = subprocess.Popen

    def popen_after_stall(*arguments, **options):
        is_blocked.set()
        has_recovered.wait(60)
        started.append(real_popen(*arguments, **options))
        return started[0]

    monkeypatch.setattr(subprocess, "Popen", popen_after_stall)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_process, ["sleep", "600"])
            await until(is_blocked.is_set)
            nursery.cancel_scope.cancel()
        assert not started
        has_recovered.set()
        await until(lambda: started and started[0].returncode is not None)

    run(main)


def test_a_missing_program_raises_in_the_caller(run):
    async def main():
        with pytest.raises(FileNotFoundError):
            await start_child(partial(start, ["/no/such/program"]))

    run(main)
