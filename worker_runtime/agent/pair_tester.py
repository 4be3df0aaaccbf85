"""Answers the controller's `PairOrder`; see `protocol/reports/pair_test.py`.

Each end of a link gets a new process (`selftest/link_end.py`). A rank's process would not do, because an all-reduce
that hangs can only be killed. Whatever goes wrong here is reported as BROKEN, which counts against no node.
"""

import socket
import sys
from collections.abc import Callable
from contextlib import suppress

import msgspec
import trio

from ...protocol.host.notes import described
from ...protocol.host.text import clean, excerpt
from ...protocol.names import AgentName
from ...protocol.reports.pair_test import EndResult, EndState, LinkEnd, PairOrder, PairReport
from ..shared.environment_rules import ERROR_HANDLING, NVLS, OLD_ERROR_HANDLING, Environ, Stack
from .processes.commands import Child, running

PROGRAM = "perdure.worker_runtime.selftest.link_end"

VARIABLES = {
    # NCCL prefers these to the network. NVLink also joins the nodes of a rack such as NVL72.
    "NCCL_P2P_DISABLE": "1",
    "NCCL_SHM_DISABLE": "1",
    "NCCL_MNNVL_ENABLE": "0",
    NVLS: "0",
    ERROR_HANDLING: "0",  # otherwise torch's watchdog ends the process before it has reported NCCL's error
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
}
"""What differs from the ranks' environment. The site's choice of adapters and plugins stays."""

DROPPED = (OLD_ERROR_HANDLING, "NCCL_COMM_ID", "NCCL_DEBUG_FILE", "NCCL_TOPO_DUMP_FILE", "NCCL_GRAPH_DUMP_FILE")
"""With these, the processes would also be ended, all meet at one address, or overwrite the ranks' files."""

EXIT_S = 1.0
"""How long an answer waits for the finished processes to be gone, because the next round needs their GPU memory."""


def pair_backend(stack: Stack) -> str:
    """See `Hello.pair_backend`."""
    if stack.torch is None:
        return ""
    return "nccl" if stack.cuda and "+cpu" not in stack.torch else "gloo"


class _Process:
    """The process of one end, from its start to its last result."""

    def __init__(self, end: LinkEnd, environ: Environ) -> None:
        self.result: EndResult | None = None
        """The answer to the latest order, once there is one."""
        self.has_answered = trio.Event()
        self.is_gone = trio.Event()
        self.life = trio.CancelScope()
        self._link = end.link
        self._environ = environ
        self._send_order, self._orders = trio.open_memory_channel[LinkEnd](2)
        self._send_order.send_nowait(end)

    def begin_reducing(self, end: LinkEnd) -> None:
        if self.result is not None and self.result.state is EndState.READY:
            self.result = None
            self.has_answered = trio.Event()
            self._send_order.send_nowait(end)

    async def run(self) -> None:
        try:
            with self.life:
                await self._run()
        except Exception as error:
            self._answer(EndResult(self._link, EndState.BROKEN, error=excerpt(clean(described(error)))))
        self.is_gone.set()

    def _answer(self, result: EndResult) -> None:
        self.result = result
        self.has_answered.set()

    async def _run(self) -> None:
        ours, theirs = socket.socketpair()
        command = [sys.executable, "-Pm", PROGRAM, str(theirs.fileno())]
        with ours, theirs:
            stream = trio.SocketStream(trio.socket.from_stdlib_socket(ours))
            async with running(command, self._environ, pass_fds=[theirs.fileno()]) as child:
                theirs.close()
                async for end in self._orders:
                    result = await _ask(child, stream, end)
                    self._answer(result)
                    if result.state is not EndState.READY:
                        return


async def _ask(child: Child, stream: trio.SocketStream, end: LinkEnd) -> EndResult:
    """Return the process's answer to `end`. Raises ChildProcessError if it dies first."""
    with suppress(trio.BrokenResourceError):
        await stream.send_all(msgspec.json.encode(end) + b"\n")
        line = b""
        async for data in stream:
            line += data
            if line.endswith(b"\n"):
                return msgspec.json.decode(line, type=EndResult)
    code = await child.wait()
    raise ChildProcessError(f"the test's process has exited with code {code}: {child.last_line() or 'no output'}")


class PairTester:
    """Runs the processes of the current trial."""

    def __init__(self, agent: AgentName, deliver: Callable[[PairReport], None], environ: Callable[[], Environ]) -> None:
        """deliver: sends an answer to the controller. environ: returns the ranks' environment."""
        self._environ = environ
        self._agent = agent
        self._deliver = deliver
        self._order: PairOrder | None = None
        self._processes: dict[int, _Process] = {}
        """The processes of the current trial, by link."""
        self._answering = trio.CancelScope()

    def follow(self, order: PairOrder | None, nursery: trio.Nursery) -> None:
        """Carry out `order` unless it is the previous one."""
        if order == self._order:
            return
        is_same_trial = order is not None and self._order is not None and order.trial == self._order.trial
        self._order = order
        self._answering.cancel()
        ends = {} if order is None else {end.link: end for end in order.ends}
        for link in list(self._processes):
            if not is_same_trial or link not in ends:
                self._processes.pop(link).life.cancel()
        if order is None:
            return
        if order.is_start:
            variables = {name: value for name, value in self._environ().items() if name not in DROPPED} | VARIABLES
            self._processes = {end.link: _Process(end, variables) for end in order.ends}
            for process in self._processes.values():
                nursery.start_soon(process.run)
        else:
            for link, process in self._processes.items():
                process.begin_reducing(ends[link])
        self._answering = trio.CancelScope()
        nursery.start_soon(self._answer, order, dict(self._processes), self._answering)

    async def _answer(self, order: PairOrder, processes: dict[int, _Process], scope: trio.CancelScope) -> None:
        with scope:
            with trio.move_on_after(order.limit_s):
                for process in processes.values():
                    await process.has_answered.wait()
            results = {link: process.result or _timeout(order, link) for link, process in processes.items()}
            finished = [processes[link] for link, result in results.items() if result.state is not EndState.READY]
            for process in finished:
                process.life.cancel()
            with trio.move_on_after(EXIT_S):
                for process in finished:
                    await process.is_gone.wait()
            self._deliver(PairReport(self._agent, order.trial, tuple(results.values()), order.is_start))


def _timeout(order: PairOrder, link: int) -> EndResult:
    if order.is_start:
        return EndResult(link, EndState.BROKEN, error=f"the test's process has not started within {order.limit_s:g} s")
    return EndResult(link, EndState.FAILED, error=f"the all-reduce has not finished within {order.limit_s:g} s")
