"""Recognizes the checkpoints that an unmodified script has written in the job's earlier rounds.

Such a file was last modified while an earlier round trained, and looks like a checkpoint by its name or its first
bytes. The time excludes pretrained weights and the caches that a script writes before it trains, and needs no record of
the files that the earlier rounds wrote.
"""

import os
import re
import stat
from collections.abc import Sequence
from itertools import islice

from ....protocol.reports.observation import TrainingSpan

FILES_SEARCHED = 1000
"""The maximum number of files that are examined in a directory that is about to be deleted."""

_CODE = (".py", ".pyc", ".so")
_LOG = re.compile(r"\.(log|out|err|csv|jsonl|lock)$|tfevents")
_TEXT = re.compile(r"\.(txt|json|ya?ml|md)$")
_TEMPORARY = re.compile(r"(^|[._-])(te?mp|part|partial|incomplete|cached?)($|[._-])")
_RESULT = re.compile(r"best|\.(png|jpe?g|svg|pdf|html)$")
"""Files from which a script does not resume, even if it resumes correctly."""
_INITIAL = re.compile(r"(^|[._-])(init|initial|pretrained|converted)($|[._-])")
_WEIGHTS = re.compile(r"\.(pt|pth|ckpt|safetensors|distcp)$")
_NAMED = re.compile("ckpt|checkpoint|snapshot")
_STATE = re.compile(r"model|state|last|latest|weights|\.distcp$")
_DATA = re.compile(r"\.(pkl|pickle|npy|npz|bin|tar|h5|msgpack)$|state\.json$")
_CONTENT = re.compile(rb'PK\x03\x04.{26,200}?/data\.pkl|.{4}\0{4}\{"', re.DOTALL)
"""The beginning of a file of `torch.save`, or of safetensors."""


class EarlierCheckpoints:
    """The checkpoints from the times in `spans`. The methods raise OSError if a file cannot be examined."""

    def __init__(self, spans: Sequence[TrainingSpan]) -> None:
        self._spans = spans

    def step_of(self, path: str) -> int | None:
        """Return the estimated step of a file from which the script may resume; None for any other file."""
        name = os.path.basename(path).lower()
        found = None if name.endswith(_CODE) or _LOG.search(name) else self._written(path)
        if found is None:
            return None
        span, modified_at = found
        is_state = _DATA.search(name) or _NAMED.search(os.path.basename(os.path.dirname(path)).lower())
        is_state = is_state or _NAMED.search(name) or _WEIGHTS.search(name) or _has_tensors(path)
        return span.step_at(modified_at) if is_state else None

    def is_checkpoint(self, path: str) -> bool:
        """Whether the loss of the file at `path` would be the loss of an earlier round's checkpoint."""
        folder, name = os.path.dirname(path), os.path.basename(path).lower()
        if name.endswith(_CODE) or any(each.search(name) for each in (_LOG, _TEXT, _TEMPORARY, _RESULT, _INITIAL)):
            return False
        if folder.endswith(".tmp") or (found := self._written(path)) is None:
            return False
        if name.endswith(".distcp") and not os.path.exists(os.path.join(folder, ".metadata")):
            return False  # the fault has interrupted this save
        if _NAMED.search(name):
            return True
        # In a script without steps, the time does not tell a checkpoint from a file of the setup.
        is_likely = found[0].has_steps or _STATE.search(name) or _NAMED.search(os.path.basename(folder).lower())
        return bool(is_likely and (_WEIGHTS.search(name) or _has_tensors(path)))

    def was_read(self, path: str) -> bool:
        """Whether any process has read the checkpoint after its round, if the file system records that.

        This reveals the reads of native code and of other programs, such as a wrapper that copies the file.
        """
        found = self._written(path)
        return found is not None and os.stat(path).st_atime > found[0].ended_at

    def find_below(self, folder: str) -> str | None:
        """Return a checkpoint within `folder`, or None."""
        paths = (os.path.join(parent, name) for parent, _, names in os.walk(folder) for name in names)
        return next(filter(self.is_checkpoint, islice(paths, FILES_SEARCHED)), None)

    def _written(self, path: str) -> tuple[TrainingSpan, float] | None:
        about = os.stat(path)
        if not stat.S_ISREG(about.st_mode) or not about.st_size:
            return None
        at = about.st_mtime_ns / 1e9
        return next(((span, at) for span in self._spans if span.began_at <= at <= span.ended_at), None)


def _has_tensors(path: str) -> bool:
    with open(os.open(path, os.O_RDONLY | os.O_NOATIME), "rb") as file:  # see `was_read`
        return _CONTENT.match(file.read(256)) is not None
