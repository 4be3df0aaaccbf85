"""Receives the messages of an agent's ranks, and passes each to the state machine or on to the controller."""

import os
import re
import time

import trio
from msgspec.structs import replace

from ...protocol.checkpoints import HeldShards, NoRoomForTier, SaveReport, SaveReports
from ...protocol.control.chaos import StepFaultReport
from ...protocol.control.script_requests import (
    GROUP_SIZE,
    CalculatedTimeouts,
    CommandLimits,
    FrameworkCheckpoint,
    FrameworkSave,
    InexactResumes,
    OwnCheckpointsDeclared,
    PlannedSteps,
    RestartRequest,
    ScriptSettings,
    TeardownBegun,
    TrainingPhase,
    WarmUpDeclined,
    WarmUpProgress,
)
from ...protocol.divergence import LossReport
from ...protocol.messages.agent_rank import (
    RANK_MESSAGE_LIMIT,
    Exiting,
    FromRank,
    Importing,
    Located,
    Raised,
    Ready,
    Returned,
    ScriptSecrets,
    Signalled,
    Unwinding,
    UsesGpu,
)
from ...protocol.messages.codec import BadMessage, decode_from_rank
from ...protocol.messages.controller_agent import Delivered, SlotPhase
from ...protocol.names import Slot
from ...protocol.optional.parts import PartFailure
from ...protocol.reports.first_vote import FirstVote
from ...protocol.reports.model_hash import HashedParameters, ModelHash
from ...protocol.reports.observation import ResumeEvidence
from ...protocol.reports.restore import RestoreReport
from ...protocol.reports.risk import RiskReport
from ...protocol.reports.stacks import DumpedStacks
from ...protocol.reports.standby import StandbyCost
from ...protocol.skips import SkipOptions
from ..shared.beat_page import W_BEFORE_RESTORE, W_GROUP_TIMEOUT
from ..shared.section_times import seen_times
from .context import AgentContext
from .machine.machine import MachineMessage
from .machine.slowest import SlowestTimes
from .processes.forks import Forks
from .processes.rank_process import (
    RankProcess,
)
from .processes.tree import ProcessKey, open_process


class RankReceiver:
    """Reads the sockets and the heartbeat pages of the processes that `RankSupervisor` has started."""

    def __init__(self, context: AgentContext, forks: Forks) -> None:
        self._context = context
        self._machine = context.machine
        self._forks = forks
        self._times = SlowestTimes()
        self._script_settings: tuple[ScriptSettings, RankProcess] | None = None
        """The settings from the script that were last sent to the controller, and the process that they came from."""
        self._returned: dict[Slot, tuple[int, int]] = {}
        """The generation of each slot's last process that has returned from a round, and that round."""

    async def listen(self, process: RankProcess) -> None:
        """Receive a rank's messages until it closes its socket."""
        while not process.finished:
            try:
                await trio.lowlevel.wait_readable(process.sock)
            except (trio.ClosedResourceError, ValueError, OSError):
                return
            if not self.drain(process):
                return

    def drain(self, process: RankProcess) -> bool:
        """Handle all queued messages. Return False if no more can arrive."""
        while not process.finished:
            try:
                packet = process.sock.recv(RANK_MESSAGE_LIMIT)
            except BlockingIOError:
                return True
            except ConnectionResetError:  # the rank died with orders unread; the last reports follow
                continue
            except OSError:
                return False
            if not packet:
                return False
            try:
                message = decode_from_rank(packet)
            except BadMessage as error:
                self._context.warn(f"ignored an invalid message from {process.slot}: {error}")
                continue
            if isinstance(message, SaveReports):
                self.report_saves(process.staged.take(message.reports, self._machine.job.directive))
            else:
                self._handle_message(process, message)
        return False

    def _handle_message(self, process: RankProcess, message: FromRank) -> None:
        context = self._context
        machine = self._machine
        match message:
            case Located():
                process.question.set_answer(message)
            case DumpedStacks():
                process.set_stacks(message)
            case HeldShards():
                self.report_saves(process.staged.give_up_missing(message))
            case Importing():
                self._forks.importing(
                    process.slot, process.generation, message, is_unmodified=machine.table.is_unmodified
                )
            case RestartRequest(if_printed=str(error)) if not re.search(error, process.stderr.text()):
                pass
            case ModelHash() | HashedParameters():
                context.link.send_unreliable(replace(message, slot=process.slot))
            case (
                StepFaultReport()
                | LossReport()
                | RestartRequest()
                | ScriptSettings()
                | FrameworkCheckpoint()
                | FrameworkSave()
                | SkipOptions()
                | OwnCheckpointsDeclared()
                | CommandLimits()
                | PlannedSteps()
                | PartFailure()
                | FirstVote()
                | RiskReport()
                | StandbyCost()
                | NoRoomForTier()
                | TrainingPhase()
                | TeardownBegun()
                | WarmUpProgress()
                | WarmUpDeclined()
                | CalculatedTimeouts()
                | InexactResumes()
                | RestoreReport()
                | ResumeEvidence()
            ):
                self._deliver(process, message)
            case Unwinding():
                machine.note_unwinding(process.slot, process.generation, message.fault)
            case ScriptSecrets():
                context.link.add_secrets(message.values)
            case UsesGpu():
                context.used_gpus[int(process.slot.rpartition("/")[2])] = message.uuid
            case Signalled():
                if not machine.table.kill_reason(process.slot, process.generation):
                    context.do(machine.signalled(message.number, process.slot, time.monotonic()))
            case _:
                self._pass_to_machine(process, message)

    def _pass_to_machine(self, process: RankProcess, message: MachineMessage) -> None:
        if isinstance(message, Ready | Returned):
            self.report_section_times(process, returned=isinstance(message, Returned))
        if isinstance(message, Returned):
            self._returned[process.slot] = process.generation, message.round
        if isinstance(message, Exiting) and process.is_wrapper:
            self._context.nursery.start_soon(self._follow_wrapped_exit, process, process.trainer_key)
        step = self.read_progress(process)
        if isinstance(message, Raised) and not (message.fault.peer_error or message.fault.is_end_of_data):
            error = f"{message.fault.signature}: {message.fault.message}"
            if process.forked:
                self._forks.on_fork_failed(process.slot, process.generation, error)
            else:
                self._forks.on_exec_raised(process.slot, error)
        self._context.do(self._machine.rank_message(process.slot, process.generation, message, step, time.monotonic()))

    async def _follow_wrapped_exit(self, process: RankProcess, trainer: ProcessKey) -> None:
        """End `exit_timeout` once a shell's trainer has exited, because the shell may run further commands."""
        if (pidfd := open_process(trainer)) is not None:
            try:
                await trio.lowlevel.wait_readable(pidfd)
            finally:
                os.close(pidfd)
        self._context.do(self._machine.note_trainer_exit(process.slot, process.generation, time.monotonic()))

    def report_saves(self, reports: tuple[SaveReport, ...]) -> None:
        """Send checkpoint reports to the controller, if there are any."""
        if reports:
            self._context.do([SaveReports(reports)])

    def read_progress(self, process: RankProcess) -> int:
        """Record whether the rank has yet to read its round's checkpoint, and return its last pinged step."""
        is_before = bool(process.beats.words[W_BEFORE_RESTORE])
        self._machine.note_before_restore(process.slot, process.generation, is_before)
        step = process.beats.read().step
        if step >= 0:
            self._forks.on_step(process.slot, process.generation, is_fork=process.forked)
        return step

    def _deliver(self, process: RankProcess, message: Delivered) -> None:
        if isinstance(message, ScriptSettings):
            self._deliver_settings(process, message)
        else:
            self._context.link.deliver(message)

    def _deliver_settings(self, process: RankProcess, message: ScriptSettings) -> None:
        """Pass the script's settings on, with the function that they precede if the process has no rank.

        All ranks send the same settings, so only changes are sent. They are sent again once their process has ended,
        because the controller accepts after a reload what it has ignored before.
        """
        local = self._machine.table.find(process.slot, process.generation)
        if local is None:
            return
        if GROUP_SIZE in message.values:
            self._machine.note_pretrain(process.slot, process.generation)
        has_trained = self._returned.get(process.slot) == (process.generation, self._machine.job.directive.round)
        if not (has_trained or local.phase is SlotPhase.RUNNING or local.is_unmodified):
            message = replace(message, function=local.next_function)
        if self._script_settings is not None:
            sent, sender = self._script_settings
            if message == sent and sender.code is None:
                return
        self._script_settings = message, process
        self._context.link.deliver(message)

    def report_section_times(self, process: RankProcess, *, returned: bool) -> None:
        """Report the section durations of a rank that has left its function, without a fault if `returned`."""
        if not self._machine.job.settings.calc_ft_timeouts:
            return
        returned_at_ns = time.monotonic_ns() if returned else 0
        world_size, seen = seen_times(process.beats, returned_at_ns)
        group_timeout_s = process.beats.words[W_GROUP_TIMEOUT] / 1e9
        changed = self._times.add(world_size, seen, group_timeout_s)
        if changed is not None:
            self._context.link.deliver(changed)
