"""The faults and operator actions that can happen during an attempt."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf

from perdure.controller.core.state.events import OperatorAsked
from perdure.protocol.checkpoints import Tier
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.names import AgentName

from .attempt import Attempt
from .disks import Directory
from .training import ScriptFault, Where

Incident = Callable[[Attempt], None]


def injector(attempt: Attempt, plan: list[tuple[int, Incident]]) -> Callable[[], None]:
    """Return a callback for each step, which starts each incident of `plan` soon after its number of steps."""
    steps, clock = 0, attempt.clock

    def inject(incident: Incident) -> None:
        if attempt.ranks() and not attempt.over:
            clock.say("INCIDENT", getattr(incident, "func", incident).__name__)
            incident(attempt)

    def on_step() -> None:
        nonlocal steps
        steps += 1
        for incident in (incident for due, incident in plan if due == steps):
            clock.after(clock.chance.uniform(0.0, clock.chance.choice((0.1, 0.1, 2.0))), partial(inject, incident))

    return on_step


def kill_rank(attempt: Attempt) -> None:
    attempt.rounds[-1].is_disturbed, attempt.lost_at = True, attempt.clock.now
    attempt.clock.chance.choice(attempt.ranks()).die(-9)


def lose_node(attempt: Attempt) -> None:
    chance = attempt.clock.chance
    attempt.rounds[-1].is_disturbed, attempt.lost_at = True, attempt.clock.now
    agent = chance.choice(attempt.living())
    attempt.kill_agent(agent, chance.choice((None, 0.2, 8.0)))
    if chance.random() < 0.3:
        attempt.training.disks.local[agent.node] = Directory(f"/local/{agent.node}")


def lose_controller(attempt: Attempt) -> None:
    attempt.crash_controller(attempt.clock.chance.uniform(0.1, 4.0))


def break_script(attempt: Attempt, *, is_before_restore: bool, is_repeatable: bool) -> None:
    """Add a bad sample, an outage of a service, or state that a round leaves behind in its process."""
    chance = attempt.clock.chance
    where = Where.SETUP if is_before_restore else chance.choice((Where.RESTORED, Where.STEP, Where.STEP))
    error = chance.choice(("", "", "KeyError", "RuntimeError", "OSError"))
    fault = ScriptFault(where, error, chance.choice((None, 0, 1)), attempt.rounds[-1].step + chance.randint(1, 12))
    fault.lasts_s = inf if is_repeatable else chance.choice((inf, 0.01, 4.0, 4.0))
    fault.needs_reuse = fault.lasts_s == inf and not is_repeatable
    attempt.training.faults.append(fault)
    attempt.clock.say("INCIDENT", str(fault))
    if where is not Where.STEP:
        kill_rank(attempt)


def spoil_checkpoint(attempt: Attempt) -> None:
    if (best := attempt.training.best()) is not None and best is not attempt.rounds[-1].resume:
        best.is_poisoned = attempt.clock.chance.random() < 0.6
        best.is_damaged = not best.is_poisoned
        attempt.clock.say("INCIDENT", str(best))
        kill_rank(attempt)


def break_tier(attempt: Attempt, tier: Tier, *, is_full: bool) -> None:
    chance, training = attempt.clock.chance, attempt.training
    attempt.had_storage_fault = True
    local = training.disks.local[chance.choice(attempt.living()).node]
    directory = local if tier is Tier.LOCAL else training.directory or local
    if not is_full:
        directory.is_failing = True
    else:
        directory.capacity = len(directory.shards) + len(directory.committed)
    if chance.random() < 0.4:
        attempt.clock.after(chance.uniform(0.3, 4.0), partial(repair, directory))


def repair(directory: Directory) -> None:
    directory.is_failing, directory.capacity = False, None


def _ask(attempt: Attempt, action: Action, target: str = "", code: int = 0) -> None:
    if attempt.controller.up and attempt.controller.finished is None:
        if action is Action.STOP:
            attempt.stop_codes.add(code)
        request = OperatorRequest(str(attempt.clock.steps), action, "ada", target, code)
        attempt.controller.decide(OperatorAsked(request))


def reload(attempt: Attempt) -> None:
    _ask(attempt, Action.RELOAD)


def reload_syntax_error(attempt: Attempt) -> None:
    if any(rank.trains for rank in attempt.ranks()):  # an edit after the check of a pending reload cannot be caught
        attempt.training.has_syntax_error = True
        _ask(attempt, Action.RELOAD)


def drain(attempt: Attempt) -> None:
    _ask(attempt, Action.DRAIN, attempt.clock.chance.choice((attempt.living()[-1].node, "0")))


def grow(attempt: Attempt) -> None:
    name = AgentName(f"n{attempt.expected}")
    if all(agent.name != name for agent in attempt.agents):
        attempt.add_agent(name, f"host{attempt.expected}", 1)
    for seconds in (0.7, 1.4, 2.2):
        attempt.clock.after(seconds, partial(_ask, attempt, Action.GROW))


def stop(attempt: Attempt) -> None:
    _ask(attempt, Action.STOP)


def preempt(attempt: Attempt) -> None:
    _ask(attempt, Action.STOP, code=int(ExitCode.REQUEUE))


SITUATIONS: dict[str, Incident | None] = {
    "second training": None,
    "requeue": None,
    "planned round": reload,
    "full local tier": partial(break_tier, tier=Tier.LOCAL, is_full=True),
    "full durable tier": partial(break_tier, tier=Tier.DURABLE, is_full=True),
    "failing local tier": partial(break_tier, tier=Tier.LOCAL, is_full=False),
    "failing durable tier": partial(break_tier, tier=Tier.DURABLE, is_full=False),
    "rescue": kill_rank,
    "late exit signal": kill_rank,
    "passing fault before the restore": partial(break_script, is_before_restore=True, is_repeatable=False),
    "passing fault after the restore": partial(break_script, is_before_restore=False, is_repeatable=False),
    "repeatable fault after the restore": partial(break_script, is_before_restore=False, is_repeatable=True),
    "repeatable fault before the restore": partial(break_script, is_before_restore=True, is_repeatable=True),
}
"""What can occur in an attempt, and the incident that usually causes it. Those that prevent others come last."""

INCIDENTS: list[tuple[Incident, float]] = [
    *((incident, 1) for incident in SITUATIONS.values() if incident),
    (lose_node, 1),
    (lose_controller, 1),
    (spoil_checkpoint, 1.5),
    (reload_syntax_error, 0.5),
    (drain, 1),
    (grow, 1),
    (stop, 0.7),
    (preempt, 3),
]
"""The possible incidents and their relative weights."""
