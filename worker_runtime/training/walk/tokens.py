"""Keeps the values of secret variables, such as HF_TOKEN, out of a record.

A record has the variable's name in place of its value, and a later job fills in its own. Leaving the whole string out
would break an object that builds its headers at its first use, because its restored flag says that it has them.
"""

import os
import re
from collections.abc import Mapping
from typing import Any

from ....protocol.host.credentials import SHORTEST
from .record import Tag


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


def encoded_secret(text: str | bytes, secrets: Mapping[str, str]) -> list[Any]:
    names = {secret: name for name, secret in secrets.items()}
    pattern = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    parts = re.split(f"({pattern})", os.fsdecode(text))
    parts[1::2] = [names[secret] for secret in parts[1::2]]
    return [Tag.SECRET, parts, isinstance(text, bytes)]


def decoded_secret(parts: list[str], present: Any, *, is_bytes: bool) -> str | bytes:
    """Return the string with this job's secrets. A job that lacks one of the variables keeps its `present` string."""
    names = parts[1::2]
    if type(present) in (str, bytes) and not all(name in os.environ for name in names):
        return present
    filled = list(parts)
    filled[1::2] = [os.environ.get(name, "").strip() for name in names]
    if is_bytes:
        return os.fsencode("".join(filled))
    return "".join(filled)
