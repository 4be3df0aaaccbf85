"""A checkpoint that a trainer writes by itself is no hang while it advances."""

import subprocess
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
import trio.testing

from perdure.protocol.config.given_sections import SECTIONS, as_fields
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent import heartbeats
from perdure.worker_runtime.agent.machine.hang import Limits, RankProgress, RankSection, check_hang


@pytest.mark.parametrize(("limit_s", "nbytes", "hangs"), [(420, "8M", False), (420, "8K", True), (400, "8M", True)])
def test_the_default_timeout_limits_the_time_without_writes(monkeypatch, tmp_path, limit_s, nbytes, hangs):
    clock, context = trio.testing.MockClock(autojump_threshold=0), mock.Mock()
    limits = context.machine.job.limits = Limits(Settings(**as_fields({SECTIONS: f"checkpointing={limit_s}"})))
    context.machine.directive.assignments = ()
    page = RankProgress(0.0, 0.0, 0.0, 7, (RankSection("checkpointing", 0.0),))
    monkeypatch.setattr(heartbeats, "time", SimpleNamespace(monotonic=clock.current_time))
    monkeypatch.setattr(heartbeats, "progress_of", lambda beat, compile_s: page)

    async def main(rank):
        reader = heartbeats.HeartbeatReader(context, {"n0/0": mock.Mock(trainer_pid=rank.pid, finished=False)})
        await trio.sleep(380)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reader.sample_pages)
            await trio.sleep(10)
            rank.stdin.write(b"\n")
            rank.stdout.readline()
            await trio.sleep(10)
            nursery.cancel_scope.cancel()
        return reader.progress(["n0/0"])["n0/0"]

    command = ["sh", "-c", f"(read go; head -c {nbytes} /dev/zero >shard; echo; read end); true"]
    with subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=tmp_path) as rank:
        progress = trio.run(main, rank, clock=clock)
    assert [check_hang(progress, now, limits, with_ping=True).soft for now in (700, 900)] == [hangs, True]
    assert context.link.deliver.call_count == (nbytes == "8M")
