"""The faults and operator actions that can happen during an attempt."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf

from perdure.controller.core.state.events import OperatorAsked, StopAsked
from perdure.protocol.checkpoints import Tier
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.names import AgentName

from .attempt import Attempt
from .disks import Directory
from .trainer import STEP_S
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
    attempt.disturb()
    attempt.clock.chance.choice(attempt.ranks()).die(-9)


def lose_node(attempt: Attempt) -> None:
    chance = attempt.clock.chance
    attempt.disturb()
    agent = chance.choice(attempt.living())
    attempt.kill_agent(agent, chance.choice((None, 0.2, 8.0)))
    if chance.random() < 0.3:
        attempt.training.disks.local[agent.node] = Directory(f"/local/{agent.node}")


def replace_node(attempt: Attempt) -> None:
    """Lose a node with its disk in the step after a local checkpoint, and start another one under its name at once."""
    clock, on_step = attempt.clock, attempt.on_step

    def replace() -> None:
        if attempt.over or not attempt.living():
            return
        attempt.covers("replaced node")
        attempt.disturb()
        agent = clock.chance.choice(attempt.living())
        attempt.kill_agent(agent, 0.05)
        attempt.training.disks.local[agent.node] = Directory(f"/local/{agent.node}")

    def await_checkpoint() -> None:
        on_step()
        if not replaced and attempt.rounds[-1].step % 5 == 0:
            replaced.append(clock.now)
            clock.after(0.099, replace)

    replaced: list[float] = []
    attempt.on_step = await_checkpoint


def kill_rank_in_hand_over(attempt: Attempt) -> None:
    attempt.clock.chance.choice(attempt.ranks()).dies_in_hand_over = True


def kill_rank_at_next_checkpoint(attempt: Attempt) -> None:
    steps = -attempt.rounds[-1].step % 5
    attempt.clock.after(steps * STEP_S, lambda: attempt.ranks() and not attempt.over and kill_rank(attempt))


def kill_writer(attempt: Attempt, then: Incident | None = None, *, is_last: bool = False) -> None:
    """Kill a writer during the next checkpoint, which `then` may cause, or during the last one."""
    attempt.doomed_writes.append(attempt.training.steps if is_last else 0)
    if then is not None:
        then(attempt)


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


def break_tier(attempt: Attempt, tier: Tier, *, is_full: bool, is_read_only: bool = False) -> None:
    chance, training = attempt.clock.chance, attempt.training
    local = training.disks.local[chance.choice(attempt.living()).node]
    directory = local if tier is Tier.LOCAL else training.directory or local
    directory.broken_at = attempt.wall
    if not is_full:
        directory.is_failing = True
        directory.is_read_only = is_read_only
    else:
        directory.capacity = len(directory.shards) + len(directory.committed)
    if chance.random() < 0.4:
        attempt.clock.after(chance.uniform(0.3, 4.0), partial(_repair_during, attempt, directory))


def _repair_during(attempt: Attempt, directory: Directory) -> None:
    attempt.clock.say("INCIDENT", f"{directory.path} is repaired")
    directory.repaired_at = attempt.wall
    repair(directory)


def repair(directory: Directory) -> None:
    directory.is_failing, directory.is_read_only, directory.capacity = False, False, None


def _ask(attempt: Attempt, action: Action, target: str = "", code: int = 0) -> None:
    if attempt.controller.up and attempt.controller.finished is None:
        if action is Action.STOP:
            attempt.note_stop(code)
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
    """Ask for the code that `perdure stop` sends."""
    _ask(attempt, Action.STOP, code=int(ExitCode.TERMINATED))


def stop_with_code_0(attempt: Attempt) -> None:
    _ask(attempt, Action.STOP)


def preempt(attempt: Attempt) -> None:
    """Stop the job with a scheduler's signal, which cannot be called off."""
    if attempt.controller.up and attempt.controller.finished is None:
        attempt.note_stop(ExitCode.REQUEUE, is_signal=True)
        attempt.controller.decide(StopAsked(int(ExitCode.REQUEUE), "SIGTERM"))


def ask_for_checkpoint(attempt: Attempt) -> None:
    attempt.operator.send(Action.CHECKPOINT)


def change_setting(attempt: Attempt) -> None:
    chance = attempt.clock.chance
    name, choices = chance.choice(CHANGES)
    attempt.operator.send(Action.SET, values={name: chance.choice(choices)})


def roll_back(attempt: Attempt, *, damages: bool = False) -> None:
    """Roll back to a step that the training has saved on any tier, and which may have been deleted since."""
    training = attempt.training
    own = [checkpoint for checkpoint in training.disks.checkpoints.values() if training.owns(checkpoint)]
    if not own or attempt.is_old_release:
        return
    base = attempt.clock.chance.choice(training.stored() * 3 + own[-3:])
    if damages and base is not attempt.rounds[-1].resume and not attempt.operator.unanswered:
        base.is_damaged = True
        attempt.operator.known_damage.add(base.save)
    attempt.operator.send(Action.ROLLBACK, step=base.step)


CHANGES = (("save_interval", (3, 10, 20)), ("non_persistent_save_interval", (1, 5)), ("most_recent_k", (1, 2, None)))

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
    (stop, 0.35),
    (stop_with_code_0, 0.35),
    (preempt, 3),
]
"""The possible incidents and their relative weights."""

OPERATED_INCIDENTS: list[tuple[Incident, float]] = [
    *((incident, weight / 3) for incident, weight in INCIDENTS),
    (ask_for_checkpoint, 1.5),
    (change_setting, 1.5),
    (roll_back, 2),
    (partial(roll_back, damages=True), 1),
    (partial(break_tier, tier=Tier.LOCAL, is_full=False, is_read_only=True), 1.5),
    (partial(break_tier, tier=Tier.DURABLE, is_full=False, is_read_only=True), 0.5),
    (replace_node, 1.5),
    (kill_rank, 2),
    (kill_rank_in_hand_over, 1),
    (kill_rank_at_next_checkpoint, 1.5),
]
"""The same for `scenario.OPERATED_SEEDS`."""

WRITER_DEATHS: list[Incident] = [
    kill_writer,
    partial(kill_writer, is_last=True),
    *(partial(kill_writer, then=incident) for incident in (preempt, stop, stop_with_code_0, reload, kill_rank)),
]
"""Each attempt of `scenario.DYING_WRITER_SEEDS` has two of these."""
