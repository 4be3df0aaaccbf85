"""Whether the job recovers in process or restarts its processes.

A script that has not asked for restarts in process gets new ones in every round (`protocol/reports/reuse.py`).

In-process recovery is an optimisation, and it can fail in two ways:

- *Visibly*: the abort or the teardown fails or blocks on FAILED_SHARE of the ranks. After FAILURES_LIMIT such
  recoveries in a row the job falls back to restarting its processes for good.
- *Afterwards*: a process that has trained before fails again before its first step, perhaps because of something that
  the last round left behind. If it is always one process, only that is replaced
  (`policies/processes/process_replacement.py`). Otherwise all processes are replaced after FAILURES_LIMIT such rounds.
  That happens once, because a bad checkpoint or a file server looks the same. If it is needed a second time, the job
  falls back for good. A replacement does not count if the new processes fail before their first step too, as they do
  during an outage.
"""

from ....protocol.faults import RECOVERY_FAILED, Fault, FaultKind
from ....protocol.names import NO_ROUND
from ....protocol.settings import Settings
from .blame import HANGS, FaultReport

FAILURES_LIMIT = 2
"""One failure may be due to the moment of the fault, such as while NCCL connects. A repetition suggests the setup."""
FAILED_SHARE = 0.25
"""A setup that cannot abort fails on most ranks. A few late ranks, as any large job has, are just replaced."""


class RecoveryHistory:
    """The job's failed in-process recoveries, which decide whether restarts replace the processes."""

    def __init__(self) -> None:
        self.is_single_use = False
        """Whether the latest round's processes run only that round."""
        self.fell_back = False
        self.renewed_after = NO_ROUND
        """The last round after which processes were replaced on purpose."""
        self.tested_after = NO_ROUND
        """The last such round whose successor ended with a counted failure. Any other end shows nothing about reuse."""
        self.ranks_chosen_after = NO_ROUND
        """The last round after which `policies/processes/fixed_ranks.py` has examined the new processes' ranks."""
        self._renew_after: int | None = None
        self._single_after: int | None = None
        """The last round after which one failing process was replaced."""
        self.early_failure: Fault | None = None
        """The last round's root cause, if that was a reused process before its first step."""
        self._failed: dict[int, str] = {}
        """Ranks of the current round that could not recover, and why."""
        self._failures = 0
        self._was_needed = False
        """Whether new processes were needed once, after reused ones had failed before their first step."""
        self._new_ones_fail = False
        """Whether new processes have failed before their first step, and every round since has too."""

    def renew_after(self, round: int) -> None:
        """Request new processes once, after `round`."""
        self._renew_after = round

    def restarts_processes(self, settings: Settings) -> bool:
        """Return whether every restart replaces the processes."""
        return self.is_single_use or self.fell_back or settings.restart_mode == "process"

    def needs_new_processes(self, round: int, settings: Settings) -> bool:
        """Return whether the processes of `round`, which is over, still have to be replaced."""
        if self.is_single_use:
            return False  # each is replaced when it reports that it is spent, and has then flushed its files
        return self.renewed_after != round and (self._renew_after == round or self.restarts_processes(settings))

    def note(self, fault: Fault, rank: int) -> None:
        """Record a fault of the current round if it is a failed in-process recovery."""
        if fault.error == RECOVERY_FAILED:
            self._failed[rank] = fault.message

    def note_counted_failure(self, round: int) -> None:
        if self.renewed_after == round - 1:
            self.tested_after = self.renewed_after

    def has_replaced_one_since(self, round: int) -> bool:
        """Return whether one failing process was replaced after `round` or a later one."""
        return self._single_after is not None and self._single_after >= round

    def note_single_replacement(self, round: int) -> None:
        """Close `round` in place of `close`. The count of failures stays, in case other processes are broken too."""
        self._single_after = round
        self.early_failure = None
        self._failed = {}

    def close(self, round: int, cause: FaultReport, settings: Settings, *, has_steps: bool, world_size: int) -> str:
        """Count whether in-process recovery failed, after all ranks have left `round`.

        Args:
            round: The round's index.
            cause: The round's root cause.
            settings: The job's settings.
            has_steps: Whether the training function has ever reported a step.
            world_size: The number of ranks in the round.

        Returns:
            A log message if the job changes how it restarts, else an empty string.
        """
        fault = cause.fault
        failed = self._failed
        self._failed = {}
        if fault.kind in HANGS or fault.has_failed_device:
            failed.pop(cause.rank, None)  # no abort could have saved that process
        # A few ranks that could not recover say nothing about the setup.
        if len(failed) < FAILED_SHARE * world_size:
            failed.clear()
        is_early = fault.step < 0 and has_steps and fault.kind in HANGS | {FaultKind.EXCEPTION}
        is_replacement = self._renew_after == round - 1 or (self._single_after == round - 1 and not fault.reused)
        # If new processes fail early too, reuse is not the cause, and their replacement was not needed.
        self._new_ones_fail = is_early and (self._new_ones_fail or is_replacement)
        self._was_needed = self._was_needed and not self._new_ones_fail
        failed_at_once = is_early and fault.reused and not self._new_ones_fail
        self.early_failure = fault if failed_at_once else None
        if failed or failed_at_once:
            self._failures += 1
        else:
            self._failures = 0
        if self._failures < FAILURES_LIMIT or self.restarts_processes(settings):
            return ""
        self._failures = 0
        self.fell_back = bool(failed) or self._was_needed
        was_requested = self._renew_after == round
        self._renew_after = round
        self._was_needed = True
        last = next(
            (f"rank {rank} {why}" for rank, why in failed.items()), "a reused process failed before its first step"
        )
        text = f"in-process recovery has failed {FAILURES_LIMIT} times in a row (last: {last})"
        if not self.fell_back:
            return "" if was_requested else f"{text}: restarting all processes once"
        return f"{text}: falling back to restarting processes; restart_mode=process does so from the start"
