"""The agent's IO shell: OOM attribution, unkillable ranks, and the start of hot spares."""

import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from perdure.protocol.messages.controller_agent import Directive, Phase
from perdure.protocol.names import NO_ROUND, AgentName, Slot
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent import supervisor
from perdure.worker_runtime.agent.options import AgentOptions
from perdure.worker_runtime.agent.processes import oom, rank_process
from perdure.worker_runtime.agent.processes.oom import OomWatch
from perdure.worker_runtime.agent.processes.rank_process import TERMINATED, UNKILLABLE
from perdure.worker_runtime.agent.service import Agent


def test_an_earlier_oom_kill_of_another_process_is_not_attributed_to_the_rank(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A data loader's worker was the victim. When the rank is killed much later, by hand, that is no OOM kill."""
    counts = tmp_path / "memory.events"
    counts.write_text("oom_kill 0\n")
    monkeypatch.setattr(oom, "count_file", lambda _: str(counts))
    monkeypatch.setattr(oom, "SETTLE_S", 0.0)
    settings = Settings(heartbeat_interval=0.001)
    agent: Any = Agent(
        AgentOptions("job", AgentName("n0"), "n0", "n0", 0, 1, "", tmp_path, ("true",), slots=1, settings=settings)
    )
    rank = SimpleNamespace(oom=OomWatch(os.getpid()))
    agent._ranks.processes[Slot("n0/0")] = rank
    counts.write_text("oom_kill 1\n")

    async def main() -> None:
        agent._heartbeats.interval_changed.set()
        with trio.move_on_after(0.2):
            await agent._heartbeats.send_heartbeats()

    trio.run(main)
    assert not rank.oom.take_kill()


@pytest.mark.parametrize("held", ["before it dies", "with a dead main thread", "while it closes its files"])
def test_an_agent_leaves_although_a_rank_outlives_sigkill(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    run: Callable[[Callable[[], Awaitable[Any]]], Any],
    until: Callable[[Callable[[], bool]], Awaitable[None]],
    held: str,
) -> None:
    """A test process cannot survive SIGKILL, so the test withholds the signal."""
    settings, slot = Settings(termination_grace_time=0.0), Slot("n0/0")
    agent: Any = Agent(
        AgentOptions(
            "job", AgentName("n0"), "n0", "n0", 0, 1, "", tmp_path, ("sleep", "60"), slots=1, settings=settings
        )
    )

    async def kill(process: Any, grace_s: float, _first: int) -> str:
        if held == "while it closes its files":
            await trio.sleep_forever()
        return UNKILLABLE if held == "before it dies" else TERMINATED

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            agent._context.nursery = nursery
            agent._ranks._may_start.set()
            nursery.start_soon(agent._clock)
            agent._do(agent._machine.start(time.monotonic()))
            agent._do(agent._machine.welcomed(1, settings))
            agent._directed(1, Directive(NO_ROUND, Phase.HOLD))
            await until(lambda: slot in agent._ranks.processes)
            rank = agent._ranks.processes[slot]
            with monkeypatch.context() as patch:
                patch.setattr(supervisor, "kill", kill)
                patch.setattr(supervisor, "TEARDOWN_WAIT_S", 0.05)
                if held == "while it closes its files":
                    rank.dying.set()
                agent._directed(1, Directive(NO_ROUND, Phase.END, cause="done", code=7))
                with trio.fail_after(10):
                    await agent._leaving.wait()
            assert agent._controllers.agent_code == 7
            rank.kill_at_once()
            await until(lambda: not agent._ranks.processes)
            nursery.cancel_scope.cancel()

    run(main)


@pytest.mark.parametrize(("teardown_s", "waited_s"), [(20, 20), (1000, 60)])
def test_a_new_process_waits_for_the_loader_workers_that_hold_its_gpu(tmp_path, monkeypatch, teardown_s, waited_s):
    agent = Agent(
        AgentOptions("job", AgentName("n0"), "n0", "n0", 0, 1, "", tmp_path, ("true",), slots=1, settings=Settings())
    )
    warnings = []
    agent._context.warn = warnings.append
    agent._context.options = SimpleNamespace(stack=SimpleNamespace(cuda=True))
    agent._ranks.processes["n0/0"] = SimpleNamespace(to_kill=lambda: [SimpleNamespace(key=(4711, 0))])

    async def wait_gone(keys, within_s):
        with trio.move_on_after(within_s):
            await trio.sleep(teardown_s)
            return []
        return keys

    async def main():
        await agent._ranks._await_free_gpu("n0/0")
        return trio.current_time()

    monkeypatch.setattr(rank_process, "_wait_gone", wait_gone)
    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) == waited_s
    assert any("4711" in text for text in warnings) == (waited_s < teardown_s)


@pytest.mark.parametrize(("phase", "later_s"), [(Phase.RUN, supervisor.GIVE_WAY_S), (Phase.ABORT, 0.0)])
def test_a_new_process_starts_later_only_if_a_round_has_begun_without_it(
    tmp_path: Path, phase: Phase, later_s: float
) -> None:
    agent: Any = Agent(
        AgentOptions("job", AgentName("n0"), "n0", "n0", 0, 1, "", tmp_path, ("true",), slots=1, settings=Settings())
    )
    agent._machine.job.directive = Directive(1, phase)

    async def main() -> float:
        await agent._ranks._give_way()
        return trio.current_time()

    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) == later_s
