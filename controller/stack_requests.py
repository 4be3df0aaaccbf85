"""Carries out `perdure stacks`, once the core has accepted the request.

Stacks are bulk data and change no decision, so they stay out of the core and the journal. A failover therefore loses a
collection, and the command's next attempt starts another one at the new controller.
"""

import math
from collections.abc import Callable

import msgspec
import trio

from ..protocol.blocking import wait_for
from ..protocol.control.operator_request import OperatorRequest
from ..protocol.host.tracebacks import format_without_source
from ..protocol.log_events.base import LogEvent
from ..protocol.log_events.faults import StacksEvent
from ..protocol.names import AgentName
from ..protocol.reports.stacks import AgentStacks
from .clock import Clock
from .core.state.commands import Answer
from .journal.replay import ReplayedJob
from .sender import MessageSender
from .stack_collection import StackCollection
from .views.stacks import summary

ANSWERS_KEPT = 8
"""How many answers are kept for requests that arrive again."""


class StackRequests:
    """The collections that are under way.

    Args:
        log: Writes a line to the log and to the history.
        reply: Sends an answer to the command that waits for it.
    """

    def __init__(
        self,
        memory: ReplayedJob,
        sender: MessageSender,
        clock: Clock,
        log: Callable[[LogEvent], None],
        reply: Callable[[Answer], None],
    ) -> None:
        self._memory = memory
        self._sender = sender
        self._clock = clock
        self._log = log
        self._reply = reply
        self._requests: dict[str, OperatorRequest] = {}
        self._collections: dict[str, StackCollection] = {}
        self._answers: dict[str, Answer] = {}
        self._changed = trio.Event()

    def expect(self, request: OperatorRequest) -> None:
        """Remember a request until the core has answered it."""
        self._requests[request.name] = request

    def instead_of(self, answer: Answer) -> Answer:
        """Return what to send for the core's `answer` to any request. If it accepts one for stacks, collect them."""
        name = answer.name
        if name in self._answers:
            self._requests.pop(name, None)
            return self._answers[name]
        if name not in self._requests:
            return answer
        if answer.refusal:
            del self._requests[name]
            return answer
        if name not in self._collections:
            roster = self._memory.job.state.roster
            all_threads = self._requests[name].all_threads
            sample = f"{name}/{self._memory.incarnation}"  # one for an earlier controller is out of date
            self._collections[name] = StackCollection(sample, roster, self._clock.now(), all_threads=all_threads)
            self._changed.set()
        return Answer(name, is_final=False)

    def receive(self, agent: AgentName, reply: AgentStacks) -> None:
        if (collection := self._collections.get(reply.name.rpartition("/")[0])) is not None:
            collection.receive(agent, reply, now := self._clock.now())
            if collection.due <= now:
                self._changed.set()

    async def run(self) -> None:
        while True:
            self._changed = trio.Event()
            for name in list(self._collections):
                self._advance(name)
            due = min((each.due for each in self._collections.values()), default=math.inf)
            await wait_for(self._changed, due - self._clock.now())

    def _advance(self, name: str) -> None:
        collection = self._collections[name]
        why = f"perdure stacks by {self._requests[name].who}"
        try:
            for agent, request in collection.requests(self._clock.now()):
                self._sender.send_once(agent, request)
            if not collection.is_done:
                return
            report = collection.report()
            self._log(StacksEvent(f"{why}: {summary(report)}"))
            answer = Answer(name, text=msgspec.json.encode(report).decode())
        except Exception as error:  # looking at a job must never end it
            self._log(StacksEvent(f"{why} failed; the job continues\n{format_without_source(error)}", level="error"))
            answer = Answer(name, "the controller could not collect the stacks, which is a bug in perdure; see its log")
        del self._collections[name], self._requests[name]
        self._answers[name] = answer
        if len(self._answers) > ANSWERS_KEPT:
            del self._answers[next(iter(self._answers))]
        self._reply(answer)
