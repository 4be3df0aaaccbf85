"""Gives the libraries that name a directory after the current time the time at which the run began."""

from datetime import datetime
from types import ModuleType
from typing import Any

from ...protocol.patching.patches import PERMANENT
from .record import current


def install() -> None:
    # torchtitan names its TensorBoard directory after the time. Version 0.4 has moved that module.
    for name in ("hydra.core.utils", "torchtitan.components.metrics", "torchtitan.observability.metrics"):
        PERMANENT.when_imported(name, _stop_clock)


class _RunClock(datetime):
    @classmethod
    def now(cls, tz: Any = None) -> Any:
        record = current()
        return datetime.now(tz) if record is None or tz is not None else record.began()


def _stop_clock(module: ModuleType) -> None:
    if getattr(module, "datetime", None) is datetime:
        PERMANENT.replace(module, "datetime", _RunClock)
