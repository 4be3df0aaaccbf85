"""Extends the timeouts of ranks that wait in a collective while another rank does long work. Pure.

Long work is work in a pause, in a section, before the first ping, or after `Round.report_activity`, within the timeout
that applies to it. The working rank may be on another node, so agents exchange their ranks' activity through the
controller, and only on demand:

1. A rank that is in a collective and has used up half of its timeout is reported as WAITING.
2. While any rank is WAITING, the controller sets `Directive.waiting`, and agents report their ranks' long work.
3. The controller passes that on in `Directive.work`. As long as there is such work, the timeouts of WAITING ranks start
   again at every sample.

A job with short steps therefore sends no message for this. Real hangs are still found: a rank that is not in a
collective keeps its timeout, a rank that is blocked in a collective does not count as working, and work stops counting
when its own timeout expires.

A rank that only polls looks the same as one that works. So if it extends a `soft_timeout` that the user has set, the
job warns once, and names the option that limits a step.

A GPU rank that holds the GIL outside of any long work of its own counts as being in a collective; see `held_gil.py`.
"""

from collections.abc import Iterable
from dataclasses import replace

from ....protocol.config.knobs import OFF
from ....protocol.log_events.faults import StallEvent
from ....protocol.messages.controller_agent import Activity, Directive, Phase, Report, SlotPhase
from ....protocol.messages.log_line import LogLine
from .actions import Action
from .hang import Limits, ProgressBySlot, RankProgress, check_hang, running_timeouts
from .slot import LocalSlot

ASK_SHARE = 0.5
"""The share of its timeout after which a waiting rank is reported. The rest is for the two round trips."""


def sample_interval_s(limits: Limits) -> float:
    """Return the seconds between two samples of the ranks' heartbeat pages for long work."""
    return min(max(min(limits.shortest_s, limits.completion_s) / 16, 0.02), 1.0)


def sample(
    slots: Iterable[LocalSlot],
    pages: ProgressBySlot,
    directive: Directive,
    limits: Limits,
    now: float,
    *,
    connected: bool,
) -> list[Action]:
    """Update the activity of this agent's ranks, extend the timeouts of waiting ranks, and report what has changed.

    connected: whether the agent has a controller
    """
    if directive.phase is not Phase.RUN:
        return []
    inside = [
        local
        for local in slots
        if local.slot in pages
        and local.state.round == directive.round
        and local.phase in (SlotPhase.RUNNING, SlotPhase.RETURNED)
    ]
    found = {local.slot: _activity(local, pages[local.slot], limits, now) for local in inside}
    # Without a controller, work on other nodes cannot be ruled out, and no hang could be recovered from anyway.
    unknown = not connected and directive.world_size > len(directive.assignments)
    work_elsewhere = Activity.DECLARED if unknown else directive.work
    work = max([work_elsewhere, *found.values()])
    changed: list[LocalSlot] = []
    actions: list[Action] = []
    for local in inside:
        activity = found[local.slot]
        # The setup of one rank does not extend the setup of another, which has the same timeout.
        needed = Activity.DECLARED if pages[local.slot].is_starting else Activity.SETUP
        covered = activity is Activity.WAITING and work >= needed
        if covered or local.covered:  # once more at the end: the wait may have lasted until just now
            local.waited_until = now
        local.covered = covered
        if directive.waiting and activity is Activity.DECLARED:
            actions += _warn_of_polling(local, pages[local.slot], limits, now)
        reported = Activity.NONE
        if directive.waiting or activity is Activity.WAITING:
            reported = activity
        if reported is not local.state.activity:
            local.change(activity=reported)
            changed.append(local)
    if changed:
        actions.append(Report(tuple(local.state for local in changed)))
    return actions


def _warn_of_polling(local: LocalSlot, progress: RankProgress, limits: Limits, now: float) -> list[Action]:
    """Warn if this rank has kept others waiting beyond the user's `soft_timeout`, without any work that it declares."""
    if not limits.soft_is_set or local.has_warned_of_polling or progress.active is None:
        return []
    if progress.is_starting or progress.has_trained:  # `soft_timeout` does not apply
        return []
    if any(section.name != "step" or "step" in limits.chosen_sections for section in progress.sections):
        return []
    # A rank that has just waited for another one's work has had no time to advance.
    since = max(progress.active, progress.ping or 0.0, progress.pause_until, progress.left, local.waited_until)
    if now < since + limits.soft_s:
        return []
    timeouts = running_timeouts(progress, limits, with_ping=True, hangs_since=None)
    longer = [timeout for timeout in timeouts if timeout.soft_s > limits.soft_s]
    if not longer:
        return []
    limit_s = min(longer, key=lambda timeout: timeout.since + timeout.soft_s).soft_s
    until = f"until {limit_s:g} s after its last progress"
    if limit_s == OFF:
        until = "without limit"
    local.has_warned_of_polling = True
    # The text is the same for all ranks, so that the job logs it once.
    text = (
        f"this rank executes Python without any progress while others wait for it, so soft_timeout={limits.soft_s:g} "
        f"is extended {until}; to end such a step sooner, pass --rank-section-timeouts step=SECONDS"
    )
    return [LogLine.of(StallEvent(text, level="warning", slot=local.slot), once=True)]


def _activity(local: LocalSlot, progress: RankProgress, limits: Limits, now: float) -> Activity:
    if local.phase is SlotPhase.RETURNED:
        # The rank waits for the others to return, which the controller limits by `completion_timeout`.
        local.returned_at = local.returned_at or now
        is_late = not local.is_unmodified and now - local.returned_at >= limits.completion_s * ASK_SHARE
        return Activity.WAITING if is_late else Activity.NONE
    if local.state.fault is not None:
        return Activity.NONE
    in_collective = progress.in_collective(now, limits)
    # A rank that is seen in a collective but keeps executing Python only passes through it, and may be working.
    is_blocked = in_collective and (progress.auto is None or now - progress.auto >= limits.shortest_s / 4)
    if not is_blocked and (work := _long_work(progress, limits, now)):
        return work
    if not in_collective and not progress.may_wait_for_gpu(now):
        return Activity.NONE
    progress = replace(progress, pause_until=max(progress.pause_until, local.waited_until))
    # The timeouts of a covered rank restart at every sample, so they cannot show that it is still waiting.
    is_late = local.covered or check_hang(progress, now, limits, with_ping=True, share=ASK_SHARE).soft
    return Activity.WAITING if is_late else Activity.NONE


def _long_work(progress: RankProgress, limits: Limits, now: float) -> Activity:
    """Return whether a rank is in setup (SETUP) or a pause or section (DECLARED) within its timeout, or else NONE."""
    if progress.pause_until > now:
        return Activity.DECLARED
    result = check_hang(progress, now, limits, with_ping=True)
    if result.soft or result.hard:
        return Activity.NONE
    # A pause may end before the waiting ranks are reported, so the pause counts until the step after it is complete.
    has_just_paused = progress.pause_until > max(now - limits.shortest_s, progress.ping or 0.0, progress.left)
    if progress.sections or has_just_paused or _is_active(progress, limits, now):
        return Activity.DECLARED
    in_setup = progress.watched is not None or now < progress.setup_since + limits.setup_s
    return Activity.SETUP if progress.is_starting and in_setup else Activity.NONE


def _is_active(progress: RankProgress, limits: Limits, now: float) -> bool:
    """Whether a rank is doing the work that it has reported with `Round.report_activity`."""
    if progress.active is None or progress.in_loader or progress.may_wait_for_gpu(now):
        return False
    return progress.has_trained or now < progress.active + max(limits.activity_s, progress.pass_limit_s)
