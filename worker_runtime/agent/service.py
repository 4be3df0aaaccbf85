"""The agent's IO shell: its tasks pass messages, exits and the time to the machine, and execute the machine's actions.

    run ─┬─ keep_guard          runs the guard, which kills the remaining processes if this agent is killed
         ├─ reaper              collects dead orphans (this agent is a subreaper)
         ├─ receive_signals     the first signal asks the job to stop, and a second one forces it
         ├─ ControllerLink      the connection to the controller
         ├─ ControllerHost      if this agent starts the controller, or a failover controller
         ├─ ForkServer.serve    once the ranks have begun to import
         ├─ DaemonLink.serve    once there is a controller, if the job saves checkpoints
         ├─ NodeChecks          checks the node's health at the start and after faults
         ├─ PairTester          tests the network to other nodes, if the controller asks for that
         ├─ _clock              the deadlines of the machine and the link
         ├─ HeartbeatReader     samples the heartbeat pages and sends heartbeats
         └─ RankSupervisor      for each process, tasks that wait for its messages (`RankReceiver`) and its exit

The machine's methods are synchronous, so its steps never interleave. No task may start a process, import a module or
touch a file outside /proc in the loop's thread, because a stalled file system would stop the heartbeats.
"""

import os
import signal
import time
from itertools import islice
from math import inf

import trio
from msgspec.structs import replace

from ...protocol.arguments import arguments_of
from ...protocol.checkpoints import SaveReport, SaveReports
from ...protocol.control.signal_task import receive_signals
from ...protocol.exit_codes import ExitCode
from ...protocol.frameworks import framework_of
from ...protocol.host.interfaces import interface_addresses, interface_problem
from ...protocol.host.process_id import this_process
from ...protocol.host.signals import WARNINGS, ending_signals
from ...protocol.host.slurm import is_batch_job
from ...protocol.log_events.checkpoints import DaemonEvent
from ...protocol.messages.controller_agent import (
    PROTOCOL_VERSION,
    Directive,
    Hello,
    InjectFault,
    Phase,
    Report,
    SlotState,
    StopRequest,
    Welcome,
)
from ...protocol.messages.log_line import LogLine
from ...protocol.names import Slot
from ...protocol.reports.model_hash import RequestParameterHashes
from ...protocol.reports.probes import ProbeReport, ProbeRequest
from ...protocol.run_files.keys import keys_from_environment
from ...protocol.settings import Settings
from .chaos import inject
from .checkpoint_watch import CheckpointWatch
from .context import AgentContext
from .controller_host import ControllerHost
from .controller_link import ControllerLink, Handlers
from .daemon_link import DURABLE_SCANNERS, DaemonLink, daemon_begin_message
from .directory_probes import job_directories, start_probe
from .given_address import GivenAddress
from .health.checks import NodeChecks
from .heartbeats import HeartbeatReader
from .machine.actions import (
    Action,
    DiscardSuccessor,
    ForkSuccessor,
    HoldPort,
    KillProcess,
    Leave,
    LocateRank,
    LogLingering,
    OrderDaemon,
    ProbeDirectory,
    SendToRank,
    Spawn,
    StartFailover,
)
from .machine.machine import AgentMachine
from .machine.reconcile import JobTerms
from .options import FORWARDED, AgentOptions
from .pair_tester import PairTester, pair_backend
from .processes.guarding import keep_guard
from .processes.reaper import become_subreaper, reaper
from .progress_reports import ProgressReporter
from .script_watch import ScriptWatch
from .stack_samples import StackSamples
from .supervisor import RankSupervisor
from .write_tester import WriteTester

DELIVERY_S = 2.0
"""How long an exiting agent waits for its ranks' children, and again for the delivery of its last reports."""
ADDRESSES_LIMIT = 32
"""How many of the host's addresses the controller gets. A node with a NIC for each GPU has about ten."""


def run_agent(options: AgentOptions) -> int:
    """Run this node's agent until the job is over, and return the exit code.

    If a controller without the journal has started a new attempt, nothing of the agent's state applies any more. The
    agent then ends all its processes, and a new one joins that attempt.
    """
    while True:
        agent = Agent(options)
        code = trio.run(agent.run)
        if not agent.rejoins:
            return code


def _new_machine(options: AgentOptions) -> AgentMachine:
    keys_path = str(options.run_dir / "keys.json")
    if options.plain_text:
        keys_path = ""  # an unencrypted job has no keys.json, which its endpoint file shows
    return AgentMachine(
        options.agent,
        JobTerms(options.job, options.settings, options.node, keys_path),
        options.slots,
        options.first_index,
        is_unmodified=options.is_unmodified,
        is_framework_detected=options.is_framework_detected,
        order=options.order if options.failover else None,
        evictable=options.evictable,
        in_batch_job=is_batch_job(options.environ),
        directories=job_directories(options),
    )


class Agent:
    """Runs the agent's state machine, controller connection and rank supervisor together until the job is over."""

    def __init__(self, options: AgentOptions) -> None:
        self._options = options
        self._token = os.urandom(16).hex()
        """Inherited in the environment by all descendants of this agent, so that the guard can find them."""
        self._welcome: Welcome | None = None
        """The latest controller's answer to `Hello`, with the settings that now apply."""
        self._machine = _new_machine(options)
        self._given: GivenAddress | None = None
        if options.address:
            keys = keys_from_environment(options.environ)
            self._given = GivenAddress(options.job, options.address, keys, options.settings)
        self._link = ControllerLink(
            options.job,
            options.run_dir,
            options.environ,
            self._link_handlers(),
            expects_attempt=bool(options.controller) or options.is_unnamed,
            starts_controller=bool(options.controller) and not options.takeover_delay_s,
            given=self._given,
            given_local_address=options.local_addr,
            master_host=options.master_host,
        )
        self._context: AgentContext = AgentContext(options, self._machine, self._link, self._do)
        self._ranks = RankSupervisor(self._context, self._token)
        self._heartbeats = HeartbeatReader(self._context, self._ranks.processes)
        self._progress = ProgressReporter(self._context, self._ranks.processes)
        self._script = ScriptWatch(self._context, self._ranks.processes)
        self._stacks: StackSamples = StackSamples(self._context, self._ranks.processes)
        self._controllers = ControllerHost(self._context)
        self._daemon = DaemonLink(
            self._ranks.environment.base,
            self._link.deliver,
            lambda level, text: self._context.log(LogLine.of(DaemonEvent(text, level=level))),
        )
        self._checkpoint_watch = CheckpointWatch(options.agent, self._link.deliver)
        self._write_tester = WriteTester(self._context.options.node, self._link.deliver)
        self._pair_tester = PairTester(options.agent, self._link.deliver, self._ranks.common_environment)
        self._awaits_copy = trio.Event()
        self._leaving = trio.Event()
        self._cleaned_up = False
        """Whether all processes that this agent started are gone."""
        self._is_superseded = False
        """Whether a controller has started a new attempt while this agent's attempt was running."""
        self._is_signalled = False
        """Whether this agent has received a signal to stop, other than a scheduler's warning."""

    def _link_handlers(self) -> Handlers:
        machine = self._machine
        return Handlers(
            hello=self._hello,
            welcomed=self._welcomed,
            directed=self._directed,
            inject_fault=self._inject_fault,
            forward_request=self._forward_request,
            refused=lambda reason: self._do(machine.refused(reason, time.monotonic())),
            lost=lambda: self._do(machine.link_lost(time.monotonic())),
            ended=lambda code, reason: self._do(machine.abandoned(code, reason, time.monotonic())),
            superseded=self._superseded,
            # These two objects need the link, so they do not exist yet.
            warn=lambda text: self._context.warn(text),
            stacks=lambda request: self._stacks.answer(request),
        )

    @property
    def rejoins(self) -> bool:
        """Whether a new agent should take this one's place, in the job's new attempt."""
        return self._is_superseded and not self._is_signalled

    async def run(self) -> int:
        """Supervise the ranks until the job is over, and return the exit code."""
        context = self._context
        become_subreaper()
        self._ranks.open_ports()
        context.trio_token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as guarding:
            await guarding.start(keep_guard, self._token, context.warn, lambda: self._cleaned_up)
            async with trio.open_nursery() as nursery:
                context.nursery = nursery
                await self._start_tasks(nursery)
                await self._leaving.wait()
                await self._wind_down()
                nursery.cancel_scope.cancel()
            self._ranks.close_ports()
            self._cleaned_up = True
            guarding.cancel_scope.cancel()
        code = self._controllers.agent_code
        assert code is not None
        if not self.rejoins:
            await self._controllers.release_allocation(code)
        return code

    async def _start_tasks(self, nursery: trio.Nursery) -> None:
        """Start the tasks that the module's header lists, and then the state machine."""
        options = self._options
        await nursery.start(reaper)
        further_signals = set(options.forwarded).difference(FORWARDED)
        signals = {*ending_signals(), *WARNINGS, *further_signals}
        await nursery.start(receive_signals, self._signalled, signals, options.signalled)
        # A signal may have ended the job already.
        if options.controller and not self._leaving.is_set():
            nursery.start_soon(self._controllers.run)
        nursery.start_soon(self._link.run)
        nursery.start_soon(self._clock)
        nursery.start_soon(self._heartbeats.send_heartbeats)
        nursery.start_soon(self._heartbeats.sample_pages)
        nursery.start_soon(self._progress.run)
        nursery.start_soon(self._script.run)
        nursery.start_soon(self._note_end_of_writers)
        nursery.start_soon(self._ranks.prepare)
        nursery.start_soon(NodeChecks(self._context, self._ranks.environment.base, self._ranks.processes).run)
        if not self._leaving.is_set():
            self._do(self._machine.start(time.monotonic()))

    async def _note_end_of_writers(self) -> None:
        """Let the checkpoint daemon copy the shards that the ranks' writers have left unfinished at the job's end."""
        await self._awaits_copy.wait()
        # A process that is stuck in a driver never ends. A rank and then its descendants each get the grace time.
        with trio.move_on_after(2 * self._machine.job.settings.termination_grace_time + DELIVERY_S):
            while self._ranks.unfinished_count:
                await self._context.changed.wait()
        self._daemon.note_end_of_writers()

    async def _wind_down(self) -> None:
        """After the end of the job, let the children finish, and flush the output and the reports."""
        with trio.move_on_after(DELIVERY_S):
            while self._ranks.processes:  # checkpoint writers outlive their ranks to delete incomplete files
                await self._context.changed.wait()
        await self._ranks.kept_code.finish()
        await self._daemon.finish()
        kept = await self._daemon.remove_private_directory()
        if kept is not None and self._machine.job.is_leaving:  # the job may have no last line that names it
            self._context.output.print_line(f"perdure: {kept} stays on this node, because `save` may lack its steps")
        end = self._machine.directive
        # This node's console lacks the controller's last line, unless srun joins the consoles.
        if end.code and not self._options.controller and "SLURM_STEP_ID" not in os.environ:
            reason = end.cause.partition("\n")[0].removesuffix(":")
            self._context.output.print_line(f"perdure: exiting with code {end.code}: {reason}")
        await self._context.close_output()
        await self._deliver_last_reports()

    async def _deliver_last_reports(self) -> None:
        """Deliver the last reports to the controller or, if it has just died, to its successor.

        A controller that is about to accept this agent must learn why the agent exits. Otherwise it would start the job
        without the agent.
        """
        self._link.acknowledge()
        expects_controller = not self._link.up and (self._controllers.job_ended or self._link.awaits_welcome)
        with trio.move_on_after(DELIVERY_S):
            while not self._link.idle and (self._link.up or expects_controller):
                await self._context.changed.wait()

    def _do(self, actions: list[Action]) -> None:
        """Execute the actions that the agent's state machine has returned."""
        context = self._context
        for action in actions:
            match action:
                case SendToRank() | Spawn() | HoldPort() | KillProcess() | LocateRank() | LogLingering():
                    self._ranks.do(action)
                case ForkSuccessor():
                    self._ranks.forks.fork_successor(action.slot)
                case DiscardSuccessor():
                    self._ranks.forks.discard_successor(action.slot)
                case Report():
                    self._progress.slots_changed(action)  # first, so that the log has the steps before their fault
                    self._link.deliver(action)
                case SaveReports() | StopRequest() | ProbeRequest() | ProbeReport():
                    self._link.deliver(action)
                case ProbeDirectory():
                    start_probe(context, action.directory)
                case OrderDaemon():
                    self._daemon.order(action.orders)
                    self._write_tester.order(action.orders.write_test, context.nursery)
                    if context.options.order < DURABLE_SCANNERS:  # the job resumes from what these nodes see
                        self._checkpoint_watch.order(action.orders.awaited_directories, context.nursery)
                case LogLine():
                    context.log(action)
                case StartFailover():
                    context.nursery.start_soon(self._controllers.fail_over)
                case Leave():
                    self._controllers.agent_code = action.code
                    self._leaving.set()
        context.changed.set()

    async def _clock(self) -> None:
        """Call the agent's state machine and its controller connection at their deadlines."""
        while True:
            changed = trio.Event()
            self._context.changed = changed
            self._link.wakeup = changed
            deadlines = [at for at in (self._machine.deadline(), self._link.deadline()) if at is not None]
            wait_s = min(deadlines, default=inf) - time.monotonic()
            with trio.move_on_after(max(wait_s, 0.0)):
                await changed.wait()
                continue  # the deadlines may have moved
            now = time.monotonic()
            pages = self._heartbeats.progress(self._machine.slots_to_check(now))
            self._do(self._machine.tick(pages, now))
            self._link.send_due()

    def _signalled(self, number: int) -> None:
        if number not in WARNINGS:
            self._is_signalled = True
        self._ranks.stop_signal = number if number in self._options.forwarded else signal.SIGTERM
        self._do(self._machine.signalled(number, None, time.monotonic()))

    # ---- callbacks of the controller link ---------------------------------------------------------------------

    def _hello(self, address: str, pending: tuple[SlotState, ...], saves: tuple[SaveReport, ...]) -> Hello:
        options = self._options
        port = self._machine.table.early.port
        if options.is_unmodified:
            port = 0  # each slot reserves a port of its own
        return Hello(
            version=PROTOCOL_VERSION,
            agent=options.agent,
            node=options.node,
            host=options.host,
            address=address,
            order=options.order,
            expected=options.expected,
            process=this_process(),
            incarnation=self._machine.job.incarnation,
            slots=self._machine.states(),
            pending=pending,
            saves=saves,
            min_agents=options.min_agents,
            has_node_rank=options.has_node_rank,
            group=options.group,
            given=options.given,
            program=options.program,
            launch=options.launch,
            arguments=arguments_of(options.command),
            is_evictable=options.evictable,
            framework=framework_of(options.command),
            is_framework_detected=options.is_framework_detected,
            port=port,
            has_nvml=options.has_nvml,
            cpus=len(os.sched_getaffinity(0)),
            gpus=options.gpus,
            addresses=tuple(islice(interface_addresses(), ADDRESSES_LIMIT)),
            can_probe=True,
            pair_backend=pair_backend(options.stack),
            import_advice=options.import_advice,
            origin=self._given.origin if self._given is not None else 0.0,
        )

    def _welcomed(self, welcome: Welcome) -> None:
        self._adopt_settings(welcome)
        self._daemon.begin_session(welcome.term)

    def _adopt_settings(self, welcome: Welcome) -> None:
        """Apply the settings in `welcome` to the ranks, the state machine, the output and the checkpoint daemon."""
        self._welcome = welcome
        machine = self._machine
        former = machine.job.settings
        settings = welcome.settings
        if not machine.table.begun:
            self._ranks.configure(settings)
        self._do(machine.welcomed(welcome.incarnation, settings, self._objection(settings)))
        self._context.output.copy_to(settings.monitor_process_logdir)
        if settings.heartbeat_interval != former.heartbeat_interval or not machine.table.begun:
            self._heartbeats.interval_changed.set()
        begin = daemon_begin_message(self._options, settings, self._link.address, self._link.keys, welcome.job)
        if begin is None:
            return
        if self._daemon.begun:
            self._daemon.change(begin)
        else:
            self._context.nursery.start_soon(self._daemon.serve, begin)

    def _superseded(self, reason: str) -> None:
        if not self._machine.job.is_dismissed:
            self._is_superseded = True
        reason = f"{reason}; this agent joins that attempt with new processes"
        self._do(self._machine.abandoned(int(ExitCode.REQUEUE), reason, time.monotonic()))

    def _objection(self, settings: Settings) -> str:
        """Return why this node cannot run the job with the controller's settings; empty if it can."""
        if self._machine.table.begun:
            return ""
        options = self._options
        problem = interface_problem(settings.network_interface, self._link.address)
        if problem:
            return f"agent {options.agent}: {problem}"
        return ""

    def _directed(self, incarnation: int, directive: Directive) -> None:
        """Pass a new desired state to the state machine and to the tasks that depend on it."""
        if directive.from_script:
            self._adopt_script_settings(incarnation, directive)
        if directive.phase is Phase.END and not directive.awaits_copy:
            self._controllers.job_ended = True
        self._do(self._machine.directed(incarnation, directive, time.monotonic()))
        self._ranks.follow_edition(self._machine.directive)
        self._daemon.adopt_orders()
        if self._machine.directive.awaits_copy:
            self._awaits_copy.set()
        self._script.follow(self._machine.directive)
        self._pair_tester.follow(self._machine.directive.pair_test, self._context.nursery)
        for process in self._ranks.processes.values():
            process.beats.note_debugged(self._machine.directive.is_debugged or self._machine.directive.is_stalled)
        if directive.phase is Phase.ABORT:
            for process in list(self._ranks.processes.values()):
                self._ranks.report_if_dying(process)
        if self._machine.table.begun:  # the ranks' environment is final
            self._ranks.forks.start(self._context.nursery, self._machine.job.settings.preload)
        if directive.watched_step >= 0:
            self._heartbeats.watch_step(directive.round, directive.watched_step)

    def _adopt_script_settings(self, incarnation: int, directive: Directive) -> None:
        """Apply the settings that were changed while the job ran, unless an earlier controller has sent them."""
        welcome = self._welcome
        if welcome is None or incarnation != welcome.incarnation:
            return
        operator_set_save = directive.orders is not None and "save" in directive.orders.values
        self._ranks.environment.is_scripts_save = bool(directive.from_script.get("save")) and not operator_set_save
        settings = replace(welcome.settings, **directive.from_script)
        if settings != welcome.settings:
            self._adopt_settings(replace(welcome, settings=settings))

    def _inject_fault(self, order: InjectFault) -> None:
        self._context.nursery.start_soon(inject, order, self._context, self._ranks.processes, self._token)

    def _forward_request(self, request: RequestParameterHashes) -> None:
        process = self._ranks.processes.get(Slot(request.slot))
        if process is not None:
            self._ranks.do(SendToRank(process.slot, process.generation, request))
