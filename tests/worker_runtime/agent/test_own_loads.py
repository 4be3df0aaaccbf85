"""A setup that reads data, such as a framework's own checkpoint, is no hang while it advances."""

import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
import trio.testing

from perdure.protocol.config.given_sections import SECTIONS, as_fields
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent import heartbeats
from perdure.worker_runtime.agent.machine.hang import Limits, RankProgress, RankSection, check_hang

IN_SECTION = RankProgress(0.0, None, 0.0, sections=(RankSection("setup", 0.0),), entered=0.0)
BEFORE_PING = RankProgress(0.0, None, 0.0, entered=0.0)
READER = "print(flush=True); input(); open('/dev/zero', 'rb').read({}); print(flush=True); input()"


@pytest.mark.parametrize("page", [IN_SECTION, BEFORE_PING])
@pytest.mark.parametrize(
    ("limit_s", "nbytes", "hangs"), [(600, 8 << 20, False), (600, 8 << 10, True), (590, 8 << 20, True)]
)
def test_the_default_timeout_limits_the_time_without_reads(monkeypatch, page, limit_s, nbytes, hangs):
    clock, context = trio.testing.MockClock(autojump_threshold=0), mock.Mock()
    limits = context.machine.job.limits = Limits(Settings(**as_fields({SECTIONS: f"setup={limit_s}"})))
    context.machine.directive.assignments = ()
    monkeypatch.setattr(heartbeats, "time", SimpleNamespace(monotonic=clock.current_time))
    monkeypatch.setattr(heartbeats, "progress_of", lambda beat, compile_s: page)

    async def main(rank):
        reader = heartbeats.HeartbeatReader(context, {"n0/0": mock.Mock(trainer_pid=rank.pid, finished=False)})
        await trio.sleep(560)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reader.sample_pages)
            await trio.sleep(10)
            rank.stdin.write(b"\n")
            rank.stdout.readline()
            await trio.sleep(10)
            nursery.cancel_scope.cancel()
        return reader.progress(["n0/0"])["n0/0"]

    command = [sys.executable, "-c", READER.format(nbytes)]
    with subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
        rank.stdout.readline()
        progress = trio.run(main, rank, clock=clock)
        rank.stdin.write(b"\n")
    assert [check_hang(progress, now, limits, with_ping=True).soft for now in (610, 1300)] == [hangs, True]
