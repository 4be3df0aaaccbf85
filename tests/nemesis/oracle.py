"""Finds the broken promises in the history of a run. Pure."""

import signal
from collections.abc import Iterator
from math import inf

from perdure.cli.launch.cluster_defaults import OTHER_WAIT_S
from perdure.protocol.exit_codes import ExitCode

from ..exemptions import Exemption, is_exempt
from . import risks
from .bridge import parallel_promises, promises
from .floors import NODE_FAULTS, Restart, is_disturbed
from .history import Action, Exit, History, Point, Violation
from .schedule import COMMANDS, LOCAL_OUTAGES, RUN_DIR_FAULTS, Kind

END_CODES = {
    Kind.PREEMPT: {ExitCode.TERMINATED, ExitCode.REQUEUE},
    Kind.STOP: {ExitCode.TERMINATED},
    Kind.FAIL_LAST_ROUND: {ExitCode.BUDGET_SPENT},
    Kind.FAIL_EVERY_SETUP: {ExitCode.NO_PROGRESS},
    Kind.KILL_AFTER_TRAINING: {ExitCode.BUDGET_SPENT},
}


def violations(history: History) -> list[Violation]:
    """Return all violations, the earliest first."""
    checks = [_progress, _bits, _resumes, _leftovers, _stated_risks]
    if history.setup.layout:
        checks += parallel_promises.CHECKS
    if history.setup.is_bridge:
        checks += promises.CHECKS
    else:
        checks += [_lost_steps, _rollbacks, _commands, _exit_codes, _stored_checkpoints]
    return sorted(violation for check in checks for violation in check(history))


def report(history: History) -> str:
    """Describe the violations of a run, and the actions and rounds that led to them. Empty if there is none."""
    found = violations(history)
    if not found:
        return ""
    origin = min((action.start for action in history.actions), default=0.0)
    timeline = [(action.start, action.describe(origin)) for action in history.actions]
    for round in history.rounds():
        steps = f"resumes from step {round.resumed_step}, and finishes step {round.highest_step(Point.FINISH)}"
        timeline.append((round.entered, f"{round.entered - origin:8.2f}{' ' * 15}round {round.name} {steps}"))
    for exit in history.exits:
        timeline.append((exit.at, f"{exit.at - origin:8.2f}{' ' * 15}agent {exit.node} exits with {exit.code}"))
    for end in history.ends:
        timeline.append((end.at, f"{end.at - origin:8.2f}{' ' * 15}all nodes are replaced by empty ones"))
    lines = [f"seed {history.seed}: {history.setup}"]
    lines += [text for at, text in sorted(timeline) if at <= found[-1].at]
    lines += [f"VIOLATION in seed {history.seed}: {violation.rule}: {violation.detail}" for violation in found]
    return "\n".join(lines)


def _lost_steps(history: History) -> Iterator[Violation]:
    """Each round resumes at least from the highest step that has survived, also on new nodes."""
    rounds = history.rounds()
    for index, round in enumerate(rounds[1:], 1):
        restart = Restart(history, rounds[:index], round.entered)
        floor = restart.floor()
        if round.resumed_step < floor.step:
            detail = f"round {round.name} resumes from step {round.resumed_step}, not {floor.step}: {floor.why}"
            rule = "lost steps" if restart.end is None else "work left behind"
            yield Violation(round.entered, rule, detail)


def _stated_risks(history: History) -> Iterator[Violation]:
    """No fault loses more steps than the status had stated, except for a documented reason."""
    for loss in history.lost_work:
        if not risks.has_cause(history, loss):
            yield Violation(loss.at, "stated risk", f"{loss.text} ({loss.reason})")


def _rollbacks(history: History) -> Iterator[Violation]:
    """After a rollback has succeeded, the job trains from its step, and never returns to the abandoned ones."""
    rollbacks = [action for action in history.actions if action.kind is Kind.ROLLBACK]
    rounds = history.rounds()
    for rollback in rollbacks:
        if rollback.code != 0 or is_disturbed(history, rollback):
            continue
        next_start = min((other.start for other in rollbacks if other.start > rollback.start), default=inf)
        later = [round for round in rounds if rollback.start < round.entered < next_start]
        if not any(round.resumed_step == rollback.step and round.at_point(Point.BEGIN) for round in later):
            detail = f"the command has succeeded, but no round trains from step {rollback.step}"
            yield Violation(rollback.settled, "rollback", detail)
            continue
        while later[0].resumed_step != rollback.step:
            del later[0]
        furthest = rollback.step
        for round in later:
            if round.resumed_step > furthest:
                detail = f"round {round.name} resumes from step {round.resumed_step}, which a rollback had abandoned"
                yield Violation(round.entered, "rollback", detail)
                break
            furthest = max(furthest, round.highest_step(Point.UPDATE))


def _commands(history: History) -> Iterator[Violation]:
    """A command succeeds or is refused, without a traceback. Without other actions, it can save a checkpoint."""
    for action in history.actions:
        if action.kind not in COMMANDS or action.code is None:
            continue
        allowed = {0, 1}
        if action.kind is Kind.CHECKPOINT and _is_alone(history, action):
            allowed = {0}
        if action.code not in allowed or "Traceback" in action.text:
            yield Violation(action.end, "command", f"exit code {action.code}: {action.text}")


def _is_alone(history: History, action: Action) -> bool:
    return history.unsettled(action.start, action.end) == [action]


def _exit_codes(history: History) -> Iterator[Violation]:
    """An agent exits only for a reason that the actions have given it."""
    for exit in history.exits:
        if exit.code not in _allowed_codes(history, exit):
            yield Violation(exit.at, "exit code", f"the agent of {exit.node} exits with {exit.code}")


def _allowed_codes(history: History, exit: Exit) -> set[int]:
    actions = history.unsettled(exit.at, exit.at)
    kinds = {action.kind for action in actions}
    allowed = {code for kind in kinds for code in END_CODES.get(kind, ())}
    is_node_overdue = any(action.kind in NODE_FAULTS and action.start + OTHER_WAIT_S < exit.at for action in actions)
    if is_node_overdue and not history.setup.spare_nodes:
        allowed.add(ExitCode.WORLD_TOO_SMALL)
    if any(action.kind in (Kind.KILL_AGENT, Kind.LOSE_NODE) and exit.node in action.nodes for action in actions):
        allowed.add(-signal.SIGKILL)
    if Kind.TERMINATE in kinds:
        allowed |= {ExitCode.TERMINATED, -signal.SIGTERM}  # a starting agent has no handler yet
    if any(_refuses_start(action) for action in actions) and kinds & {Kind.KILL_AGENT, Kind.LOSE_NODE, Kind.TERMINATE}:
        allowed.add(ExitCode.USAGE)
    if is_exempt({Exemption.LOST_JOURNAL: kinds & RUN_DIR_FAULTS and any(each.hits_controller for each in actions)}):
        allowed |= {ExitCode.REQUEUE, ExitCode.CONTROLLER_LOST}
    rounds = [round for round in history.rounds() if round.entered < exit.at]
    if rounds and len(rounds[-1].at_point(Point.END)) == history.setup.world_size:
        allowed.add(ExitCode.COMPLETED)
    is_damaged = any(action.kind is Kind.DAMAGE for action in history.during(-inf, exit.at))
    if rounds and not Restart(history, rounds, exit.at).floor().step and is_exempt({Exemption.DAMAGE: is_damaged}):
        allowed.add(ExitCode.CHECKPOINTS_SPENT)
    return allowed


def _refuses_start(action: Action) -> bool:
    """Whether the manual lets a job refuse to start during an action."""
    if action.kind is Kind.BUCKET_REFUSES:
        return action.text == "ExpiredToken"
    return action.kind in LOCAL_OUTAGES


def _progress(history: History) -> Iterator[Violation]:
    if history.stuck:
        yield Violation(inf, "no progress", f"the deadline has passed without {history.stuck}")


def _reference_bits(history: History) -> dict[tuple[int, int], str]:
    """Return the bits of each rank after each step of the undisturbed job."""
    return {(note.rank, note.step - 1): note.bits for note in history.reference if note.bits}


def _bits(history: History) -> Iterator[Violation]:
    """Before each step and at the end, each rank has the parameters of the undisturbed job."""
    if not history.reference:
        return
    reference = _reference_bits(history)
    for note in history.notes:
        if note.bits and note.bits != reference[note.rank, note.step - 1]:
            detail = f"rank {note.rank} has other parameters after step {note.step - 1} in round {note.round}"
            yield Violation(note.at, "wrong bits", detail)
            return


def _resumes(history: History) -> Iterator[Violation]:
    """The trainers hide no state, so no repeated step differs. Without wrong bits, such a line is a false alarm."""
    for resume in history.resumes:
        if resume.result not in ("verified", "unverified"):
            yield Violation(resume.at, "resume differs", resume.text)


def promised_steps(history: History) -> set[int]:
    """Return the steps whose durable checkpoints must exist at the end: the last one, and those to be kept."""
    steps = {action.step for action in history.actions if action.kind is Kind.CHECKPOINT and action.code == 0}
    steps -= {action.step for action in history.actions if action.kind is Kind.DAMAGE}
    if history.setup.has_bucket:  # there, a checkpoint has no name of its own once its step is saved again
        rollbacks = [action.step for action in history.actions if action.kind is Kind.ROLLBACK]
        steps = {step for step in steps if step <= min(rollbacks, default=inf)}
    if history.last_step and any(exit.code == ExitCode.COMPLETED for exit in history.exits):
        steps.add(history.last_step)
    return steps


def _stored_checkpoints(history: History) -> Iterator[Violation]:
    """The promised checkpoints are intact, and have the parameters of the undisturbed job."""
    if not history.reference:
        return
    reference = _reference_bits(history)
    for step in sorted(promised_steps(history)):
        found = history.stored_bits.get(step, "nothing")
        if found != reference[0, step]:
            yield Violation(inf, "stored checkpoint", f"reading step {step} gives {found}, not {reference[0, step]}")


def _leftovers(history: History) -> Iterator[Violation]:
    if history.leftovers:
        yield Violation(inf, "leftovers", ", ".join(history.leftovers))
