"""Routes the interpreter's reads of source files through the process's `Keeper`.

These patches precede all imports and last as long as the process, so they do not use `protocol/patching/`. Like
`keeping.py`, this module imports only what a fresh interpreter has already loaded.
"""

import _frozen_importlib_external as external
import _imp
import io
import os
import sys

from .keeping import Keeper, has_stale_bytecode, keeper_of_environment, real_directory
from .kept_files import BEGIN_KEEPING, KeptFile, names_of_script, status_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from types import CodeType, TracebackType
    from typing import Any

_BEGIN_STATEMENT = f"__import__('runpy').run_path({BEGIN_KEEPING!r}); "
"""The beginning of the `-c` program of each process that multiprocessing starts."""


def install() -> None:
    """Make this process, and those that it starts with multiprocessing, run the kept code."""
    keeper = keeper_of_environment()
    if keeper is None:
        return
    _patch_loader(keeper)
    _patch_open_code(keeper)
    _patch_finder(keeper)
    _watch_writes(keeper)
    for name, patch in _AFTER_IMPORT.items():
        if _imp.is_frozen(name):  # such a module, like linecache in Python 3.15, never reaches the patched finder
            __import__(name)
        if name in sys.modules:
            patch(keeper, sys.modules[name])
    _take_script(keeper)
    if sys.excepthook is sys.__excepthook__ and sys.version_info < (3, 13):
        _patch_excepthook(keeper)


# ---- imports --------------------------------------------------------------------------------------------------


def _patch_loader(keeper: Keeper) -> None:
    loader_class: Any = external.SourceFileLoader
    original_code = loader_class.get_code
    original_source = loader_class.get_source

    def get_code(loader: "Any", fullname: str) -> "CodeType":
        path = os.fsdecode(loader.get_filename(fullname))
        if fullname in getattr(sys.modules.get("importlib"), "_RELOADING", ()):
            keeper.use_present(path)  # the script asks for that with `importlib.reload`
            return original_code(loader, fullname)
        file = keeper.take(path, fullname or "")
        if file is None:
            return original_code(loader, fullname)
        return _cached_code(file, lambda: original_code(loader, fullname)) or loader.source_to_code(file.source, path)

    def get_source(loader: "Any", fullname: str) -> str | None:
        file = keeper.running(os.fsdecode(loader.get_filename(fullname)))
        if file is None or file.source is None:
            return original_source(loader, fullname)
        return external.decode_source(file.source)

    loader_class.get_code = get_code
    loader_class.get_source = get_source


def _cached_code(file: KeptFile, load: "Callable[[], CodeType]") -> "CodeType | None":
    """Load an unchanged file in the usual way, which saves its compilation. Return None for a changed one."""
    status = status_of(file.path)
    if not file.is_unchanged() or has_stale_bytecode(file.path, status):
        return None
    code = load()
    return code if status_of(file.path) == status else None


def _patch_open_code(keeper: Keeper) -> None:
    """`runpy`, and thus each spawned process, reads a script with this function. So do perdure's own runners."""
    original = io.open_code

    def open_code(path: str) -> "Any":
        file = keeper.take(os.fsdecode(path))
        if file is None or file.source is None:
            return original(path)
        return io.BytesIO(file.source)

    io.open_code = open_code


def _patch_finder(keeper: Keeper) -> None:
    finder_class: Any = external.PathFinder
    original = finder_class.find_spec

    def find_spec(_: type, fullname: str, path: "Sequence[str] | None" = None, target: object = None) -> "Any":
        search = sys.path if path is None else path
        relinked = keeper.with_first_links(search)
        spec = keeper.find(fullname, relinked or search, original(fullname, relinked or path, target))
        if spec is not None and fullname in _AFTER_IMPORT:
            _patch_after_import(keeper, spec)
        return spec

    finder_class.find_spec = classmethod(find_spec)


def _watch_writes(keeper: Keeper) -> None:
    def audit(event: str, arguments: "tuple[Any, ...]") -> None:  # this runs for every event, so it must be quick
        if event == "open":
            if arguments[2] & (os.O_WRONLY | os.O_RDWR):
                note(arguments[0])
        elif event == "os.rename":
            note(arguments[1])

    def note(path: "Any") -> None:
        if not isinstance(path, int) and (name := os.fsdecode(path)).endswith(".py"):
            keeper.note_write(name)

    sys.addaudithook(audit)


def _patch_after_import(keeper: Keeper, spec: "ModuleSpec") -> None:
    loader: Any = spec.loader
    if not isinstance(loader, external.SourceFileLoader):
        return
    execute = loader.exec_module

    def exec_module(module: "Any") -> None:
        execute(module)
        _AFTER_IMPORT[spec.name](keeper, module)

    vars(loader)["exec_module"] = exec_module


def _patch_linecache(keeper: Keeper, linecache: "Any") -> None:
    """Tracebacks, `inspect`, and thus TorchScript, Triton and `torch.compile`, read source through `linecache`."""
    original = getattr(linecache, "updatecache", None)
    if original is None:  # one of the user's modules has that name
        return

    def updatecache(filename: str, *arguments: object, **keywords: object) -> list[str]:
        file = keeper.running(str(filename))
        if file is None or file.source is None:
            return original(filename, *arguments, **keywords)
        lines = io.StringIO(external.decode_source(file.source)).readlines()
        if lines and not lines[-1].endswith("\n"):
            lines[-1] += "\n"
        linecache.cache[filename] = (len(file.source), None, lines, filename)  # without a time, it stays valid
        return lines

    linecache.updatecache = updatecache


def _patch_spawning(_: Keeper, util: "Any") -> None:
    """The start methods `spawn` and `forkserver` start new interpreters through this function."""
    original = util.spawnv_passfds

    def spawnv_passfds(path: "Any", args: "list[Any]", passfds: "Any") -> int:
        args = list(args)
        if "-c" in args[:-1]:
            at = args.index("-c") + 1
            args[at] = _BEGIN_STATEMENT + args[at]
        return original(path, args, passfds)

    util.spawnv_passfds = spawnv_passfds


_AFTER_IMPORT: "dict[str, Callable[[Keeper, Any], None]]" = {
    "linecache": _patch_linecache,
    "multiprocessing.util": _patch_spawning,
    "multiprocess.util": _patch_spawning,  # the fork of multiprocessing that Hugging Face's datasets uses
}


# ---- the script -----------------------------------------------------------------------------------------------


def _take_script(keeper: Keeper) -> None:
    """Keep the script of `python SCRIPT`. If it has changed, have the interpreter run the kept version instead.

    The interpreter reads a script in C. But it leaves a path that has an importer, such as an archive, to `runpy`.
    """
    path = sys.argv[0]
    if not path.endswith(".py"):
        return
    if not os.path.isabs(path):
        path = os.path.join(os.getcwd(), path)
    file = keeper.take(path)
    if file is None or file.source is None or file.is_unchanged():
        return
    source = file.source
    runpy: Any = __import__("runpy")
    original = runpy._run_module_as_main

    def run_script(*_: object) -> None:
        runpy._run_module_as_main = original
        del sys.path_importer_cache[path]
        sys.path.remove(path)
        if not sys.flags.safe_path:
            sys.path.insert(0, file.script_directory or real_directory(path))
        names = vars(sys.modules["__main__"])
        names.update(names_of_script(path))
        exec(compile(source, path, "exec", dont_inherit=True), names)

    runpy._run_module_as_main = run_script
    sys.path_importer_cache[path] = external.FileFinder(path)


def _patch_excepthook(keeper: Keeper) -> None:
    """Before Python 3.13, the interpreter's own hook shows the lines of the present files."""

    def excepthook(kind: type[BaseException], error: BaseException, trace: "TracebackType | None") -> None:
        files = [keeper.running(path) for path in _files_in(error)]
        if all(file is None or file.is_unchanged() for file in files):
            sys.__excepthook__(kind, error, trace)
        else:
            __import__("traceback").print_exception(kind, error, trace)

    sys.excepthook = excepthook


def _files_in(error: BaseException) -> set[str]:
    """Return the files in the tracebacks of `error` and of its causes."""
    paths: set[str] = set()
    seen: set[int] = set()
    each: BaseException | None = error
    while each is not None and id(each) not in seen:
        seen.add(id(each))
        trace = each.__traceback__
        while trace is not None:
            paths.add(trace.tb_frame.f_code.co_filename)
            trace = trace.tb_next
        each = each.__cause__ or each.__context__
    return paths
