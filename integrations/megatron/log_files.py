"""Keeps a full disk from ending a job through TensorBoard's event files or Megatron's `progress.txt`.

A recipe keeps these files beside its checkpoints, so one quota covers all of them. A record that does not fit is
dropped, with one warning. The part of it that was written is cut off, because no reader gets past a partial record.

The patches of TensorBoard last as long as the process, because some versions of Megatron-LM create their writer before
`pretrain()`. They concern TensorBoard's own file layer. If TensorFlow is installed, TensorBoard writes through that.
"""

import functools
import math
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import Any

from ...protocol.host.files import FULL
from ...protocol.patching.patches import PERMANENT, Call, Patches, imported_value
from ...worker_runtime import Round
from ...worker_runtime.training.job_requests import report_detail, report_warning
from .protocols import Config

FILE_LAYER = "tensorboard.compat.tensorflow_stub.io.gfile"
RECORDS = "tensorboard.summary.writer.record_writer"
PROGRESS_LOG = "progress.txt"


@functools.cache
def guard_event_files() -> None:
    """Make the TensorBoard writers that this process creates from now on outlast a full disk."""
    PERMANENT.when_imported(FILE_LAYER, _patch_file_layer)
    PERMANENT.when_imported(RECORDS, _patch_records)


def _patch_file_layer(module: Any) -> None:
    if imported_value(FILE_LAYER, "LocalFileSystem.makedirs") is not None:
        PERMANENT.wrap(module.LocalFileSystem, "makedirs", _make_directories)


def _patch_records(module: Any) -> None:
    if hasattr(module, "RecordWriter"):
        PERMANENT.intercept(module.RecordWriter, "__init__", _replace_file)


def _make_directories(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Leave a directory that does not fit to `EventFile`, which creates it later."""
    try:
        original(*args, **kwargs)
    except OSError as error:
        if error.errno not in FULL:
            raise


def _replace_file(call: Call) -> None:
    """Give a new `RecordWriter` an `EventFile`, unless it writes to a URL or through TensorFlow."""
    file = call.get(1, "writer")
    local_kind = imported_value(FILE_LAYER, "LocalFileSystem")
    if type(getattr(file, "fs", None)) is local_kind:
        call.set(1, "writer", EventFile(os.fsdecode(file.filename)))


class EventFile:
    """The file of one `RecordWriter`, which passes one whole record to each `write`, on TensorBoard's thread.

    The first record that does not fit is held back, and is the first to be written once there is space. A running
    TensorBoard may have read a part of it before that was cut off, and then expects the rest. And in a new file, that
    record names the format's version.
    """

    def __init__(self, path: str) -> None:
        self.closed = False
        self._path = path
        self._directory = os.path.dirname(path) or os.curdir
        self._has_directory = False
        self._held = b""
        self._has_warned = False
        self._lock = threading.Lock()  # the training's thread may flush

    def write(self, record: bytes) -> None:
        with self._lock:
            self._write_held()
            if not self._held:
                self._held = record
                self._write_held()

    def flush(self) -> None:
        with self._lock:
            self._write_held()

    def close(self) -> None:
        self.flush()
        self.closed = True

    def _write_held(self) -> None:
        if not self._held:
            return
        start = None
        try:
            if not self._has_directory:
                os.makedirs(self._directory, exist_ok=True)
                self._has_directory = True
            with open(self._path, "ab") as file:  # NFS reports an exceeded quota when the file is closed
                start = file.tell()
                file.write(self._held)
        except OSError as error:
            if error.errno not in FULL:
                raise
            if start is not None:
                self._cut_off(start)
            self._warn(error)
        else:
            self._held = b""

    def _cut_off(self, start: int) -> None:
        try:
            os.truncate(self._path, start)
        except OSError:  # a copy-on-write file system needs space even for that
            written = os.path.getsize(self._path) - start
            self._held = self._held[written:]

    def _warn(self, error: OSError) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        # The text has no file name, so that the job logs it only once although each restart has a new file.
        text = f"TensorBoard's records in {self._directory} are dropped until there is space again: {error.strerror}"
        with suppress(OSError):  # an error would end TensorBoard's thread
            report_warning(text)


def guard_progress_log(patches: Patches, round: Round, loop: object, config: Config) -> None:
    """Make the progress log outlast errors of the storage in this round. `loop` is the module of Megatron's loop."""
    if hasattr(loop, "append_to_progress_log"):
        patches.wrap(loop, "append_to_progress_log", functools.partial(_append_line, config), also_in=("megatron",))
    if hasattr(loop, "get_start_time_from_progress_log"):
        patches.wrap(loop, "get_start_time_from_progress_log", functools.partial(_read_start, round))


def _append_line(config: Config, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Replace `append_to_progress_log`. Only rank 0 writes, after the barrier. The parameters differ by version."""
    try:
        original(*args, **kwargs)
    except OSError as error:
        save = str(config.checkpoint.save)
        with suppress(OSError), open(os.path.join(save, PROGRESS_LOG), "r+b") as file:
            file.truncate(file.read().rfind(b"\n") + 1)
        report_warning(f"lines are missing in {PROGRESS_LOG} in {save}: {error.strerror}")


def _read_start(round: Round, original: Callable[..., object], *args: Any, **kwargs: Any) -> object:
    """Replace `get_start_time_from_progress_log`, which fails at each save if the line "Starting job" was dropped.

    Its result is the time and the count of operations at that start. Megatron derives only the cumulative throughput in
    the next line from them, so that figure becomes "nan".
    """
    try:
        return original(*args, **kwargs)
    except (OSError, AssertionError, IndexError, ValueError) as error:
        if round.rank == 0:
            report_detail(f"the cumulative throughput in {PROGRESS_LOG} is unknown: {error}")
        return datetime.min, math.nan
