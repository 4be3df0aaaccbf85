"""Keeps the values of secret variables, such as HF_TOKEN, out of the attributes that a checkpoint holds.

A stored string has a *placeholder* with the variable's name instead, and a later job fills in its own value. Leaving
the whole string out would break an object that builds its headers at its first use, because its restored flag says
that it has them.

A state dict is saved as it is. Its owner has chosen its contents, and a variable such as COMET_EXPERIMENT_KEY may be
part of a path in it.
"""

import io
import os
import pickle
import re
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from torch import Tensor

from ...protocol.host.credentials import SHORTEST

_BEGINNING = "\0perdure secret 1: "
"""The number is the version of this format. No variable can have the first character."""
_PLACEHOLDER = re.compile(f"{_BEGINNING}([^\0]*)\0")

Text = str | bytes


def may_hold_secret(leaf: Any) -> bool:
    """Whether a leaf has a string that is long enough. Most steps change none, and so need not read the variables."""
    if type(leaf) in (tuple, frozenset):
        return any(map(may_hold_secret, leaf))
    return type(leaf) in (str, bytes) and len(leaf) >= SHORTEST


def holds_secret(leaf: Any, secrets: Mapping[str, str]) -> bool:
    if type(leaf) in (tuple, frozenset):
        return any(holds_secret(item, secrets) for item in leaf)
    if type(leaf) is bytes:
        return any(os.fsencode(secret) in leaf for secret in secrets.values())
    return type(leaf) is str and any(secret in leaf for secret in secrets.values())


def has_placeholder(value: Any) -> bool:
    if type(value) is bytes:
        return _BEGINNING.encode() in value
    return type(value) is str and _BEGINNING in value


def with_placeholders(text: Text, secrets: Mapping[str, str]) -> Text:
    if not holds_secret(text, secrets):
        return text
    names = {secret: name for name, secret in secrets.items()}
    pattern = re.compile("|".join(map(re.escape, sorted(names, key=len, reverse=True))))
    return _replaced(text, pattern, lambda found: f"{_BEGINNING}{names[found[0]]}\0")


def with_own_secrets(text: Text, present: Any = None) -> Text:
    """Fill in this job's values. A job that lacks one keeps its `present` string, or else gets the placeholder."""
    if not has_placeholder(text):
        return text
    filled = _replaced(text, _PLACEHOLDER, lambda found: os.environ.get(found[1], found[0]).strip())
    if has_placeholder(filled) and type(present) is type(text):
        return present
    return filled


def _replaced(text: Text, pattern: re.Pattern[str], replacement: Callable[[re.Match[str]], str]) -> Text:
    if isinstance(text, bytes):
        return os.fsencode(pattern.sub(replacement, os.fsdecode(text)))
    return pattern.sub(replacement, text)


def with_other_texts(value: object, change: Callable[[Text], Text]) -> object:
    """Return a copy of a picklable object with the result of `change` for each string. Its tensors are not copied."""
    kept: list[object] = []

    class Pickler(pickle.Pickler):
        def persistent_id(self, obj: Any, /) -> int | None:
            if issubclass(obj.__class__, Tensor | np.ndarray):
                kept.append(obj)
            elif type(obj) in (str, bytes) and may_hold_secret(obj) and (changed := change(obj)) != obj:
                kept.append(changed)
            else:
                return None
            return len(kept) - 1

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, pid: Any, /) -> object:
            return kept[int(pid)]

    file = io.BytesIO()
    Pickler(file).dump(value)
    file.seek(0)
    return Unpickler(file).load()
