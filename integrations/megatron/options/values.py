"""Reads the options in a tree of dataclasses, namespaces and dicts as JSON values, and writes them back.

An option's name is its path in the tree, such as `optimizer.lr`. Numbers, strings, None and lists stand for themselves.
Any other value is an object with one of the keys of `Tag`. A function, a class, a member of an enum or a dtype is
stored by its name, because it may belong to a plain value, as `activation_func` does to `gated_linear_unit`.

Secrets are no options. They are neither recorded nor put back, so a process always has its own.
"""

import json
import math
import os
import re
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum, StrEnum
from functools import reduce
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from ....protocol.host.credentials import masked_text, secret_variables

Values = dict[str, Any]
"""The JSON value of each option, by its name. A branch of the tree precedes its options."""

DEEPEST = 8
"""The longest path in a tree. That also ends a cycle."""
SECRET = re.compile(
    r"(^|[._])(token|secret|password|credentials?|auth|headers|storage_options|(api|access|secret|private)_?key(_id)?)$",
    re.IGNORECASE,
)
LISTINGS = ("data_args_path", "per_split_data_source_manifest_path")
"""The endings of the options that name a file with a list of data files. Their value is the text of that file."""


class Tag(StrEnum):
    """The kinds of values that JSON lacks."""

    TUPLE = "tuple"
    PATH = "path"
    FLOAT = "float"
    NAMED = "named"
    LISTING = "listing"
    OBJECT = "object"
    """A branch: a dataclass or a namespace, with the name of its class."""
    KEYS = "keys"
    """A branch: a dict, with its keys."""
    OPAQUE = "opaque"
    """Anything else, with the name of its type. It cannot be put back."""


def tag_of(value: object) -> Tag | None:
    if isinstance(value, dict):
        return Tag(next(iter(cast(Values, value))))
    return None


def is_same(one: Any, other: Any) -> bool:
    """Compare two JSON values. A class counts without its module, which an upgrade of Megatron may change."""
    if tag_of(one) is tag_of(other) is Tag.OBJECT:
        return one[Tag.OBJECT].partition(":")[2] == other[Tag.OBJECT].partition(":")[2]
    return one == other


class Place(NamedTuple):
    """Where an option's value is. `owner` is a dict, or the attributes of an object."""

    owner: MutableMapping[str, Any]
    key: str


class OptionTree:
    """The options below some objects.

    Args:
        roots: Objects by the prefix of their options' names, which is empty or ends with a dot.
        is_kept: Whether a name belongs to the tree, given that its branch does.
    """

    def __init__(self, roots: Mapping[str, object], is_kept: Callable[[str], bool]) -> None:
        self._roots = roots
        self._is_kept = is_kept
        self._secrets = list(secret_variables(os.environ).values())
        self._places: dict[str, Place] = {}

    def read(self) -> Values:
        """Return the present values."""
        self._places.clear()
        values: Values = {}
        for prefix, root in self._roots.items():
            values.update(self._read_branch(prefix, root))
        return values

    def _read_branch(self, prefix: str, branch: object) -> Iterator[tuple[str, Any]]:
        owner = _contents(branch)
        if owner is None or prefix.count(".") >= DEEPEST:
            return
        for key, value in list(owner.items()):
            name = prefix + key
            if key.startswith("_") or not self._is_kept(name) or self._is_secret(name, value):
                continue
            self._places[name] = Place(owner, key)
            yield name, self._encode_option(name, value)
            yield from self._read_branch(f"{name}.", value)

    def _is_secret(self, name: str, value: object) -> bool:
        if isinstance(value, int | float):  # such as `add_bos_token`
            return False
        if SECRET.search(name):
            return True
        text = json.dumps(_encode(value))
        return masked_text(text, self._secrets) != text

    def _encode_option(self, name: str, value: object) -> Any:
        if name.endswith(LISTINGS) and isinstance(value, str | PurePath):
            try:
                return {Tag.LISTING: Path(value).read_text()}
            except (OSError, ValueError):  # it may be a URL
                return _encode(value)
        contents = _contents(value)
        if contents is None:
            return _encode(value)
        if contents is not value:
            return {Tag.OBJECT: _name_of(type(value))}
        keys = (key for key, item in contents.items() if not self._is_secret(f"{name}.{key}", item))
        return {Tag.KEYS: sorted(key for key in keys if self._is_kept(f"{name}.{key}"))}

    def write(self, name: str, values: Values) -> None:
        """Give an option of the last `read` its value in `values`. Raises ValueError if that cannot be built here."""
        owner, key = self._places[name]
        present = owner[key]
        if tag_of(values[name]) is not Tag.KEYS or _contents(present) is not present:
            owner[key] = _build(name, values)
            return
        kept_keys = set(values[name][Tag.KEYS])
        own_keys = set(self._encode_option(name, present)[Tag.KEYS])
        present.update({item: _build(f"{name}.{item}", values) for item in sorted(kept_keys - own_keys)})
        for item in own_keys - kept_keys:
            del present[item]


def _contents(value: object) -> MutableMapping[str, Any] | None:
    """Return the options in a branch, or None for any other value."""
    if isinstance(value, Namespace | SimpleNamespace) or (is_dataclass(value) and not isinstance(value, type)):
        return getattr(value, "__dict__", None)
    if type(value) is dict and all(type(key) is str for key in cast(dict[object, object], value)):
        return cast(Values, value)
    return None


def _encode(value: object) -> Any:
    """Return the JSON value of anything but a branch."""
    if isinstance(value, Enum):
        return _encode_named(value, f"{_name_of(type(value))}.{value.name}")
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else {Tag.FLOAT: str(value)}
    if value is None or type(value) in (bool, int, str):
        return value
    if isinstance(value, PurePath):
        return {Tag.PATH: str(value)}
    kind = type(value)
    if kind in (list, tuple) or _name_of(kind) == "omegaconf.listconfig:ListConfig":
        items = [_encode(item) for item in cast(Sequence[object], value)]
        if any(tag_of(item) is Tag.OPAQUE for item in items):
            return {Tag.OPAQUE: kind.__name__}
        return {Tag.TUPLE: items} if kind is tuple else items
    if _name_of(kind) == "torch:dtype":
        return {Tag.NAMED: str(value).replace(".", ":")}
    return _encode_named(value, _name_of(value))


def _encode_named(value: object, name: str) -> Any:
    try:
        if _find(name) is value:
            return {Tag.NAMED: name}
    except ValueError:
        pass
    return {Tag.OPAQUE: type(value).__name__}


def _name_of(value: object) -> str:
    if not callable(value):
        return ""
    return f"{getattr(value, '__module__', '')}:{getattr(value, '__qualname__', '')}"


def _find(name: str) -> Any:
    """Return the object with this result of `_name_of`. A record must not run code, so this imports nothing."""
    module, _, path = name.partition(":")
    try:
        return reduce(getattr, path.split("."), sys.modules[module])
    except (KeyError, AttributeError) as error:
        raise ValueError(f"{name} is not imported") from error


def _build(name: str, values: Values) -> Any:
    """Return a new object with the option's value."""
    if name not in values:
        raise ValueError(f"{name} was not recorded")
    value = values[name]
    if tag_of(value) is Tag.KEYS:
        return {key: _build(f"{name}.{key}", values) for key in value[Tag.KEYS]}
    if tag_of(value) is not Tag.OBJECT:
        return _decode(value)
    kind = _find(value[Tag.OBJECT])
    if not (isinstance(kind, type) and is_dataclass(kind)):
        raise ValueError(f"{name} was no dataclass")
    paths = {field.name: f"{name}.{field.name}" for field in fields(kind) if field.init}
    given = {key: path for key, path in paths.items() if path in values and tag_of(values[path]) is not Tag.OPAQUE}
    arguments = {key: _build(path, values) for key, path in given.items()}
    try:
        return kind(**arguments)
    except Exception as error:
        raise ValueError(f"{kind.__name__} raises {type(error).__name__} for the recorded values") from error


def _decode(value: Any) -> Any:
    if isinstance(value, list):
        return [_decode(item) for item in cast(list[Any], value)]
    match tag_of(value):
        case None:
            return value
        case Tag.TUPLE:
            return tuple(_decode(value[Tag.TUPLE]))
        case Tag.PATH:
            return Path(value[Tag.PATH])
        case Tag.FLOAT:
            return float(value[Tag.FLOAT])
        case Tag.NAMED:
            return _find(value[Tag.NAMED])
        case _:
            raise ValueError("it was no plain value")
