"""Turns an error of the storage in one of Megatron's saves into a result on which all ranks agree.

An exception that only some ranks see would leave the others waiting in a collective. So each place has its own rule:

1. torch and NVRx raise the errors of the shards on all ranks at once, as a `CheckpointException`.
2. The functions that write one small file, such as the state of a data loader, only record their error.
3. Once the shards are written, only barriers of all ranks follow. Each of them becomes an agreement, which a rank with
   an `OSError` can join from outside of Megatron's function.

All ranks leave the save at the first agreement after an error. Any other exception is a fault of its rank.
"""

import os
import re
import threading
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystem

from .....protocol.host.notes import described
from .....protocol.host.paths import is_same_directory
from .....protocol.patching.patches import Patches
from ..collectives import distributed, first_of_any_rank

SMALL_WRITES = ("ensure_directory_exists", "save_config", "save_integrity_manifest")
"""The functions for rule 2 in Megatron's modules, apart from `torch.save`."""
PROBE_NAME = ".perdure_probe"
PROBE_BYTES = 4 << 20
_QUOTED_ERRNO = re.compile(r"\[Errno (\d+)\]")


class WriteFailure(NamedTuple):
    """Why a save has failed, on which rank, and with which `errno`, if that is known."""

    why: str
    rank: int
    error_number: int | None


class _Abandoned(BaseException):
    """Leaves Megatron's function on all ranks. Like a `CheckpointException`, it passes an `except Exception`."""

    def __init__(self, failure: WriteFailure) -> None:
        super().__init__(failure.why)
        self.failure = failure


class WriteGuard:
    """The errors of one save on this rank.

    Args:
        checkpoint: The directory that the save writes, or None for a URL.
        modules: Megatron's modules that call the `SMALL_WRITES`.
        is_on: False lets all errors pass, as for a save that the script has called for.

    Attributes:
        only_barriers_follow: Whether rule 3 applies to this rank, from now until its next barrier.
    """

    def __init__(self, checkpoint: Path | None, modules: Iterable[Any], *, is_on: bool) -> None:
        self.only_barriers_follow = False
        self._is_on = is_on
        self._checkpoint = checkpoint
        self._modules = tuple(modules)
        self._thread = threading.current_thread()
        self._failure: WriteFailure | None = None

    def attempt(self, function: Callable[[], None]) -> WriteFailure | None:
        """Like `write`, for a function of perdure that makes no collective call."""
        try:
            function()
        except OSError as error:
            if not self._is_on:
                raise
            self.note(error)
        return self.agree()

    def write(self, function: Callable[[], None]) -> WriteFailure | None:
        """Call Megatron's `function` on all ranks, and return why the save has failed on any, or None."""
        self.only_barriers_follow = False
        if not self._is_on:
            function()
            return None
        try:
            with self.recording(), Patches() as patches:
                patches.wrap(distributed, "barrier", self._barrier)
                function()
        except _Abandoned as abandoned:
            return abandoned.failure
        except OSError as error:
            if not self.only_barriers_follow:
                raise
            self.note(error)
        return self.agree()

    def agree(self) -> WriteFailure | None:
        """Return why the save has failed on any rank so far, or None. This is a collective call."""
        self.only_barriers_follow = False
        return first_of_any_rank(self._failure)

    @contextmanager
    def recording(self) -> Generator[None]:
        """Apply rules 1 and 2. An error of the shards ends the block."""
        if not self._is_on:
            yield
            return
        with Patches() as patches:
            patches.wrap(torch, "save", self._torch_save)
            patches.wrap(FileSystem, "create_stream", self._create_stream)
            for module in self._modules:
                for name in filter(partial(hasattr, module), SMALL_WRITES):
                    patches.wrap(module, name, self._write_small_file)
            try:
                yield
            except CheckpointException as error:
                self._note_shards(error)

    def note(self, error: BaseException, rank: int | None = None) -> None:
        """Record an error of this rank, or of `rank`. Only the first one is kept."""
        if self._failure is not None:
            return
        if rank is None:
            rank = int(distributed.get_rank())
        cause = _os_error_of(error) or self._probe()
        if cause is None:
            why = described(error).partition("\n")[0]
            self._failure = WriteFailure(f"{why} (rank {rank})", rank, None)
        else:
            self._failure = WriteFailure(f"{cause.strerror} (rank {rank})", rank, cause.errno)

    def _note_shards(self, error: CheckpointException) -> None:
        causes = {rank: cause for rank, (cause, _) in error.failures.items()}
        if not all(map(_may_be_storage, causes.values())):
            raise error
        if distributed.get_rank() == 0:  # with NVRx, no other rank has the causes
            rank = min(causes, default=0)
            self.note(causes.get(rank, error), rank)

    def _barrier(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if args or kwargs or threading.current_thread() is not self._thread:
            return original(*args, **kwargs)
        if failure := self.agree():
            raise _Abandoned(failure)
        return None

    def _write_small_file(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        try:
            original(*args, **kwargs)
        except Exception as error:
            if not _may_be_storage(error) or threading.current_thread() is not self._thread:
                raise
            self.note(error)

    def _torch_save(self, original: Callable[..., None], obj: object, f: object, *args: Any, **kwargs: Any) -> None:
        if isinstance(f, str | os.PathLike):
            self._write_small_file(original, obj, f, *args, **kwargs)
        else:  # a part of a shard
            original(obj, f, *args, **kwargs)

    @contextmanager
    def _create_stream(
        self, original: Callable[..., Any], system: object, path: str, *args: Any, **kwargs: Any
    ) -> Generator[object]:
        """With several threads per rank, torch drops their errors, and completes a checkpoint that lacks a shard."""
        try:
            with original(system, path, *args, **kwargs) as stream:
                yield stream
        except Exception as error:
            if is_same_directory(Path(path).parent, self._checkpoint) and _may_be_storage(error):
                self.note(error)
            raise

    def _probe(self) -> OSError | None:
        """Return the error of a small write beside the failed one. torch's zip writer often loses the error number."""
        if self._checkpoint is None:
            return None
        path = self._checkpoint / f"{PROBE_NAME}{distributed.get_rank()}"
        try:
            with open(path, "wb") as file:
                file.write(os.urandom(PROBE_BYTES))  # a file system may compress zeros
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            return error
        finally:
            with suppress(OSError):
                path.unlink()
        return None


def _may_be_storage(error: BaseException) -> bool:
    """torch's zip writer and NVRx's workers raise a plain RuntimeError. Errors of CUDA and NCCL are subclasses."""
    return isinstance(error, OSError) or type(error) is RuntimeError


def _os_error_of(error: BaseException) -> OSError | None:
    """Return the operating system's error that `error` has, follows or quotes."""
    for each in (error, error.__cause__, error.__context__):
        if isinstance(each, OSError) and each.strerror:
            return each
    quoted = _QUOTED_ERRNO.search(str(error))
    if quoted is None:
        return None
    number = int(quoted[1])
    return OSError(number, os.strerror(number))
