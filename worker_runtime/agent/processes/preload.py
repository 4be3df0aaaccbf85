"""What the fork server imports, and whether a slot's rank may be forked from it. Pure.

A forked rank has the server's libraries, so these must have been imported in the environment that the rank would have
had. The first process of each slot reports what it imported, in which order and after which changes of its environment
(`Imported`). The server does the same. A slot whose process had another environment is started the plain way. Values
of variables are compared and never logged: they may be secrets.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from ....protocol.messages.agent_rank import Imported, Importing, Step

LATE_NAMES = frozenset(
    {
        "RANK",
        "LOCAL_RANK",
        "WORLD_SIZE",
        "LOCAL_WORLD_SIZE",
        "GROUP_RANK",
        "GROUP_WORLD_SIZE",
        "NODE_RANK",
        "MASTER_ADDR",
        "MASTER_PORT",
        "CUDA_VISIBLE_DEVICES",
    }
)
LATE_PREFIXES = ("PERDURE_", "ROLE_", "TORCHELASTIC_")
"""Variables in which a rank may differ from the server: no library reads them at import."""

BASE = frozenset({"numpy", "torch"})
"""Packages that the server imports if ranks use them, whatever the setting `preload` is."""
OURS = ("perdure.worker_runtime.rank.entry",)
WITH_TORCH = ("numpy", "torch.distributed", "torch._dynamo")
"""Imported together with torch. torch._dynamo: every optimizer imports it on first use, with 800 more modules."""
AUTO = "auto"

Environment = dict[str, str | None]


class PreloadStep(msgspec.Struct, frozen=True):
    """One import."""

    module: str
    environ: Environment = {}
    """Variables to be set before it; None for those to be deleted."""
    base: bool = True
    """It is part of the base, without which the server is of no use."""


class Preload(msgspec.Struct, frozen=True):
    """Everything that one server imports."""

    steps: tuple[PreloadStep, ...] = ()
    paths: tuple[str, ...] = ()
    """Entries before the libraries in `sys.path`, for the user's own modules."""
    cut: str = ""
    """Why the process that reported its imports could not report all of them; empty if it did."""

    def message(self) -> dict[str, Any]:
        return msgspec.to_builtins(self)

    @property
    def rest(self) -> tuple[str, ...]:
        """What is imported besides the base."""
        return tuple(step.module for step in self.steps if not step.base)

    def without(self, module: str) -> "Preload":
        """All but one."""
        steps = [msgspec.structs.replace(s, module="") if s.module == module else s for s in self.steps]
        return msgspec.structs.replace(self, steps=tuple(_filtered(steps, with_rest=True)))

    def without_rest(self) -> "Preload":
        """The base alone, with the environment that it had."""
        return msgspec.structs.replace(self, steps=tuple(_filtered(self.steps)))


def is_late(name: str) -> bool:
    return name in LATE_NAMES or name.startswith(LATE_PREFIXES)


def plain(*modules: str) -> Preload:
    """These modules, with an environment in which nothing is changed."""
    return Preload(tuple(PreloadStep(module) for module in modules))


def preload_of(told: Imported, wanted: str | None) -> Preload:
    """What to import for ranks like the one that reported `told`. wanted: the setting `preload`."""
    named = () if wanted in (None, AUTO) else tuple(str(wanted).split(","))
    steps: list[PreloadStep] = []
    for module, environ in _environments(told):
        base = module.partition(".")[0] in BASE
        if base or wanted == AUTO or module in named:
            steps.append(PreloadStep(module, environ, base))
        else:
            steps.append(PreloadStep("", environ))
    last = _decoded(told.changes)
    known = {step.module for step in steps}
    more = WITH_TORCH if "torch" in known else ()
    ends = [PreloadStep(module, base=True) for module in (*more, *OURS) if module not in known]
    ends += [PreloadStep(module, base=False) for module in named if module not in known]
    ends[:1] = [msgspec.structs.replace(ends[0], environ=last)] if ends else []
    return Preload(tuple(_filtered([*steps, *ends], with_rest=True)), told.paths, told.cut)


def _filtered(steps: Sequence[PreloadStep], *, with_rest: bool = False) -> Iterator[PreloadStep]:
    """The steps that import a module, each with the changes of the environment since the one before."""
    before: Environment = {}
    for step in steps:
        before = {**before, **step.environ}
        if step.module and (step.base or with_rest):
            yield msgspec.structs.replace(step, environ=before)
            before = {}


def _environments(told: Imported) -> Iterator[tuple[str, Environment]]:
    for step in told.steps:
        yield step.module, _decoded(step.changes)


def _decoded(changes: Sequence[tuple[bytes, bytes | None]]) -> Environment:
    pairs = ((_text(name), None if value is None else _text(value)) for name, value in changes)
    return {name: value for name, value in pairs if not is_late(name)}


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def with_next(told: Imported, next: Importing) -> Imported:
    """What a plain program has imported, with what it imports now."""
    if next.cut:
        return msgspec.structs.replace(told, cut=next.cut)
    return msgspec.structs.replace(told, steps=(*told.steps, Step(next.module, next.changes)), paths=next.paths)


def disagreement(preload: Preload, told: Imported | None) -> str:
    """Why a process that reported `told` must not be forked from a server with `preload`; empty if it may."""
    if told is None:
        return "the slot's first process has not reported its imports"
    ours = _at_import((step.module, step.environ) for step in preload.steps)
    theirs = _at_import(_environments(told))
    if "torch" in ours and "torch" not in theirs:
        return told.cut or "the script had not imported torch"
    for module in ours.keys() & theirs.keys():
        names = {name for name in {**ours[module], **theirs[module]} if not _same(name, ours[module], theirs[module])}
        if names:
            return f"the script had different values of {_listed(names)} when {module} was imported"
    if preload.paths != told.paths:
        return "the script had a different sys.path"
    return ""


def _same(name: str, ours: Environment, theirs: Environment) -> bool:
    return (name in ours) == (name in theirs) and ours.get(name) == theirs.get(name)


def _listed(names: set[str]) -> str:
    first = sorted(names)[:4]
    return ", ".join(first) + (f" and {len(names) - len(first)} more" if len(names) > len(first) else "")


def _at_import(steps: Any) -> dict[str, Environment]:
    """For each module, all changes of the environment until it was imported."""
    environ: Environment = {}
    found: dict[str, Environment] = {}
    for module, changes in steps:
        environ = {**environ, **changes}
        found[module] = environ
    return found


def most_alike(told: Sequence[Imported], wanted: str | None) -> Preload | None:
    """The preload that suits most of the processes that reported; None if there are none."""
    best, most = None, 0
    for each in told:
        preload = preload_of(each, wanted)
        count = sum(not disagreement(preload, other) for other in told)
        if count > most:
            best, most = preload, count
    return best
