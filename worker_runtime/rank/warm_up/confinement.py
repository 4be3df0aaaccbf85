"""Keeps the code of a warm-up from acting outside its process, and decides whose code is running.

Most calls that change a file are redirected (`files.py`). An audit hook refuses the others, as well as programs and
the signals that the script sends. `outputs.py` refuses what raises no audit event. A refusal is a PermissionError.
Nothing has happened then, so the script may catch it and go on.

Imports and the compiler are exempt. What they create does not depend on the training, and they rely on finding it
later.
"""

import functools
import operator
import os
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from inspect import currentframe
from types import FrameType, ModuleType
from typing import Any, NoReturn

from ....protocol.patching.patches import Around, Patches
from ..failure import is_user_code
from ..setup_changes.values import is_a

OPTIONAL_INTERNALS = ("_aot_autograd", "_bootstrap", "_frozen_importlib", "_open_zipfile_writer")

EXEMPT_MODULES = (
    "importlib._bootstrap",
    "_frozen_importlib",
    "torch._dynamo.convert_frame",
    "torch._functorch._aot_autograd.autograd_cache",
    "torch._inductor",
    "torch.utils.cpp_extension",
    "triton",
)
WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
CHANGED_PATHS = {
    **dict.fromkeys(("os.chmod", "os.chown", "os.mkdir", "os.remove", "os.rmdir", "os.truncate", "os.utime"), (0,)),
    **dict.fromkeys(("os.link", "os.rename"), (0, 1)),
    "os.symlink": (1,),
    "sqlite3.connect": (0,),
}
"""The audit events that change files, each with the positions of those files among its arguments."""
PROGRAM_EVENTS = frozenset({"os.exec", "os.posix_spawn", "os.system", "subprocess.Popen"})
QUERIES = frozenset({"file", "ldconfig", "lscpu", "nvidia-smi", "rocm-smi", "rocminfo", "uname", "which"})
"""The programs with which libraries examine the machine."""


def refuse(action: str) -> NoReturn:
    raise PermissionError(f"a warm-up must not {action}; skip that if perdure.warming_up()")


def _callers() -> Iterator[FrameType]:
    """Yield the frames of the present call, innermost first, as far as they belong to the warm-up."""
    for frame, _ in traceback.walk_stack(currentframe()):
        if frame.f_globals.get("__name__") == f"{__package__}.run":
            return
        yield frame


def is_exempt_code() -> bool:
    """Whether an import or the compiler makes the present call, with none of the user's code in between."""
    for frame in _callers():
        if str(frame.f_globals.get("__name__")).startswith(EXEMPT_MODULES):
            return True
        if is_user_code(frame.f_code):
            return False
    return False


def is_called_by_user() -> bool:
    """Whether the user's code makes the present call, by itself or through the standard library."""
    for frame in _callers():
        if is_user_code(frame.f_code):
            return True
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package != "perdure" and package not in sys.stdlib_module_names:
            return False
    return False


class Confinement(Patches):
    """The patches and the audit hook of one warm-up. They apply between `begin` and `close`.

    Attributes:
        scratch: The directory in which the warm-up may write.
        kept_variables: The environment variables that exempt code has set.
    """

    def __init__(self, scratch: str) -> None:
        super().__init__()
        self.scratch = scratch
        self.kept_variables: set[str] = set()
        self.is_active = False
        self._temporary: set[str] = set()
        """The files and directories to which `tempfile` has given new names."""

    def begin(self) -> None:
        # An audit hook cannot be removed. So it is a `partial`, whose function becomes a built-in without an effect.
        hook: Any = functools.partial(self._audit)
        sys.addaudithook(hook)
        self.callback(hook.__setstate__, (operator.is_, (), None, None))
        self.is_active = True
        self.callback(setattr, self, "is_active", False)  # noqa: FBT003

    def redirect(self, owner: Any, name: str, around: Around) -> None:
        """Like `wrap`, for a function of a module. A reference that an import has copied is harmless afterwards."""
        self.replace(owner, name, _Redirected(self, getattr(owner, name), around))

    def redirect_copies(self, module: Any, name: str, around: Around) -> None:
        """Like `redirect`, also in the modules that have imported the function by name."""
        original = getattr(module, name)
        for each in list(sys.modules.values()):
            if is_a(each, ModuleType) and object.__getattribute__(each, "__dict__").get(name) is original:
                self.redirect(each, name, around)

    def refuse_method(self, kind: type, name: str, action: str) -> None:
        def refused(*_: object, **__: object) -> None:
            refuse(action)

        self.replace(kind, name, refused)

    def is_private(self, path: str) -> bool:
        """Whether an absolute path names a device, or a file that only this warm-up knows."""
        if path.startswith(("/dev/", "/proc/")) and not path.startswith("/dev/shm/"):
            return True
        return any(f"{path}/".startswith(f"{own}/") for own in (self.scratch, *self._temporary))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            if arguments[2] & WRITE_FLAGS and not os.path.isdir(arguments[0]):  # `tempfile` names a directory
                self.check_change(arguments[0])
        elif event in CHANGED_PATHS:
            for position in CHANGED_PATHS[event]:
                self.check_change(arguments[position])
        elif event in ("tempfile.mkstemp", "tempfile.mkdtemp"):
            if os.path.dirname(os.fsdecode(arguments[0])) in (tempfile.gettempdir(), "/dev/shm"):
                self._temporary.add(os.fsdecode(arguments[0]))
        elif event in PROGRAM_EVENTS:
            _check_program(arguments[0])
        elif event in ("os.kill", "os.killpg") and is_called_by_user():
            refuse("signal a process")
        elif event == "os.putenv" and is_exempt_code():
            self.kept_variables.add(os.fsdecode(arguments[0]))

    def check_change(self, file: Any) -> None:
        """Raise PermissionError unless the running code may change `file`."""
        if isinstance(file, int) or file in (":memory:", ""):
            return
        path = os.path.abspath(os.fsdecode(file))
        if not self.is_private(path) and not is_exempt_code():
            refuse(f"change {path}")


def _check_program(program: Any) -> None:
    name = os.path.basename(os.fsdecode(program))
    is_for_script = any(is_user_code(frame.f_code) for frame in _callers())
    if is_for_script and name not in QUERIES and not is_exempt_code():
        refuse(f"start the program {name}")


class _Redirected:
    """Stands in for a function. It is no function itself, because a class that stores a built-in does not bind it."""

    def __init__(self, confinement: Confinement, original: Callable[..., Any], around: Around) -> None:
        functools.update_wrapper(self, original, updated=())
        self._confinement = confinement
        self._original = original
        self._around = around

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if self._confinement.is_active:
            return self._around(self._original, *args, **kwargs)
        return self._original(*args, **kwargs)
