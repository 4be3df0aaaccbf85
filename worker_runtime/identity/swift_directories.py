"""Keeps the output directory of ms-swift, which adds a new version and the time to its name at each start."""

from typing import Any

from .record import RunRecord, intercept


def install() -> None:
    intercept("swift.utils.utils", "add_version_to_work_dir", _versioned_directory, in_all_modules=True)


def _versioned_directory(record: RunRecord, original: Any, work_dir: str, *args: Any, **kwargs: Any) -> str:
    new: str = original(work_dir, *args, **kwargs)  # a collective, which no rank may skip
    return record.value(record.numbered(f"ms-swift {work_dir}"), lambda: new)
