"""Runs one round in the main thread: prepares it, calls the training function, classifies the outcome, cleans up.

An exception from the training function is classified in this order:

1. In a forked child it propagates, because the child is not a rank.
2. SystemExit and KeyboardInterrupt end the process.
3. After an interrupt, or after an optional part has ended the round, any other exception counts as a consequence.
4. Otherwise it is a fault, which is reported before the cleanup.

A SystemExit is deferred if its code is 0 or the trainer's handler has received the stop signal. The rank then waits for
the other ranks, as after a return, and exits afterwards.
"""

import os
import sys
from contextlib import suppress
from functools import partial
from inspect import currentframe
from math import inf
from pkgutil import resolve_name
from time import monotonic, sleep
from typing import Any, NamedTuple

from msgspec.structs import replace

from ...checkpoint_io.deepspeed_engines import ENGINE_MODULE
from ...checkpoint_io.drop_in_reports import await_drop_ins
from ...checkpoint_io.restore.read_watch import RESUME_WATCH
from ...protocol.checkpoints import SaveReport, SaveReports
from ...protocol.control.chaos import PlannedFault
from ...protocol.control.rank_orders import RankOrders
from ...protocol.faults import ErrorOrigin, Fault
from ...protocol.log_events.faults import RestartModeEvent
from ...protocol.messages.agent_rank import (
    CancelSaves,
    Enter,
    Entered,
    HoldSteps,
    Leaving,
    LocalTierCondition,
    Raised,
    Ready,
    Returned,
    SaveReply,
    Signalled,
    StopAt,
    TrainOn,
)
from ...protocol.messages.log_line import LogLine
from ...protocol.optional.switches import reset_switches
from ...protocol.reports.model_hash import RequestParameterHashes
from ...protocol.reports.rescue import AskRescuable, RescueOrder
from ...protocol.reports.reuse import Reuse
from ..collectives import peer_aborts
from ..collectives.abort import RoundAbort
from ..collectives.compatibility import Compatibility
from ..collectives.deadlines import StepDeadlines
from ..collectives.devices import GpuReporter, has_memory_statistics, used_devices
from ..collectives.gloo import GlooConnections
from ..collectives.hooks import TorchHooks
from ..collectives.method_hooks import after_method
from ..collectives.nccl_watchdog import NcclWatchdog
from ..collectives.shutdowns import Shutdowns
from ..collectives.store import Port, host_store
from ..collectives.teardown import collect_garbage, destroy_groups, run_finalize
from ..collectives.timed_calls import Hook
from ..collectives.wait_probe import WaitProbe
from ..collectives.waits import Waits
from ..identity import trackers
from ..rehearsal import PLAN_VARIABLE
from ..results.validation import Results
from ..resume_check.check import Doubt, RoundCheck
from ..shared import beat_page as beats
from ..shared import start_times
from ..shared.beat_page import W_STEP, note_save
from ..shared.slurm_variables import with_slurm
from ..shared.torchrun_variables import SPARE, round_variables
from .checkpoints import Checkpoints
from .commands.rollback_check import verify_share
from .commands.step_orders import StepOrders
from .failure import FaultFactory, exit_status, explains_itself, forget, place_of_error, report_secrets, user_place
from .heartbeats.sampling import SamplingWatch
from .interrupts.blocked import BlockedWatch
from .interrupts.interrupt import AllLeave, FunctionCall, RoundInterrupted
from .interrupts.network_errors import NetworkErrorWatch
from .link.agent_link import AgentLink, RuntimeOrder
from .link.supervision import Supervision
from .part_failures import RoundHandler
from .preloading.first_uses import FirstUsesReporter
from .process_hooks import registered_resets, set_current_round
from .rehearsing import rehearsed
from .rescue.rescuing import RescueServices, Rescuing
from .reuse import deepspeed_state, lasting_state, leaks
from .reuse.data_loaders import LOADER_INIT, note_loader, renew_workers
from .reuse.fitness import find_damage
from .reuse.flushing import BARRIER_SHARE, await_threads, flush_files
from .reuse.global_caches import MESH_MODULE, GlobalCaches
from .reuse.gpu_memory import GpuMemory, drop_unwaited_collectives
from .reuse.graphs import CapturedGraphs
from .reuse.health import check_cuda_contexts, run_user_checks
from .reuse.leftover_groups import LeftoverGroups
from .reuse.setup_changes.watch import SetupWatch
from .reuse.temporary_files import remove_temporary_files
from .round import Round, RoundFunction, end_round, scope_of
from .script_calls import INFERRED_BOUNDARY, ScriptCalls
from .step_boundary import StepBoundary
from .step_cycle import StepCycle
from .stopping.stop_orders import StopOrders
from .stopping.stop_signal import LOADER_SIGNALS, LoaderWorkers, StopSignal
from .stopping.stop_waits import RoundStopWaits
from .tracebacks import Tracebacks

DIAGNOSIS_S = 10.0
"""How long a rank waits for the controller's diagnosis of a hang, which takes at most 3 s."""
DIAGNOSIS_POLL_S = 0.02


def last_step_of(enter: Enter) -> float:
    """Return the first multiple of `exit_interval` after the resume step, or infinity if that is not set."""
    interval = enter.settings.exit_interval
    if interval is None:
        return inf
    return (_resumed_step(enter) // interval + 1) * interval


def _resumed_step(enter: Enter) -> int:
    return 0 if enter.resume is None else enter.resume.step


class Hooks(NamedTuple):
    """The arguments of `resilient`."""

    abort: tuple[Hook, ...]
    finalize: tuple[Hook, ...]
    health: tuple[Hook, ...]
    reuses_process: bool = True


class RankRuntime:
    """The objects that all rounds of one call of a resilient function share."""

    def __init__(self, supervised: Supervision, hooks: Hooks, inputs: partial[Any]) -> None:
        """inputs: the training function with its arguments."""
        self.hooks = hooks
        # A process that holds the results of an earlier resilient function is worth more than a clean start.
        self.is_single_use = not hooks.reuses_process and supervised.calls == 0
        self.page = supervised.page
        self.pid = os.getpid()
        """The pid of the rank, for detecting forked children."""
        self.faults = FaultFactory(supervised.slot, supervised.generation)
        self.link: AgentLink[RoundRun] = AgentLink(supervised, self)
        self.tracebacks = Tracebacks()

        # What follows the trainer's use of torch.
        self.loader_workers = LoaderWorkers()
        self.caches = GlobalCaches.of_process(self.link.note)
        self.waits = Waits(self.page)
        self.leaks = leaks.RoundLeaks()
        self.gpu_memory = GpuMemory()
        self.shutdowns = Shutdowns(lambda: self.link.interrupter.call)
        self.graphs = CapturedGraphs()
        self._compatibility = Compatibility(self.link.warn_once)
        self._gpu_reporter = GpuReporter(self.link.send)
        self.torch = self._make_torch_hooks()
        self.setup = SetupWatch(inputs, self.link.warn_once)

        # What the members of `Round` use.
        self.checkpoints = Checkpoints(
            self._report_save,
            self.link.note,
            send=self.link.send,
            called=partial(note_save, self.page.words),
            agent=supervised.socket_fd,
            waited=self.page.note_checkpoint_wait,
        )
        self.rescues = RescueServices(
            self.link.send, self.link.note, self.link.warn_once, self.checkpoints, self.page.words
        )
        self.results = Results(self.link.send, self.link.note, self.link.send)
        self.stop_signal = StopSignal(self.page.words, lambda number: self.link.send(Signalled(number)))

        # What the runtime thread calls.
        self._probe = WaitProbe(self.page)
        self.sampling = SamplingWatch(self.page.words)
        self.network = NetworkErrorWatch(self.faults, self.link.send)
        self.first_uses = FirstUsesReporter()
        self._latest_run: RoundRun | None = None

    def _make_torch_hooks(self) -> TorchHooks:
        watchers = {
            MESH_MODULE: self.caches.watch,
            LOADER_SIGNALS: self.loader_workers.watch,
            leaks.MODULES: self.leaks.watch,
            "torchcomms": lasting_state.keep_alive_at_abort,
        }
        makers = {
            **self.waits.makers,
            **self.graphs.makers,
            **peer_aborts.uncounted.makers,
            **self.shutdowns.makers,
            LOADER_INIT: after_method(note_loader),
            leaks.OPTIMIZER: after_method(self.leaks.note_optimizer),
            (ENGINE_MODULE, "DeepSpeedEngine.__init__"): deepspeed_state.tracking,
        }
        hooks = TorchHooks(watchers, self._note_nccl_group, makers, self.page.note_stage, self._compatibility)
        hooks.before_new_group = self.shutdowns.catch_up
        hooks.watchdog = NcclWatchdog(self.link.send)
        return hooks

    def pinged_step(self) -> int:
        """Return the step that the trainer has pinged last."""
        return self.page.words[W_STEP]

    def first_ready(self) -> Ready:
        """Run the checks that precede the first rank assignment, and return the report for the agent."""
        self._compatibility.check_python()
        if self.is_single_use:
            return Ready(reuse=Reuse.SINGLE_USE)
        return Ready()

    def _report_save(self, report: SaveReport) -> None:
        self.link.send(SaveReports((report,)))

    def _note_nccl_group(self, timeout_s: float) -> None:
        self.page.note_group(timeout_s)
        self._gpu_reporter.poll()

    # ---- in the runtime thread ------------------------------------------------------------------------------

    def new_round(self, enter: Enter) -> "RoundRun":
        """See `LinkListener`, which also describes the following methods."""
        self._latest_run = RoundRun(enter, self)
        return self._latest_run

    def obey(self, order: RuntimeOrder) -> None:
        match order:
            case CancelSaves():
                self.checkpoints.drop(order.saves)
            case LocalTierCondition():
                self.checkpoints.spill(order)
            case RequestParameterHashes():
                self.link.send(self.results.answer(order))
            case _:
                if self._latest_run is not None:
                    self._latest_run.obey(order)

    def add_step_fault(self, fault: PlannedFault) -> None:
        self.results.faults.add(fault)

    def poll(self) -> None:
        self.stop_signal.watch()
        self._probe.probe()
        self._gpu_reporter.poll()
        self.network.poll(self.link.interrupter.call, self.pinged_step())
        if self._latest_run is not None:
            self._latest_run.stop_orders.signal_trainer()
            self._latest_run.rescuing.readiness.report()
            self._latest_run.watch_sampling()
        self.results.poll(self.pinged_step())
        self.first_uses.poll(self.pinged_step(), has_writer=self.checkpoints.has_writer)


class RoundRun:
    """Runs one round on this rank. The runtime thread creates it on `Enter`, so that any `Interrupt` finds it.

    Attributes:
        returned: Whether the training function returned without an interrupt being requested.
        value: The function's return value.
        exit: The deferred SystemExit that ended the function.
        fault: The function's failure, unless an interrupt caused it.
    """

    def __init__(self, enter: Enter, runtime: RankRuntime) -> None:
        link = runtime.link
        self.enter = enter
        self.returned = False
        self.value: Any = None
        self.exit: SystemExit | None = None
        self.fault: Fault | None = None
        self._runtime = runtime
        self._sections = tuple(enter.settings.section_timeouts)
        """The names of the sections that have a timeout."""
        self._connections = GlooConnections(enter.master_port, enter.world_size)
        self._deadlines = StepDeadlines(link.send, enter.settings.recovery_timeout)
        self._abort = RoundAbort(runtime.hooks.abort, self._connections, link.note, self._deadlines)
        self.call: FunctionCall = FunctionCall(
            enter.round, self._abort, link.wake, runtime.pinged_step, last_step_of(enter)
        )
        self._parts = RoundHandler(enter.rank, self.call, runtime.faults, link.send, runtime.pinged_step)
        self.stop_orders = StopOrders(self.call, runtime.stop_signal, runtime.checkpoints, link.send)
        self.orders = StepOrders(
            self.call,
            enter.settings,
            enter.rank,
            link.send,
            runtime.pinged_step,
            partial(verify_share, enter),
            rollback_base=enter.rollback_base,
        )

        self.rescuing = Rescuing(
            enter, self.call, runtime.rescues, self._deadlines, self._end_in_function, lambda: self._calls.boundary
        )
        self.blocked_watch: BlockedWatch = BlockedWatch(self.call, self._deadlines, runtime.page, enter.settings)
        self._check = RoundCheck()
        self._cycle = StepCycle(runtime.checkpoints, self._check, self.rescuing)
        self._calls: ScriptCalls = ScriptCalls(
            self._cycle, runtime.checkpoints, self._check, enter.resume, self._create_boundary
        )
        self._store: Any = None
        """The round's store, if this rank hosts it."""
        self._is_resume_accepted = False
        self._left_at = 0.0
        """When an exception has left the training function."""
        self._had_gradients = True
        """Whether torch's grad mode was enabled when the function was called."""

    def _create_boundary(self) -> StepBoundary:
        runtime = self._runtime
        return resolve_name(INFERRED_BOUNDARY)(
            self.enter,
            self.call,
            runtime.checkpoints,
            self._cycle,
            edge=FunctionCall.run.__code__,
            log=partial(runtime.link.note, "info"),
            warn=self.rescuing.warn,
            undeferred_rounds=runtime.rescues.undeferred_rounds,
        )

    @property
    def _is_forked_child(self) -> bool:
        return os.getpid() != self._runtime.pid

    def obey(self, order: RankOrders | AskRescuable | RescueOrder | HoldSteps | StopAt | TrainOn | SaveReply) -> None:
        """Handle a message from the agent about this round, in the runtime thread."""
        match order:
            case RankOrders():
                self.orders.obey(order)
                if order.accepts_resume and order.round == self.enter.round:
                    self._is_resume_accepted = True
                self._runtime.torch.watchdog.set_hard_timeout(self.orders.settings.hard_timeout)
            case AskRescuable() | RescueOrder():
                self.rescuing.obey(order)
            case _:
                self.stop_orders.obey(order)

    def watch_sampling(self) -> None:
        """Extend the timeout of a step that samples, unless the round has failed. For the runtime thread."""
        if self.call.wanted is None:
            self._runtime.sampling.poll(self.orders.settings)
        else:
            self._runtime.sampling.end()

    # ---- in the function ------------------------------------------------------------------------------------

    def run(self, function: RoundFunction, port: Port | None) -> None:
        """Run the training function. Raises only exceptions that end the process."""
        call = self.call
        entered = False
        try:
            self._prepare(port)
            round = self._begin_round()
            self._runtime.link.send(Entered(call.index))
            entered = True
            try:
                self.value = call.run(partial(self._train, function), round)
                self.returned = True
            finally:
                end_round(round)
                self._runtime.results.end_round()
        except BaseException as error:
            self._left_at = monotonic()
            if self._is_forked_child:
                raise
            self._judge(error, entered=entered)
        if self._is_forked_child:
            return
        self._runtime.sampling.end()
        if call.close() is not None or self._parts.fault is not None:
            self.returned = False
        self._runtime.setup.end_round(has_own_fault=self._has_own_fault)

    def _train(self, function: RoundFunction, round: Round) -> Any:
        """Call the training function. During an orderly stop, wait for its checkpoints afterwards."""
        stop = self.call.stop
        function = rehearsed(function, self.enter.function, lambda: stop.held)
        value = None
        try:
            value = function(round)
        except AllLeave:
            pass
        except SystemExit as error:
            is_orderly = exit_status(error) == 0 or stop.signalled
            if not is_orderly or self.call.wanted is not None or self._is_forked_child:
                raise
            self.exit = error
        self._runtime.shutdowns.catch_up()
        if self._calls.boundary is not None:
            self._calls.boundary.note_return()
        self._check.conclude()
        if stop.step is not None or stop.signalled:
            self._await_checkpoints(round)
        self._check.finish_deletions(round.pause, round.settings.save_timeout)
        return value

    def _await_checkpoints(self, round: Round) -> None:
        limit_s = round.settings.save_timeout
        with round.pause(max=limit_s):
            self._runtime.checkpoints.finish()
        with round.pause(max=limit_s):
            await_drop_ins(limit_s, is_total=round.settings.save_is_total)

    def _prepare(self, port: Port | None) -> None:
        """Set the process up for this round's rank."""
        enter = self.enter
        runtime = self._runtime
        reset_switches(self._parts, enter.parts_off)
        runtime.link.interrupter.ensure()
        runtime.page.begin_round(enter.round, enter.settings, enter.world_size)
        start_times.begin_round(runtime.page.words)
        runtime.sampling.begin()
        RESUME_WATCH.begin(enter.resume, runtime.page.note_before_restore)
        RESUME_WATCH.follow(enter.rank, enter.world_size, runtime.page.note_progress, runtime.link.note)
        LeftoverGroups.clear()
        runtime.first_uses.begin_round(enter, _resumed_step(enter))
        torch = _imported_torch()
        if torch is not None:
            self._had_gradients = torch.is_grad_enabled()
        variables = with_slurm(round_variables(enter), os.environ)
        os.environ.update(variables)
        os.environ.pop(SPARE, None)
        runtime.stop_signal.take(enter.settings)
        runtime.loader_workers.protects = enter.settings.exit_signal_handler_for_dataloader
        runtime.torch.watchdog.set_hard_timeout(enter.settings.hard_timeout)
        runtime.torch.connections = self._connections
        runtime.torch.store_port = enter.master_port
        runtime.torch.nccl_backend = ""
        runtime.caches.enter(enter.round, enter.rank, enter.world_size)
        if not runtime.is_single_use:
            place = (enter.rank, enter.world_size)
            runtime.setup.begin_round(place, variables, self._report_doubt, is_replaceable=self._is_replaceable)
        runtime.torch.hosts_store = False
        runtime.torch.on_distributed_import = None
        if enter.rank == 0:
            self._host_store(port)
        elif port is not None:
            port.close()

    def _report_doubt(self, doubt: str) -> None:
        """Report that a round without a checkpoint may not train as a new process would."""
        self._check.note_doubt(lambda: Doubt(doubt))

    def _await_acceptance(self, round: Round) -> None:
        """Wait until the controller lets the round train on from a resume that differs, or ends the round."""
        if self._is_resume_accepted:
            return
        # The controller waits for the other ranks' evidence, and may have to be replaced meanwhile.
        limit_s = round.settings.barrier_timeout + round.settings.controller_timeout
        deadline = monotonic() + limit_s
        with round.pause(max=limit_s):
            while not self._is_resume_accepted and self.call.wanted is None and monotonic() < deadline:
                sleep(DIAGNOSIS_POLL_S)
        if self.call.wanted is not None:
            raise RoundInterrupted(self.call.wanted)  # even if the interrupt is deferred, because a save follows
        if not self._is_resume_accepted:
            round.log(f"the controller has not judged the resume within {limit_s:g} s, so this rank saves", "warning")
            self._is_resume_accepted = True

    def _host_store(self, port: Port | None) -> None:
        """Start the round's store, now or when the training function imports torch."""
        hooks = self._runtime.torch
        self._store = host_store(port, self.enter.master_addr, self.enter.master_port)
        hooks.hosts_store = self._store is not None
        if self._store is None and port is not None and port.host:
            hooks.on_distributed_import = partial(self._host_store, port)

    def _keep_store(self) -> None:
        """Start or share the round's store, if the function has imported torch only after the round's start."""
        if self.enter.rank == 0 and self._store is None:
            with suppress(RuntimeError):  # the script serves a store of its own there, which cannot be shared
                self._store = host_store(None, self.enter.master_addr, self.enter.master_port)

    def _begin_round(self) -> Round:
        """Create the training function's `Round`, and start the round in the objects that its members use."""
        enter = self.enter
        runtime = self._runtime
        round = Round(
            self.call,
            runtime.page.words,
            rank=enter.rank,
            world_size=enter.world_size,
            local_rank=enter.local_rank,
            local_world_size=enter.local_world_size,
            resume=enter.resume,
            checkpoints=runtime.checkpoints,
            results=runtime.results,
            sections=self._sections,
            settings=enter.settings,
            note=runtime.link.note,
            rescuing=self.rescuing,
            orders=self.orders,
            calls=self._calls,
        )
        scope_of(round).is_elastic = enter.is_elastic
        scope_of(round).longest_setup_s = enter.longest_setup_s
        scope_of(round).other_options = enter.other_options
        scope_of(round).compares_rates = enter.compares_rates
        scope_of(round).host_store = self._keep_store
        set_current_round(round)
        runtime.waits.listener = self._calls
        self._check.open(enter, lambda: round.settings, runtime.link.send, runtime.checkpoints.defer_file)
        self._check.hold = partial(self._await_acceptance, round)
        self.call.stop.waits = RoundStopWaits(
            round, self.call, runtime.page, runtime.checkpoints, self._calls, runtime.link.send
        )
        runtime.checkpoints.begin(
            enter,
            round,
            self.orders,
            must_repeat=self.stop_orders.must_repeat,
            calls=self._calls,
            after_copy=self._cycle.after_copy,
        )
        runtime.results.begin(enter, runtime.link.send)
        return round

    # ---- an exception of the function -----------------------------------------------------------------------

    def _judge(self, error: BaseException, *, entered: bool) -> None:
        """Classify an exception as the module's header describes, report it, and abort the communicators."""
        runtime = self._runtime
        interrupt = self.call.close()
        if self._ends_process(error):
            if isinstance(error, SystemExit):  # the script may turn any exception into `sys.exit(1)`
                runtime.checkpoints.write_standbys()
            self._report_exit(error)
            raise error
        if self._parts.fault is not None:
            self.fault = self._parts.fault
        elif interrupt is None:
            self.fault = replace(self._fault_of(error), entered=entered)
            report_secrets(runtime.link.send)
            runtime.link.send(Raised(self.fault))
            if self.fault.has_failed_device:
                self.rescuing.note_failed_device()
            runtime.page.record_ending(beats.RAISED, 0)
            if self._has_own_fault:  # no rank aborts yet, so the GPU may still deliver the step's loss
                self._check.freeze(wait_s=peer_aborts.TRUSTED_S)
            self._await_diagnosis(self.fault)
        elif not isinstance(error, RoundInterrupted) and not self.call.where:
            self.call.where = place_of_error(error)
        self._abort_communicators()
        runtime.network.end_round(self.call, runtime.pinged_step())
        if self._has_own_fault and not explains_itself(error):
            runtime.tracebacks.print_if_new(error, self.enter)
        runtime.leaks.end_round(self.enter.round)
        renew_workers(error)
        forget(error)

    def _fault_of(self, error: BaseException) -> Fault:
        return self._with_origin(self._runtime.faults.exception(error, self.enter.round, self._runtime.pinged_step()))

    def _with_origin(self, fault: Fault) -> Fault:
        if fault.origin is None and self._check.is_after_training:
            return replace(fault, origin=ErrorOrigin.AFTER_TRAINING)
        return fault

    def _ends_process(self, error: BaseException) -> bool:
        if isinstance(error, KeyboardInterrupt):
            return True
        if not isinstance(error, SystemExit):
            return False
        # `except RuntimeError: sys.exit(1)` around an aborted collective is a consequence of the interrupt.
        is_interrupted = self.call.wanted is not None or self._parts.fault is not None
        is_caused_by_interrupt = is_interrupted and error.__context__ is not None
        return not is_caused_by_interrupt

    def _end_in_function(self, error: BaseException) -> None:
        """Report an error and abort the communicators while the training function is still running."""
        if self.call.wanted is None and self._parts.fault is None:
            # The traceback does not reach the user's code yet.
            fault = replace(self._fault_of(error), place=user_place(currentframe()))
            self._runtime.link.send(Raised(fault))
        self._abort_communicators()

    def _await_diagnosis(self, fault: Fault) -> None:
        """After a timeout in a library's collective, wait until the controller ends the round.

        The controller first asks all ranks where they are. An earlier abort would destroy that evidence, and could end
        the collectives of ranks that have no interrupt yet (`peer_aborts.py`).
        """
        if not fault.is_wait_timeout:
            return
        until = monotonic() + DIAGNOSIS_S
        # The function has exited, so the interrupt is queued for the restart barrier.
        while self._runtime.link.orders.empty() and monotonic() < until:
            sleep(DIAGNOSIS_POLL_S)

    def _abort_communicators(self) -> None:
        self._check.freeze()
        self._runtime.graphs.destroy()
        self._abort.run()

    def _report_exit(self, error: BaseException) -> None:
        runtime = self._runtime
        code = exit_status(error)
        runtime.page.record_ending(beats.EXITING, code)
        fault = runtime.faults.exit(error, code, self.enter.round, runtime.pinged_step())
        runtime.link.send(Leaving(code, self._with_origin(fault)))

    # ---- after the function has returned --------------------------------------------------------------------

    def report_of_return(self) -> Returned:
        """Return the message that reports to the agent that the training function has returned or asked to exit."""
        code = None if self.exit is None else exit_status(self.exit)
        return Returned(self.enter.round, left=self.call.stop.left, exit_code=code, exit_step=self.call.stop.exit_step)

    def exit_if_asked(self) -> None:
        """Raise the training function's deferred exit, if any, and report it as a fault: the round did not complete.

        An exit in response to `should_stop` is dropped, because the rank is needed in the next round.
        """
        if self.exit is not None and not self.call.stop.left:
            self._report_exit(self.exit)
            raise self.exit

    def end(self) -> None:
        """Finish a round that completed on all ranks. The process groups stay usable for the rest of the script."""
        self._runtime.checkpoints.store_resumed(self._runtime.pinged_step())
        self._release_round()
        LeftoverGroups.keep(self._store)
        self._store = None

    def _release_round(self) -> None:
        """Drop the references to the trainer's state, and stop following the round's connections."""
        self._calls.close_boundary()
        self._cycle.close()
        self._runtime.checkpoints.end_round()
        self._connections.close()
        self._runtime.torch.connections = None

    # ---- before the next round ------------------------------------------------------------------------------

    def clean_up(self, *, rescues: bool = True) -> Ready:
        """Clean up after a round, run the health checks, and return the `Ready` message. The caller adds its `port`.

        rescues: False if the next round has begun, so that it is too late to save the last finished step.
        """
        began = monotonic()
        call = self.call
        timings: dict[str, float] = {}
        if call.wanted_at and self._left_at:
            timings["unwind"] = self._left_at - call.wanted_at
        self._runtime.leaks.end_round(self.enter.round)
        self._forget_outcome()
        self._abort_communicators()
        timings["abort"] = self._abort.seconds
        if rescues:
            self._runtime.checkpoints.report_pending()
            self.rescuing.save(has_raised=self._has_own_fault)
            self._runtime.checkpoints.write_standbys()  # a rescue has dropped them if it has succeeded
        self._release_round()
        torch = _imported_torch()
        if torch is not None:  # the function may have been interrupted during an evaluation
            torch.set_grad_enabled(self._had_gradients)
        fault = self.fault
        reuse = self._decide_reuse()
        ended_at = call.wanted_at or self._left_at or monotonic()
        until = ended_at + BARRIER_SHARE * self.enter.settings.barrier_timeout
        try:
            if reuse is Reuse.SPENT:
                self._retire(until)
            else:
                self._prepare_reuse(timings)
            is_replaced = reuse is Reuse.SPENT or self.enter.settings.restart_mode == "process"
            if rescues and is_replaced:
                self._remove_temporary_files(until)
        except Exception as error:
            fault = self._runtime.faults.unhealthy(error, self.enter.round, self._runtime.pinged_step())
        timings["total"] = monotonic() - began
        return Ready(
            round=self.enter.round,
            fault=fault,
            where=call.where,
            in_collective=call.in_collective,
            swallowed=tuple(call.swallowed),
            timings=timings,
            reuse=reuse,
        )

    def _decide_reuse(self) -> Reuse:
        """Return whether the process may run another round, and log why not if the script has asked for that."""
        if self._runtime.is_single_use:
            return Reuse.SPENT
        if not self._is_replaceable or self.enter.settings.restart_mode == "process":
            return Reuse.REUSABLE
        reason = lasting_state.find_lasting_state()
        if not reason:
            return Reuse.REUSABLE
        self._runtime.link.send(LogLine.of(RestartModeEvent(f"restarts use new processes: {reason}"), once=True))
        return Reuse.SPENT

    def _retire(self, until: float) -> None:
        """Finish a process that is about to be replaced. It needs no teardown. until: the deadline for its threads."""
        runtime = self._runtime
        runtime.stop_signal.take_back(self.enter.settings)
        self._finish_output(until)
        run_finalize(runtime.hooks.finalize)
        run_user_checks(runtime.hooks.health)

    def _finish_output(self, until: float) -> None:
        trackers.flush()  # first, because a tracker may need a thread pool
        if names := await_threads(until):
            fix = "give a thread that never ends daemon=True, and raise barrier_timeout for a long save"
            self._runtime.link.warn_once(f"a restart ends the script's unfinished thread {names[0]!r:.80}: {fix}")
        with self._deadlines.step("the flush of its files"):
            self._runtime.caches.unfreeze()
            flush_files()

    def _remove_temporary_files(self, until: float) -> None:
        settings = self.enter.settings
        kept = (settings.save, settings.trainer_save_dir, settings.non_persistent_local_ckpt_dir)
        if not remove_temporary_files(until, kept=kept):
            self._runtime.link.warn_once("a restart leaves temporary files of the script behind: raise barrier_timeout")

    def _prepare_reuse(self, timings: dict[str, float]) -> None:
        """Tear the round down and check the process. Add the seconds of each part to `timings`."""
        teardown_began = monotonic()
        devices = self._tear_down()
        timings["finalize"] = monotonic() - teardown_began
        checks_began = monotonic()
        self._check_health(devices)
        timings["health"] = monotonic() - checks_began

    @property
    def _has_own_fault(self) -> bool:
        """Whether the training function has failed with an error that neither another rank nor perdure has caused."""
        return self.fault is not None and not self.fault.peer_error and self._parts.fault is None

    def _forget_outcome(self) -> None:
        """Drop the function's return value and its deferred exit, which may keep the trainer's state alive."""
        self.value = None
        if self.exit is not None:
            renew_workers(self.exit)
            forget(self.exit)
            self.exit = None

    def _tear_down(self) -> list[int]:
        """Destroy the process groups and run the finalizers. Return the GPUs that the process has used."""
        runtime = self._runtime
        with self._deadlines.step("the teardown of its process groups"):
            devices = used_devices()
            drop_unwaited_collectives()
            destroy_groups(self._deadlines.backstop_s)
            runtime.graphs.forget_compiled()
            runtime.caches.forget()
            self._store = None
        if runtime.caches.stale:
            self._deadlines.fail(f"it could not reset {min(runtime.caches.stale)}")
        run_finalize((*registered_resets(), *runtime.hooks.finalize))
        return devices

    def _check_health(self, devices: list[int]) -> None:
        """Free the round's memory, and raise an exception unless the process is fit for another round."""
        runtime = self._runtime
        with self._deadlines.step("the health check of its GPU"):
            check_cuda_contexts(devices)
        with self._deadlines.step("the check that it can still compute and communicate"):
            reason = find_damage(devices, runtime.torch.nccl_backend)
        if not reason:
            reason = runtime.setup.why_replace()
        if not reason:
            reason = self._release_memory(devices)
        if reason:
            self._deadlines.fail(reason)
        run_user_checks(runtime.hooks.health)

    def _release_memory(self, devices: list[int]) -> str:
        """Free the round's memory. Return why the process must be replaced for what it keeps, or an empty string."""
        reason = ""
        if devices:
            reason = self._release_gpu_memory(devices)
        if PLAN_VARIABLE in os.environ:
            return ""  # a rehearsal reports the leak instead
        if reason and self._is_replaceable:
            return reason
        if reason:
            self._runtime.link.note("warning", f"{reason}; the process is kept, because a new one could not take over")
        return self._runtime.leaks.find(self.enter.local_world_size, collect_garbage)

    def _release_gpu_memory(self, devices: list[int]) -> str:
        runtime = self._runtime
        memory = runtime.gpu_memory
        with self._deadlines.step("the release of its GPU memory"):
            if not has_memory_statistics():
                collect_garbage()
                return ""
            memory.note_round(devices, has_trained=runtime.pinged_step() > _resumed_step(self.enter))
            memory.release(
                devices,
                FunctionCall.run.__code__,
                empty_cache=self.enter.settings.empty_cuda_cache,
                has_graphs=runtime.graphs.any_alive,
            )
            reason = memory.find_leak(devices, runtime.leaks.outside_bytes)
        if not reason:
            return ""
        return reason + runtime.leaks.advice()

    @property
    def _is_replaceable(self) -> bool:
        """Whether a new process would not lack the results of earlier resilient functions."""
        return self.enter.function == 0 or self.enter.resume is not None


def _imported_torch() -> Any:
    """Return the torch module, or None if the trainer has not imported it."""
    torch = sys.modules.get("torch")
    return torch if hasattr(torch, "set_grad_enabled") else None
