"""What must hold between knobs, and the one error that names everything that does not.

Most rules are declared with the knobs, as `less_than` and `needs`; those of another form are functions here. A
contradiction is never resolved silently: somebody would find out days later which of two limits won. All violations are
collected, from every source, and reported together, each with the values, the rule and the fix.
"""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePosixPath
from types import MappingProxyType

import msgspec

from ..errors import PerdureError
from ..host.text import counted
from ..settings import KNOBS, LOCAL, SAVE, Settings
from .knobs import OFF, KnobKind, show

NOWHERE: Mapping[str, str] = MappingProxyType({})


class Violation(msgspec.Struct, frozen=True):
    """One thing that is wrong.

    knobs: which ones.
    rule: what must hold.
    fix: what to do.
    given: the values, and where they are from.
    """

    knobs: tuple[str, ...]
    rule: str
    fix: str
    given: str = ""

    def __str__(self) -> str:
        return f"{self.given}\n      rule: {self.rule}\n      fix:  {self.fix}"


class ConfigurationError(PerdureError):
    """The configuration cannot be used. Nothing was started."""

    def __init__(self, violations: Iterable[Violation]) -> None:
        self.violations = tuple(violations)
        super().__init__(self.violations)

    def __str__(self) -> str:
        head = f"{counted(len(self.violations), 'error')} in the configuration"
        return "\n".join([head + ":", *(f"  {number}. {each}" for number, each in enumerate(self.violations, 1))])


def violations(settings: Settings, sources: Mapping[str, str] = NOWHERE) -> list[Violation]:
    """Everything that contradicts something else in `settings`; `sources` says where each knob's value is from."""
    found = [
        *order_violations(settings),
        *need_violations(settings, sources),
        *world_violations(settings),
        *other_violations(settings),
    ]
    return [cite(violation, settings, sources) for violation in found]


def size_violations(settings: Settings, ranks: int) -> list[Violation]:
    """What asks for more ranks than the job has, `ranks` of them, reserves included."""
    found: list[Violation] = []
    for name in ("active_world_size", "min_world_size", "world_size_multiple_of"):
        value = getattr(settings, name)
        if value is not None and value > ranks:
            fix = f"lower {name} to {ranks} or less, or start more ranks"
            found.append(Violation((name,), f"{name} is at most the number of ranks, here {ranks}", fix))
    return [cite(violation, settings, NOWHERE) for violation in found]


def order_violations(settings: Settings) -> Iterator[Violation]:
    """Knobs that are not `less_than` another one. A limit that is off takes part in no such rule."""
    for smaller, knob in KNOBS.items():
        for larger, why in knob.less_than.items():
            low, high = getattr(settings, smaller), getattr(settings, larger)
            if {None, OFF, *KNOBS[larger].choices}.isdisjoint((low, high)) and low >= high:
                fix = f"raise {larger} above {show(low)}, or lower {smaller} below {show(high)}"
                yield Violation((smaller, larger), f"{smaller} < {larger}: {why}", fix)


def need_violations(settings: Settings, sources: Mapping[str, str]) -> Iterator[Violation]:
    """Knobs that somebody wants without any that they need: not the default, or given and not off."""
    for name, knob in KNOBS.items():
        value = getattr(settings, name)
        if value == knob.default and not (name in sources and value):
            continue
        for needed, why in knob.needs.items():
            others = needed.split(" or ")
            if not any(getattr(settings, other) for other in others):
                fix = f"{SET[KNOBS[others[0]].kind].format(needed)}, or leave out {name}"
                yield Violation((name, *others), f"{name} needs {needed}: {why}", fix)


SET = {KnobKind.FOLDER: "name a folder with {}", KnobKind.FLAG: "set {} to true", KnobKind.COUNT: "set {}"}
"""How to have what another knob needs."""


def world_violations(settings: Settings) -> Iterator[Violation]:
    """Rules between the numbers of ranks that hold however many there are."""
    active, least, step = settings.active_world_size, settings.min_world_size, settings.world_size_multiple_of
    if active is None:
        return
    if active < least:
        rule = "min_world_size <= active_world_size: no more ranks than active_world_size ever run"
        fix = f"lower min_world_size to {active} or less, or raise active_world_size to {least} or more"
        yield Violation(("min_world_size", "active_world_size"), rule, fix)
    if active % step:
        below, above = active // step * step, (active // step + 1) * step
        rule = "active_world_size is a multiple of world_size_multiple_of"
        fix = f"set active_world_size to {f'{below} or {above}' if below else above}"
        yield Violation(("active_world_size", "world_size_multiple_of"), rule, fix)


def other_violations(settings: Settings) -> Iterator[Violation]:
    if settings.save is not None and settings.non_persistent_local_ckpt_dir is not None:
        save, local = PurePosixPath(settings.save), PurePosixPath(settings.non_persistent_local_ckpt_dir)
        if save.is_relative_to(local):
            rule = f"save is not in {LOCAL}: one is seen by all nodes, the other is each node's own"
            yield Violation((SAVE, LOCAL), rule, f"name another folder for {LOCAL}, on a disk of the node")
    if settings.save_interval in KNOBS["save_interval"].choices and settings.most_recent_k is None:
        rule = f"save_interval = {settings.save_interval} needs most_recent_k: so many saves would fill the folder"
        yield Violation(("save_interval", "most_recent_k"), rule, "set most_recent_k, to 5 for example")
    # Not among `needs`: who writes down the default, or `off`, contradicts nothing.
    if not settings.respawn and settings.preload not in (None, KNOBS["preload"].default):
        rule = "preload needs respawn: it is about the processes that are started in dead slots"
        yield Violation(("preload", "respawn"), rule, "leave out preload, or set respawn to true")
    if not settings.respawn and settings.restart_mode == "process":
        rule = "restart_mode = process needs respawn: every restart starts new processes"
        yield Violation(("restart_mode", "respawn"), rule, "set restart_mode to auto, or set respawn to true")
    if settings.replay_every is not None and settings.rerun_mode == "disabled":
        rule = "replay_every needs a rerun_mode: with disabled no step runs twice"
        yield Violation(("replay_every", "rerun_mode"), rule, "leave out replay_every, or rerun_mode")


def cite(violation: Violation, settings: Settings, sources: Mapping[str, str]) -> Violation:
    """`violation` with its knobs' values, and where they are from, as what was given."""
    values: list[str] = []
    for name in violation.knobs:
        source = f" ({sources[name]})" if name in sources else ""
        values.append(f"{name} = {show(getattr(settings, name))}{source}")
    return msgspec.structs.replace(violation, given=", ".join(values))
