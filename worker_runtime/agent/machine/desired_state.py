"""The agent's view of the job: the latest desired state, the settings, and the timeouts that follow from both. Pure."""

from msgspec.structs import replace

from ....protocol.checkpoints import NO_ORDERS, DaemonOrders
from ....protocol.config.section_limits import LearnedLimits
from ....protocol.messages.controller_agent import Directive, Phase
from ....protocol.names import NO_ROUND
from ....protocol.settings import Settings
from .actions import Action, OrderDaemon
from .hang import Limits
from .reconcile import JobTerms


class DesiredState:
    """What the controller with the highest incarnation has sent to this agent."""

    def __init__(self, terms: JobTerms) -> None:
        self.incarnation = 0
        self.directive = Directive(NO_ROUND, Phase.HOLD)
        self.terms = terms
        self.limits = Limits(terms.settings)
        self.debugged_at = 0.0
        """When a process of the job was last known to be in a debugger, or its file system to stall."""
        self.is_leaving = False
        """Whether the agent has decided by itself to exit."""
        self._configured = terms.settings
        self._learned: LearnedLimits | None = None
        self._daemon_orders = NO_ORDERS

    @property
    def settings(self) -> Settings:
        """The job's settings, with learned timeouts in place of the configured ones."""
        return self.terms.settings

    @property
    def is_over(self) -> bool:
        """Whether the ranks must stop for good."""
        return self.directive.phase is Phase.END

    @property
    def is_dismissed(self) -> bool:
        """Whether the agent exits once its ranks are gone. Until then it needs a controller."""
        return self.is_over and (self.is_leaving or not self.directive.awaits_copy)

    def accept_controller(self, incarnation: int, settings: Settings) -> list[Action]:
        """Adopt a controller's settings. A new controller starts without orders for the checkpoint daemon."""
        actions: list[Action] = []
        if incarnation > self.incarnation:
            actions = self._order_daemon(NO_ORDERS)
        self.incarnation = max(self.incarnation, incarnation)
        self._configured = settings
        self.update_limits()
        return actions

    def replace(self, directive: Directive) -> list[Action]:
        """Replace the agent's desired state. The hang timeouts in it take effect only with `update_limits`."""
        self.directive = directive
        # Learned timeouts last until the next round replaces them, so they also apply while a round is aborted.
        if directive.phase is Phase.RUN:
            self._learned = directive.limits
        orders = directive.daemon_orders
        if directive.resume is not None and directive.resume.prefetch is not None:
            orders = replace(orders, prefetch=directive.resume)
        return self._order_daemon(orders)

    def update_limits(self) -> None:
        configured = self._configured
        learned = self._learned
        self.terms.settings = configured if learned is None else learned.applied_to(configured)
        self.limits = Limits(configured, learned, given=self.directive.given, first_step_s=self.directive.first_step_s)

    def _order_daemon(self, orders: DaemonOrders) -> list[Action]:
        if orders == self._daemon_orders:
            return []
        self._daemon_orders = orders
        return [OrderDaemon(orders)]
