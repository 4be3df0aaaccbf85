"""Replaces an interrupted GPU process in which no Python thread can run. Pure.

torch keeps the GIL while it waits for the GPU in `torch.arange(n)` or `x[n]` with a CUDA tensor `n`, in `torch.save`,
and in other calls. Behind a collective whose peer has failed, only an abort would end that wait. But the abort needs
the GIL too, so the process cannot be kept, and it cannot report that either (`rank/interrupts/blocked.py`).

The agent therefore replaces a process with NCCL groups whose runtime thread has not run for `recovery_timeout` since
the interrupt. This includes a process that is stopped. The hang timeouts alone apply to work that the trainer has
announced or that is never interrupted:

- The heartbeat page shows `atomic()`, a shielded update, a pause, and the cleanup after the training function. A
  section is no reason to wait, because frameworks run every step in one.
- Only the stacks show an import, so the agent reads them before it acts. If it cannot, it tries again later.

The rank is probably healthy, so it is reported as a victim. No abort was tried, so the replacement does not count
towards the fallback to process restarts.
"""

from msgspec.structs import replace

from ....protocol.faults import GIL_HELD, ExpiredTimeout, FaultKind
from ....protocol.messages.controller_agent import SlotPhase
from ....protocol.reports.position import STOPPED, Position
from .actions import Action, LocateRank
from .hang import RankProgress
from .slot import LocalSlot

IMPORT_FRAME = " in _find_and_load"
"""The frame of importlib that is on a thread's stack during every import."""

ADVICE = (
    "torch holds the GIL while it waits for the GPU in calls such as torch.arange(n) or x[n] with a CUDA tensor n, and "
    "in torch.save; to keep the process, call n.item() or torch.cuda.synchronize() first"
)


def ignores_interrupt(local: LocalSlot, progress: RankProgress, now: float) -> bool:
    """Whether a GPU process runs no Python thread, although it was interrupted and may leave its function now."""
    is_interrupted = local.phase is SlotPhase.RUNNING and local.interrupted >= local.state.round
    return is_interrupted and progress.uses_nccl and progress.is_runtime_silent(now) and not progress.defers_interrupt


def check_silence(
    local: LocalSlot, progress: RankProgress, now: float, *, limit_s: float, not_before: float
) -> list[Action]:
    """Request the stacks of a process that has ignored its interrupt for `limit_s`, counted from `not_before` on."""
    # `check_at` is None for a process that is not watched, for example because it is being killed.
    if local.check_at is None or not ignores_interrupt(local, progress, now):
        return []
    # `inspected_at` spaces out the requests if earlier stacks have shown an import, or could not be read.
    since = max(not_before, local.interrupted_at, local.inspected_at, progress.runtime_ran, progress.pause_until)
    if now < since + limit_s:
        return []
    local.inspected_at = now
    local.is_inspected = True
    return [LocateRank(local.slot, local.generation, local.state.round)]


def judge_stacks(local: LocalSlot, position: Position, stacks: str) -> list[Action]:
    """Replace the process whose stacks `check_silence` has requested, unless it has recovered or is in an import."""
    local.is_inspected = False
    if local.phase is not SlotPhase.RUNNING or local.check_at is None or IMPORT_FRAME in stacks:
        return []
    if position.trouble == STOPPED:
        return _replace_stopped(local)
    if not position.may_wait_for_gpu or not position.place:
        return []
    return replace_holder(local, local.inspected_at, timeout=ExpiredTimeout("recovery_timeout"), place=position.place)


def replace_holder(local: LocalSlot, now: float, *, timeout: ExpiredTimeout, place: str = "") -> list[Action]:
    """Kill a process that holds the GIL, and report it as a victim unless it has a fault already.

    place: where the main thread is blocked; if it is unknown, the kill logs it
    """
    assert local.phase is SlotPhase.RUNNING, "only a process in a round has an interrupt to obey"
    actions: list[Action] = []
    if local.state.fault is None:
        fault = local.new_fault(FaultKind.BARRIER_LATE, "is replaced, because it cannot abort with the GIL held")
        actions = local.report_change(fault=replace(fault, error=GIL_HELD, place=place, peer_error=True))
    where = f", at {place}" if place else ""
    held = f"it still held the GIL {now - local.interrupted_at:.0f} s after the interrupt{where}, so it could not abort"
    why = f"{held}; {ADVICE} ({timeout.label or timeout.setting})"
    return [*actions, *local.kill(why, hangs=not place, logs=False, timeout=timeout)]


def _replace_stopped(local: LocalSlot) -> list[Action]:
    actions: list[Action] = []
    if local.state.fault is None:
        actions = local.report_change(fault=local.new_fault(FaultKind.BARRIER_LATE, f"{STOPPED}, and is replaced"))
    why = f"it {STOPPED}, so it could not abort (recovery_timeout)"
    return [*actions, *local.kill(why, hangs=False, logs=False, timeout=ExpiredTimeout("recovery_timeout"))]
