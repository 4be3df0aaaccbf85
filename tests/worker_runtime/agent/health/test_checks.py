"""When an agent checks its node, and what it remembers between two faults. Time is simulated."""

import sys
from collections import defaultdict
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.names import NO_ROUND
from perdure.protocol.reports.node_health import UNKNOWN_DOMAIN, Problem
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.health import checks
from perdure.worker_runtime.shared.beat_page import W_PING, W_STEP, W_USES_NCCL

from .fake_nvml import NVMLError, nvml
from .fake_nvml import counters as counters


class Node:
    """Stands for an agent's context, with one rank."""

    def __init__(self):
        self.hangs = False
        self.cluster = 1
        self.fabric_state = 3
        self.xids = []
        self.action = 0
        self.words = defaultdict(int)
        self.directive = SimpleNamespace(has_failed=False, round=NO_ROUND)
        sender, self.reports = trio.open_memory_channel(10)
        self.link = SimpleNamespace(deliver=sender.send_nowait)
        job = SimpleNamespace(incarnation=1, settings=Settings(), directive=self.directive)
        state = SimpleNamespace(has_own_group=False, round=NO_ROUND)
        self.slot = SimpleNamespace(alive=True, phase=SlotPhase.RUNNING, is_unmodified=False, state=state)
        self.process = SimpleNamespace(finished=False, beats=self, generation=1)
        self.machine = SimpleNamespace(job=job, slots={"n0/0": self.slot})
        self.nursery = SimpleNamespace(start_soon=lambda *task: None)  # test_blocked_reads.py covers that task
        self.options = SimpleNamespace(has_nvml=True, agent="n0", environ={}, local_ranks=range(1))
        self.used_gpus = {0: "GPU-aaaa"}
        self.node_checked = trio.Event()
        self.changed = trio.Event()

    async def call_driver(self, function, *arguments, limiter=None):
        if self.hangs and limiter is not None:  # events arrive even while queries hang
            await trio.sleep_forever()
        return function(*arguments)

    def take_event(self, events, timeout_ms):
        if not self.xids:
            raise NVMLError
        return SimpleNamespace(eventData=self.xids.pop())

    def read_action(self, gpu, fields):
        return [SimpleNamespace(nvmlReturn=0, value=SimpleNamespace(uiVal=self.action))]

    def read_fabric(self, gpu, info):
        info.contents.cluster[0] = self.cluster
        info.contents.state = self.fabric_state

    async def fail_round(self):
        self.directive.has_failed = True
        self.directive.round += 1
        self.changed.set()
        self.changed = trio.Event()
        return await self.reports.receive()

    def run(self, scenario):
        async def main():
            processes = {"n0/0": self.process}
            with trio.fail_after(3600):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(checks.NodeChecks(self, {}, processes).run)
                    await scenario(await self.reports.receive())
                    nursery.cancel_scope.cancel()

        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.fixture
def node(monkeypatch):
    node = Node()
    driver = nvml(
        nvmlDeviceGetGpuFabricInfo=node.read_fabric,
        nvmlDeviceGetFieldValues=node.read_action,
        nvmlEventSetWait=node.take_event,
    )
    monkeypatch.setitem(sys.modules, "pynvml", driver)
    monkeypatch.setattr(checks, "run_abandonable", node.call_driver)
    return node


def problems(report):
    return [finding.problem for finding in report.findings]


def test_a_timeout_of_nvml_is_a_doubt_and_each_answer_renews_the_domain(node):
    async def scenario(first):
        assert (problems(first), first.domain) == ([Problem.DOUBT], UNKNOWN_DOMAIN)
        node.hangs = False
        for cluster in (1, 2):
            node.cluster = cluster
            report = await node.fail_round()
            assert (problems(report), report.domain[:2]) == ([], f"0{cluster}")
        node.fabric_state = 2  # the GPUs register again
        assert (await node.fail_round()).domain == report.domain
        node.hangs = True
        last = await node.fail_round()
        assert (problems(last), last.domain) == ([Problem.DOUBT], report.domain)

    node.hangs = True
    node.run(scenario)


@pytest.mark.parametrize(("steps", "expected"), [(0, [Problem.LINK_FLAP]), (1, [Problem.LINK_FLAP]), (2, [])])
def test_a_link_flap_is_forgotten_only_if_the_training_outlasts_it(node, counters, steps, expected):
    async def scenario(first):
        counters[0].write_text("5\n")
        for _ in range(steps):
            node.words[W_STEP] += 1
            await trio.sleep(checks.EVENT_AGE_S + 1)
        await trio.sleep(5 * checks.EVENT_AGE_S)
        assert problems(await node.fail_round()) == expected
        assert problems(await node.fail_round()) == []

    node.run(scenario)


def test_a_flap_between_two_checks_is_seen_although_the_counter_is_at_its_maximum(node, counters):
    state = counters[0].parents[1] / "state"
    state.write_text("4: ACTIVE\n")
    counters[0].write_text("255\n")

    async def scenario(first):
        assert (problems(first), [port.name for port in first.ports]) == ([], ["mlx5_0:1"])
        state.write_text("1: DOWN\n")
        await trio.sleep(2 * checks.EVENT_INTERVAL_S)
        state.write_text("4: ACTIVE\n")
        assert problems(await node.fail_round()) == [Problem.LINK_FLAP]
        assert problems(await node.fail_round()) == [Problem.DOUBT], "a shorter flap would have been missed"

    node.run(scenario)


@pytest.mark.parametrize(("xids", "within_s"), [([], checks.CHECK_INTERVAL_S), ([154], checks.EVENT_INTERVAL_S)])
def test_each_change_during_training_is_reported_once(node, xids, within_s):
    async def scenario(first):
        node.action = 1
        node.xids += xids
        assert problems(await node.reports.receive()) == [Problem.BROKEN_GPU]
        assert trio.current_time() <= within_s + checks.EVENT_INTERVAL_S
        await trio.sleep(5 * checks.CHECK_INTERVAL_S)
        node.action = 0
        assert problems(await node.reports.receive()) == []

    node.run(scenario)


def test_a_fatal_xid_is_reported_and_delays_no_restart_although_the_driver_hangs(node):
    async def scenario(first):
        node.hangs = True
        await trio.sleep(checks.CHECK_INTERVAL_S + 1)
        node.xids.append(119)
        with trio.fail_after(checks.EVENT_INTERVAL_S + checks.AFTER_FATAL_S):
            assert problems(await node.reports.receive()) == [Problem.BROKEN_GPU]
            assert problems(await node.fail_round()) == [Problem.BROKEN_GPU, Problem.DOUBT]

    node.run(scenario)


# ---- ports that NCCL has skipped ----------------------------------------------------------------------------------


class Rail:
    """The port of the node's rank."""

    def __init__(self, node, counters):
        self._node = node
        self._state = counters[0].parents[1] / "state"
        self._state.write_text("4: ACTIVE\n")

    async def stay(self, state, seconds):
        """Return the returned ports of the updates in that time."""
        self._state.write_text({"up": "4: ACTIVE\n", "down": "1: DOWN\n"}[state])
        updates = []
        with trio.move_on_after(seconds):
            async for update in self._node.reports:
                updates.append(update.returned_ports)
        return [ports for ports in updates if ports]


def test_a_port_that_was_down_in_the_set_up_is_reported_after_a_steady_minute_and_in_each_round(node, counters):
    rail = Rail(node, counters)

    async def scenario(first):
        await rail.stay("down", 10)
        node.words |= {W_USES_NCCL: 1, W_PING: 1}
        assert await rail.stay("down", 100) == []
        assert await rail.stay("up", 50) == []
        await rail.stay("down", 5)
        assert await rail.stay("up", 55) == []
        assert await rail.stay("up", 300) == [("mlx5_0:1",)]
        node.directive.round += 1  # a restart in process
        assert await rail.stay("up", 10) == [], "the process has no rank"
        node.slot.state.round += 1
        assert await rail.stay("up", 10) == [("mlx5_0:1",)]
        node.directive.round += 1
        node.slot.state.round += 1
        node.process.generation += 1
        assert await rail.stay("up", 300) == []

    node.run(scenario)


@pytest.mark.parametrize("situation", ["trains", "trains again", "is a hot spare", "uses only gloo", "has no steps"])
def test_a_port_is_not_reported_unless_nccl_may_have_skipped_it(node, counters, situation):
    rail = Rail(node, counters)

    async def scenario(first):
        if situation in ("trains", "trains again"):
            node.words |= {W_USES_NCCL: 1, W_PING: 1}
        if situation == "is a hot spare":
            node.slot.phase = SlotPhase.AT_BARRIER
        await rail.stay("up", 1000 if situation == "has no steps" else 10)
        if situation == "trains again":
            node.words[W_PING] = 0
        await rail.stay("down", 45)
        await rail.stay("up", 10)
        node.slot.phase = SlotPhase.RUNNING
        node.words |= {W_USES_NCCL: situation != "uses only gloo", W_PING: 1}
        assert await rail.stay("up", 300) == []

    node.run(scenario)
