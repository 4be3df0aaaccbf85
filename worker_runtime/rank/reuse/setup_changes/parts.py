"""Reads and writes the variables of an object: its attributes, its items, its closure or a generator's state.

Access is direct, so no property, `__setattr__` or validation runs, and frozen objects can be written. Only containers,
configurations, generators, and the user's modules, classes, functions and instances are opened. The attributes of a
library's other objects may mirror state that cannot be seen, so putting one back could corrupt the object.
"""

import functools
import inspect
import pickle
import random
import re
import sys
from collections import OrderedDict, deque
from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

from .....checkpoint_io.host_random import get_state, set_state
from .own_code import OwnCode
from .values import Digest, Missing, class_of, is_a, is_data, is_plain

CONFIGURATIONS = (
    "argparse.Namespace",
    "collections.UserDict",
    "ml_collections.config_dict.config_dict.ConfigDict",
    "pydantic.main.BaseModel",
    "transformers.configuration_utils.PretrainedConfig",
    "types.SimpleNamespace",
)
"""The base classes of configurations, besides dataclasses, attrs classes and OmegaConf's nodes."""
FIELD_LISTS = ("__dataclass_fields__", "__attrs_attrs__")
OMEGACONF_NODE = "omegaconf.base.Node"
OPTIONAL_INTERNALS = ("_content", "_val")
"""The attributes that hold an OmegaConf node's value. The others are caches and links to the parent."""
DYNAMO_GLOBAL = re.compile(r"__import_\w+|__\w+_\d+(_\w+)?|.*_\d+_c\S*\d+/\d+")
"""Matches the globals that `torch.compile` adds to a module, which its code needs in later rounds too."""
PYDANTIC_EXTRA = "__pydantic_extra__"
"""The attribute that holds the entries of a pydantic model which its class does not declare."""
SELF_RESTORING = frozenset({"perdure", "megatron"})
"""Objects of these packages are never opened. The adapter for Megatron restores its configuration."""
STATELESS_BASES = frozenset({"abc", "builtins", "collections", "typing"})
"""The packages whose base classes add no private attributes to an instance."""


class Part:
    """One kind of variables of an object. This base class is for those that cannot be assigned."""

    def read(self, owner: Any) -> dict[Any, Any]:
        """Return the values by key."""
        raise NotImplementedError

    def write(self, owner: Any, key: Any, value: Any) -> None:
        """Assign a variable, or delete it if `value` is `Missing.ABSENT`."""

    def name(self, owner: str, key: Any) -> str:
        """Return a variable's name for the log, given that of its owner. The script itself has an empty name."""
        return f"{owner}.{key}".removeprefix(".")

    def default(self, owner: Any, key: Any) -> Any:
        """Return what the script reads while the variable does not exist."""
        return Missing.ABSENT


class _Attributes(Part):
    """The attributes of an instance, a class, a function or a module, without those of Python and Dynamo."""

    def _includes(self, name: str) -> bool:
        if name.endswith("__"):
            return name == PYDANTIC_EXTRA
        return not DYNAMO_GLOBAL.fullmatch(name)

    def _names(self, owner: Any) -> Any:
        if is_a(owner, type):
            return _variables_of(owner)
        with suppress(AttributeError):
            return object.__getattribute__(owner, "__dict__")
        return {}

    def read(self, owner: Any) -> dict[Any, Any]:
        values: dict[Any, Any] = self._names(owner).copy()
        for name, slot in _slots_of(owner).items():
            with suppress(AttributeError):
                values[name] = slot.__get__(owner)
        return {name: value for name, value in values.items() if type(name) is str and self._includes(name)}

    def write(self, owner: Any, key: Any, value: Any) -> None:
        slot = _slots_of(owner).get(key)
        is_absent = value is Missing.ABSENT
        if slot is not None and is_absent:
            slot.__delete__(owner)
        elif slot is not None:
            slot.__set__(owner, value)
        elif is_a(owner, type) and is_absent:
            type.__delattr__(owner, key)
        elif is_a(owner, type):
            type.__setattr__(owner, key, value)
        elif is_absent:
            del self._names(owner)[key]
        else:
            self._names(owner)[key] = value

    def default(self, owner: Any, key: Any) -> Any:
        """`self.lr *= 2` creates an attribute of the instance from one of the class."""
        bases = type(owner).__mro__
        if is_a(owner, type):
            bases = owner.__mro__[1:]
        inherited = next((vars(base)[key] for base in bases if key in vars(base)), Missing.ABSENT)
        if hasattr(class_of(inherited), "__get__"):  # a method, a slot or a cached property
            return Missing.ABSENT
        return inherited


class _PublicAttributes(_Attributes):
    """The attributes of an instance of the user's class, without the internals of a library's base class."""

    def _includes(self, name: str) -> bool:
        return not name.startswith("_") or name == PYDANTIC_EXTRA


class _NodeValue(_Attributes):
    def _includes(self, name: str) -> bool:
        return name in OPTIONAL_INTERNALS

    def name(self, owner: str, key: Any) -> str:
        return owner


class _Globals(_Attributes):
    """The globals of a function that belongs to no imported module, as under `runpy`."""

    def _names(self, owner: Any) -> Any:
        return owner.__globals__

    def name(self, owner: str, key: Any) -> str:
        return key


class _CommandLine(Part):
    """The arguments in `sys.argv`, whether the script changes that list or assigns another."""

    def read(self, owner: Any) -> dict[Any, Any]:
        return {"argv": tuple(owner.argv[1:])}

    def write(self, owner: Any, key: Any, value: Any) -> None:
        owner.argv[1:] = value


class _Entries(Part):
    """The entries of a dict that have plain keys."""

    def read(self, owner: Any) -> dict[Any, Any]:
        kind: Any = dict
        return {key: value for key, value in list(kind.items(owner)) if is_plain(key)}

    def write(self, owner: Any, key: Any, value: Any) -> None:
        kind: Any = dict
        if is_a(owner, OrderedDict):
            kind = OrderedDict
        if value is Missing.ABSENT:
            kind.__delitem__(owner, key)
        else:
            kind.__setitem__(owner, key, value)

    def name(self, owner: str, key: Any) -> str:
        return f"{owner}[{key!r}]"


class _Environment(_Entries):
    def read(self, owner: Any) -> dict[Any, Any]:
        values = {name: owner.get(name) for name in owner}  # `copy` fails if a thread removes a variable meanwhile
        return {name: value for name, value in values.items() if value is not None}

    def write(self, owner: Any, key: Any, value: Any) -> None:
        if value is Missing.ABSENT:
            del owner[key]
        else:
            owner[key] = value


class _Contents(Part):
    """All items of a container as one list, or the `Digest` of data."""

    def read(self, owner: Any) -> dict[Any, Any]:
        if is_data(owner):
            return {"": Digest(owner)}
        if is_a(owner, dict):
            return {"": list(dict[Any, Any].items(owner))}
        return {"": list(self._base_of(owner).__iter__(owner))}

    def write(self, owner: Any, key: Any, value: Any) -> None:
        if isinstance(value, Digest):
            owner[...] = 0
            return
        kind = self._base_of(owner)
        kind.clear(owner)
        if is_a(owner, (set, dict)):
            kind.update(owner, value)
        else:
            kind.extend(owner, value)

    def name(self, owner: str, key: Any) -> str:
        return owner

    def _base_of(self, owner: Any) -> Any:
        return next(kind for kind in (list, deque, set, OrderedDict, dict) if is_a(owner, kind))


class _Closure(Part):
    def read(self, owner: Any) -> dict[Any, Any]:
        values: dict[Any, Any] = {}
        for name, cell in self._cells(owner).items():
            with suppress(ValueError):  # the variable has no value yet
                values[name] = cell.cell_contents
        return values

    def write(self, owner: Any, key: Any, value: Any) -> None:
        cell = self._cells(owner)[key]
        if value is Missing.ABSENT:
            del cell.cell_contents
        else:
            cell.cell_contents = value

    def name(self, owner: str, key: Any) -> str:
        return key

    def _cells(self, function: Any) -> dict[str, Any]:
        return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


class _GeneratorState(Part):
    """The state of a random number generator of Python, NumPy or torch, as bytes."""

    def read(self, owner: Any) -> dict[Any, Any]:
        return {"": pickle.dumps(get_state(owner))}

    def write(self, owner: Any, key: Any, value: Any) -> None:
        set_state(owner, pickle.loads(value))

    def name(self, owner: str, key: Any) -> str:
        return owner


class _Links(Part):
    """The objects that a tuple, a callable or an instance leads to, without holding them in a variable."""

    def read(self, owner: Any) -> dict[Any, Any]:
        if is_a(owner, tuple):
            return dict(enumerate(tuple[Any, ...].__iter__(owner)))
        if is_a(owner, functools.partial):
            return {"": owner.func, **_named_arguments(owner)}
        if is_a(owner, MethodType):
            return {"self": owner.__self__, "": owner.__func__}
        if is_a(owner, (staticmethod, classmethod)):
            return {"": owner.__func__}
        if is_a(owner, FunctionType):
            defaults = zip(reversed(_positional_names(owner)), reversed(owner.__defaults__ or ()), strict=False)
            return {"": _variables_of(owner).get("__wrapped__"), **dict(defaults), **(owner.__kwdefaults__ or {})}
        if is_a(owner, type):
            names = _variables_of(owner).copy()
            special = {
                name: value for name, value in names.items() if is_a(value, FunctionType) and name.endswith("__")
            }
            return {**special, **{base.__name__: base for base in owner.__bases__}}
        return {type(owner).__name__: type(owner)}

    def name(self, owner: str, key: Any) -> str:
        if isinstance(key, int):
            return f"{owner}[{key}]"
        return key or owner


ATTRIBUTES = _Attributes()
PUBLIC_ATTRIBUTES = _PublicAttributes()
NODE_VALUE = _NodeValue()
GLOBALS = _Globals()
COMMAND_LINE = _CommandLine()
ENTRIES = _Entries()
ENVIRONMENT = _Environment()
CONTENTS = _Contents()
CLOSURE = _Closure()
GENERATOR_STATE = _GeneratorState()
LINKS = _Links()


def parts_of(value: Any, own: OwnCode) -> list[Part]:
    """Return the parts in which `value` has variables. The list is empty for an object that is not opened."""
    if is_data(value):
        return [CONTENTS]
    if is_a(value, FunctionType):
        return _parts_of_function(value, own)
    if is_a(value, (tuple, functools.partial, MethodType, staticmethod, classmethod)):
        return [LINKS]
    if is_a(value, type):
        if own.has(_variables_of(value).get("__module__")):
            return [ATTRIBUTES, LINKS]
        return []
    if is_a(value, ModuleType):
        return []  # the baseline starts from each of the user's modules
    if _is_generator(value):
        return [GENERATOR_STATE]
    return list(_parts_of_instance(value, own))


def _parts_of_function(function: Any, own: OwnCode) -> list[Part]:
    module = function.__globals__.get("__name__")
    if not own.has(module):
        if "__wrapped__" in vars(function):
            return [LINKS]
        return []
    parts: list[Part] = []
    if function.__closure__ or function.__defaults__ or function.__kwdefaults__ or vars(function):
        parts += [CLOSURE, ATTRIBUTES, LINKS]
    if getattr(sys.modules.get(module), "__dict__", None) is not function.__globals__:
        parts.append(GLOBALS)
    return parts


def _parts_of_instance(value: Any, own: OwnCode) -> Iterator[Part]:
    kind = class_of(value)
    bases = kind.__mro__
    names = {f"{base.__module__}.{base.__name__}" for base in bases}
    packages = {name.partition(".")[0] for name in names}
    if not packages.isdisjoint(SELF_RESTORING):
        return
    if issubclass(kind, dict):
        yield ENTRIES
    if issubclass(kind, list | deque | set):
        yield CONTENTS
    if OMEGACONF_NODE in names:
        yield NODE_VALUE
    elif own.has(kind.__module__):
        if all(package in STATELESS_BASES or own.has(package) for package in packages):
            yield ATTRIBUTES
        else:
            yield PUBLIC_ATTRIBUTES
        yield LINKS
    elif not names.isdisjoint(CONFIGURATIONS) or any(mark in vars(base) for base in bases for mark in FIELD_LISTS):
        yield ATTRIBUTES
    elif issubclass(kind, dict) and kind.__dictoffset__:  # such as EasyDict, which stores each entry twice
        yield PUBLIC_ATTRIBUTES


def _is_generator(value: Any) -> bool:
    """Python's global generator is left to `initial_random.py`. `from random import randint` leads to it."""
    if type(value) is random.Random:
        return value is not getattr(random.seed, "__self__", None)
    if type(value) is getattr(sys.modules.get("torch"), "Generator", None):
        return value.device.type == "cpu"
    numpy_random = sys.modules.get("numpy.random")
    return any(type(value) is getattr(numpy_random, name, None) for name in ("Generator", "RandomState"))


def _variables_of(owner: Any) -> Any:
    """Like `vars`, for the type checker."""
    return owner.__dict__


def _slots_of(owner: Any) -> dict[str, Any]:
    """Return the descriptors of the attributes that the class of `owner` declares in `__slots__`."""
    slotted = (vars(base) for base in type(owner).__mro__ if "__slots__" in vars(base))
    return {name: slot for names in slotted for name, slot in names.items() if type(slot) is MemberDescriptorType}


def _positional_names(function: Any) -> tuple[str, ...]:
    code = function.__code__
    return code.co_varnames[: code.co_argcount]


def _named_arguments(call: Any) -> dict[Any, Any]:
    """Return the arguments of a `functools.partial` by the names of their parameters, as far as those are known."""
    names: list[str] = []
    with suppress(TypeError, ValueError):
        parameters = inspect.signature(call.func).parameters.values()
        names = [parameter.name for parameter in parameters if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD]
    names += [f"args[{index}]" for index in range(len(call.args))]
    return {**dict(zip(names, call.args, strict=False)), **call.keywords}
