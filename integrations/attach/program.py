"""Runs a script, a module or a source string as `__main__`, in the way of the interpreter."""

import ast
import builtins
import importlib.util
import io
import os
import pkgutil
import sys
import types
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

from ...protocol.frameworks import split_python_command
from ...protocol.user_code import LIBRARIES, has_libraries


class Program:
    """What `python SCRIPT`, `python -m MODULE` or `python -c SOURCE` runs. Sets `sys.path[0]` and the arguments."""

    def __init__(self, arguments: list[str]) -> None:
        self._option = arguments[0] if arguments[0] in ("-m", "-c") else ""
        self._name, *rest = arguments[bool(self._option) :]
        self._cwd = os.getcwd()
        self._is_archive = not self._option and pkgutil.get_importer(self._name) is not None
        first = "" if self._option == "-c" else self._cwd if self._option else os.path.abspath(self._name)
        if not self._option and not self._is_archive:
            first = os.path.dirname(os.path.realpath(self._name))
        has_entry = not sys.flags.safe_path or sys.path[0] == self._cwd  # from `python -m`, unless it had -P
        if self._is_archive or has_entry:
            sys.path[:has_entry] = [first]
        given = [entry for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
        self._roots = [Path(each).resolve() for each in (first, self._cwd, *given)]
        self._directories: dict[Path, bool] = {}
        """Whether each directory that was examined holds the user's modules."""
        sys.argv = [self._option or self._name, *rest]
        sys.orig_argv = [*split_python_command(sys.orig_argv)[0], *arguments]

    def package(self) -> str:
        """Return the package from which the program's relative imports start."""
        if self._option != "-m":
            return ""
        if locate(f"{self._name}.__main__"):
            return self._name
        return self._name.rpartition(".")[0]

    def source(self) -> bytes:
        """Return the program's source without running any code. It is empty if the program cannot be found."""
        if self._option == "-c":
            return os.fsencode(self._name)
        if self._option or self._is_archive:
            name = "__main__" if self._is_archive else self._name
            return source_of(locate(f"{name}.__main__") or locate(name))
        return read_source(os.path.join(self._cwd, self._name))

    def is_users(self, spec: ModuleSpec | None) -> bool:
        """Whether a module is the user's own source code, and not a part of a library."""
        if spec is None or spec.name.partition(".")[0] in LIBRARIES:
            return False
        place = spec.origin or next(iter(spec.submodule_search_locations or ()), "")
        if not place or (spec.origin and not spec.origin.endswith(".py")):
            return False
        depth = spec.name.count(".") + (os.path.basename(place) == "__init__.py")
        directory = Path(place).absolute().parents[depth : depth + 1]
        return any(map(self._is_users_directory, directory))

    def _is_users_directory(self, directory: Path) -> bool:
        if directory not in self._directories:
            is_inside = any(map(directory.resolve().is_relative_to, self._roots))
            self._directories[directory] = is_inside and not has_libraries(directory)
        return self._directories[directory]

    def locate_own(self, name: str) -> ModuleSpec | None:
        """Find a module if it is the user's. Each restart calls this for every import, perhaps on a file server."""
        if name.partition(".")[0] in LIBRARIES:
            return None
        spec = locate(name)
        if not self.is_users(spec):
            return None
        return spec

    def run(self, library: str | None = None) -> None:
        """Run the program.

        library: a module whose classes are patched. If the program is that module, it uses those classes.
        """
        main = types.ModuleType("__main__")
        sys.modules["__main__"] = main
        if "__mp_main__" in sys.modules:  # multiprocessing's alias, for the objects that spawned workers send back
            sys.modules["__mp_main__"] = main
        names, code = self._compile()
        blank: dict[str, Any] = {"__builtins__": builtins, **vars(main)}
        if sys.version_info < (3, 14):  # later, this entry would hide the annotations that are computed on demand
            blank["__annotations__"] = {}
        if sys.version_info >= (3, 15):
            names.pop("__cached__", None)
        module = None if library is None else sys.modules.get(library)
        patched = getattr(module, "__file__", None)
        if patched and os.path.realpath(patched) == os.path.realpath(code.co_filename):
            body = [each for each in ast.parse(read_source(patched)).body if is_main_block(each)]
            blank = vars(module) | blank
            code = compile(ast.Module(body, []), patched, "exec")
        vars(main).update(blank | names)
        exec(code, vars(main))

    def _compile(self) -> tuple[dict[str, Any], types.CodeType]:
        """Return the attributes of `__main__`, and its code."""
        if self._option == "-c":
            return {}, compile(self._name, "<string>", "exec", dont_inherit=True)
        if not self._option and not self._is_archive:
            path = os.path.join(self._cwd, self._name)
            names = {"__file__": path, "__loader__": SourceFileLoader("__main__", path), "__cached__": None}
            return names, compile(self.source(), path, "exec", dont_inherit=True)
        spec: Any = locate("__main__") if self._is_archive else importlib.util.find_spec(self._name)
        if spec is not None and spec.submodule_search_locations is not None:
            spec = importlib.util.find_spec(f"{self._name}.__main__")
        if spec is None:
            raise SystemExit(f"{sys.executable}: No module named {self._name}, or it has no __main__")
        if self._option:
            sys.argv[0] = spec.origin
        names = {"__spec__": spec, "__file__": spec.origin, "__cached__": spec.cached, "__loader__": spec.loader}
        return names | {"__package__": spec.parent}, spec.loader.get_code(spec.name)


def locate(name: str) -> ModuleSpec | None:
    """Find a module on `sys.path` without importing its parent packages."""
    parent = name.rpartition(".")[0]
    if not parent:
        return PathFinder.find_spec(name)
    package = locate(parent)
    if package is None or package.submodule_search_locations is None:
        return None
    with suppress(KeyError):  # a nested namespace package looks for its parent in `sys.modules`
        return PathFinder.find_spec(name, list(package.submodule_search_locations))
    return None


def read_source(path: str) -> bytes:
    """Return the version of a file that the job runs, which may be a kept one. Raises OSError."""
    with io.open_code(path) as file:
        return file.read()


def source_of(spec: ModuleSpec | None) -> bytes:
    with suppress(OSError):
        return read_source(spec.origin) if spec and spec.origin and spec.origin.endswith(".py") else b""
    return b""


def is_main_block(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and ast.unparse(statement.test) == "__name__ == '__main__'"
