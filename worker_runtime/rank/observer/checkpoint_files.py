"""Recognizes the checkpoints that an unmodified script has written in the job's earlier rounds.

Such a file was last modified while an earlier round trained, and begins like a state dict of a module or an optimizer.
The time excludes pretrained weights and the caches that a script writes before it trains, and needs no record of the
files that the earlier rounds wrote. A name never takes the protection from such a file. It can only extend it: to other
contents, and to a save that no step has followed.

Almost any such file may be the source of a resume (`step_of`), but only the loss of a finished checkpoint ends a job
(`is_finished`).
"""

import os
import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

from ....protocol.reports.observation import TrainingSpan

FILES_SEARCHED = 1000
"""The maximum number of files that are examined in a directory."""
BYTES_SEARCHED = 1 << 16
"""The length of a file's beginning, in which torch.save, pickle and safetensors store the names of the tensors."""
TICK_S = 0.01
"""The longest time by which a file's modification time lags behind the clock."""

_CODE = (".py", ".pyc", ".so")
_LOG = re.compile(r"\.(log|out|err|csv|jsonl|lock)$|tfevents")
_TEMPORARY = re.compile(r"(^|[._-])(te?mp|part|partial|incomplete|cached?)($|[._-])")
_NO_RESUME = re.compile(rf"{_LOG.pattern}|{_TEMPORARY.pattern}|best|\.(txt|json|ya?ml|md|png|jpe?g|svg|pdf|html)$")
"""Files from which a script does not resume, even if it resumes correctly."""
_WEIGHTS = re.compile(r"\.(pt|pth|ckpt|safetensors|distcp)$")
_NAMED = re.compile("ckpt|checkpoint|snapshot")
_DATA = re.compile(r"\.(pkl|pickle|npy|npz|bin|tar|h5|msgpack)$|state\.json$")

_STATE = f"{_NAMED.pattern}|model|state|last|latest|weights"
_USUAL_NAME = re.compile(rf"(?=.*({_STATE}))({_STATE}|epoch|step|iter|rank|[\d_=-])+(\.\w+){{0,2}}")
"""A name without a word that suggests another content, as in `model_outputs.pt` or `memory_snapshot.pickle`."""
_WHOLE = re.compile(rf"(?!.*(rank|shard|model|weights|optim)).*({_NAMED.pattern}|last|latest)")
"""The name of a file that is a checkpoint by itself, and not one of its parts."""
_NUMBERED = re.compile(r"^\d+$|(ckpt|checkpoint|snapshot|epoch|step|iter)[._=-]?\d+")
"""The name of a directory that holds one checkpoint of a series."""

_ZIP = b"PK\x03\x04"
_ZIP_END = b"PK\x05\x06"
_PICKLE = b"\x80"
_TENSORS = re.compile(rb'PK\x03\x04.{26,200}?/data\.pkl|.{4}\0{4}\{"', re.DOTALL)
"""The beginning of a file of `torch.save`, or of safetensors."""
_STATE_KEY = re.compile(rb"\.weight(?!s)|[\0\t]_metadata|param_groups")
"""A key in the state dict of a module or an optimizer."""


class EarlierCheckpoints:
    """The checkpoints from the times in `spans`. The methods raise OSError if a file cannot be examined."""

    def __init__(self, spans: Sequence[TrainingSpan]) -> None:
        self._spans = spans

    def step_of(self, path: str) -> int | None:
        """Return the estimated step of a file from which the script may resume; None for any other file."""
        name = _name(path)
        found = None if name.endswith(_CODE) or _LOG.search(name) else self._written(path)
        if found is None:
            return None
        span, modified_at = found
        is_state = _DATA.search(name) or _NAMED.search(_name(os.path.dirname(path))) or _NAMED.search(name)
        is_state = is_state or _WEIGHTS.search(name) or _is_serialized(_read(path))
        return span.step_at(modified_at) if is_state else None

    def is_checkpoint(self, path: str) -> bool:
        """Whether the file at `path` holds an earlier round's training state, or a part of it."""
        if self._written(path) is None:
            return False
        head = _read(path)
        if _is_serialized(head) and _STATE_KEY.search(head):
            return True
        if not _may_be_resumed(path):
            return False
        name = _name(path)
        if name.endswith((".ckpt", ".distcp")):
            return True
        return bool(_USUAL_NAME.fullmatch(name) and (_NAMED.search(name) or _TENSORS.match(head)))

    def is_finished(self, path: str) -> bool:
        """Whether the checkpoint at `path` is known to be from the training, and from a save that has ended."""
        directory = os.path.dirname(path)
        head = _read(path)
        if (found := self._written(path)) is None or (head.startswith(_ZIP) and _ZIP_END not in _read(path, end=True)):
            return False
        span, modified_at = found
        may_be_setup = modified_at < span.began_at + TICK_S if span.has_steps else _TENSORS.match(head)
        if may_be_setup:
            return False
        if path.endswith(".distcp"):
            return os.path.exists(os.path.join(directory, ".metadata"))
        if span.has_steps and modified_at + TICK_S < span.stepped_at:
            return True
        # No step has followed, so other files of this save may be missing, however long the round continued.
        return _may_be_resumed(path) and bool(_WHOLE.match(_name(path))) and not _NUMBERED.search(_name(directory))

    def is_pretrained(self, path: str) -> bool:
        """Whether the file at `path` holds weights that were written before the job's first step."""
        name = _name(path)
        if not (_WEIGHTS.search(name) or name.endswith(".bin")):
            return False
        about = os.stat(path)
        if not stat.S_ISREG(about.st_mode) or about.st_mtime >= self._spans[0].began_at:
            return False
        return name.endswith((".ckpt", ".distcp", ".safetensors")) or bool(_STATE_KEY.search(_read(path)))

    def lost_with(self, path: str) -> list[str]:
        """Return the checkpoints in the file or directory `path`; nothing if another one is found beside it.

        A script that rotates its checkpoints, or removes a damaged one, keeps one from which it can resume.
        """
        lost = list(self._search(path))
        if lost and any(map(_may_be_resumed, self._search(_series_of(path), without=path))):
            return []
        return lost

    def _search(self, top: str, without: str = "") -> Iterator[str]:
        for path in islice(_files(top, without), FILES_SEARCHED):
            with suppress(OSError):  # a broken link, or a file that another rank has deleted
                if self.is_checkpoint(path):
                    yield path

    def _written(self, path: str) -> tuple[TrainingSpan, float] | None:
        about = os.stat(path)
        if not stat.S_ISREG(about.st_mode) or not about.st_size:
            return None
        at = about.st_mtime_ns / 1e9
        return next(((span, at) for span in self._spans if span.began_at <= at <= span.ended_at), None)


def is_search_cut(path: str) -> bool:
    """Whether so many files are beside `path` that `lost_with` may have missed another checkpoint."""
    return any(islice(_files(_series_of(path), path), FILES_SEARCHED, None))


def _may_be_resumed(path: str) -> bool:
    name = _name(path)
    return not (name.endswith(_CODE) or _NO_RESUME.search(name) or os.path.dirname(path).endswith(".tmp"))


def _series_of(path: str) -> str:
    """Return the directory that holds the checkpoint `path` and the others of its series."""
    directory = os.path.dirname(path)
    return os.path.dirname(directory) if _NUMBERED.search(_name(directory)) else directory


def _files(top: str, without: str) -> Iterator[str]:
    """Yield the files at or below `top`, except links and those at or below `without`."""
    if os.path.isfile(top) and not os.path.islink(top):
        yield top
    for parent, directories, names in os.walk(top):
        directories[:] = (name for name in directories if os.path.join(parent, name) != without)
        paths = (os.path.join(parent, name) for name in names)
        yield from (path for path in paths if path != without and not os.path.islink(path))


def _name(path: str) -> str:
    return os.path.basename(path).lower()


def _is_serialized(head: bytes) -> bool:
    return head.startswith(_PICKLE) or _TENSORS.match(head) is not None


def _read(path: str, *, end: bool = False) -> bytes:
    """Return the beginning or the end of a file."""
    with open(path, "rb") as file:
        if end:
            file.seek(max(os.fstat(file.fileno()).st_size - BYTES_SEARCHED, 0))
        return file.read(BYTES_SEARCHED)
