"""Detects by static analysis whether a command uses `perdure.resilient`, perdure's loop or a framework.

A program that does is started before the first round, so that its hot spares have finished their imports when they are
needed. Any other program is started as an unmodified script (see `worker_runtime/agent/machine/unmodified.py`),
including one that uses `resilient` only under a condition. If it calls a resilient function after all, the call works,
but the hot spares start later, and the script's own settings need a restart. The search is bounded: it follows shell
scripts, and the imports of the user's own modules and of installed packages that require perdure.
"""

import ast
import os
import re
import shlex
import shutil
import site
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from importlib.metadata import distributions
from itertools import chain
from os.path import isfile  # unlike Path.is_file, returns False in an unreadable directory, as imports do
from pathlib import Path

from ...protocol.frameworks import FRAMEWORKS
from ...worker_runtime.shared.environment_rules import Environ
from . import megatron_names

FILES, BYTES, CPU_SECONDS, SECONDS = 1000, 1 << 20, 1.0, 10.0
"""The bounds of the search: number of files, bytes per file, CPU time, and total time on a slow or busy machine."""

SHELL_SCRIPTS = 16
"""The largest number of shell scripts that are read."""

_SHELL = re.compile(r"(?:^|/)(?:ba|da|k|z)?sh$")
_SHEBANG = re.compile(r"#!.*\b(?:ba|da|k|z)?sh\b")
_VARIABLE = re.compile(r"\$\{(\w+)(?::?-([^}]*))?\}|\$(\w+)")
_PYTHON = re.compile(r"(?:^|/)python[\d.]*$")
_IMPORT = re.compile(
    r"^[ \t]*(?:from[ \t]+(?P<base>[.\w]+)[ \t]+import[ \t]+(?P<names>\([^)]*\)|[^\n#;]+)"
    r"|import[ \t]+(?P<whole>[^\n#;]+))",
    re.MULTILINE,
)
_ADAPTERS = r"(?:integrations\.)?(?:attach|megatron|(?:nvrx\.)?inprocess)\b"
_ADAPTER = re.compile(
    rf"^[ \t]*(?:(?:import|from)[ \t]+)?perdure\.{_ADAPTERS}"
    rf"|(?:^|;)[ \t]*import[ \t](?:[\w. \t]+,)*[ \t]*perdure\.{_ADAPTERS}"
    r"|^[ \t]*from[ \t]+perdure[.\w]*[ \t]+import[ \t][^\n#]*\b(?:megatron|inprocess)\b",
    re.MULTILINE,
)
"""A use of an adapter that makes the script resilient. Even a conditional one counts, because the script's settings
must precede the first round."""
_NEEDS_US = re.compile(r"^Requires-Dist: perdure\b", re.MULTILINE)


def framework_in(command: Sequence[str], cwd: Path, environ: Environ) -> str:
    """Return the framework with which the Python program in `command` seems to train, or an empty string."""
    found: list[str] = []

    def uses_framework(source: str) -> bool:
        for spec in FRAMEWORKS.values():
            if spec.source_pattern is not None and re.search(spec.source_pattern, source, re.MULTILINE):
                found.append(spec.name)
        return bool(found)

    return found[0] if _names_resilient(_Search(uses_framework), list(command), [cwd], environ) else ""


def names_pretrain(program: Sequence[str], cwd: Path, environ: Environ) -> bool:
    """Whether a Python program, or a module of the user's that it imports, names Megatron's `pretrain` or `finetune`.

    This is only a hint, with which hot spares start at the launch. Without it, the call itself attaches the adapter.

    program: a script, or `-m` or `-c` and its value. A script among the further words may be for a subprocess.
    """
    length = 2 if program[:1] in (["-m"], ["-c"]) else 1
    return _names_resilient(_MegatronSearch(), ["python", *program[:length]], [cwd], environ)


def uses_accelerate(command: Sequence[str], cwd: Path, environ: Environ) -> bool:
    """Whether the Python program in `command` seems to train with accelerate, or with a trainer that builds on it."""
    search = _Search(re.compile(r"\bAccelerator\(").search)
    if _names_resilient(search, list(command), [cwd], environ):
        return True
    return framework_in(command, cwd, environ) == "huggingface"


def calls_loop(command: Sequence[str], cwd: Path, environ: Environ) -> bool:
    """Whether the Python program in `command`, or a module that it imports, uses `perdure.steps` or `epochs`."""
    return _names_resilient(_Search(_has_loop), list(command), [cwd], environ)


def calls_resilient(command: Sequence[str], cwd: Path, environ: Environ) -> bool:
    """Whether a script, module or source string named in `command` uses a resilient function.

    The script may be launched indirectly, by another script (`runpy`), a shell script or another program (`numactl`).
    """
    words = [part for word in command for part in _words(word)]
    if _names_resilient(_Search(), words, [cwd], environ):
        return True
    # A shell script may choose between programs or run several. Only an adapter gains enough to justify a wrong guess.
    lines, directories = _shell_scripts(words, cwd, environ)
    return bool(lines) and _names_resilient(_Search(_ADAPTER.search), lines + words, directories, environ)


def _names_resilient(search: "_Search", words: list[str], directories: list[Path], environ: Environ) -> bool:
    """Whether `search` finds a use in the programs that `words` name, relative to any of `directories`."""
    pairs = list(zip(["", *words], words, strict=False))
    if any(before in ("-c", "-m") and search.is_use(word) for before, word in pairs):
        return True
    names = [word for before, word in pairs if word.endswith(".py") or _PYTHON.search(before)]
    scripts = [each / name for name in names for each in directories if isfile(each / name)]
    roots = [*(script.resolve().parent for script in scripts), *directories, *_paths(environ, directories[0])]
    search.roots = list(dict.fromkeys(roots))
    modules = [word for before, word in pairs if before == "-m"]
    imported = [search.files(f"{name}.__main__") for name in modules]
    search.programs = {*scripts, *(files[-1] for files in imported if files)}
    return search.finds([*scripts, *chain.from_iterable(imported)])


def _shell_scripts(words: list[str], cwd: Path, environ: Environ) -> tuple[list[str], list[Path]]:
    """Return the words of the shell scripts that `words` start, and the directories that their paths may start from."""
    program = shutil.which(words[0], path=environ.get("PATH")) if words else None
    found = [program or "", *words]
    directories = [cwd]
    variables = dict(environ)
    seen = set[Path]()
    for at, word in enumerate(found):  # this list grows
        before = found[at - 1] if at else ""
        if before in ("cd", "pushd") and len(directories) < SHELL_SCRIPTS:
            directories += [each / word for each in directories if os.path.isdir(each / word)][:1]
        is_named = word.endswith(".sh") or before in ("source", ".") or bool(_SHELL.search(before))
        if len(seen) >= SHELL_SCRIPTS or not (is_named or at <= len(words)):
            continue
        path = next((each / word for each in directories if isfile(each / word)), None)
        if path is not None and path not in seen and (is_named or _SHEBANG.match(_read(path, 100))):
            seen.add(path)
            directories.append(path.parent)
            found += _shell_words(_read(path), variables)
    return found[len(words) + 1 :], list(dict.fromkeys(directories))


def _shell_words(source: str, variables: dict[str, str]) -> Iterator[str]:
    """Yield the approximate words of a shell script. A path that starts with a command's output becomes relative."""
    for line in source.splitlines():
        code = re.sub(r"""(?:^|\s)#.*|["'\\]""", "", line)
        for raw in re.split(r"[\s;&|()]+", re.sub(r"\$\(.*\)|`.*`", ".", code)):
            word = _VARIABLE.sub(lambda found: variables.get(found[1] or found[3]) or found[2] or ".", raw)[:4096]
            name, equals, value = word.partition("=")
            if equals and name.isidentifier():
                variables[name] = value
            elif word:
                yield word


def _read(path: Path, limit: int = BYTES) -> str:
    """Return the start of a file, or an empty string if it cannot be read."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read(limit)
    except OSError:
        return ""


def _words(word: str) -> list[str]:
    """Split an argument that is itself a shell command line, as after `bash -c`."""
    if " " not in word:
        return [word]
    try:
        return [word] if _is_decorated(word) else shlex.split(word)
    except ValueError:
        return [word]


def _paths(environ: Environ, cwd: Path) -> list[Path]:
    """Return the directories, other than the script's, that may contain the user's own modules."""
    given = [cwd / entry for entry in environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    added = [Path(entry) for entry in sys.path[1:] if not _is_installed(Path(entry))]
    return [*given, *added]


def _is_installed(directory: Path) -> bool:
    installed = tuple(map(os.path.realpath, (sys.prefix, sys.base_prefix, site.getusersitepackages())))
    return os.path.realpath(directory).startswith(installed)


def _is_decorated(source: str) -> bool:
    """Return whether `source` uses perdure's `resilient` outside of any condition, or imports it for other modules."""
    if _ADAPTER.search(source):
        return True
    if "perdure" not in source or "resilient" not in source:
        return False
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return False
    nodes = list(ast.walk(tree))
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom) and _is_ours(node.module)]
    aliases = [alias for node in imports for alias in node.names if alias.name in ("resilient", "*")]
    names = {alias.asname or "resilient" for alias in aliases}
    uses: list[ast.AST] = [node for node in nodes if isinstance(node, ast.Name) and node.id in names]
    if imports or any(isinstance(node, ast.Import) and any(_is_ours(a.name) for a in node.names) for node in nodes):
        uses += [node for node in nodes if isinstance(node, ast.Attribute) and node.attr == "resilient"]
    return not set[ast.AST](uses or aliases).isdisjoint(_unconditional(tree))


def _has_loop(source: str) -> bool:
    """Return whether `source` names one of perdure's loops, even under a condition, and does not name `resilient`."""
    if "perdure" not in source:
        return False
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError, RecursionError):
        return False
    imported = [alias for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    packages = {alias.asname or "perdure" for alias in imported if _is_ours(alias.name)}
    names: set[str] = set()
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module == "perdure":
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in packages:
            names.add(node.attr)
    return "resilient" not in names and not names.isdisjoint(("steps", "epochs"))


def _unconditional(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes outside of all branches. The body of `if __name__ == "__main__"` counts as no branch."""
    waiting = [tree]
    while waiting:
        node = waiting.pop()
        yield node
        is_main = isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"
        if is_main or not isinstance(node, ast.If | ast.IfExp | ast.Match | ast.BoolOp | ast.ExceptHandler):
            waiting += ast.iter_child_nodes(node)


def _is_ours(module: str | None) -> bool:
    return module is not None and module.partition(".")[0] == "perdure"


class _Search:
    """Follows imports, breadth first."""

    def __init__(self, is_use: Callable[[str], object] = _is_decorated) -> None:
        self.is_use = is_use
        self.is_use_in_module = is_use
        self.programs: set[Path] = set()
        """The files that run as `__main__`."""
        self.roots: list[Path] = []
        self._seen: set[Path] = set()
        self._until = time.monotonic() + SECONDS
        self._cpu_until = time.thread_time() + CPU_SECONDS

    def finds(self, waiting: list[Path]) -> bool:
        """Whether one of these files, or a module that it imports, uses a resilient function."""
        while (
            waiting
            and len(self._seen) < FILES
            and time.monotonic() < self._until
            and time.thread_time() < self._cpu_until
        ):
            path = waiting.pop(0)
            if path in self._seen:
                continue
            self._seen.add(path)
            source = _read(path)
            is_use = self.is_use if path in self.programs else self.is_use_in_module
            if is_use(source):
                return True
            for module in _imports(source):
                waiting += self._relative(module, path) if module.startswith(".") else self.files(module)
        return False

    def _relative(self, module: str, path: Path) -> list[Path]:
        name = module.lstrip(".")
        parents = list(path.parents)[len(module) - len(name) - 1 :]  # may be empty: the match can be in a string
        return list(_files_below(parents[0], name.split("."))) if name and parents else []

    def files(self, module: str) -> list[Path]:
        """Return the user's own files that are executed when `module` and its parent packages are imported."""
        parts = module.split(".")
        first = parts[0]
        if first == "perdure" or first in sys.stdlib_module_names:
            return []
        for root in self.roots:
            if found := list(_files_below(root, parts)):
                return found
        home = self._dependents.get(first)
        return list(_files_below(home, parts)) if home is not None else []

    @cached_property
    def _dependents(self) -> dict[str, Path]:
        """The installation directory of each package that requires perdure."""
        directories: dict[str, Path] = {}
        for installed in distributions():
            if time.monotonic() > self._until:
                break
            if _NEEDS_US.search(installed.read_text("METADATA") or ""):
                names = (installed.read_text("top_level.txt") or installed.name.replace("-", "_")).split()
                directories |= dict.fromkeys(names, Path(str(installed.locate_file(""))))
        return directories


class _MegatronSearch(_Search):
    def __init__(self) -> None:
        super().__init__(megatron_names.in_program)
        self.is_use_in_module = megatron_names.in_module

    def files(self, module: str) -> list[Path]:
        # A checkout of Megatron may be beside the script, and each of its tools imports the module with `pretrain`.
        if module.partition(".")[0] == "megatron":
            return []
        return super().files(module)


def _imports(source: str) -> Iterator[str]:
    """Yield the modules that `source` may import, in source order."""
    for found in _IMPORT.finditer(source):
        base = found["base"]
        for part in (found["names"] or found["whole"]).strip("()").split(","):
            name = part.split()[0] if part.split() else ""
            if base is None:
                yield name
            elif name:
                yield f"{base}{name}" if base.endswith(".") else f"{base}.{name}"


def _files_below(root: Path, parts: Sequence[str]) -> Iterator[Path]:
    """Yield the files of a module and its parent packages. The last part may be an attribute instead of a module."""
    for count in range(1, len(parts) + 1):
        place = root.joinpath(*parts[:count])
        if isfile(file := place / "__init__.py") or isfile(file := place.with_suffix(".py")):
            yield file
