"""Distinguishes the user's code from that of libraries, by where it is stored."""

import os
import sysconfig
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


def is_library(file: str) -> bool:
    """Whether `file` belongs to perdure, the standard library or an installed package. Reads no file."""
    return file.startswith(_LIBRARY_PREFIXES) or is_installed(file)


def is_framework(file: str) -> bool:
    """Whether `file` belongs to an installed framework that perdure has an adapter for."""
    return any(f"-packages/{name}/" in file for name in LIBRARIES - {"perdure", "torch"})


def is_generated(file: str, function: str) -> bool:
    """Whether a frame is a constructor that `dataclass` or `namedtuple` has compiled, which has no line to show.

    The name of the file does not suffice, because a script of `python -c` has the same.
    """
    return file == "<string>" and function in ("__init__", "<lambda>")


def is_user_frame(file: str, function: str) -> bool:
    """Whether a frame is at a line that the user has written."""
    return not is_library(file) and not is_generated(file, function)


def is_installed(path: str | Path) -> bool:
    """Whether `path` is among the packages of any environment. One may use those of another, such as a container's."""
    enclosed = f"/{path}/"
    return "/site-packages/" in enclosed or "/dist-packages/" in enclosed


@cache
def has_libraries(directory: Path) -> bool:
    """Whether `directory` itself holds the standard library or installed packages, as after `pip install --target`."""
    return directory == Path(os.__file__).parent or any(directory.glob("*.dist-info"))
