"""Checkpoints: staged in the training thread, written by another process, committed by the controller.

Under `perdure run`, use `round.checkpointer`. The functions of this package also work without a controller.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

__all__ = ["async_save", "load", "read_back", "save"]

if TYPE_CHECKING:
    from .api.drop_in import async_save, load, save
    from .api.load import read_back

_HOMES = {"async_save": "api.drop_in", "load": "api.drop_in", "save": "api.drop_in", "read_back": "api.load"}
"""Imported on first use, because they need torch and most importers of this package must not load it."""


def __getattr__(name: str) -> Any:
    if name in _HOMES:
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
