"""Computes what the fork server preloads, and whether a slot's rank may be forked from it. No IO.

A forked rank inherits the server's libraries, so the server must import them with the environment that the rank would
have had. A process that was started by exec reports each import as it begins, with the environment changes before it
(`Importing`), and the server replays them. A slot whose environment differed is started by exec. Values of environment
variables are never logged, because they may be secrets.
"""

from collections.abc import Collection, Sequence

import msgspec
from msgspec import Struct

from ....protocol.host.text import first_few
from ....protocol.messages.agent_rank import Importing
from ...shared.late_imports import LATE_MODULES, is_late

BASE = frozenset({"numpy", "torch"})
"""Packages that are preloaded whenever the ranks use them, regardless of the `preload` setting."""
OURS = ("perdure.worker_runtime.rank.entry",)
WITH_TORCH = ("numpy", "torch.distributed", "torch._dynamo", *LATE_MODULES)
"""Modules preloaded with torch, which ranks import on first use. Every optimizer needs torch._dynamo (800 modules)."""
AUTO = "auto"
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"

Environment = dict[str, str | None]
"""The variables that a script has set since it started. None stands for a deleted one."""


class ScriptImports(Struct):
    """What one process has reported so far."""

    modules: dict[str, Environment] = {}
    """The libraries in the order of their imports, each with the environment at that time."""
    environ: Environment = {}
    """The environment at the latest report."""
    paths: tuple[str, ...] = ()
    """The entries that the script put ahead of the libraries in `sys.path`."""
    ahead: dict[str, tuple[str, ...]] = {}
    """For each library, those of `paths` that were present at its import, in their order at that time."""
    hides_gpus: bool = False
    """Whether the script has changed CUDA_VISIBLE_DEVICES."""
    on_other_gpu: set[str] = set()
    """The libraries that were imported while another GPU than the first was the current device."""
    after_cuda: set[str] = set()
    """The libraries that were imported when CUDA had been set up, by the script or by an earlier library."""
    cut: str = ""
    """Why the recording of imports stopped early, or an empty string."""
    is_complete: bool = False
    """Whether the recording has ended."""

    def add(self, report: Importing) -> None:
        self.is_complete = not report.module
        if report.cut:
            self.cut = report.cut
            return
        changes = {_text(name): None if value is None else _text(value) for name, value in report.changes}
        self.environ = self.environ | {name: value for name, value in changes.items() if not is_late(name)}
        self.paths = tuple(dict.fromkeys((*self.paths, *report.paths)))
        self.hides_gpus |= VISIBLE_GPUS in changes
        if report.module:
            self.modules.setdefault(report.module, self.environ)
            self.ahead.setdefault(report.module, report.paths)
        if report.on_other_gpu:
            self.on_other_gpu.add(report.module)
        if report.has_set_up_cuda:
            self.after_cuda.add(report.module)


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


class PreloadStep(msgspec.Struct, frozen=True):
    """One import that the fork server makes."""

    module: str
    environ: Environment = {}
    base: bool = True
    """Whether the module is in the base set, which is rejected only if it leaves forks without a GPU."""
    ahead: tuple[str, ...] = ()
    """What is prepended to `sys.path`, except for a base module."""
    leaves_cuda: bool = False
    """Whether a fork must not initialize CUDA for this import, because the script sets CUDA up or never imports it."""


class Preload(msgspec.Struct, frozen=True):
    """Everything that one fork server imports."""

    steps: tuple[PreloadStep, ...] = ()
    paths: tuple[str, ...] = ()
    """See `ScriptImports`."""
    hides_gpus: bool = False
    """Whether any rank has another CUDA_VISIBLE_DEVICES than the server."""
    on_other_gpu: frozenset[str] = frozenset()
    """The libraries that any rank imports with another current device than the server's."""

    def has_own_gpus(self, module: str) -> bool:
        """Whether the queries of `module` about the GPUs may have other answers in a rank than in the server."""
        return self.hides_gpus or module in self.on_other_gpu

    def extended(self, other: "Preload") -> "Preload":
        """Return this list, followed by the modules that only `other` has."""
        known = {step.module for step in self.steps}
        added = [step for step in other.steps if step.module not in known]
        return Preload(
            (*self.steps, *added),
            max(self.paths, other.paths, key=len),
            hides_gpus=self.hides_gpus or other.hides_gpus,
            on_other_gpu=self.on_other_gpu | other.on_other_gpu,
        )


def named_modules(wanted: str | None) -> tuple[str, ...]:
    """Return the modules that the `preload` setting `wanted` names, each after the packages that it is in."""
    if wanted is None or wanted == AUTO:
        return ()
    paths = (module.split(".") for module in wanted.split(","))
    return tuple(dict.fromkeys(".".join(path[: depth + 1]) for path in paths for depth in range(len(path))))


def preload_of(reported: ScriptImports, wanted: str | None, *, is_complete: bool) -> Preload:
    """Return what the fork server imports for a rank with the imports `reported`.

    wanted: the `preload` setting.
    is_complete: the script seems to have finished its imports, so add the modules that it may import later.
    """
    named = named_modules(wanted)
    modules = {
        module: environ
        for module, environ in reported.modules.items()
        if wanted == AUTO or module in named or module.partition(".")[0] in BASE
    }
    if is_complete:
        with_torch = WITH_TORCH if "torch" in modules else ()
        for module in (*with_torch, *OURS, *named):
            modules.setdefault(module, reported.environ)
    only_named = set(named).difference(reported.modules)
    steps = [
        PreloadStep(
            module,
            environ,
            base=_is_base(module),
            ahead=reported.ahead.get(module, reported.paths),
            leaves_cuda=module in reported.after_cuda or module in only_named,
        )
        for module, environ in modules.items()
    ]
    return Preload(tuple(steps), reported.paths)


def _is_base(module: str) -> bool:
    return module in BASE or module in WITH_TORCH or module in OURS


def disagreement(preload: Preload, reported: ScriptImports) -> str:
    """Return why a process with the imports `reported` must not be forked from `preload`, or an empty string."""
    for step in preload.steps:
        if step.module == "torch" and "torch" not in reported.modules:
            return reported.cut or "the script had not imported torch"
        if names := _differences(step, reported):
            shown = first_few(sorted(names), limit=4)
            return f"the script had different values of {shown} when {step.module} was imported"
    # A process with fewer entries has not got as far yet.
    if any(ours != theirs for ours, theirs in zip(preload.paths, reported.paths, strict=False)):
        return "the script had a different sys.path"
    return ""


def _differences(step: PreloadStep, reported: ScriptImports) -> set[str]:
    """Return the variables that had other values when the process imported the step's module, if it has."""
    environ = reported.modules.get(step.module, step.environ)
    return {name for name, _ in environ.items() ^ step.environ.items()}


def package_of(module: str) -> str:
    return module.partition(".")[0]


def why_missing(preload: Preload, reported: Sequence[ScriptImports], packages: Collection[str]) -> str:
    """Return why `preload` has none of the framework's `packages`, or an empty string if it has one."""
    if any(package_of(step.module) in packages for step in preload.steps):
        return ""
    for each in reported:
        if each.cut:
            return each.cut
    for module, environ in reported[0].modules.items():
        if package_of(module) not in packages:
            continue
        step = PreloadStep(module, environ)
        names = {name for each in reported for name in _differences(step, each)}
        shown = first_few(sorted(names), limit=4) if names else "a variable"
        return f"the ranks had different values of {shown} before they imported {module}"
    return "the script had not imported it from an installed package when the first round began"


def count_suited(preload: Preload, reported: Sequence[ScriptImports]) -> int:
    return sum(not disagreement(preload, each) for each in reported)


def best_preload(reported: Sequence[ScriptImports], wanted: str | None, *, is_complete: bool) -> Preload:
    """Return the longest list of imports that suits the most processes, among those with torch if there are any."""
    candidates = [_undisputed(preload_of(each, wanted, is_complete=is_complete), reported) for each in reported]

    def merit(preload: Preload) -> tuple[bool, int, int]:
        has_torch = any(step.module == "torch" for step in preload.steps)
        return has_torch, count_suited(preload, reported), len(preload.steps)

    return msgspec.structs.replace(
        max(candidates, key=merit),
        hides_gpus=any(each.hides_gpus for each in reported),
        on_other_gpu=frozenset(module for each in reported for module in each.on_other_gpu),
    )


def _undisputed(preload: Preload, reported: Sequence[ScriptImports]) -> Preload:
    """End the list where the processes' environments diverge after torch, so that all of them can still be forked."""
    has_torch = False
    for count, step in enumerate(preload.steps):
        if has_torch and any(_differences(step, each) for each in reported):
            return Preload(preload.steps[:count], preload.paths)
        has_torch = has_torch or step.module == "torch"
    return preload
