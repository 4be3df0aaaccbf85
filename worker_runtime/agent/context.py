"""The objects that all tasks of an agent share."""

from collections.abc import Callable
from contextlib import suppress

import trio

from ...protocol.blocking import run_abandonable
from ...protocol.log_events.processes import AgentStatusEvent, OutputEvent
from ...protocol.messages.log_line import LogLine
from ...protocol.optional.switches import Handler, reset_switches
from .controller_link import ControllerLink
from .machine.actions import Action
from .machine.machine import AgentMachine
from .options import AgentOptions
from .processes.output import AgentOutput
from .processes.rank_logs import CLOSE_S, ERROR_FILE, RankLogs


class AgentContext:
    """Gives the agent's tasks access to its state machine, its connection to the controller and the job's log."""

    nursery: trio.Nursery
    """Owns the agent's tasks. Set by `Agent.run`."""

    def __init__(
        self, options: AgentOptions, machine: AgentMachine, link: ControllerLink, do: Callable[[list[Action]], None]
    ) -> None:
        """do: executes the actions that the agent's state machine returns"""
        self.options = options
        self.machine = machine
        self.link = link
        self.do = do
        reset_switches(Handler(f"agent {options.agent}", link.deliver, reads_source=False))
        self.output = AgentOutput(options.run_dir, options.agent, self._log_from_thread)
        self.rank_logs = RankLogs(options.logs, options.job, options.role, options.run_dir, self._log_from_thread)
        self.trio_token: trio.lowlevel.TrioToken | None = None
        self.used_gpus: dict[int, str] = {}
        """The UUID of the GPU that each local rank has last reported. It outlives the process."""
        self.node_checked = trio.Event()
        """Set once the node's first health check is reported. No slot becomes ready for a rank before that."""
        self.changed = trio.Event()
        """Set after each step of the machine and each event of the link. The clock task then replaces it."""

    def log(self, line: LogLine) -> None:
        """Send a line to the job's log, or write it to this agent's stderr while there is no controller."""
        if not self.link.log(line):
            self.output.print_line(f"perdure agent {line.slot or self.options.agent}: {line.text}")

    def warn(self, text: str) -> None:
        self.log(LogLine.of(AgentStatusEvent(text, level="warning")))

    def warn_once(self, text: str) -> None:
        """Log a warning, unless another agent has logged the same."""
        self.log(LogLine.of(AgentStatusEvent(text, level="warning"), once=True))

    def debug(self, text: str) -> None:
        """Write a line to the log file only."""
        self.link.log(LogLine.of(AgentStatusEvent(text, level="debug")))

    def _log_from_thread(self, level: str, text: str) -> None:
        if self.trio_token is not None:
            with suppress(trio.RunFinishedError):
                self.trio_token.run_sync_soon(self.log, LogLine.of(OutputEvent(text, level=level)))

    async def close_output(self) -> None:
        """Flush the ranks' remaining output while its reader makes progress, and log what could not be written."""
        for text in self.output.stall_warnings():  # before the wait, because the controller may be gone afterwards
            self.log(LogLine.of(OutputEvent(text, level="warning")))
        error_file = self.options.environ.get(ERROR_FILE) if self.machine.job.directive.code else None
        with trio.move_on_after(2 * CLOSE_S):
            await run_abandonable(self.rank_logs.close, error_file)
        for text in await run_abandonable(self.output.close):
            self.log(LogLine.of(OutputEvent(text, level="warning")))
