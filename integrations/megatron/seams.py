"""Shorthands for patching Megatron with `protocol/patching`."""

from collections.abc import Callable
from typing import Any

from ...protocol.patching.internals import Internals, UnsupportedVersion, parts_of
from ...protocol.patching.internals import Names as Seams
from ...protocol.patching.patches import PERMANENT, argument, fields_of
from ...protocol.patching.patches import Around as Replacement
from ...protocol.patching.patches import ignored as skipped

__all__ = ["Replacement", "Seams", "UnsupportedVersion", "argument", "fields_of", "parts_of", "skipped"]


def check(framework: str, tested: str, seams: Seams) -> None:
    advice = f"Use a version that perdure was checked against ({tested}), or run without perdure.megatron"
    Internals("perdure.megatron", framework, seams, advice).require()


def replace(holder: Any, name: str, replacement: Replacement, *, everywhere: bool = False) -> None:
    PERMANENT.wrap(holder, name, replacement, also_in=("megatron", "__main__") if everywhere else ())


def when_imported(name: str, action: Callable[[], None]) -> None:
    PERMANENT.when_imported(name, lambda module: action())
