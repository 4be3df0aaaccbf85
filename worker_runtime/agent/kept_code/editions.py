"""Gives an agent's new processes the code of the job's current edition, and names the files that differ from it."""

import os
import time
from contextlib import suppress

import trio

from ....protocol.host.text import first_few
from ....protocol.log_events.faults import KeptCodeEvent
from ....protocol.messages.controller_agent import Directive, Phase
from ....protocol.messages.log_line import LogLine
from ....protocol.names import NO_ROUND
from ....protocol.run_files.editions import EDITION, Edition
from ...startup.kept_files import KEPT_CODE, SCRIPT, STARTED_NS
from ..context import AgentContext
from .node_copy import NodeCopy, in_time
from .parts import delete_earlier_editions
from .sources import find_changed

FILES_NAMED = 5
"""The most files in the line about edits. The JSON log has all."""
LAST_STORE_S = 2.0
"""How long an exiting agent may take to store the latest imports."""


class KeptCode:
    """Holds the node's copy of the current edition, and that of the edition to which a failed reload returns."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        scripts = [word for word in context.options.command if word.endswith(".py")]
        self._script = os.path.abspath(scripts[0]) if scripts else ""
        self._id = 0
        self._copies: dict[int, NodeCopy] = {}
        self._scope = trio.CancelScope()
        """Ends the synchronization of the current copy."""
        self._compared_round = NO_ROUND
        self._changed: list[str] = []
        """The files that were last found to differ."""
        self.variables: dict[str, str] = {}
        """The environment variables that give a process the current edition."""
        self.arguments: tuple[str, ...] = ()
        """What that edition appends to the ranks' command."""

    def follow(self, directive: Directive) -> bool:
        """Take the controller's orders. Return whether they have another edition."""
        is_other = directive.code_orders.edition not in (0, self._id)
        if is_other:
            self._id = directive.code_orders.edition
            self.arguments = directive.code_orders.arguments
            if self._context.machine.job.settings.keep_code:
                self._begin(directive)
        if copy := self._copies.get(self._id):
            copy.follow(directive.code_orders)
            self._compare_if_new_round(copy, directive)
        return is_other

    def _begin(self, directive: Directive) -> None:
        context = self._context
        orders = directive.code_orders
        edition = Edition.in_run_directory(context.options.run_dir, self._id)
        self._scope.cancel()
        self._scope = trio.CancelScope()
        self._changed = []
        for id in self._copies.keys() - {orders.edition, orders.before_reload}:
            self._copies.pop(id).close()
        self.variables = {EDITION: str(edition.directory), KEPT_CODE: "", SCRIPT: self._script}
        try:
            copy = self._copies.get(self._id) or NodeCopy(context, edition, orders)
        except OSError as error:
            self._give_up(error)
            return
        self._copies[self._id] = copy
        self.variables[KEPT_CODE] = copy.variable
        context.nursery.start_soon(self._run, copy, self._scope)
        context.nursery.start_soon(self._delete_earlier, edition, orders.before_reload)

    async def _run(self, copy: NodeCopy, scope: trio.CancelScope) -> None:
        try:
            with scope:
                await copy.run(self._roots())
        except* OSError as errors:
            self._give_up(errors.exceptions[0])

    def _give_up(self, error: Exception) -> None:
        self._context.warn(f"node {self._context.options.node} cannot keep the job's code: {error}")

    def _roots(self) -> list[str]:
        """Return the directories in which the script probably finds the user's modules."""
        return [*filter(None, [os.path.dirname(self._script)]), os.getcwd()]

    async def _delete_earlier(self, edition: Edition, kept: int) -> None:
        with suppress(OSError):
            await in_time(lambda: delete_earlier_editions(edition, kept=kept))

    async def prepare_process(self) -> dict[str, str]:
        """Wait until a new process can import the kept code. Return its own environment variables."""
        while copy := self._copies.get(self._id):
            await copy.wait_until_complete()
            if copy.edition.id == self._id:
                return {STARTED_NS: str(time.time_ns())}
        return {}

    async def finish(self) -> None:
        """Store what the processes have imported last, and release the copies."""
        self._scope.cancel()
        if copy := self._copies.get(self._id):
            with trio.move_on_after(LAST_STORE_S), suppress(OSError):
                await copy.store()
        while self._copies:
            self._copies.popitem()[1].close()

    # ---- edits ------------------------------------------------------------------------------------------------

    def _compare_if_new_round(self, copy: NodeCopy, directive: Directive) -> None:
        """Only the agent of rank 0 compares, to spare the file system."""
        if directive.phase is not Phase.RUN or directive.round == self._compared_round:
            return
        self._compared_round = directive.round
        if any(assignment.rank == 0 for assignment in directive.assignments):
            self._context.nursery.start_soon(self._compare, copy)

    async def _compare(self, copy: NodeCopy) -> None:
        await copy.wait_until_complete()
        with suppress(OSError):
            copy.kept.refresh()
            files = [file for file in copy.kept.files.values() if file.source is not None]
            differing = await in_time(find_changed, files)
            copy.kept.refresh()
            changed = [path for path in differing if path not in copy.kept.generated]
            if changed and changed != self._changed:
                self._log_changes(changed)
            self._changed = changed

    def _log_changes(self, paths: list[str]) -> None:
        fix = "run `perdure reload`"
        if self._context.machine.table.is_unmodified:
            fix = "run `perdure stop` and launch it again"
        names = first_few(paths, FILES_NAMED)
        text = f"the job keeps its code, from which these files now differ: {names}; to apply the edits, {fix}"
        self._context.log(LogLine.of(KeptCodeEvent(text, level="warning", files=tuple(paths)), once=True))
