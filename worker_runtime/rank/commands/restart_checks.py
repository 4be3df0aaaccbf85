"""What a rank checks before a planned restart: that a checkpoint can be written, and that the changed code compiles.

Both run before the trainer learns of the stop, so they also protect a loop that cannot continue after its last save.
"""

import ast
import os
import pkgutil
import sys
import time
import types
from contextlib import suppress
from pathlib import Path
from typing import cast

from ....checkpoint_io.storage.location import location_of, storage
from ....protocol.host.background import start_thread
from ....protocol.host.text import shortened
from ....protocol.user_code import is_installed

LIMIT_S = 60.0
"""The longest that the checks may take."""
CLOCK_SKEW_S = 300.0
"""How far a file server's clock may be behind this node's."""
_TEXT_LIMIT = 2000
_IMPORTED_AT = time.time()


def check_restart(directory: str | None, needed_bytes: int, limit_s: float) -> tuple[str, str]:
    """Return why `directory` cannot take a checkpoint, and why the code does not compile. Either may be empty."""
    directory_problem = ""
    code_problem = ""
    if directory:
        directory_problem = f"{directory} has not answered for {limit_s:g} s"

    def check() -> None:
        nonlocal directory_problem, code_problem
        if directory:
            directory_problem = unwritable(directory, needed_bytes)
        code_problem = uncompilable(_IMPORTED_AT - CLOCK_SKEW_S)

    # A thread, because a file system may be frozen.
    thread = start_thread("perdure-restart-checks", check)
    thread.join(limit_s)
    return shortened(directory_problem, _TEXT_LIMIT), shortened(code_problem, _TEXT_LIMIT)


def unwritable(directory: str, needed_bytes: int) -> str:
    """Return why `directory` cannot take a checkpoint of `needed_bytes`, or an empty string."""
    return storage(location_of(directory)).check_space(needed_bytes) or ""


def uncompilable(since: float) -> str:
    """Compile the script, and the imported modules that have changed after the Unix time `since`. Return any error."""
    for name, path in _source_files():
        try:
            # Libraries have thousands of files, often on a shared file system.
            if name == "__main__" or (not is_installed(path) and path.stat().st_ctime >= since):
                compile(path.read_bytes(), str(path), "exec", dont_inherit=True)
        except SyntaxError as error:
            return f"{path}, line {error.lineno}: {type(error).__name__}: {error.msg}"
        except (ValueError, RecursionError) as error:
            return f"{path}: {error}"
        except OSError as error:
            if name == "__main__" and not isinstance(error, NotADirectoryError):  # the script may be in an archive
                return f"{path}: {error.strerror}"  # whereas the new code may no longer need a module
    return _missing_import()


def _missing_import() -> str:
    """Describe an unconditional, absolute import of one of the user's modules that has been removed, if any."""
    libraries = {"perdure", *sys.stdlib_module_names}
    files = ((name, path) for name, path in _source_files() if name.partition(".")[0] not in libraries)
    own = [(name, path) for name, path in files if not is_installed(path)]
    removed = {name for name, path in own if not os.path.exists(path) and not _is_found(name)}
    if not removed:
        return ""
    for _, path in own:
        with suppress(OSError, SyntaxError, ValueError, RecursionError):
            for node in ast.parse(path.read_bytes()).body:
                missing = removed.intersection(_imported_by(node))
                if missing:
                    return f"{path}, line {node.lineno}: the module {min(missing)} no longer exists"
    return ""


def _is_found(name: str) -> bool:
    """Whether a new process would find the module, for example in an archive or as a package."""
    package = sys.modules.get(name.rpartition(".")[0])
    # Not `PathFinder`, which also finds the kept modules.
    finders = filter(None, map(pkgutil.get_importer, getattr(package, "__path__", sys.path)))
    return any(finder.find_spec(name.rpartition(".")[2]) is not None for finder in finders)


def _imported_by(node: ast.stmt) -> list[str]:
    if isinstance(node, ast.ImportFrom) and node.module and not node.level:
        return [node.module]
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    return []


def _source_files() -> list[tuple[str, Path]]:
    found: list[tuple[str, Path]] = []
    for name, module in cast("dict[str, object]", sys.modules.copy()).items():
        if not issubclass(type(module), types.ModuleType):
            continue
        # Not `getattr`, which makes a lazy module import its contents.
        file = object.__getattribute__(module, "__dict__").get("__file__")
        if isinstance(file, str) and file.endswith(".py") and os.path.isabs(file):
            found.append((name, Path(file)))
    return found
