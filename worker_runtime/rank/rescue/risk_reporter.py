"""Reports the facts from which the controller derives what a fault would cost (`controller/core/saves/risk/risk.py`).

A report is sent only if a fact has changed. Rank 0 reports what is the same on all ranks, so in most jobs no other rank
sends anything. A gap is reported at once, because a fault in the next step may need it as its reason. The `Protection`
follows after the first steps, and only then does the controller log its line.
"""

from collections import deque
from collections.abc import Callable
from statistics import median
from time import monotonic

from msgspec.structs import replace

from ....protocol.checkpoints import Tier
from ....protocol.host.text import clean, shortened
from ....protocol.optional.switches import RISK_REPORT
from ....protocol.reports.risk import MOST_PROVISIONAL_STEPS, Gap, Protection, ReplicaReach, RiskReport
from ....protocol.reports.standby import StandbyOutlook
from ....protocol.settings import Settings
from ..checkpoints import Checkpoints

FIRST_STEPS = 5
"""By this step of a round, all ranks have reported the results of their early checks (`updates.py`)."""
MOST_STEPS = 30
"""After this many steps, the report no longer waits for a measurement."""
TIMED_STEPS = 9
SETTLING_STEPS = 3
"""A shorter standby interval protects the training after this many steps: one each to vote, to stage and to review."""
CAUSE_LIMIT = 600


class RiskReporter:
    """One rank's facts in one round. All methods are for the main thread.

    Attributes:
        is_in_doubt: The latest steps could not have been rescued, but they are too few to count as a gap.
        has_no_replicas: An integration has ruled replicas out, so the ranks' differences need no explanation.
        has_own_checkpoints: A framework writes the checkpoints.
        has_framework_standbys: Its adapter keeps standby checkpoints anyway. Set this before `note_own_checkpoints`.
        are_standbys_paused: That adapter keeps none at present, so the newest one grows older.
    """

    def __init__(
        self,
        round: int,
        rank: int,
        settings: Settings,
        checkpoints: Checkpoints,
        send: Callable[[RiskReport], None],
    ) -> None:
        self.is_in_doubt = False
        self.has_no_replicas = False
        self.has_own_checkpoints = False
        self.has_framework_standbys = False
        self.are_standbys_paused = False
        self._round = round
        self._rank = rank
        self._is_rescue_off = settings.rescue == "off"
        self._checkpoints = checkpoints
        self._send = send
        self._sent = RiskReport(round, rank)
        self._gaps: dict[Gap, str] = {}
        self._framework_protection: Protection | None = None
        self._advice: str | None = None
        self._blocking_features: tuple[str, ...] = ()
        self._replicas = ReplicaReach.NONE
        self._is_hand_written = True
        self._has_updates = False
        self._is_measured = False
        self._steps = 0
        self._measuring_steps = 0
        self._provisional_until = 0
        """The value of `_steps` from which the reported intervals are no longer provisional."""
        self._stride = 1
        self._delayed_steps = 0
        """For how many steps a standby checkpoint has been put off."""
        self._standby_ages: deque[int] = deque(maxlen=SETTLING_STEPS)
        """How old the standby checkpoint may get, as of each of the latest steps."""
        self._latest: tuple[int, float] | None = None
        """The latest step, and when it was first seen."""
        self._step_times: deque[float] = deque(maxlen=TIMED_STEPS)

    # ---- results -------------------------------------------------------------------------------------------------

    @RISK_REPORT.local()
    def note_gap(self, gap: Gap, cause: str | None) -> None:
        """cause: a clause that follows "because", or None if the gap does not exist."""
        if cause == self._gaps.get(gap):
            return
        if cause is None:
            del self._gaps[gap]
        else:
            self._gaps[gap] = cause
        self._report()

    @RISK_REPORT.local()
    def note_replicas(self, reach: ReplicaReach, causes: dict[Gap, str]) -> None:
        """Note the result of a search for replicas. causes: why this rank has none, if it is the one to report that."""
        if self.has_no_replicas:
            return
        self._replicas = reach
        self._gaps.pop(Gap.DIFFERING_ENTRY, None)
        self._gaps.pop(Gap.NO_REPLICA, None)
        self._gaps |= causes
        self._report()

    @RISK_REPORT.tolerant()
    def note_own_checkpoints(
        self, cause: str, *, steps: int | None = None, has_local_tier: bool = False, lacks_state: bool = False
    ) -> None:
        """Note that a framework writes the checkpoints, which leaves nothing to measure. steps: their interval."""
        self.has_own_checkpoints = True
        self._framework_protection = Protection(
            durable_steps=steps, has_local_tier=has_local_tier, lacks_state=lacks_state
        )
        if self._rank == 0:
            self._gaps[Gap.OWN_CHECKPOINTS] = cause
            self._report()  # the advice may have changed, even if the cause has not

    @RISK_REPORT.tolerant()
    def note_advice(self, advice: str | None) -> None:
        """Replace the controller's advice; see `Protection`. Call this before `note_own_checkpoints`."""
        self._advice = advice

    @RISK_REPORT.local()
    def note_blocking_features(self, features: tuple[str, ...]) -> None:
        """Set `Protection.blocking_features`."""
        self._blocking_features = features
        self._report()

    @RISK_REPORT.local()
    def forgo_rescues(self, cause: str) -> None:
        self.note_gap(Gap.REFUSED, cause)

    @RISK_REPORT.tolerant()
    def rule_out_replicas(self, cause: str) -> None:
        """Call this on all ranks, before the first update."""
        self.has_no_replicas = True
        if self._rank == 0:
            self.note_gap(Gap.NO_REPLICA, cause)

    # ---- progress -------------------------------------------------------------------------------------------------

    @RISK_REPORT.local()
    def note_update(self, step: int, *, is_hand_written: bool) -> None:
        self._has_updates = True
        self._is_hand_written = is_hand_written
        self._note_step(step)

    @RISK_REPORT.local()
    def expect_boundaries(self) -> None:
        self._is_hand_written = False

    @RISK_REPORT.local()
    def note_boundary(self, step: int) -> None:
        """Note a step boundary of perdure's loop or of an integration."""
        self._note_step(step)
        if self._gaps:
            self.note_gap(Gap.NO_BOUNDARY, None)

    @RISK_REPORT.local()
    def note_postponed(self, step: int) -> None:
        """Note a step that ends without a boundary. That may never end if perdure does not see the updates."""
        if self._rank != 0 or self._latest is None or not self._is_measured:
            return
        pending_steps = step - self._latest[0]
        if pending_steps < self._stride:
            return
        self._stride = 2 * pending_steps  # so that a long series needs few reports
        if pending_steps >= MOST_STEPS:
            self.note_gap(Gap.NO_BOUNDARY, "the steps end with pending gradients, and perdure sees no optimizer update")
        self._report()

    @RISK_REPORT.local()
    def refresh(self, pinged_step: int) -> None:
        """Report what has changed without notice, such as an automatic interval. Some of the pings call this."""
        if self._is_measured:
            self._report()
        elif self._is_hand_written and not self._has_updates and self._checkpoints.is_in_use:
            self._note_step(pinged_step)  # such a loop gives no other sign of its steps

    def _note_step(self, step: int) -> None:
        now = monotonic()
        if self._latest is not None:
            latest_step, latest_at = self._latest
            if step <= latest_step:
                return
            self._step_times.append((now - latest_at) / (step - latest_step))
            if self._has_updates or not self._is_hand_written:  # `refresh` sees only some of the steps
                self._stride = max(self._stride, step - latest_step)
        self._latest = step, now
        self._steps += 1
        if self._measuring_steps < MOST_PROVISIONAL_STEPS and self._is_measuring_intervals():
            self._measuring_steps += 1
            self._provisional_until = self._steps + SETTLING_STEPS
        if not self._is_measured and self._has_seen_enough():
            self._is_measured = True
            self._report()
        elif self._rank == 0:
            self._report_growth()

    def _is_measuring_intervals(self) -> bool:
        return self._rank == 0 and self._checkpoints.is_in_use and self._checkpoints.are_intervals_provisional()

    @property
    def _is_provisional(self) -> bool:
        return self._steps < self._provisional_until

    def _report_growth(self) -> None:
        """Report a higher risk at once, because `refresh` may come too late for the next fault."""
        sent = self._sent.protection
        if sent is None:
            return
        has_grown = self._stride > sent.stride
        if self._is_measured and sent.local_steps is not None:
            has_grown = has_grown or self._checkpoints.automatic_intervals().get(Tier.LOCAL, 0) > sent.local_steps
        if self._is_measured and self._may_stand_by:
            outlook = self._checkpoints.standby_outlook()
            if outlook.is_delayed or self.are_standbys_paused:
                self._delayed_steps += self._stride
            else:
                self._delayed_steps = 0
            age = self._standby_age(outlook)
            self._standby_ages.append(age)
            has_grown = has_grown or age > sent.standby_steps or outlook.obstacle != self._sent.standby_obstacle
        if has_grown or (sent.is_provisional and not self._is_provisional):
            self._report()

    def _standby_age(self, outlook: StandbyOutlook) -> int:
        """Return how old the standby checkpoint may get, or 0 if there is none."""
        if not outlook.steps:
            return 0
        steps = outlook.steps + self._stride - 1
        if self._delayed_steps:  # rounded up to a power of two, so that a long delay needs few reports
            steps += 1 << self._delayed_steps.bit_length()
        return steps

    def _has_seen_enough(self) -> bool:
        if not self._checkpoints.keeps:
            return not self._is_hand_written  # a hand-written loop may save without perdure
        if self._steps >= MOST_STEPS:
            return True
        if self._steps < FIRST_STEPS or self.is_in_doubt:
            return False
        return not self._may_stand_by or self._checkpoints.standby_outlook().is_measured

    @property
    def _may_stand_by(self) -> bool:
        if self.has_own_checkpoints and not self.has_framework_standbys:
            return False
        return self._checkpoints.is_in_use and not self._is_hand_written

    # ---- the report -----------------------------------------------------------------------------------------------

    def _report(self) -> None:
        gaps = dict(self._gaps)
        standby_steps = 0
        standby_obstacle = None
        if self._is_measured and self._may_stand_by:
            outlook = self._checkpoints.standby_outlook()
            if outlook.steps:
                standby_steps = max([self._standby_age(outlook), *self._standby_ages])
            standby_obstacle = outlook.obstacle
        protection = None
        if self._rank == 0:
            protection = self._with_frameworks(self._protection(standby_steps))
            if self._is_measured and (cause := self._why_unmarked()):
                gaps.setdefault(Gap.UNMARKED, cause)
        if protection is not None:
            protection = replace(protection, stride=self._stride, advice=self._advice)
            protection = replace(protection, blocking_features=self._blocking_features)
        report = RiskReport(self._round, self._rank, gaps, standby_obstacle, protection)
        if report == self._sent:
            return
        self._sent = report
        if self._step_times:
            report = replace(report, step_s=median(self._step_times))
        self._send(replace(report, gaps={gap: shortened(clean(cause), CAUSE_LIMIT) for gap, cause in gaps.items()}))

    def _protection(self, standby_steps: int) -> Protection | None:
        if not self._is_measured:
            return None
        automatic: dict[Tier, int] = {}
        if self._checkpoints.is_in_use:
            automatic = self._checkpoints.automatic_intervals()
        return Protection(
            replicas=self._replicas,
            standby_steps=standby_steps,
            durable_steps=automatic.get(Tier.DURABLE),
            local_steps=automatic.get(Tier.LOCAL),
            is_hand_written=self._is_hand_written,
            is_provisional=self._is_provisional,
        )

    def _with_frameworks(self, measured: Protection | None) -> Protection | None:
        """Add the checkpoints that a framework writes by itself."""
        frameworks = self._framework_protection
        if frameworks is None:
            return measured
        if not self.has_framework_standbys:
            return frameworks
        if measured is None:
            return None
        return replace(measured, durable_steps=frameworks.durable_steps, lacks_state=frameworks.lacks_state)

    def _why_unmarked(self) -> str | None:
        if not self._is_hand_written and self._is_rescue_off:
            return "rescue = off"
        if self._has_updates:
            return None
        if self._is_hand_written:
            return "the loop has not called round.update"
        return "perdure has not seen an optimizer update that all ranks take part in"
