"""Names the entry whose `state_dict` has failed, and refuses one that a restart would not repair.

Only a training's first collection can refuse. A method that has worked before may work again after a restart.
"""

from collections.abc import Generator
from contextlib import contextmanager
from linecache import getline
from traceback import walk_tb

from .kinds import UnsavableState
from .objects.process import is_local_module

_ENTRY = "perdure_entry"


@contextmanager
def naming_entry(name: str) -> Generator[None]:
    """Wrap a call of `state_dict`. An error keeps its type, and gets the path of the innermost entry."""
    try:
        yield
    except Exception as error:
        if _ENTRY not in vars(error):
            vars(error)[_ENTRY] = name
            error.add_note(f"perdure was collecting the state of {name!r}")
        raise


@contextmanager
def refusing_broken_entries(*, is_first: bool) -> Generator[None]:
    """Wrap the collection of a state. Raises UnsavableState."""
    try:
        yield
    except Exception as error:
        if not is_first or _ENTRY not in vars(error) or _may_be_transient(error):
            raise
        raise UnsavableState(
            f"{vars(error)[_ENTRY]!r} cannot be saved, because its state_dict() raised {error!r}: make that method"
            " work between any two steps, or leave the object out of the state"
        ) from error


def may_need_preparation(error: BaseException) -> bool:
    """Whether a hand-written loop may avoid this error by what it does before a save, such as a consolidation."""
    cause = error.__cause__
    if isinstance(error, UnsavableState) and cause is not None and _ENTRY in vars(cause):
        error = cause
    is_builtin = type(error).__module__ == "builtins"
    return is_builtin and isinstance(error, RuntimeError | AssertionError | AttributeError | LookupError)


def _may_be_transient(error: Exception) -> bool:
    """Whether the cause may be memory, a device, a disk or another process."""
    *_, (frame, line) = walk_tb(error.__traceback__)
    modules = (str(frame.f_globals.get("__name__")), type(error).__module__)
    if isinstance(error, OSError | MemoryError | EOFError) or any(map(is_local_module, modules)):
        return True
    if not isinstance(error, RuntimeError):
        return False
    # gloo and CUDA raise a plain RuntimeError from native code, which has no frame of its own.
    is_native = not getline(frame.f_code.co_filename, line).lstrip().startswith("raise ")
    return is_native or any(module.partition(".")[0] == "torch" for module in modules)
