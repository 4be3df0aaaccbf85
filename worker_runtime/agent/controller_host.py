"""Runs the controllers that an agent starts: the job's own controller, or a failover controller."""

import time
from collections.abc import Callable, Sequence

import trio

from ...protocol.config.monitoring import CALLS_END_S
from ...protocol.exit_codes import ExitCode
from ...protocol.run_files.verdict import YIELDED
from .allocation import Allocation
from .context import AgentContext
from .controller_keeper import keep_controller
from .machine.exit_policy import after_controller_exit, allocation_delay_s, controller_stop_signal

OTHER_CONTROLLER_S = 8.0
"""How long an agent whose own controller could not start waits for another one to accept it."""


class ControllerHost:
    """Owns the agent's controller processes and its Slurm allocation."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        options = context.options
        in_slurm = "SLURM_STEP_ID" in options.environ
        self._allocation = Allocation(options, context.warn) if in_slurm else None
        self._exit_code: int | None = None
        """The exit code of the job's first controller, if this agent has started it."""
        self._has_started = False
        """Whether this agent has started that controller."""
        self._failover_runs = False
        self._ran_last_controller = False
        """Whether the job was ended while this agent ran a failover controller."""
        self.job_ended = False
        """Whether a controller has ended the job."""
        self.agent_code: int | None = None
        """The agent's exit code, once the machine has decided to exit."""

    async def run(self) -> None:
        """Keep the controller running, in a job whose first controller is started by this agent."""
        context = self._context
        if takeover_delay_s := context.options.takeover_delay_s:
            await trio.sleep(takeover_delay_s)
            if context.machine.incarnation or self.agent_code is not None:
                return
            context.warn(
                f"no controller has answered within {takeover_delay_s:g} s; starting one in place of the first task"
            )
        self._has_started = True
        await self._keep(context.options.controller, self._controller_exited)
        if context.options.address and self._exit_code == ExitCode.USAGE:
            # No verdict.json reaches an agent that joins by address. Another controller may have the port or the lease.
            await trio.sleep(OTHER_CONTROLLER_S)
            if not context.machine.incarnation:
                reason = "the controller could not start the job; see its error above"
                context.do(context.machine.abandoned(int(ExitCode.USAGE), reason, time.monotonic()))

    async def fail_over(self) -> None:
        """Run a failover controller. It ends with this agent, and another agent then starts the next one."""
        if self._failover_runs or not self._context.link.shares_run_dir:
            return
        self._failover_runs = True
        context = self._context
        try:
            over = await self._allocation.is_over() if self._allocation is not None else ""
            if over:
                context.do(context.machine.abandoned(int(ExitCode.CONTROLLER_LOST), over, time.monotonic()))
            else:  # also if Slurm cannot be asked: the lease and the attempt number keep an orphan from another attempt
                # This host may have several addresses, so advertise the one that the other hosts already use.
                await self._keep((*context.options.failover, "--advertise", context.link.address), lambda _: None)
        finally:
            # A failover controller that lost to another controller has exited before the end of the job.
            self._ran_last_controller = self.job_ended
            self._failover_runs = False

    async def release_allocation(self, code: int) -> None:
        """Release the Slurm step or allocation if that falls to this agent, which is about to exit with `code`."""
        if self._allocation is None:
            return
        await self._allocation.leave_step()
        options = self._context.options
        # A step can lose the batch script's node without losing its controller.
        is_leader = self._has_started and self.job_ended and "SLURM_SRUN_COMM_PORT" in options.environ
        is_last = self._ran_last_controller or (
            is_leader and options.takeover_delay_s > 0 and self._exit_code != YIELDED
        )
        is_last = is_last or (is_leader and await self._allocation.is_last_step_after_node_loss())
        if (delay_s := allocation_delay_s(code, options.order, ran_last_controller=is_last)) is not None:
            await self._allocation.end(code, delay_s)

    async def _keep(self, command: Sequence[str], on_exit: Callable[[int], None]) -> None:
        context = self._context
        await keep_controller(
            command,
            context.warn,
            on_exit,
            lambda: self.job_ended,
            self._stop_signal,
            lambda: bool(context.machine.incarnation),
            lambda: CALLS_END_S if context.machine.job.settings.notifies_of_checkpoints else 0.0,
        )

    def _controller_exited(self, code: int) -> None:
        context = self._context
        self._exit_code = code
        if code == YIELDED:
            return
        leave = after_controller_exit(code, agents=context.options.expected, connected=context.link.up)
        if leave is not None and self.agent_code is None:
            context.do(context.machine.abandoned(leave.code, leave.reason, time.monotonic()))

    def _stop_signal(self) -> int | None:
        if self.job_ended or self.agent_code is None:
            return None
        drained = self._context.machine.job.directive.drained
        options = self._context.options
        has_successor = options.leads_step and options.expected > 1 and bool(self._context.machine.incarnation)
        return controller_stop_signal(
            self.agent_code, drained=drained, is_failover=self._failover_runs or has_successor
        )
