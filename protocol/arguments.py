"""Describes a script's arguments so that two launches can be compared, without the values, which may be secrets.

Each option is reduced to its name and a checksum of its values. The checksum has only 16 bits, so that very many
values share it and it does not identify a password. One change in 65,536 goes unnoticed.
"""

import hashlib
import os
import re
from collections.abc import Sequence

from .frameworks import RUNNER, split_python_command

Arguments = tuple[tuple[str, str], ...]
"""The name and the checksum of each option, sorted by name."""

POSITIONAL = "the script or a positional argument"
MAX_NAMES = 256
"""Further options count as values, which bounds the size of the description."""
_NUMBERED = "positional argument "
"""With a number, the name of one of the script's positional arguments. `POSITIONAL` has their values too."""

_OPTION = re.compile(r"--[A-Za-z][\w.-]{0,63}(?==|\Z)|-[A-Za-z]\Z", re.ASCII)
"""A longer word with one dash has no name, because it may contain its value, as `-pSECRET` does."""
_OVERRIDE = re.compile(r"\+{0,2}[a-z_][a-z0-9_./]{0,63}(?==[^=])")
"""The key in Hydra's `key=value`, but not the text before the padding of base64."""
_PUBLIC_VALUE = re.compile(r"true|false|null|none|-?\d[\d_.]{0,11}(e[-+]?\d+)?", re.ASCII | re.IGNORECASE)


def arguments_of(command: Sequence[str]) -> Arguments:
    """Describe a rank's command. The interpreter and the order of the options do not count."""
    values: dict[str, list[str]] = {}
    owner = POSITIONAL
    awaits_value = False
    for word in _script_words(command):
        match = _OPTION.match(word)
        if match is None and not awaits_value:
            match = _OVERRIDE.match(word)
        awaits_value = False
        if match is None or len(values) >= MAX_NAMES:
            values.setdefault(owner, []).append(word)
        elif match[0] == word:
            owner = word
            awaits_value = True
            values.setdefault(owner, [])
        else:
            owner = POSITIONAL
            values.setdefault(match[0], []).append(word.partition("=")[2])
    after_script = values.get(POSITIONAL, [])[1:]
    for number, word in enumerate(after_script[: max(MAX_NAMES - len(values), 0)], 1):
        if not word.startswith("{"):  # in a JSON object, a changed option cannot be told from an added one
            values[f"{_NUMBERED}{number}"] = [word]
    return tuple((name, _digest(values[name])[:4]) for name in sorted(values))


def _script_words(command: Sequence[str]) -> Sequence[str]:
    if not command or not os.path.basename(command[0]).startswith("python"):
        return command
    _, words = split_python_command(command)
    if words[:2] == ["-m", RUNNER]:
        words = words[3:]
    if words[:1] in (["-m"], ["-c"]):
        return words[1:]
    return words


def shown(words: Sequence[str]) -> str:
    """Return arguments for the log. Of their values, only short numbers and truth values are shown."""
    return " ".join(map(_shown_word, words))


def _shown_word(word: str) -> str:
    match = _OPTION.match(word) or _OVERRIDE.match(word)
    if match is None:
        return word if _PUBLIC_VALUE.fullmatch(word) else "..."
    name, _, value = word.partition("=")
    if not value or _PUBLIC_VALUE.fullmatch(value):
        return word
    return f"{name}=..."


def digest_of(arguments: Arguments) -> str:
    """Return a short text that is equal for equal arguments."""
    return _digest(_without_numbered(arguments))[:16]


def changed_names(before: Arguments, after: Arguments) -> list[str]:
    """Return the names of the options that were added, removed or given other values."""
    return sorted({name for name, _ in set(_without_numbered(before)) ^ set(_without_numbered(after))})


def with_other_values(before: Arguments, after: Arguments) -> list[str]:
    """Return the names of the arguments that both launches have, with different values.

    The script's own path does not count, because a copy of the code or an evaluation script has another.
    """
    earlier = dict(before)
    return [name for name, value in after if name != POSITIONAL and earlier.get(name, value) != value]


def _without_numbered(arguments: Arguments) -> Arguments:
    """Leave out the entries that only repeat a part of `POSITIONAL`, and that stored descriptions may lack."""
    return tuple(entry for entry in arguments if not entry[0].startswith(_NUMBERED))


def _digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()
