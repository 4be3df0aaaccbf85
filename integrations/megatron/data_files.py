"""Makes the files that Megatron derives from a data set appear whole, or not at all.

Megatron and Bridge write their indices and packed data in place, and later trust any file that exists. After a kill or
a full quota, each later round would fail on a short file, or train on a part of the data. So each file is written in a
hidden directory beside its place, and then renamed. The next complete write removes what killed writers have left.

The patches are permanent, because a script may prepare its data before `pretrain()`. They leave numpy itself alone, and
the paths of Megatron's storage client too. An index's `description.txt` needs no care, because nothing reads it.
"""

import errno
import os
import secrets
import shutil
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path, PosixPath
from types import ModuleType
from typing import IO, Any

from ...protocol.host.files import delete_tree
from ...protocol.patching.patches import Call, Patches
from ...worker_runtime.training.boundary.files import is_url

CORE = "megatron.core.datasets"
BRIDGE = "megatron.bridge.data"
LINE_INDEX = f"{BRIDGE}.datasets.utils"
NUMPY_USERS = {
    f"{CORE}.gpt_dataset": "numpy",
    f"{CORE}.blended_dataset": "numpy",
    f"{CORE}.masked_dataset": "numpy",
    LINE_INDEX: "np",
}
"""The modules that save an index, each with its name for numpy."""
PACKER = f"{BRIDGE}.packing.offline"
CONVERTER = f"{BRIDGE}.builders.gpt_sft"
"""The module that stores a data set of Hugging Face as JSONL."""
OPTIONAL_INTERNALS = ("_write_hf_examples", "_index_file_exists")
IMPORTERS = ("megatron", "__main__")


@cache
def write_data_files_whole(patches: Patches) -> None:
    """Patch each of Megatron's modules that writes such files, when it is imported. A second call does nothing."""

    def replace_numpy(name: str, module: ModuleType) -> None:
        if hasattr(module, name):
            patches.replace(module, name, _WholeSaves(getattr(module, name)))

    def wrap(name: str, around: Callable[..., Any], module: ModuleType) -> None:
        if hasattr(module, name):
            patches.wrap(module, name, around, also_in=IMPORTERS)

    for module, name in NUMPY_USERS.items():
        patches.when_imported(module, partial(replace_numpy, name))
    patches.when_imported(PACKER, partial(wrap, "prepare_gpt_sft_packed_data", _pack))
    patches.when_imported(CONVERTER, partial(wrap, "_write_hf_examples", _convert))
    patches.when_imported(LINE_INDEX, partial(wrap, "_index_file_exists", _has_line_index))


@contextmanager
def staged(path: str | os.PathLike[str]) -> Generator[Path]:
    """Yield a path with the same name, whose file becomes `path` if the block succeeds.

    Several ranks or jobs may build the same file at once, with the same content. The first to finish removes the
    others' files, because they look like those of killed writers.
    """
    final = Path(path)
    if final.is_symlink():
        final = final.parent / final.readlink()
    own = final.with_name(f".{final.name}.unfinished") / secrets.token_hex(8)
    temporary = own / Path(path).name
    with suppress(FileNotFoundError):  # another writer has just finished
        own.mkdir(parents=True)
    try:
        yield temporary
        with open(temporary, "rb") as file:
            os.fsync(file.fileno())
        os.rename(temporary, final)
    except OSError as error:
        was_overtaken = error.errno in (errno.ENOENT, errno.ESTALE) and not own.exists() and final.exists()
        if not was_overtaken:
            raise
    else:
        delete_tree(own.parent)
    finally:
        shutil.rmtree(own, ignore_errors=True)
        with suppress(OSError):
            own.parent.rmdir()


def _is_local(path: object) -> bool:
    return isinstance(path, str | PosixPath) and not is_url(str(path))


class _WholeSaves:
    """Takes the place of numpy in one module."""

    def __init__(self, numpy: Any) -> None:
        self._numpy = numpy

    def __getattr__(self, name: str) -> Any:
        return getattr(self._numpy, name)

    def save(self, file: Any, *args: Any, **kwargs: Any) -> None:
        if not _is_local(file):
            self._numpy.save(file, *args, **kwargs)
            return
        with staged(str(file).removesuffix(".npy") + ".npy") as temporary:
            self._numpy.save(temporary, *args, **kwargs)


class _WholeWrites(PosixPath):
    """A path whose `with path.open("w")` is staged. So is that of each path that is derived from it."""

    def open(self, mode: str = "r", *args: Any, **kwargs: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        if mode != "w":
            return Path(self).open(mode, *args, **kwargs)  # pyright: ignore[reportUnknownVariableType]
        return self._open_staged(*args, **kwargs)

    @contextmanager
    def _open_staged(self, *args: Any, **kwargs: Any) -> Generator[IO[str]]:
        with staged(self) as temporary, temporary.open("w", *args, **kwargs) as file:
            yield file


def _stage_writes(call: Call, position: int, name: str) -> None:
    path = call.get(position, name)
    if isinstance(path, PosixPath):
        call.set(position, name, _WholeWrites(path))


def _convert(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    call = Call(original, list(args), kwargs)
    _stage_writes(call, 0, "root")
    return original(*call.args, **call.kwargs)


def _pack(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Let the packed file appear after its entry in the metadata, because Bridge looks only for that file."""
    call = Call(original, list(args), kwargs)
    _stage_writes(call, 2, "output_metadata_path")
    output = call.get(1, "output_path")
    if not _is_local(output) or not Path(output).suffix:  # numpy would add a suffix
        return original(*call.args, **call.kwargs)
    with staged(output) as temporary:
        call.set(1, "output_path", temporary)
        return original(*call.args, **call.kwargs)


def _has_line_index(original: Callable[..., bool], prefix: str, *args: Any, **kwargs: Any) -> bool:
    """Let Bridge build the index of a JSONL file again if its small `.info` file, a pickle, lacks its last byte."""
    if not original(prefix, *args, **kwargs):
        return False
    return not _is_local(prefix) or Path(f"{prefix}.info").read_bytes().endswith(b".")
