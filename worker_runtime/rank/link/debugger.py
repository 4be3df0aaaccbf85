"""Reports to the agent when this process is at the prompt of `pdb`, so that no timeout of the job runs meanwhile.

`breakpoint()`, `torch.distributed.breakpoint`, a post-mortem and subclasses of `Pdb` all prompt in `Pdb.interaction`.
A report goes straight to the agent's socket, because a breakpoint may precede the runtime, and an unmodified script
has none.

Scripts open a post-mortem for any exception, also in a batch job, where it reads the end of its input at once. No user
has quit then, so the exception remains an ordinary fault.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from types import ModuleType
from typing import Any

import msgspec

from ....protocol.patching.patches import PERMANENT, Call
from ....protocol.reports.debugger import DebuggerState, Debugging
from ...shared.sockets import is_agent_socket

_prompting: list[object] = []
"""The debuggers that are at their prompts. The command `debug` starts one inside another."""
_without_input: set[int] = set()
"""The IDs of the prompting debuggers that have read the end of their input."""


@cache
def report_debuggers() -> None:
    """Report the prompts of `pdb` for the rest of this process's life. This does not import `pdb`."""
    PERMANENT.when_imported("pdb", _watch)


def _watch(pdb: ModuleType) -> None:
    # The script may have its own module of that name, as for files of the Protein Data Bank.
    if hasattr(getattr(pdb, "Pdb", None), "interaction"):
        PERMANENT.wrap(pdb.Pdb, "interaction", _interact)
        PERMANENT.intercept(pdb.Pdb, "do_EOF", _note_end_of_input)


def _note_end_of_input(call: Call) -> None:
    debugger = call.get(0, "self")
    if debugger in _prompting:
        _without_input.add(id(debugger))


def _interact(original: Callable[..., Any], debugger: object, /, *args: Any, **kwargs: Any) -> Any:
    is_post_mortem = Call(original, list(args), kwargs).get(1, "traceback") is not None
    _prompting.append(debugger)
    _report(DebuggerState.AT_PROMPT)
    afterwards = DebuggerState.NONE
    try:
        return original(debugger, *args, **kwargs)
    except SystemExit:  # from Python 3.14 on, `quit` exits at once
        afterwards = DebuggerState.QUIT
        raise
    finally:
        if getattr(debugger, "quitting", False):
            afterwards = DebuggerState.QUIT
        if is_post_mortem and id(debugger) in _without_input:
            afterwards = DebuggerState.NONE
        _without_input.discard(id(debugger))
        _prompting.remove(debugger)
        if not _prompting:
            _report(afterwards)


def _report(state: DebuggerState) -> None:
    # A child of the rank lacks the socket, and its debugger must work nevertheless.
    with suppress(KeyError, ValueError, OSError):
        descriptor = int(os.environ["PERDURE_RANK_FD"])
        if is_agent_socket(descriptor):
            os.write(descriptor, msgspec.msgpack.encode(Debugging(state)))
