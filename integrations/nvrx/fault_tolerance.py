"""A drop-in for nvidia-resiliency-ext's `RankMonitorClient`, which Megatron-LM and Megatron Bridge use.

Heartbeats and sections go to a `ProgressMonitor`, which needs no message, monitor process or collective. The client
works in a script started by `perdure run`, and in a resilient function.

Timeouts come from the job's settings, until the script calculates others or loads calculated ones.
"""

import logging
import os
import socket
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import Enum
from time import monotonic
from typing import Any

from ...protocol.errors import PerdureError
from ...worker_runtime import NotSupervised
from ...worker_runtime.rank.heartbeats.progress import ProgressMonitor
from ...worker_runtime.training.calculated_timeouts import ScriptTimeouts
from ...worker_runtime.training.job_requests import exclude_node, forbid_restart

TIMEOUTS = "current_timeouts"
"""The only key in the result of `state_dict`."""

_INITIAL = "initial_rank_heartbeat_timeout"
_SUBSEQUENT = "rank_heartbeat_timeout"
_OUTSIDE = "rank_out_of_section_timeout"

_logger = logging.getLogger("RankMonitorClient")


class RankMonitorClientError(PerdureError):
    """`RankMonitorClient` was used incorrectly, for example before initialization or with an unknown section."""


@dataclass(frozen=True)
class HeartbeatTimeouts:
    """The heartbeat timeouts in seconds. None means no timeout.

    Attributes:
        initial: The timeout for the first heartbeat.
        subsequent: The timeout between two heartbeats.
        were_calculated: Whether the script has calculated them, in this run or an earlier one.
    """

    initial: float | None = None
    subsequent: float | None = None
    were_calculated: bool = False

    @property
    def are_valid(self) -> bool:
        """Whether both timeouts are set."""
        return self.initial is not None and self.subsequent is not None


@dataclass(frozen=True)
class SectionTimeouts:
    """The section timeouts in seconds. None means no timeout.

    Attributes:
        section: The timeout of each section, by name.
        out_of_section: The timeout for the time between sections.
        calculated_sections: The sections whose timeouts the script has calculated, in this run or an earlier one.
        is_out_of_section_calculated: The same for the time between sections.
    """

    section: Mapping[str, float | None] = field(default_factory=dict[str, float | None])
    out_of_section: float | None = None
    calculated_sections: frozenset[str] = frozenset()
    is_out_of_section_calculated: bool = False

    @property
    def are_valid(self) -> bool:
        """Whether all timeouts are set."""
        return None not in (*self.section.values(), self.out_of_section)

    @property
    def were_calculated(self) -> bool:
        """Whether the script has calculated all timeouts."""
        return self.calculated_sections == frozenset(self.section) and self.is_out_of_section_calculated


@dataclass(frozen=True)
class RankInfo:
    """The identity of a rank's process."""

    global_rank: int
    local_rank: int
    host: str
    pid: int


class WorkloadAction(Enum):
    """What the job does at its next restart: nothing special, leave out this node, or end."""

    Continue = 0
    ExcludeThisNode = 1
    ShutdownWorkload = 2


@dataclass(frozen=True)
class WorkloadControlRequest:
    """The argument of `send_workload_control_request`. `description` appears in the job's log."""

    action: WorkloadAction
    description: str = "<not set>"


@dataclass(frozen=True)
class FaultToleranceConfig:
    """The timeouts in effect, in seconds, under the names of nvidia-resiliency-ext's configuration."""

    initial_rank_heartbeat_timeout: float | None
    rank_heartbeat_timeout: float | None
    rank_section_timeouts: Mapping[str, float | None]
    rank_out_of_section_timeout: float | None


class RankMonitorClient:
    """Reports this rank's progress for hang detection, with sections, heartbeats or both.

    If a trainer uses both, either kind of activity shows that the rank is alive. The methods that send heartbeats, open
    or close sections, or calculate timeouts raise RankMonitorClientError before `init_workload_monitoring`. In a
    resilient function, they also raise it outside the main thread.

    Attributes:
        iter_idx: The number of heartbeats and completed sections since the client was created.
        loaded_hb_timeouts, loaded_section_timeouts: The timeouts that `load_state_dict` has received, or None.
        rank_monitor_socket, launcher_connector, timeouts_calc, chkpt_manager: Always None, because the client has no
            connection of its own.

    Example::

        from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient

        client = RankMonitorClient()
        client.init_workload_monitoring()
        for batch in loader:
            client.start_section("step")
            train_step(batch)
            client.end_section("step")
        client.shutdown_workload_monitoring()
    """

    CURRENT_TIMEOUTS_STATE_KEY = TIMEOUTS
    rank_monitor_socket = launcher_connector = timeouts_calc = chkpt_manager = None

    def __init__(self) -> None:
        self.logger = _logger
        self.iter_idx = 0
        self.loaded_hb_timeouts: HeartbeatTimeouts | None = None
        self.loaded_section_timeouts: SectionTimeouts | None = None
        self._monitor: ProgressMonitor | None = None
        self._calculated = ScriptTimeouts()
        self._initialized_at = 0.0
        self._before_sections_s: float | None = None
        """The time from the initialization to the first section, which also counts as outside of sections."""

    @property
    def is_initialized(self) -> bool:
        """Whether monitoring has been started and not shut down."""
        return self._monitor is not None

    @property
    def rank_info(self) -> RankInfo | None:
        """This process's identity in the current round; None if the client is not initialized."""
        rank, local_rank = (int(os.environ.get(name, -1)) for name in ("RANK", "LOCAL_RANK"))
        return None if self._monitor is None else RankInfo(rank, local_rank, socket.gethostname(), os.getpid())

    @property
    def cfg(self) -> FaultToleranceConfig | None:
        """The timeouts in effect; None if the client is not initialized."""
        if self._monitor is None:
            return None
        beats = self.hb_timeouts
        sections = self.section_timeouts
        return FaultToleranceConfig(beats.initial, beats.subsequent, sections.section, sections.out_of_section)

    def init_workload_monitoring(self, num_warmup_iters: int | None = None) -> None:
        """Start hang detection for this rank.

        The first heartbeat or section is due within `initial_rank_heartbeat_timeout`, and within
        `rank_out_of_section_timeout` if the user has set that.

        Args:
            num_warmup_iters: Accepted for compatibility and ignored; see `section_warmup_timeout`.

        Raises:
            RankMonitorClientError: If the client is already initialized, or the script runs without `perdure run`.
        """
        if self._monitor is not None:
            raise RankMonitorClientError("RankMonitorClient is already initialized")
        try:
            self._monitor = ProgressMonitor()
        except NotSupervised as error:
            raise RankMonitorClientError(f"cannot start monitoring: {error}") from None
        self._initialized_at = monotonic()
        self._apply_loaded()

    def shutdown_workload_monitoring(self) -> None:
        """Close all sections, and stop expecting heartbeats and sections. Does nothing if not initialized."""
        if self._monitor is not None:
            self._call(ProgressMonitor.close)
            self._monitor = None

    def send_workload_control_request(self, req: Any) -> None:
        """Ask that the next restart leave out this node, or that the job end instead. The current round continues.

        Args:
            req: A `WorkloadControlRequest` of this module or of nvidia-resiliency-ext.
        """
        self._started()
        action = WorkloadAction[req.action.name]
        if action is not WorkloadAction.Continue:
            request = {WorkloadAction.ExcludeThisNode: exclude_node, WorkloadAction.ShutdownWorkload: forbid_restart}
            request[action](str(req.description))

    # ---- heartbeats and sections ------------------------------------------------------------------------------

    def send_heartbeat(self) -> None:
        """Report that this rank is alive.

        The next heartbeat is due within `rank_heartbeat_timeout`, unless the trainer uses sections in the meantime.
        """
        self._call(ProgressMonitor.heartbeat)
        self.iter_idx += 1

    def start_section(self, section: str) -> None:
        """Open a section, which must be closed within its timeout. Sections may overlap in any order.

        Args:
            section: A name from the setting `rank_section_timeouts`.

        Raises:
            RankMonitorClientError: If the section is unknown or already open.
        """
        self._call(ProgressMonitor.begin_section, section)
        if self._before_sections_s is None:
            self._before_sections_s = monotonic() - self._initialized_at

    def end_section(self, section: str) -> None:
        """Close a section.

        Args:
            section: The name that was passed to `start_section`.

        Raises:
            RankMonitorClientError: If the section is unknown or not open.
        """
        self._call(ProgressMonitor.end_section, section)
        self.iter_idx += 1

    def end_all_sections(self) -> None:
        """Close all open sections."""
        self._call(ProgressMonitor.end_all_sections)

    def _started(self) -> ProgressMonitor:
        if self._monitor is None:
            raise RankMonitorClientError("RankMonitorClient is not initialized: call init_workload_monitoring() first")
        return self._monitor

    def _call(self, method: Callable[..., None], *arguments: str) -> None:
        """Call a method of the monitor, and raise its errors as the type that trainers expect."""
        monitor = self._started()
        self._calculated.follow_round()
        try:
            method(monitor, *arguments)
        except (ValueError, RuntimeError) as error:
            raise RankMonitorClientError(str(error)) from None

    # ---- timeouts ---------------------------------------------------------------------------------------------

    @property
    def section_timeouts(self) -> SectionTimeouts:
        """The section timeouts in effect for this rank; empty if the client is not initialized."""
        if self._monitor is None:
            return SectionTimeouts()
        status = self._monitor.status()
        calculated = self._calculated.limits
        limits = {name: calculated.get(name, limit) for name, limit in status.section_timeouts.items()}
        outside = calculated.get(_OUTSIDE, status.out_of_section_timeout)
        return SectionTimeouts(limits, outside, frozenset(limits.keys() & calculated), _OUTSIDE in calculated)

    @property
    def hb_timeouts(self) -> HeartbeatTimeouts:
        """The heartbeat timeouts in effect for this rank; empty if the client is not initialized."""
        if self._monitor is None:
            return HeartbeatTimeouts()
        calculated = self._calculated.limits
        if _SUBSEQUENT in calculated:
            return HeartbeatTimeouts(calculated[_INITIAL], calculated[_SUBSEQUENT], were_calculated=True)
        status = self._monitor.status()
        return HeartbeatTimeouts(status.first_heartbeat_timeout, status.heartbeat_timeout)

    def calculate_and_set_hb_timeouts(self, skip_if_not_ready: bool = False) -> bool:
        """Set the heartbeat timeouts to `safety_factor` times the longest intervals so far.

        They take effect once all ranks have made this call, with the largest value of any rank and at least 5 s. The
        call does not wait for the other ranks.

        Args:
            skip_if_not_ready: Return False instead of raising if fewer than two heartbeats were sent.

        Returns:
            Whether the timeouts were calculated.

        Raises:
            RankMonitorClientError: If fewer than two heartbeats were sent and `skip_if_not_ready` is False.
        """
        if self._started().status().heartbeats < 2:
            return _not_ready(["two heartbeats"], skip=skip_if_not_ready)
        self._calculated.calculate([_INITIAL, _SUBSEQUENT], {})
        return True

    def calculate_and_set_section_timeouts(
        self,
        selected_sections: Collection[str] | None = None,
        calc_out_of_section: bool = True,
        skip_if_not_ready: bool = False,
    ) -> bool:
        """Set section timeouts to `safety_factor` times the longest durations, as `calculate_and_set_hb_timeouts` does.

        Args:
            selected_sections: The sections, each of which must have completed at least once. Defaults to all sections.
            calc_out_of_section: Also calculate the timeout for the time between sections.
            skip_if_not_ready: Return False instead of raising if a measurement is missing.

        Returns:
            Whether the timeouts were calculated.

        Raises:
            RankMonitorClientError: If a section is unknown, or a measurement is missing and `skip_if_not_ready` is
                False.
        """
        status = self._started().status()
        completed = status.sections_completed
        wanted = tuple(completed if selected_sections is None else selected_sections)
        if unknown := [name for name in wanted if name not in completed]:
            known = f"known sections: {', '.join(completed)}"
            raise RankMonitorClientError(
                f"section {unknown[0]!r} has no timeout ({known}): add it to rank_section_timeouts"
            )
        unseen = [name for name in wanted if not completed[name]]
        if calc_out_of_section and not any(completed.values()):
            unseen.append("the time between sections")
        if unseen:
            return _not_ready(unseen, skip=skip_if_not_ready)
        names = [*wanted, _OUTSIDE] if calc_out_of_section else wanted
        self._calculated.calculate(names, {_OUTSIDE: self._before_sections_s or 0.0})
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's heartbeat timeouts and its section timeouts, each only if some were calculated."""
        state: dict[str, Any] = {}
        if self.hb_timeouts.were_calculated:
            state["heartbeat"] = asdict(self.hb_timeouts)
        limits = self.section_timeouts
        if limits.calculated_sections or limits.is_out_of_section_calculated:
            state["section"] = {**asdict(limits), "calculated_sections": sorted(limits.calculated_sections)}
        return {TIMEOUTS: state}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Apply the calculated timeouts of an earlier run, at once or else in `init_workload_monitoring`.

        Args:
            state: A result of `state_dict`.
        """
        loaded: Mapping[str, Any] = state.get(TIMEOUTS) or {}
        if "heartbeat" in loaded:
            self.loaded_hb_timeouts = HeartbeatTimeouts(**loaded["heartbeat"])
        if "section" in loaded:
            saved = SectionTimeouts(**loaded["section"])  # JSON has made a list of the set
            self.loaded_section_timeouts = replace(saved, calculated_sections=frozenset(saved.calculated_sections))
        if self._monitor is not None:
            self._apply_loaded()

    def _apply_loaded(self) -> None:
        limits: dict[str, float | None] = {}
        beats = self.loaded_hb_timeouts
        if beats is not None and beats.are_valid:
            limits |= {_INITIAL: beats.initial, _SUBSEQUENT: beats.subsequent}
        if (sections := self.loaded_section_timeouts) is not None:
            limits |= {name: sections.section.get(name) for name in sections.calculated_sections}
            if sections.is_out_of_section_calculated:
                limits[_OUTSIDE] = sections.out_of_section
        self._calculated.load({name: float(limit) for name, limit in limits.items() if limit is not None})


def _not_ready(unseen: list[str], *, skip: bool) -> bool:
    """Return False if the caller may `skip` the calculation. Otherwise raise for the missing measurements."""
    if not skip:
        raise RankMonitorClientError(f"cannot calculate timeouts yet; not measured so far: {', '.join(unseen)}")
    return False
