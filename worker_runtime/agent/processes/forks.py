"""Decides which ranks are forked from the fork server, and which modules the server preloads.

The server follows the first processes import by import, so that it is ready when they begin to train.
After `perdure reload` it starts over, because an edited script may set other variables before its imports.
"""

import math
import os
import shlex
import sys
from collections.abc import Sequence

import trio

from ....protocol.blocking import wait_for
from ....protocol.frameworks import FRAMEWORKS, LOOP, framework_of, script_arguments, split_python_command
from ....protocol.host.notes import Warn
from ....protocol.messages.agent_rank import Importing
from ....protocol.names import Slot
from ....protocol.optional.switches import FORK_SERVER
from ...shared.environment_rules import Environ
from .fork_child import target_of
from .fork_server import ForkServer
from .preload import AUTO, Preload, ScriptImports, best_preload, count_suited, disagreement, package_of, why_missing

GATHER_S = 0.05
"""How long the reports of imports are collected before the server's list is computed again."""
SETTLED_S = 2.0
"""An unmodified script never ends its recording. It counts as complete once it has imported nothing for this long."""
PACKAGES = {name: {package_of(module) for module in spec.modules} for name, spec in FRAMEWORKS.items() if name != LOOP}
"""The packages of each framework. Their import takes so long that the console names why one is not preloaded."""


class Forks:
    """Manages the fork server that all slots share, and replaces it if other imports would suit more slots."""

    def __init__(
        self,
        environ: Environ,
        command: Sequence[str],
        log: Warn,
        debug: Warn | None = None,
        log_for_job: Warn | None = None,
    ) -> None:
        """This blocks, because it looks up the script and the interpreter.

        log_for_job: logs a warning only once, however many agents send it.
        """
        self.environ = dict(environ)
        """The environment of the server. It may be replaced before `start`."""
        target = target_of(command, os.getcwd())
        self._forkable = target is not None
        self._argv = () if target is None else (target.name, *target.arguments)
        if target is not None and target.is_module:
            self._argv = script_arguments(target.name, target.arguments)
        self._appended: Sequence[str] = ()
        self._log = log
        self._debug = debug
        self._log_for_job = log_for_job or log
        self._framework = framework_of(command)
        self._interpreter = shlex.join(split_python_command(command)[0])
        self._has_warned_of_framework = False
        self._reported: dict[Slot, tuple[int, ScriptImports]] = {}
        """For each slot, the generation and the imports of its latest process that was started by exec."""
        self._has_news = trio.Event()
        self._quiet_s = math.inf
        """How long a time without reports means that the imports are complete."""
        self._is_settled = False
        self._nursery: trio.Nursery | None = None
        """Runs the server. None before `start`."""
        self._wanted: str | None = None
        self._server: ForkServer | None = None
        self._scope = trio.CancelScope()
        """Ends the server."""
        self._warned: set[str] = set()
        self._trained: dict[Slot, int] = {}
        """For each slot, the generation of the last process that has reported a step."""
        self._has_fork_trained = False
        self._fork_errors: dict[Slot, str] = {}
        """For each slot, the latest failure of a forked process before its first step. A crash is an empty string."""
        self._exec_errors: dict[Slot, str] = {}
        """For each slot, the latest exception of a process that was started by exec."""
        self._holding: dict[Slot, trio.CancelScope] = {}
        """Discards the successor, for each slot that may have one."""
        self._before_reload: dict[Slot, int] = {}
        """For each slot that has reported imports before the latest reload, the generation that did."""

    def start_over(self, environ: Environ, appended: Sequence[str] = ()) -> None:
        """Forget the script's imports and end the server, because the job takes other files or appends arguments."""
        self._appended = appended
        self.environ = dict(environ)
        self._before_reload |= {slot: generation for slot, (generation, _) in self._reported.items()}
        self._reported.clear()
        self._scope.cancel()
        self._server = None
        self._is_settled = False
        self._has_fork_trained = False

    def on_step(self, slot: Slot, generation: int, *, is_fork: bool) -> None:
        """Record that a process has reported a step."""
        self._trained[slot] = generation
        if is_fork and not self._has_fork_trained:
            self._has_fork_trained = True
            self._is_settled = True  # the first process may have died before the end of its recording
            self._has_news.set()

    def on_exec_raised(self, slot: Slot, error: str) -> None:
        """Record the exception of a process that was started by exec."""
        self._exec_errors[slot] = error

    def on_fork_failed(self, slot: Slot, generation: int, error: str = "") -> None:
        """Record a forked process's own failure. error: identifies an exception.

        If it came before the first step, which an earlier process has passed, a library may be unsafe to fork in a way
        that the server cannot detect. The slot is then started by exec, unless a fork has been seen to train, or the
        script has raised the same exception without a fork.
        """
        if self._trained.get(slot, generation) < generation:
            self._fork_errors[slot] = error

    @FORK_SERVER.local()
    def importing(self, slot: Slot, generation: int, report: Importing, *, is_unmodified: bool = False) -> None:
        """Record that a rank's script has begun to import a library, or has finished its imports."""
        if self._before_reload.get(slot) == generation:
            return  # a late import of the earlier script
        if slot not in self._reported or self._reported[slot][0] != generation:
            self._reported[slot] = generation, ScriptImports()
        imports = self._reported[slot][1]
        imports.add(report)
        if report.cut and "torch" not in imports.modules:
            self._warn_once(f"fork server: most modules cannot be preloaded: {report.cut}")
        self._quiet_s = SETTLED_S if is_unmodified else math.inf
        self._has_news.set()

    def start(self, nursery: trio.Nursery, wanted: str | None) -> None:
        """Start to follow the ranks' imports, unless that has begun. `wanted` is the `preload` setting."""
        if not self._forkable and wanted == AUTO and self._framework in PACKAGES:
            why = f"it forks only {sys.executable} without options, and the ranks run {self._interpreter}"
            self._warn_of_framework(self._framework, why)
        if self._forkable and self._nursery is None:
            self._nursery = nursery
            self._wanted = wanted
            nursery.start_soon(self._follow)

    async def _follow(self) -> None:
        await self._has_news.wait()
        while True:
            await trio.sleep(GATHER_S)
            self._has_news = trio.Event()
            self._update()
            if not await wait_for(self._has_news, self._quiet_s):
                self._is_settled = True
                self._update()
                await self._has_news.wait()

    @FORK_SERVER.local()
    def _update(self) -> None:
        """Give the server the new imports, or replace it. An import cannot be undone."""
        reported = [imports for _, imports in self._reported.values()]
        if self._nursery is None or not reported:
            return
        is_complete = self._is_settled or all(imports.is_complete for imports in reported)
        best = best_preload(reported, self._wanted, is_complete=is_complete)
        if self._wanted == AUTO and all(imports.is_complete for imports in reported):
            self._check_framework(best, reported)
        if self._server is not None and not _is_outdated(self._server.preload, best, reported):
            self._server.extend(best)
            return
        self._scope.cancel()
        self._scope = trio.CancelScope()
        argv = (*self._argv, *self._appended)
        self._server = ForkServer(
            self.environ, self._log, best, argv=argv, debug=self._debug, on_unused=self._on_unused
        )
        self._nursery.start_soon(_serve, self._server, self._scope)

    def _check_framework(self, preload: Preload, reported: Sequence[ScriptImports]) -> None:
        if self._framework in PACKAGES and (why := why_missing(preload, reported, PACKAGES[self._framework])):
            self._warn_of_framework(self._framework, why)

    def _on_unused(self, module: str, why: str) -> None:
        # Without `--framework`, a script may attach the adapter by itself.
        for name, packages in PACKAGES.items():
            if package_of(module) in packages and self._framework in (name, ""):
                self._warn_of_framework(name, why)

    def _warn_of_framework(self, name: str, why: str) -> None:
        if not self._has_warned_of_framework:
            self._has_warned_of_framework = True
            self._log_for_job(f"the fork server cannot preload {FRAMEWORKS[name].title}, so restarts are slower: {why}")

    @FORK_SERVER.local()
    def server_for(self, slot: Slot) -> ForkServer | None:
        """Return the fork server to use for `slot`, or None if the slot's process must be started by exec."""
        if self._has_news.is_set():  # the reports that are still being gathered may be the first
            self._update()
        if self._server is None or (slot in self._before_reload and slot not in self._reported):
            return None
        # A slot that has not run an unmodified script yet uses the imports of another slot, which runs the same script.
        _, imports = self._reported.get(slot) or next(iter(self._reported.values()))
        why = disagreement(self._server.preload, imports)
        error = self._fork_errors.get(slot)
        if error not in (None, self._exec_errors.get(slot)) and not self._has_fork_trained:
            why = "a forked process has failed before its first step"
        if not why:
            return self._server
        self._warn_once(f"{slot} starts without the fork server, which is slower: {why}")
        return None

    @FORK_SERVER.local()
    def fork_successor(self, slot: Slot) -> None:
        if self._nursery is not None and self._server is not None:
            self._holding[slot] = trio.CancelScope()
            self._nursery.start_soon(_hold, self._server, slot, self._holding[slot])

    def discard_successor(self, slot: Slot) -> None:
        if slot in self._holding:
            self._holding.pop(slot).cancel()

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._log(text)


def _is_outdated(present: Preload, best: Preload, reported: Sequence[ScriptImports]) -> bool:
    """Whether a server with the imports `present` would suit fewer slots than a new one with the imports `best`."""
    # A process that is still on its way to torch suits neither.
    informed = [imports for imports in reported if "torch" in imports.modules] or reported
    return count_suited(present.extended(best), informed) < count_suited(best, informed)


async def _hold(server: ForkServer, slot: Slot, scope: trio.CancelScope) -> None:
    with scope, FORK_SERVER:
        await server.hold_successor(slot)


async def _serve(server: ForkServer, scope: trio.CancelScope) -> None:
    with scope, FORK_SERVER:
        await server.serve()
