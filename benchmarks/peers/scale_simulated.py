"""Count the controller's messages, bytes and CPU time per round, without sockets. Prints one line of JSON.

The controller is real, including its codec, sessions, journal and log. The agents are those of `scale_agents.py`. The
socket is replaced by two queues, and the clock advances only between turns. Agents and controller alternate, so the
controller's CPU time can be measured alone.
"""

import argparse
import gc
import json
import statistics
import tempfile
import time
from collections import Counter
from pathlib import Path
from unittest import mock

import trio
import trio.testing
from scale_agents import Agent, Send

from perdure.controller import service
from perdure.controller.clock import Clock
from perdure.controller.journal.replay import ReplayedJob
from perdure.controller.journal.run_directory import RunDirectory
from perdure.controller.log.logbook import Logbook
from perdure.controller.peers import ACKNOWLEDGE_MANY_WITHIN_S
from perdure.protocol.messages.controller_agent import Phase
from perdure.protocol.settings import Settings
from perdure.protocol.transport.monitored_socket import BATCH
from perdure.protocol.transport.wire import Received

JOB = "simulated"
TURN_S = 120.0


class SetClock(Clock):
    at = 0.0

    def now(self) -> float:
        return self.at


class Network:
    """Replaces the controller's `AuthenticatedRouter`."""

    address = "tcp://127.0.0.1:1"

    def __init__(self, agents: int, ranks_per_agent: int, apart: bool) -> None:
        self.refusals: Counter[str] = Counter()
        self.costs: Counter[str] = Counter()
        created = (Agent(number, ranks_per_agent, JOB, self, apart) for number in range(agents))
        self.agents = {agent.name.encode(): agent for agent in created}
        self._inbox: list[Received] = []
        self._sent: list[tuple[bytes, bytes]] = []
        self._has_sent = trio.Event()
        self._batches, self._unread = trio.open_memory_channel[list[Received]](0)

    async def bind(self) -> None:
        pass

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        task_status.started()

    async def events(self) -> list[Received]:
        return await self._unread.receive()

    def send(self, peer: bytes, frame: bytes) -> None:
        self._sent.append((peer, frame))
        self._has_sent.set()

    def to_controller(self, agent: Agent) -> Send:
        return lambda frame: self._inbox.append(Received(agent.name.encode(), frame))

    def _deliver(self, peer: bytes, frame: bytes) -> None:
        if self.agents[peer].take(frame):
            self.agents[peer].answer()

    async def turn(self, *, answered: bool = True) -> None:
        """Let the controller process the agents' messages, then let the agents process its replies."""
        inbox, self._inbox, self._has_sent = self._inbox, [], trio.Event()
        began = time.process_time()
        with trio.fail_after(TURN_S):
            for first in range(0, len(inbox) or 1, BATCH):  # an empty batch wakes the controller
                await self._batches.send(inbox[first : first + BATCH])
            await (self._has_sent.wait() if answered else trio.testing.wait_all_tasks_blocked())
        self.costs["cpu_ms"] += 1e3 * (time.process_time() - began)
        sent, self._sent = self._sent, []
        self.costs["messages"] += len(inbox) + len(sent)
        self.costs["bytes"] += sum(len(frame) for _, frame in (*inbox, *sent))
        for peer, frame in sent:
            self._deliver(peer, frame)

    def runs(self, round: int) -> bool:
        return all((each.directive.phase, each.directive.round) == (Phase.RUN, round) for each in self.agents.values())


async def play(network: Network, clock: SetClock, rounds: int) -> list[dict[str, float]]:
    """Return the costs of each round, in total and from the fault until the plan is sent."""

    async def enter() -> None:
        await network.turn(answered=False)
        clock.at += ACKNOWLEDGE_MANY_WITHIN_S
        await network.turn()

    agents = list(network.agents.values())
    for agent in agents:
        agent.greet(len(agents))
    while not network.runs(0):
        await network.turn()
    await enter()
    found: list[dict[str, float]] = []
    for round in range(1, rounds + 1):
        network.costs.clear()
        agents[0].fail()
        while not network.runs(round):
            await network.turn()
        until_plan = {f"{name}_to_plan": cost for name, cost in network.costs.items()}
        await enter()
        found.append({**network.costs, **until_plan})
    return found


async def simulate(options: argparse.Namespace, folder: Path) -> dict[str, float]:
    network, clock = Network(options.agents, options.ranks_per_agent, options.apart), SetClock()
    directory, logbook = RunDirectory.open(folder), Logbook(folder, JOB, "here")
    memory = ReplayedJob(directory, JOB, 1, logbook)
    terms = service.ControllerOptions(JOB, 1, Settings(), options.agents)
    with mock.patch.multiple(service, AuthenticatedRouter=lambda *_, **__: network, Clock=lambda: clock):
        controller = service.Controller(terms, directory, None, memory, logbook)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(controller.run)
        found = await play(network, clock, options.rounds)
        nursery.cancel_scope.cancel()
    memory.journal.close()
    logbook.close()
    return {name: statistics.median(each[name] for each in found) for name in found[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--agents", type=int, required=True)
    parser.add_argument("--ranks-per-agent", type=int, required=True)
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--apart", action="store_true", help="send one report per rank")
    options = parser.parse_args()
    gc.disable()  # collecting the agents' objects would count as controller CPU time
    with tempfile.TemporaryDirectory(prefix="perdure-scale-") as folder:
        print(json.dumps(trio.run(simulate, options, Path(folder))))


if __name__ == "__main__":
    main()
