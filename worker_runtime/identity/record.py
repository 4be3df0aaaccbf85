"""Stores the values that a training chooses once, such as a logger's version or a tracker's run ID.

Each value is a small file that the first rank to ask creates, so ranks agree without communicating. The files of one
run are in a directory below `save`, or without it below the run directory. A job takes over the latest run of its
training if there is a checkpoint to continue from, or if the job has begun that run before Slurm requeued it. If the
trainer keeps its checkpoints by itself, the same job ID suffices. Any other job begins a new run.

With `lazy_save`, the files stay in the run directory until a checkpoint has created `save`, and are then copied there.
"""

import hashlib
import json
import os
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from fnmatch import filter as matching
from functools import cached_property
from typing import Any

from ...checkpoint_io.directory.training_file import lists_framework_checkpoints
from ...checkpoint_io.format.side_files import RUN_VALUES
from ...checkpoint_io.restore.outages import patiently
from ...checkpoint_io.storage.location import Location, location_of, storage
from ...protocol.host.notes import Warn
from ...protocol.messages.agent_rank import Enter
from ...protocol.patching.patches import PERMANENT
from ...protocol.training import start_time_of, training_id_of

DIRECTORY = RUN_VALUES
FORMAT = 1


class RunRecord:
    """One rank's access to the run's values in one round. `warn` logs a warning."""

    def __init__(self, enter: Enter, warn: Warn) -> None:
        self.rank = enter.rank
        self.has_trained = False
        """Whether a framework's training has begun in this round."""
        self._enter = enter
        self._warn = warn
        self._counts = Counter[str]()
        self._values: dict[str, Any] = {}

    def numbered(self, key: str) -> str:
        """Return a key for the next use of `key` in this round, such as the second logger in one directory."""
        self._counts[key] += 1
        return f"{key} {self._counts[key]}"

    def began(self) -> datetime:
        """Return the local time at which the run began."""
        seconds = start_time_of(self._enter.attempt_id)
        first = datetime.fromtimestamp(seconds) if seconds else datetime.now()
        return datetime.fromisoformat(self.value("began", first.isoformat))

    def value[T](self, key: str, create: Callable[[], T]) -> T:
        """Return the run's value for `key`. If there is none yet, `create` returns it."""
        stored = self.get(key)
        return self.put(key, create()) if stored is None else stored

    def get(self, key: str) -> Any:
        """Return the run's value for `key`, or None."""
        if key not in self._values:
            try:
                stored = json.loads(self._patiently(lambda: storage(self._path(key)).read_limited()))
                if stored["format"] != FORMAT:
                    raise ValueError(f"format {stored['format']} needs a newer perdure")
                self._values[key] = stored["value"]
            except (FileNotFoundError, NotADirectoryError):
                pass
            except (OSError, ValueError, KeyError, TypeError) as error:
                self._warn_of(error)
        return self._values.get(key)

    def put[T](self, key: str, value: T, *, replace: bool = False) -> T:
        """Store `value` and return it. Unless `replace` is set, a value that another rank has stored first wins."""
        data = json.dumps({"format": FORMAT, "key": key, "value": value}).encode() + b"\n"
        is_first = True
        try:
            self._patiently(self._create_directory)
            self._patiently(lambda: storage(self._path(key)).write(data, replace=replace))
        except FileExistsError:
            is_first = False
        except OSError as error:
            self._warn_of(error)
        if is_first or self.get(key) is None:
            self._values[key] = value
        return self._values[key]

    def copy_to_lazy_save(self) -> bool:
        """Copy the values from the run directory to a `save` that was missing. Return whether it exists by now."""
        settings = self._enter.settings
        if settings.save is None or not settings.lazy_save:
            return False
        save = location_of(settings.save)
        if not save.exists():
            return False
        for run in _entries(_run_directory() / DIRECTORY, f"{self._training}-*"):
            copy = save / DIRECTORY / run.name
            storage(copy).make()
            for file in _entries(run, "*.json"):
                with suppress(FileExistsError):
                    storage(copy / file.name).write(storage(file).read_limited(), replace=False)
        return True

    def _patiently[T](self, request: Callable[[], T]) -> T:
        return patiently(request, self._enter.settings.save_timeout)

    def _path(self, key: str) -> Location:
        return self._directory / f"{_digest(key)}.json"

    @property
    def _training(self) -> str:
        """The beginning of the names of this training's runs."""
        return f"function{self._enter.function}-{training_id_of(self._enter.attempt_id):08x}"

    @cached_property
    def _directory(self) -> Location:
        enter = self._enter
        save = self._enter.settings.save
        if enter.settings.lazy_save and not self.copy_to_lazy_save():
            save = None
        home = location_of(save) if save else _run_directory()
        training = self._training
        job = _digest(enter.job)
        latest = max(_entries(home / DIRECTORY, f"{training}-*"), key=str, default=None)
        has_checkpoint = enter.resume is not None or bool(save and lists_framework_checkpoints(home))
        is_requeued = os.environ.get("SLURM_RESTART_COUNT", "0") not in ("", "0")
        may_resume = enter.settings.trainer_save_dir or not save  # the trainer may have checkpoints of its own
        if latest is not None and (has_checkpoint or ((is_requeued or may_resume) and latest.name.endswith(job))):
            return latest
        return home / DIRECTORY / f"{training}-{enter.attempt_id:016x}-{job}"

    def _create_directory(self) -> None:
        """Create the run's directory, and delete those of earlier runs."""
        directory = self._directory
        if not directory.exists():
            storage(directory).make()
            for each in set(_entries(directory.parent, f"function{self._enter.function}-*")) - {directory}:
                storage(each).delete()

    def _warn_of(self, error: Exception) -> None:
        reason = getattr(error, "strerror", None) or error
        self._warn(f"cannot use {DIRECTORY} ({reason}), so a restart may log to another directory or tracker run")


def _run_directory() -> Location:
    return location_of(os.environ.get("PERDURE_RUN_DIR", "."))


def _entries(directory: Location, pattern: str) -> list[Location]:
    try:
        return [directory / name for name in matching(storage(directory).names(), pattern)]
    except (FileNotFoundError, NotADirectoryError):
        return []


def _digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:16]


class _Process:
    record: RunRecord | None = None
    pid = 0


def set_current(record: RunRecord | None) -> None:
    _Process.record, _Process.pid = record, os.getpid()


def current() -> RunRecord | None:
    """Return the record of the running round. A forked child has none."""
    return _Process.record if _Process.pid == os.getpid() else None


def intercept(module: str, name: str, around: Callable[..., Any], *, in_all_modules: bool = False) -> None:
    """In rounds, route a function or `Class.method` through `around(record, original, ...)`, once it is imported.

    A version of the library that lacks the name stays unchanged.

    in_all_modules: also reach the modules other than the script that have already imported the function by name.
    """

    def call(original: Any, /, *args: Any, **kwargs: Any) -> Any:
        record = current()
        return original(*args, **kwargs) if record is None else around(record, original, *args, **kwargs)

    def patch(loaded: Any) -> None:
        kind, _, function = name.rpartition(".")
        owner = getattr(loaded, kind, None) if kind else loaded
        importers: set[str] = set() if kind else {"__main__"}
        if in_all_modules:
            importers |= {each.partition(".")[0] for each in list(sys.modules)}
        if hasattr(owner, function):
            PERMANENT.wrap(owner, function, call, also_in=importers)

    PERMANENT.when_imported(module, patch)
