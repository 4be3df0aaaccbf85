"""Distinguishes the user's code from that of libraries, by where it is stored.

Megatron usually runs from a checkout, as in the NeMo image. It is then a library that the user may edit. So perdure
notices edits and locates errors in all *editable* files, and otherwise treats such a Megatron like an installed one.
"""

import os
import re
import sys
import sysconfig
from collections.abc import Iterable
from functools import cache
from pathlib import Path

from .frameworks import FRAMEWORKS

LIBRARIES = frozenset(
    {"perdure", "torch", *(name.partition(".")[0] for spec in FRAMEWORKS.values() for name in spec.modules)}
)
"""The packages that are libraries even in a clone beside the script."""

_PACKAGE = Path(__file__).absolute().parents[1]
OURS = tuple(f"{_PACKAGE / name}/" for name in ("worker_runtime", "protocol", "checkpoint_io", "integrations"))
"""The path prefixes of perdure's code in a rank."""
_ENVIRONMENT = tuple(f"{sysconfig.get_path(name)}/" for name in ("stdlib", "platstdlib", "purelib", "platlib"))
_LIBRARY_PREFIXES = (*OURS, *_ENVIRONMENT, "<frozen ", "<internal>")
"""One of Megatron Bridge's compiled dependencies runs code with the last name at the process's exit."""
_MEGATRON_PACKAGE = re.compile("/megatron/(core|bridge|training|legacy|post_training|energon|inference|rl)/")


def is_editable(file: str) -> bool:
    """Whether `file` belongs to neither perdure, the standard library nor an installed package. Reads no file."""
    return not file.startswith(_LIBRARY_PREFIXES) and not is_installed(file)


def is_library(file: str) -> bool:
    """Whether `file` is not editable, or is a module of Megatron. For a process that runs `file`."""
    return not is_editable(file) or _is_imported_from_megatron(file)


def _is_imported_from_megatron(file: str) -> bool:
    """Whether this process has imported `file` as a part of `megatron`. A user's directory may have that name too."""
    for match in re.finditer("/(?=megatron/)", file):
        name = file[match.end() :].removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        if getattr(sys.modules.get(name), "__file__", None) == file:
            return True
    return False


def megatron_checkout_in(stack: Iterable[str]) -> set[str]:
    """Return the files of a checkout of Megatron among those of another process's stack, which begins innermost.

    Only the paths are known. They show nothing if the script itself has such a path, as in `~/megatron/training`.
    """
    editable = [file for file in stack if is_editable(file) and not file.startswith("<")]
    if not editable or _MEGATRON_PACKAGE.search(editable[-1]):
        return set()
    return set(filter(_MEGATRON_PACKAGE.search, editable))


def is_framework(file: str) -> bool:
    """Whether `file` belongs to an installed framework that perdure has an adapter for."""
    return any(f"-packages/{name}/" in file for name in LIBRARIES - {"perdure", "torch"})


def is_generated(file: str, function: str) -> bool:
    """Whether a frame is a constructor that `dataclass` or `namedtuple` has compiled, which has no line to show.

    The name of the file does not suffice, because a script of `python -c` has the same.
    """
    return file == "<string>" and function in ("__init__", "<lambda>")


def is_editable_frame(file: str, function: str) -> bool:
    """Whether a frame is at a line that the user may have written."""
    return is_editable(file) and not is_generated(file, function)


def is_installed(path: str | Path) -> bool:
    """Whether `path` is among the packages of any environment. One may use those of another, such as a container's."""
    enclosed = f"/{path}/"
    return "/site-packages/" in enclosed or "/dist-packages/" in enclosed


@cache
def has_libraries(directory: Path) -> bool:
    """Whether `directory` itself holds the standard library or installed packages, as after `pip install --target`."""
    return directory == Path(os.__file__).parent or any(directory.glob("*.dist-info"))
