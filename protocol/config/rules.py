"""Checks the rules between settings, and reports all violations in one error.

Most rules are declared with the settings, as `less_than` and `needs`; the rest are functions here. A conflict between
given values is never resolved silently, because the user would find out only days later which value won.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import PurePosixPath
from types import MappingProxyType
from typing import Any

import msgspec
from msgspec.structs import replace

from ..errors import PerdureError
from ..host.text import USER_TEXT_LIMIT, counted, excerpt
from ..settings import KNOBS, LOCAL, SAVE, Settings
from .knobs import OFF, KnobKind, show

NOWHERE: Mapping[str, str] = MappingProxyType({})
MAX_SHOWN = 20


class Violation(msgspec.Struct, frozen=True):
    """One configuration error.

    Attributes:
        knobs: The names of the settings involved.
        rule: The rule that was broken.
        fix: What the user should do.
        given: The offending values and their sources.
    """

    knobs: tuple[str, ...]
    rule: str
    fix: str
    given: str = ""

    def __str__(self) -> str:
        return "{}\n      rule: {}\n      fix:  {}".format(*self.parts)

    @property
    def parts(self) -> list[str]:
        """The offending values, the rule and the fix, each as one line without terminal codes."""
        return [excerpt(part, USER_TEXT_LIMIT) for part in (self.given, self.rule, self.fix)]


class ConfigurationError(PerdureError):
    """The configuration is invalid, and nothing was started. `violations` lists every problem with its fix."""

    def __init__(self, violations: Iterable[Violation]) -> None:
        self.violations = tuple(violations)
        super().__init__(self.violations)

    def __str__(self) -> str:
        head = f"{counted(len(self.violations), 'error')} in the configuration"
        if len(self.violations) > MAX_SHOWN:
            head += f", of which these are the first {MAX_SHOWN}"
        shown = enumerate(self.violations[:MAX_SHOWN], 1)
        return "\n".join([head + ":", *(f"  {number}. {each}" for number, each in shown)])


class UnreadableConfiguration(ConfigurationError):
    """A whole source of settings is refused, such as a file that is too large. The message is one line."""

    def __str__(self) -> str:
        return "{}: {}; {}".format(*self.violations[0].parts)


def violations(settings: Settings, sources: Mapping[str, str] = NOWHERE) -> list[Violation]:
    """Return all conflicts within `settings`. `sources` maps each explicitly set name to its source."""
    found = [
        *order_violations(settings),
        *need_violations(settings, sources),
        *world_violations(settings),
        *other_violations(settings),
    ]
    return [cite(violation, settings, sources) for violation in found]


def size_violations(settings: Settings, ranks: int) -> list[Violation]:
    """Return a violation for each setting that needs more than the job's `ranks`, which includes hot spares."""
    found: list[Violation] = []
    for name in ("active_world_size", "min_world_size", "world_size_multiple_of"):
        value = getattr(settings, name)
        if isinstance(value, int) and value > ranks:
            fix = f"lower {name} to {ranks} or less, or start more ranks"
            found.append(Violation((name,), f"{name} must not exceed the number of ranks, which is {ranks}", fix))
    return [cite(violation, settings, NOWHERE) for violation in found]


def derived_timeouts(settings: Settings, given: Collection[str]) -> dict[str, float]:
    """Return longer values for the timeouts that are not `given`, and whose defaults are too short for those that are.

    Each keeps the distance between the defaults, or half of the room below a given timeout. None is shortened, because
    that could interrupt a healthy job.
    """
    values: dict[str, Any] = {name: getattr(settings, name) for name in KNOBS}
    derived: dict[str, float] = {}
    for smaller, knob in KNOBS.items():  # a timeout is declared before those that must exceed it
        for larger in knob.less_than:
            low = values[smaller]
            usual_low = knob.default
            usual = KNOBS[larger].default
            if larger in given or not (isinstance(usual_low, float) and isinstance(usual, float)):
                continue
            if values[larger] <= low < OFF:
                limits = (values[name] for name in KNOBS[larger].less_than if name in given)
                halfway = ((low + limit) / 2 for limit in limits if limit > low)
                values[larger] = derived[larger] = min([low + usual - usual_low, *halfway])
    return derived


def order_violations(settings: Settings) -> Iterator[Violation]:
    """Yield violations for settings that must be less than another one but are not. One that is off is exempt."""
    for smaller, knob in KNOBS.items():
        for larger, why in knob.less_than.items():
            low = getattr(settings, smaller)
            high = getattr(settings, larger)
            if {None, OFF, *KNOBS[larger].choices}.isdisjoint((low, high)) and low >= high:
                fix = f"raise {larger} above {show(low)}, or lower {smaller} below {show(high)}"
                yield Violation((smaller, larger), f"{smaller} < {larger}: {why}", fix)


def need_violations(settings: Settings, sources: Mapping[str, str]) -> Iterator[Violation]:
    """Yield a violation for each changed or explicitly enabled setting that has no effect without another one."""
    for name, knob in KNOBS.items():
        value = getattr(settings, name)
        if value == knob.default and not (name in sources and value):
            continue
        for needed, why in knob.needs.items():
            others = needed.split(" or ")
            if not any(_is_on(other, getattr(settings, other)) for other in others):
                fix = f"{SET.get(KNOBS[others[0]].kind, 'set {}').format(needed)}, or leave out {name}"
                yield Violation((name, *others), f"{name} needs {needed}: {why}", fix)


def _is_on(name: str, value: object) -> bool:
    return value is not None if KNOBS[name].off else bool(value)  # port 0 is on


SET = {KnobKind.DIRECTORY: "set {} to a directory", KnobKind.FLAG: "set {} to true"}
"""The fix for a missing prerequisite, by its kind."""


def world_violations(settings: Settings) -> Iterator[Violation]:
    """Yield conflicts between the world size settings that do not depend on the job's size."""
    active = settings.active_world_size
    least = settings.min_world_size
    step = settings.world_size_multiple_of
    for name, size in (("world_size_multiple_of", step), ("active_world_size", active or 1)):
        if (settings.world_size_divisor_of or size) % size:
            rule = f"{name} must divide world_size_divisor_of"
            yield Violation((name, "world_size_divisor_of"), rule, f"change {name}, or the global batch size")
    if active is None:
        return
    if least != "auto" and active < least:
        rule = "min_world_size <= active_world_size: at most active_world_size ranks train"
        fix = f"lower min_world_size to {active} or less, or raise active_world_size to {least} or more"
        yield Violation(("min_world_size", "active_world_size"), rule, fix)
    if active % step:
        below = active // step * step
        above = (active // step + 1) * step
        rule = "active_world_size must be a multiple of world_size_multiple_of"
        fix = f"set active_world_size to {f'{below} or {above}' if below else above}"
        yield Violation(("active_world_size", "world_size_multiple_of"), rule, fix)


def other_violations(settings: Settings) -> Iterator[Violation]:
    if (settings.metrics_port or 0) > 65_535:
        yield Violation(("metrics_port",), "metrics_port must be at most 65535", "choose a port such as 9464, or 0")
    if settings.save is not None and settings.non_persistent_local_ckpt_dir is not None:
        save = PurePosixPath(settings.save)
        local = PurePosixPath(settings.non_persistent_local_ckpt_dir)
        if save.is_relative_to(local):
            rule = f"save must not be inside {LOCAL}: save is shared by all nodes, and the other is local to each"
            yield Violation((SAVE, LOCAL), rule, f"set {LOCAL} to another directory, on the node's own disk")
    if settings.save_interval in KNOBS["save_interval"].choices and settings.newest_kept is None:
        rule = f"save_interval = {settings.save_interval} needs most_recent_k: frequent checkpoints would fill the disk"
        yield Violation(("save_interval", "most_recent_k"), rule, "set most_recent_k, to 5 for example")
    if settings.notifies_of_checkpoints and settings.notify_webhook and not settings.notify_command:
        rule = "notify_on = checkpoint needs notify_command: a webhook is not told of checkpoints"
        yield Violation(("notify_on", "notify_command"), rule, "set notify_command, or leave out that event")
    # This is no `needs` rule, because only an explicit `disabled` is a conflict.
    if settings.replay_every is not None and settings.rerun_mode == "disabled":
        rule = "replay_every needs a rerun_mode: no step is rerun while rerun_mode is disabled"
        yield Violation(("replay_every", "rerun_mode"), rule, "leave out replay_every, or rerun_mode")
    yield from skip_violations(settings)


def skip_violations(settings: Settings) -> Iterator[Violation]:
    """Yield the conflict by which the launcher's `skip_bad_batches` overrules a script that leaves reruns off."""
    if settings.skip_bad_batches and settings.rerun_mode == "disabled":
        rule = "skip_bad_batches needs a rerun_mode: only a rerun on another device shows that a batch is bad"
        yield Violation(("skip_bad_batches", "rerun_mode"), rule, "leave out skip_bad_batches, or rerun_mode")


def cite(violation: Violation, settings: Settings, sources: Mapping[str, str]) -> Violation:
    """Return `violation` with `given` set to the values and sources of its settings."""
    values: list[str] = []
    for name in violation.knobs:
        source = f" ({sources[name]})" if name in sources else ""
        values.append(f"{name} = {KNOBS[name].show(getattr(settings, name))}{source}")
    return replace(violation, given=", ".join(values))
