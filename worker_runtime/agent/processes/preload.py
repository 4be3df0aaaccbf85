"""Computes what the fork server preloads, and whether a slot's rank may be forked from it. No IO.

A forked rank inherits the server's libraries, so the server must import them with the environment that the rank would
have had. The first process of each slot reports its imports in order, with the environment changes before each one
(`Imported`), and the server replays them. A slot whose environment differed is started by exec. Values of environment
variables are never logged, because they may be secrets.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from ....protocol.messages.agent_rank import Imported, Importing, Step
from ...shared.late_imports import LATE_MODULES, is_late

BASE = frozenset({"numpy", "torch"})
"""Packages that are preloaded whenever the ranks use them, regardless of the `preload` setting."""
OURS = ("perdure.worker_runtime.rank.entry",)
WITH_TORCH = ("numpy", "torch.distributed", "torch._dynamo", *LATE_MODULES)
"""Modules preloaded with torch, which ranks import on first use. Every optimizer needs torch._dynamo (800 modules)."""
AUTO = "auto"

Environment = dict[str, str | None]


class PreloadStep(msgspec.Struct, frozen=True):
    """One import that the fork server makes, with the environment changes before it."""

    module: str
    environ: Environment = {}
    """Environment variables to set before the import. None deletes a variable."""
    base: bool = True
    """Whether the module is in the base set, which is rejected only if it leaves forks without a GPU."""


class Preload(msgspec.Struct, frozen=True):
    """Everything that one fork server imports."""

    steps: tuple[PreloadStep, ...] = ()
    paths: tuple[str, ...] = ()
    """The entries that the script put ahead of the libraries in `sys.path`."""
    cut: str = ""
    """Why the recording of imports stopped early, or an empty string if it is complete."""

    @property
    def rest(self) -> tuple[str, ...]:
        """The preloaded modules outside the base set of torch, numpy and perdure."""
        return tuple(step.module for step in self.steps if not step.base)

    def without(self, module: str, *, even_base: bool = False) -> "Preload":
        """Return a copy of this preload list that imports neither `module` nor its submodules."""

        def is_dropped(step: PreloadStep) -> bool:
            return (even_base or not step.base) and f"{step.module}.".startswith(f"{module}.")

        steps = [msgspec.structs.replace(step, module="") if is_dropped(step) else step for step in self.steps]
        return msgspec.structs.replace(self, steps=tuple(_filtered(steps, with_rest=True)))

    def without_rest(self, kept: int = 0) -> "Preload":
        """Return a copy that imports only torch, numpy and perdure after its first `kept` steps.

        Each module is imported with the same environment as before.
        """
        return msgspec.structs.replace(self, steps=(*self.steps[:kept], *_filtered(self.steps[kept:])))


def preload_of(reported: Imported, wanted: str | None) -> Preload:
    """Return what the fork server imports for ranks with the imports `reported`. `wanted` is the `preload` setting."""
    named = () if wanted in (None, AUTO) else tuple(str(wanted).split(","))
    steps: list[PreloadStep] = []
    for module, environ in _environments(reported):
        base = module in BASE or module in WITH_TORCH
        is_kept = module.partition(".")[0] in BASE or wanted == AUTO or module in named
        steps.append(PreloadStep(module if is_kept else "", environ, base))
    last = _decoded(reported.changes)
    known = {step.module for step in steps}
    more = WITH_TORCH if "torch" in known else ()
    ends = [PreloadStep(module, base=True) for module in (*more, *OURS) if module not in known]
    ends += [PreloadStep(module, base=False) for module in named if module not in known]
    ends[:1] = [msgspec.structs.replace(ends[0], environ=last)] if ends else []
    return Preload(tuple(_filtered([*steps, *ends], with_rest=True)), reported.paths, reported.cut)


def _filtered(steps: Sequence[PreloadStep], *, with_rest: bool = False) -> Iterator[PreloadStep]:
    """Yield the imports to keep, merging the environment changes of each skipped import into the next kept one."""
    before: Environment = {}
    for step in steps:
        before = {**before, **step.environ}
        if step.module and (step.base or with_rest):
            yield msgspec.structs.replace(step, environ=before)
            before = {}


def _environments(reported: Imported) -> Iterator[tuple[str, Environment]]:
    for step in reported.steps:
        yield step.module, _decoded(step.changes)


def _decoded(changes: Sequence[tuple[bytes, bytes | None]]) -> Environment:
    pairs = ((_text(name), None if value is None else _text(value)) for name, value in changes)
    return {name: value for name, value in pairs if not is_late(name)}


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def with_next(reported: Imported, next: Importing) -> Imported:
    """Return the imports of an unmodified script with one more import appended."""
    if next.cut:
        return msgspec.structs.replace(reported, cut=next.cut)
    return msgspec.structs.replace(reported, steps=(*reported.steps, Step(next.module, next.changes)), paths=next.paths)


def disagreement(preload: Preload, reported: Imported | None) -> str:
    """Return why a process with the imports `reported` must not be forked from `preload`, or an empty string."""
    if reported is None:
        return "the slot's first process has not reported its imports"
    ours = _at_import((step.module, step.environ) for step in preload.steps)
    theirs = _at_import(_environments(reported))
    if "torch" in ours and "torch" not in theirs:
        return reported.cut or "the script had not imported torch"
    for module in ours.keys() & theirs.keys():
        if names := {name for name, _ in ours[module].items() ^ theirs[module].items()}:
            return f"the script had different values of {_listed(names)} when {module} was imported"
    if preload.paths != reported.paths:
        return "the script had a different sys.path"
    return ""


def _listed(names: set[str]) -> str:
    first = sorted(names)[:4]
    return ", ".join(first) + (f" and {len(names) - len(first)} more" if len(names) > len(first) else "")


def _at_import(steps: Any) -> dict[str, Environment]:
    """Map each module to all environment changes made before its import."""
    environ: Environment = {}
    found: dict[str, Environment] = {}
    for module, changes in steps:
        environ = {**environ, **changes}
        found[module] = environ
    return found


def best_preload(reported: Sequence[Imported], wanted: str | None) -> Preload | None:
    """Return the fork server imports that suit the most ranks' reported imports, or None if there are no reports."""
    best = None
    most = 0
    for each in reported:
        preload = preload_of(each, wanted)
        count = sum(not disagreement(preload, other) for other in reported)
        if count > most:
            best = preload
            most = count
    return best
