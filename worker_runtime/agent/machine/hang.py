"""Decides from a rank's heartbeat page whether the rank is hung. Pure; all times are seconds on one clock.

Inside sections, only the timeouts of those sections apply. A checkpoint that is allowed seven minutes is therefore not
aborted for seven minutes without a ping. Outside of sections:

- The *automatic* timestamp shows that the main thread is executing Python. It stops in a native call that does not
  return, and in a frozen process. The *ping* shows that training advances. The older of the two is the rank's last
  progress, and `soft_timeout` applies to it.
- Work before the first ping is setup: the rank is not hung until the `setup` timeout has expired. After that, only the
  automatic timestamp counts until the first ping, so a function that never pings can run for any length of time.
- A trainer that uses sections may be outside of them for `rank_out_of_section_timeout`. If the user has set this
  timeout, it also applies before the first section, and during warm-up unless `section_warmup_timeout` is set too.
- A trainer that sends heartbeats has `rank_heartbeat_timeout` for each, and `initial_rank_heartbeat_timeout` for its
  first progress report.

A trainer that reports progress in several ways (pings, sections, heartbeats) is hung when all of them are overdue. A
process without the runtime has no automatic timestamp, and is checked only after its first progress report.

A trainer that calls `Round.report_activity` has the rule of NVRx's in-process restart instead: `soft_timeout` applies
to the automatic timestamp alone, so a step may take any length of time.

- The `setup` timeout limits the time between two reports, which detects an endless loop in Python.
- If the trainer uses sections, their timeouts take the place of that limit. `soft_timeout` then applies only if the
  user has set it, and only between sections and in the section `step`, or if the process is stopped.
  It also raises the default timeout of `step`.
- The code after the training is treated like setup, unless the user has set a timeout that covers it.

A compilation of `torch.compile` is a pause with the `setup` timeout as its `max`, wherever it occurs.

Megatron's set-up is a pause, in which a wait in one collective has the timeout that torch's watchdog would apply. In
its first step, each pass has that timeout too, and the rank hangs only once `setup` has also expired.

A round's first step that has ended in a deadlock before also has a shorter timeout, which the controller derives from
earlier first steps. Only a pause or the user's own timeouts extend that.

Every timeout leads to an interrupt, and to a kill if the interrupt has no effect. `long_work.py` extends the timeouts
of ranks that wait for another rank's long work.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from ....protocol.config.given_sections import has_total_limit
from ....protocol.config.knobs import OFF
from ....protocol.config.section_limits import LearnedLimits, shortest_timeout
from ....protocol.faults import ExpiredTimeout, TimeoutSituation
from ....protocol.names import Slot
from ....protocol.settings import Settings
from ...shared.beat_page import SILENT_S, WARM_UP, BeatReading

NEARLY = 0.9
"""When one rank hangs, other ranks that have used this fraction of their timeout are reported as hung too. The
controller needs all of them to find the root cause, and they are unblocked as soon as the round ends.
"""


class RankSection(NamedTuple):
    """A section that a rank has entered and not yet left."""

    name: str
    entered: float
    before: int = WARM_UP
    """How many sections of this name the process has completed."""


@dataclass(frozen=True, slots=True)
class RankProgress:
    """The timestamps on a rank's heartbeat page."""

    auto: float | None
    """The automatic timestamp, first set on entry into the function. None if the process has no runtime."""
    ping: float | None
    """The time of the last ping; None if the rank has not pinged in this round."""
    pause_until: float
    """The end of the latest pause. Timeouts start no earlier than this."""
    step: int = -1
    sections: tuple[RankSection, ...] = ()
    """The open sections, outermost first."""
    left: float = 0.0
    """When the rank last left a section."""
    uses_sections: bool = False
    completed: int = WARM_UP + 1
    """How many sections the process has completed."""
    heartbeat: float | None = None
    """When the trainer's heartbeat client last sent a heartbeat."""
    watched: float | None = None
    """When the trainer started its heartbeat client."""
    entered: float | None = None
    """When the rank entered the round; None if the process has no runtime."""
    collective: float | None = None
    """The time of the last probe of the main thread, if that probe found it in a collective."""
    pause_max_s: float = 0.0
    """The `max` of the open pause; 0 outside of a pause."""
    stopped: bool = False
    """The process is stopped by a signal, so it is not doing setup work."""
    runtime_ran: float = 0.0
    """When perdure's runtime thread last ran; 0 if the process has none."""
    uses_nccl: bool = False
    defers_interrupt: bool = False
    """The main thread is in `atomic()`, in a shielded update, or past the training function."""
    active: float | None = None
    """When the trainer last called `Round.report_activity`; None if it has not in this round."""
    has_trained: bool = False
    """That activity follows the training."""
    in_loader: bool = False
    """The last probe of the main thread found it waiting for a DataLoader."""
    collective_limit_s: float = 0.0
    """The timeout of a wait in one collective, which no pause extends; 0 if there is none."""
    pass_limit_s: float = 0.0
    """In the round's first step, the least time that the rank gets after `active`; otherwise 0."""
    steps_began: float | None = None
    """When the round's first step began; None if the trainer has not marked that."""
    watched_since: float = 0.0
    """When the agent last resumed its checks, after a suspension or a debugger."""

    def is_runtime_silent(self, now: float) -> bool:
        """Whether perdure's runtime thread does not run, because the GIL is held or the process is stopped."""
        return self.runtime_ran > 0 and now - self.runtime_ran >= SILENT_S

    def may_wait_for_gpu(self, now: float) -> bool:
        """Whether the rank may be waiting behind a collective with the GIL held, which no probe can report."""
        return self.uses_nccl and self.is_runtime_silent(now) and not self.stopped

    @property
    def is_starting(self) -> bool:
        """Whether the rank's training code has not reported any progress in this round yet."""
        return self.ping is None and self.heartbeat is None and not self.sections and not self.uses_sections

    @property
    def setup_since(self) -> float:
        """When the `setup` timeout began to run; minus infinity if the rank is not in setup."""
        if self.entered is None or not self.is_starting or self.stopped or self.pause_max_s:
            return -OFF
        # Checkpoints also pause the timeouts. They must not keep a function that never pings in setup forever.
        return self.entered if self.left else max(self.entered, self.pause_until)

    def in_collective(self, now: float, limits: "Limits") -> bool:
        """Whether the rank's main thread was recently seen in a collective. Old probes may be of a frozen rank."""
        return self.collective is not None and now - self.collective < max(limits.shortest_s / 4, 0.5)

    @property
    def has_own_limits(self) -> bool:
        """Whether the rank uses sections or heartbeats, which have their own timeouts, or lacks perdure's runtime."""
        reports = self.sections or self.uses_sections
        return bool(reports) or self.watched is not None or self.auto is None

    def last(self, *, with_ping: bool) -> float:
        """Return when the rank last made progress."""
        stamps = [stamp for stamp in (self.auto, self.ping if with_ping else None) if stamp is not None]
        # Both the interpreter and the training must advance, so the older of those two counts. Any other sign of
        # progress is enough by itself.
        return max(min(stamps, default=0.0), self.heartbeat or 0.0, self.active or 0.0, self.pause_until, self.left)

    def interpreter_runs(self, now: float, limits: "Limits") -> bool:
        """Whether the main thread has executed Python recently, even if training does not advance."""
        return self.auto is not None and now - self.auto < limits.shortest_s / 2

    def describe_thread(self, now: float, limits: "Limits") -> str:
        """Return a log suffix on whether the rank's main thread runs Python; empty without perdure's runtime."""
        if self.auto is None:
            return ""
        if not self.interpreter_runs(now, limits):
            return ": not executing Python (in native code, or frozen)"
        if self.ping is None:
            return ": executing Python"
        return f": no step after step {self.step}, but executing Python"


ProgressBySlot = Mapping[Slot, RankProgress]
"""What the heartbeat pages of an agent's processes show."""


def progress_of(beat: BeatReading, *, compile_s: float = 0.0) -> RankProgress:
    """Convert a reading of the page. The observed steps of an unmodified script are left to `idleness.py`.

    compile_s: the `max` of the pause that a compilation is
    """
    pause_until = beat.pause_until_ns / 1e9
    pause_max_s = beat.pause_max_ns / 1e9
    compiles_until = beat.compiling_ns / 1e9 + compile_s
    if beat.compiling_ns and compiles_until > pause_until:
        pause_until = compiles_until
        pause_max_s = compile_s
    return RankProgress(
        auto=beat.auto_ns / 1e9 or None,
        # Without an automatic timestamp there is no runtime, so the ping and the step were only observed.
        ping=beat.ping_ns / 1e9 if beat.ping_ns and beat.auto_ns else None,
        pause_until=pause_until,
        step=beat.step if beat.auto_ns else -1,
        sections=tuple(RankSection(entry.name, entry.entered_ns / 1e9, entry.before) for entry in beat.sections),
        left=beat.left_ns / 1e9,
        uses_sections=beat.uses_sections,
        completed=beat.completed,
        heartbeat=beat.heartbeat_ns / 1e9 or None,
        watched=beat.watched_ns / 1e9 or None,
        entered=beat.entered_ns / 1e9 or None,
        collective=beat.in_collective_ns / 1e9 or None,
        pause_max_s=pause_max_s,
        runtime_ran=beat.runtime_ran_ns / 1e9,
        uses_nccl=beat.uses_nccl,
        defers_interrupt=beat.defers_interrupt,
        active=beat.active_ns / 1e9 or None,
        has_trained=beat.has_trained,
        in_loader=beat.in_loader,
        collective_limit_s=beat.collective_limit_ns / 1e9,
        pass_limit_s=beat.pass_limit_ns / 1e9,
        steps_began=beat.steps_began_ns / 1e9 or None,
    )


class Limits:
    """A job's hang timeouts, in seconds."""

    def __init__(
        self,
        settings: Settings,
        learned: LearnedLimits | None = None,
        *,
        given: Collection[str] = (),
        first_step_s: float = 0.0,
    ) -> None:
        """
        learned: timeouts from earlier runs, which replace those in `settings`
        given: the names of the settings that the user has set, possibly to their default values
        first_step_s: see `Directive`
        """
        self.soft_is_set = "soft_timeout" in given
        self.outside_is_set = "rank_out_of_section_timeout" in given
        # The default warm-up timeout must not override an out-of-section timeout that the user has set.
        is_users_choice = self.outside_is_set and "section_warmup_timeout" not in given
        self.warm_up_outside = "rank_out_of_section_timeout" if is_users_choice else "section_warmup_timeout"
        """The setting that limits the time outside of sections during warm-up, if it is longer than `outside_s`."""
        # Use the configured value, because a learned timeout describes the steps after warm-up.
        self.warm_up_outside_s: float = getattr(settings, self.warm_up_outside)
        configured = settings.section_timeouts
        self.setup_limits_end = has_total_limit(settings, "setup")
        """`setup` limits the code after the training even while that executes Python."""
        self.activity_s = max(configured.get("setup", OFF), settings.soft_timeout)
        """The timeout of a compilation, and between two reports of activity. A learned `setup` describes neither."""
        settings = settings if learned is None else learned.applied_to(settings)
        self.soft_s = settings.soft_timeout
        self.hard_s = settings.hard_timeout
        self.outside_s = settings.rank_out_of_section_timeout
        self.warm_up_s = settings.section_warmup_timeout
        self.first_heartbeat_s = settings.initial_rank_heartbeat_timeout
        self.heartbeat_s = settings.rank_heartbeat_timeout
        self.sections = settings.section_timeouts
        self.setup_s = self.sections.get("setup", OFF)
        learned_sections = {name for name in configured if self.sections[name] != configured[name]}
        self.chosen_sections = learned_sections.union(filter(settings.is_section_given, configured))
        """The sections whose timeouts are given or learned."""
        self.setup_is_total = "setup" in learned_sections or has_total_limit(settings, "setup")
        """Reading a checkpoint does not restart the timeout of `setup`."""
        self.save_is_total = "checkpointing" in learned_sections or has_total_limit(settings, "checkpointing")
        """Writing a checkpoint does not restart the timeout of `checkpointing`."""
        self.after_deadlock_s = OFF
        """The timeout of a first step that has ended in a deadlock before."""
        if first_step_s and not has_total_limit(settings, "setup"):
            self.after_deadlock_s = max(self.soft_s + first_step_s, settings.given_section_timeouts.get("step", 0.0))
        self.completion_s = settings.completion_timeout
        self.shortest_s = shortest_timeout(settings)
        """No timeout of an activity that starts now can expire sooner than this."""

    def escalation_s(self, limit_s: float) -> tuple[float, float]:
        """Return the seconds until the interrupt and until the kill, for an activity with the timeout `limit_s`."""
        # Without `soft_timeout` no rank is interrupted, so the kill takes the place of the interrupt.
        if self.soft_s == OFF:
            kill_s = OFF if self.hard_s == OFF else limit_s
            return OFF, kill_s
        # A rank has the same time to obey its interrupt, whichever timeout has expired.
        return limit_s, limit_s + self.hard_s - self.soft_s

    def of_section(self, section: RankSection) -> float:
        limit_s = self.sections.get(section.name, OFF)  # a restarted controller may have other section names
        return limit_s if section.before >= WARM_UP else max(limit_s, self.warm_up_s)


class RunningTimeout(NamedTuple):
    """A running timeout of a rank.

    since: when the timeout started.
    soft_s, hard_s: seconds after `since` at which the rank is interrupted, and killed.
    what: the rank's activity, for the log.
    soft, hard: what is reported at those times. Each label has the names and values of the settings that apply.
    """

    since: float
    soft_s: float
    hard_s: float
    what: str
    soft: ExpiredTimeout
    hard: ExpiredTimeout


def running_timeouts(
    progress: RankProgress, limits: Limits, *, with_ping: bool, hangs_since: float | None
) -> list[RunningTimeout]:
    """Return a rank's running hang timeouts. A process without perdure's runtime has none until it reports progress."""
    has_longer_limits = progress.has_own_limits or progress.setup_since > -OFF or progress.active is not None
    if hangs_since is not None and has_longer_limits:
        # The rank was interrupted as hung, so it must reach the restart barrier whatever its current activity is.
        general = _general_timeout(hangs_since - limits.soft_s, limits)
        return [general._replace(what="hung despite the interrupt", soft=ExpiredTimeout("soft_timeout"))]
    # An interrupted rank cannot ping and must leave its sections, so their timeouts no longer protect it.
    if not with_ping:
        return [_general_timeout(progress.last(with_ping=False), limits)]
    if progress.sections:
        in_sections = [_section_timeout(section, progress, limits) for section in progress.sections]
        return [*in_sections, *_interpreter_timeouts(progress, limits)]
    if progress.has_trained:
        return [_timeout_after_training(progress, limits), *_interpreter_timeouts(progress, limits)]
    if progress.has_own_limits:
        reports = _report_timeouts(progress, limits)
    elif progress.active is not None and not progress.is_starting:
        reports = [_activity_timeout(progress, limits, "no step or microbatch")]
    else:
        reports = [*_progress_timeouts(progress, limits), *_pass_timeouts(progress, limits)]
    if not reports:
        return []
    return [_latest(reports), *_before_first_section(progress, limits), *_interpreter_timeouts(progress, limits)]


def _latest(timeouts: list[RunningTimeout]) -> RunningTimeout:
    """Return the timeout that expires last. It stands for all of them if a rank hangs only once all have expired."""
    return max(timeouts, key=lambda timeout: timeout.since + min(timeout.soft_s, timeout.hard_s))


def _interpreter_timeouts(progress: RankProgress, limits: Limits) -> list[RunningTimeout]:
    """Return the timeout for executing no Python, if the rank reports activity and that timeout applies now."""
    if progress.active is None:
        return []
    if progress.stopped and limits.soft_is_set:  # a stopped process does no work in any phase
        return [_general_timeout(max(progress.last(with_ping=False), progress.runtime_ran), limits)]
    # Setup, the code after the training, and sections other than `step` may stay in native code for long.
    if progress.is_starting or progress.has_trained:
        return []
    if progress.has_own_limits and not limits.soft_is_set:
        return []
    if any(section.name != "step" for section in progress.sections):
        return []
    return [_general_timeout(max(progress.last(with_ping=False), progress.ping or 0.0), limits)]


def _collective_timeout(progress: RankProgress, limits: Limits) -> RunningTimeout:
    """Return the timeout of a rank that is in a collective, which it has entered when it last executed Python."""
    since = max(progress.auto or 0.0, progress.watched_since)
    limit_s = progress.collective_limit_s
    expired = ExpiredTimeout("distributed_timeout_minutes", label=f"distributed_timeout_minutes={limit_s / 60:g}")
    return RunningTimeout(since, *limits.escalation_s(limit_s), "in a collective of the set-up", expired, expired)


def _pass_timeouts(progress: RankProgress, limits: Limits) -> list[RunningTimeout]:
    """Return the timeout of a pass in the round's first step, if the rank is in that step."""
    if not progress.pass_limit_s or progress.active is None or progress.stopped:
        return []
    since = progress.active
    if not progress.pause_max_s:  # an open pause has a limit of its own, to which this one must not be added
        since = max(since, progress.pause_until)
    limit_s = progress.pass_limit_s
    what = "in a pass of the first step"
    if limit_s == limits.activity_s and "setup" in limits.chosen_sections:  # the user's value has replaced Megatron's
        return [_timeout(since, limit_s, limits, what, "rank_section_timeouts", "setup")]
    expired = ExpiredTimeout("distributed_timeout_minutes", label=f"distributed_timeout_minutes={limit_s / 60:g}")
    return [RunningTimeout(since, *limits.escalation_s(limit_s), what, expired, expired)]


def _deadlock_timeouts(progress: RankProgress, limits: Limits) -> list[RunningTimeout]:
    """Return the timeout of a round's first step that has ended in a deadlock before, if the rank is in it."""
    limit_s = limits.after_deadlock_s
    if limit_s == OFF or progress.steps_began is None or progress.ping is not None or progress.has_trained:
        return []
    if any(section.name not in ("setup", "step") for section in progress.sections):
        return []
    since = max(progress.steps_began, progress.pause_until, progress.left)
    expired = ExpiredTimeout("rank_section_timeouts", "setup", label=f"limited to {limit_s:.0f} s after a deadlock")
    return [RunningTimeout(since, *limits.escalation_s(limit_s), "in the first step", expired, expired)]


def _activity_timeout(progress: RankProgress, limits: Limits, what: str) -> RunningTimeout:
    since = max(progress.active or 0.0, progress.ping or 0.0, progress.pause_until, progress.left)
    return _timeout(since, limits.activity_s, limits, what, "rank_section_timeouts", "setup")


def _timeout_after_training(progress: RankProgress, limits: Limits) -> RunningTimeout:
    setup = _activity_timeout(progress, limits, "in the code after the training")
    if limits.outside_is_set and progress.uses_sections:
        outside = _timeout(setup.since, limits.outside_s, limits, setup.what, "rank_out_of_section_timeout")
        return _latest([setup, outside])
    if limits.setup_limits_end:
        return setup
    return _latest([setup, _general_timeout(progress.last(with_ping=False), limits)])


def _progress_timeouts(progress: RankProgress, limits: Limits) -> list[RunningTimeout]:
    """Return the timeouts of a rank that uses neither sections nor heartbeats. The rank hangs when all have expired."""
    general = _general_timeout(progress.last(with_ping=True), limits)
    since = progress.setup_since
    if since == -OFF:
        return [general]
    setup = _timeout(
        since, limits.setup_s, limits, "in setup, before the first step,", "rank_section_timeouts", "setup"
    )
    also = f"; no first step within {setup.soft.label}"
    soft = replace(general.soft, label=general.soft.label + also)
    hard = replace(general.hard, label=general.hard.label + also)
    return [setup, general._replace(soft=soft, hard=hard)]


def _before_first_section(progress: RankProgress, limits: Limits) -> list[RunningTimeout]:
    """Return the out-of-section timeout of a rank that has not opened a section, if the user has set that timeout."""
    if not limits.outside_is_set or progress.uses_sections:
        return []
    if progress.watched is not None:
        last = max(progress.watched, progress.left, progress.pause_until, progress.ping or 0, progress.heartbeat or 0)
    elif progress.is_starting and "setup" in limits.chosen_sections:
        return []  # the user has also set a timeout for setup, which is more specific
    else:
        last = progress.last(with_ping=True)
    return [_timeout(last, limits.outside_s, limits, "outside of sections", "rank_out_of_section_timeout")]


def _general_timeout(last: float, limits: Limits) -> RunningTimeout:
    soft = ExpiredTimeout("soft_timeout", label=f"soft_timeout={limits.soft_s:g}")
    hard = ExpiredTimeout("hard_timeout", label=f"hard_timeout={limits.hard_s:g}")
    return RunningTimeout(last, limits.soft_s, limits.hard_s, "no progress", soft, hard)


def _report_timeouts(progress: RankProgress, limits: Limits) -> list[RunningTimeout]:
    """Return the hang timeouts of a rank outside sections, one for each kind of progress report that it uses."""
    timeouts: list[RunningTimeout] = []
    left = max(progress.left, progress.pause_until, progress.active or 0.0)
    last = max(left, progress.ping or 0.0, progress.heartbeat or 0.0)
    if progress.uses_sections:
        setting = "rank_out_of_section_timeout"
        limit_s = limits.outside_s
        if progress.completed <= WARM_UP and limits.warm_up_outside_s > limit_s:
            setting = limits.warm_up_outside
            limit_s = limits.warm_up_outside_s
        timeouts.append(_timeout(last, limit_s, limits, "outside of sections", setting))
    if progress.heartbeat is not None:
        last = max(left, progress.heartbeat)
        timeouts.append(_timeout(last, limits.heartbeat_s, limits, "no heartbeat", "rank_heartbeat_timeout"))
    if progress.auto is not None and (timeouts or progress.ping is not None):
        timeouts.append(_general_timeout(max(left, progress.ping or 0.0), limits))
    if not timeouts and progress.watched is not None:
        last = max(left, progress.watched)
        setting = "initial_rank_heartbeat_timeout"
        timeouts.append(_timeout(last, limits.first_heartbeat_s, limits, "no first heartbeat or section", setting))
    return timeouts


def _timeout(
    since: float, limit_s: float, limits: Limits, what: str, setting: str, section: str | None = None
) -> RunningTimeout:
    name = setting if section is None else f"{setting}: {section}"
    soft = ExpiredTimeout(setting, section, label=f"{name}={limit_s:g}")
    hard = replace(soft, label=f"{soft.label}, hard_timeout={limits.hard_s:g}")
    return RunningTimeout(since, *limits.escalation_s(limit_s), what, soft, hard)


def _section_timeout(section: RankSection, progress: RankProgress, limits: Limits) -> RunningTimeout:
    limit_s = limits.of_section(section)
    since = max(section.entered, progress.pause_until)
    what = f"in section {section.name!r}"
    is_default_step = section.name == "step" and "step" not in limits.chosen_sections
    # A default must not undercut the user's timeout.
    if progress.active is not None and is_default_step and limits.soft_s > limit_s:
        return _timeout(since, limits.soft_s, limits, what, "soft_timeout")
    own = _timeout(since, limit_s, limits, what, "rank_section_timeouts", section.name)
    # Name the warm-up timeout only if it has extended the section's own.
    if limit_s != limits.sections.get(section.name, OFF):
        own = _timeout(since, limit_s, limits, what, "section_warmup_timeout")
    if section.name == "setup":
        return _latest([own, *_pass_timeouts(progress, limits)])
    return own


@dataclass(frozen=True, slots=True)
class HangCheck:
    soft: bool
    """The rank must be interrupted."""
    hard: bool
    """The rank must be killed."""
    stale_s: float
    """Seconds without progress."""
    again_at: float
    """The earliest time at which the next timeout can expire."""
    text: str
    """A description of the most overdue timeout, for the log."""
    timeout: ExpiredTimeout | None = None
    """The timeout that `text` describes."""


def check_hang(
    progress: RankProgress,
    now: float,
    limits: Limits,
    *,
    with_ping: bool,
    hangs_since: float | None = None,
    share: float = 1.0,
) -> HangCheck:
    """Check all running timeouts of a rank.

    with_ping: False for an interrupted rank, which cannot ping and must leave its sections
    hangs_since: when the rank was found to be hung; None if it was not
    share: the fraction of each interrupt timeout to apply
    """
    timeouts = running_timeouts(progress, limits, with_ping=with_ping, hangs_since=hangs_since)
    if with_ping and progress.collective_limit_s and progress.in_collective(now, limits):
        timeouts.append(_collective_timeout(progress, limits))
    if with_ping and hangs_since is None:
        timeouts += _deadlock_timeouts(progress, limits)
    if not timeouts:
        return HangCheck(soft=False, hard=False, stale_s=0.0, again_at=now + limits.shortest_s, text="")
    # Use identical sums throughout. Otherwise rounding could make the check at `again_at` come too early.
    soft_ends = [timeout.since + timeout.soft_s * share for timeout in timeouts]
    hard_ends = [timeout.since + timeout.hard_s for timeout in timeouts]
    is_hard = now >= min(hard_ends)
    worst = max(timeouts, key=lambda timeout: now - timeout.since - min(timeout.soft_s, timeout.hard_s))
    expired = worst.hard if is_hard else worst.soft
    paused = ""
    stale_since = progress.last(with_ping=with_ping)
    if progress.collective_limit_s and progress.pause_until > now:
        stale_since = worst.since
    elif progress.pause_max_s and with_ping:
        paused = f" after a pause of {progress.pause_max_s:g} s expired"
        expired = replace(expired, situation=TimeoutSituation.AFTER_PAUSE)
    thread = progress.describe_thread(now, limits)
    return HangCheck(
        soft=now >= min(soft_ends),
        hard=is_hard,
        stale_s=max(now - stale_since, 0.0),
        again_at=min((end for end in soft_ends + hard_ends if end > now), default=now + limits.shortest_s),
        text=f"{worst.what} for {now - worst.since:.2f} s{paused}{thread} ({expired.label})",
        timeout=expired,
    )
