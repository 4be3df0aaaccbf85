"""Pickles non-tensor values as torch.save does, and unpickles them safely.

A value made only of common harmless types is *data*, and is read from any checkpoint. Anything else, such as a user's
class or a function, is code: unpickling it calls whatever its writer chose, so the writer must be trusted.

Rules:
1. One allowlist, by exact module and name, defines data for both saving and restoring.
2. Reading data calls only what is on the allowlist, and changes only objects that it created, never a class or an enum
   member. It imports only the libraries on the allowlist.
3. The program's own enums are data if they are already imported. Members are looked up, never created.
"""

import argparse
import collections
import copyreg
import datetime
import decimal
import enum
import fractions
import io
import math
import os
import pathlib
import pickle
import pickletools
import types
import uuid
import weakref
import zipfile
from _compat_pickle import IMPORT_MAPPING, NAME_MAPPING
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from importlib import import_module
from typing import Any, NamedTuple, NoReturn, cast

import numpy
import torch

from ...protocol.host.credentials import secret_variables
from ...protocol.host.notes import described
from .kinds import UnsavableState, find_definition, is_attribute_object
from .secret_texts import holds_secret, with_other_texts, with_placeholders

__all__ = ["NoValue", "NotData", "as_data", "as_object", "dump", "dump_each", "foreign_in", "packed_in", "unpacked"]

OPTIONAL_INTERNALS = ("_extension_cache",)

_RECORD = "data.pkl"
PACKED_NAMES = ("perdure.changes.record", "perdure_changes.record", "perdure_variables.record", "perdure_epoch.record")
"""The records of `walk/` name the trainer's classes. They are stored as bytes, so that other readers need none."""
_PACKED = "perdure's packed value"
_Archive: Any = getattr(import_module("torch._C"), "PyTorchFileReader")  # noqa: B009
_CACHE_LIMIT = 4096
_CACHED_BYTES = 2000
"""The maximum size of a cached pickle. Long ones that change at each save would fill the cache."""
LARGE_ARRAY_BYTES = 4 << 20
"""A smaller array stays in its pickle, where it may grow without a new layout."""
_ELSEWHERE = pickle.PickleBuffer(bytearray())
"""Takes the place of a large array's bytes in a pickle; see `arrays.py`."""
_BUFFER_PROTOCOL = 5


_Allowlist = dict[tuple[str, str], object]
"""The classes and functions that are safe to unpickle, by module and name."""


class Dumped(NamedTuple):
    """A value's torch.save bytes, and the names in them that are unsafe to unpickle."""

    data: bytes
    foreign: frozenset[str]


class NotData(Exception):
    """A saved pickle needs classes or functions outside the safe allowlist. `names` lists them as `module.name`."""

    def __init__(self, names: Iterable[str]) -> None:
        self.names = tuple(names)
        super().__init__(", ".join(self.names))


class NoValue(Exception):
    """A pickled value in a checkpoint cannot be read. The message says why."""


# ---- the allowlist ----------------------------------------------------------------------------------------------


def _latin1(text: str, encoding: str) -> bytes:
    """Replace `_codecs.encode`, allowing only the call with which pickle protocol 2 encodes bytes."""
    if encoding not in ("latin1", "latin-1"):
        raise NotData([f"_codecs.encode with the codec {encoding!r}"])
    return text.encode("latin1")


def _of(kinds: Iterable[type], *modules: str) -> _Allowlist:
    """Index classes by module and name. `modules` are their locations in other Python versions."""
    return {(module, kind.__name__): kind for kind in kinds for module in (kind.__module__, *modules)}


_ALLOWED: _Allowlist = {
    ("_codecs", "encode"): _latin1,
    **_of([int, float, bool, complex, str, bytes, bytearray, list, tuple, dict, set, frozenset, range, slice]),
    **_of([collections.OrderedDict, collections.Counter, collections.deque, collections.defaultdict]),
    **_of([datetime.datetime, datetime.date, datetime.time, datetime.timedelta, datetime.timezone]),
    **_of(
        [pathlib.PosixPath, pathlib.PurePosixPath, pathlib.WindowsPath, pathlib.PureWindowsPath],
        "pathlib",
        "pathlib._local",
    ),
    **_of([decimal.Decimal, fractions.Fraction, uuid.UUID, argparse.Namespace, types.SimpleNamespace]),
    **_of([torch.Size, torch.device]),
}
_BY_STATE = (argparse.Namespace, types.SimpleNamespace, uuid.UUID, collections.OrderedDict, torch.Tensor)
_NUMPY_BY_STATE: Any = (numpy.ndarray, numpy.dtype)
"""The types whose state a pickle may set."""
_ARRAYS = ("numpy._core.multiarray", "numpy.core.multiarray")


@cache
def _of_torch() -> _Allowlist:
    """Return torch's entries in the allowlist of its weights-only unpickler, which rebuild tensors."""
    unpickler: Any = import_module("torch._weights_only_unpickler")
    listed: dict[str, object] = getattr(unpickler, "_get_allowed_globals", dict)()
    found = {(name.rpartition(".")[0], name.rpartition(".")[2]): each for name, each in listed.items()}
    return {key: each for key, each in found.items() if key[0].partition(".")[0] == "torch"}


def _of_numpy(module: str, name: str) -> object | None:
    if module in _ARRAYS and name in ("_reconstruct", "scalar"):
        for home in _ARRAYS:
            try:
                return getattr(import_module(home), name)
            except ImportError:
                continue
    if module == "numpy":
        found = getattr(numpy, name, None)
        if found in (numpy.ndarray, numpy.dtype) or (isinstance(found, type) and issubclass(found, numpy.generic)):
            return cast("object", found)
    return None


def _enum_of(module: str, name: str) -> type[enum.Enum] | None:
    """Return the enum with this name if its module is already imported, or None."""
    found = find_definition(module, name)
    return cast("type[enum.Enum]", found) if isinstance(found, enum.EnumMeta) else None


def _known(module: str, name: str) -> object | None:
    """Resolve a class or function that is on the allowlist for safe unpickling, or return None for any other."""
    found = _ALLOWED.get((module, name))
    if found is None:
        found = _of_torch().get((module, name))
    if found is None and module == "torch" and isinstance(dtype := getattr(torch, name, None), torch.dtype):
        found = dtype
    if found is None and module.partition(".")[0] == "numpy":
        found = _of_numpy(module, name)
    return found if found is not None else _enum_of(module, name)


# ---- writing ----------------------------------------------------------------------------------------------------


class _Written(pickle.Pickler):
    """A pickler that records classes and functions that are unsafe to unpickle. Built-in types bypass the hook."""

    foreign: set[str]
    outer: set[str]
    """Classes that contain a pickled enum. The pickle names them only to reach the enum."""

    def reducer_override(self, obj: Any, /) -> Any:
        if isinstance(obj, enum.Enum):
            module, *names = type(obj).__module__, *type(obj).__qualname__.split(".")
            self.outer.update(".".join((module, *names[:count])) for count in range(1, len(names)))
            if type(obj).__reduce_ex__.__module__ == "enum":
                # `enum.pickle_by_enum_name` pickles a member as a call of `getattr`, which the reader refuses.
                return type(obj), (obj.value,)
        if isinstance(obj, type | types.FunctionType | types.BuiltinFunctionType):
            self._see(obj)
        elif not isinstance(obj, torch.Tensor | torch.dtype | torch.layout | numpy.dtype):
            self._see(cast("type[object]", type(obj)))
        return NotImplemented

    def _see(self, what: Any) -> None:
        module = str(what.__module__)
        name = str(what.__qualname__)
        # A nested class is pickled through `getattr`, which the reader allows only for enums.
        if _known(module, name) is None and what is not getattr and what is not _encode:
            self.foreign.add(f"{module}.{name}")


def is_large_array(value: Any) -> bool:
    return value.__class__ is numpy.ndarray and value.nbytes > LARGE_ARRAY_BYTES and not value.dtype.hasobject


class _WithoutArrays(_Written):
    """Leaves the bytes of large arrays out of the pickle, and appends the arrays to `arrays` as vectors of bytes."""

    arrays: list[Any]

    def __init__(self, file: io.BytesIO, protocol: int) -> None:
        super().__init__(file, _BUFFER_PROTOCOL, buffer_callback=lambda buffer: buffer is not _ELSEWHERE)

    def reducer_override(self, obj: Any, /) -> Any:
        if is_large_array(obj):
            order = "F" if obj.flags.f_contiguous else "C"
            self.arrays.append(obj.ravel(order).view(numpy.uint8))
            return numpy.ndarray, (obj.shape, obj.dtype, _ELSEWHERE, 0, None, order)
        if obj.__class__ is numpy.ndarray:
            return obj.__reduce__()  # for this protocol, NumPy would name a function that is not on the allowlist
        return super().reducer_override(obj)


_encode: object = getattr(import_module("_codecs"), "encode")  # noqa: B009


class _NotBuiltIn(Exception):
    """A value contains an instance of a class that pickle does not handle by itself."""


class _BuiltIns(pickle.Pickler):
    """Pickles numbers, strings and their containers, which all bypass the hook, without running any Python code."""

    def reducer_override(self, obj: Any, /) -> Any:
        if obj is not _encode and obj is not bytes:  # protocol 2 builds bytes with these
            raise _NotBuiltIn
        return NotImplemented


class _Pickled:
    """Takes the place of torch.save's pickler for a value that is a finished pickle."""

    def __init__(self, file: io.BytesIO, protocol: int) -> None:
        self.dump = file.write


def dump(value: object) -> tuple[bytes, frozenset[str]]:
    """Return a value's torch.save bytes, and the names in it that are unsafe to unpickle. Pickling errors propagate.

    Every save has hundreds of hyperparameters, and thousands of numbers in the states of generators. torch's pickler
    calls Python code for each of them to look for tensors, so it gets only the values that may have any.
    """
    buffer = io.BytesIO()
    with suppress(_NotBuiltIn):
        _BuiltIns(buffer, torch.serialization.DEFAULT_PROTOCOL).dump(value)
        pickled = buffer.getvalue()
        archive = _cached_archive if len(pickled) <= _CACHED_BYTES else _archive
        return archive(pickled), frozenset()
    return _dump(value)


def _archive(pickled: bytes) -> bytes:
    return _torch_save(pickled, _Pickled)


_cached_archive = lru_cache(_CACHE_LIMIT)(_archive)


def dump_each(values: Mapping[str, object]) -> tuple[dict[str, bytes], dict[str, frozenset[str]]]:
    """Return each value's torch.save bytes, and the names in them that are unsafe to unpickle. Raises TypeError."""
    dumped: dict[str, bytes] = {}
    foreign: dict[str, frozenset[str]] = {}
    for name, value in values.items():
        dumped[name], found = value if isinstance(value, Dumped) else dump_named(name, value)
        if found:
            foreign[name] = found
    return dumped, foreign


def dump_named(name: str, value: object, arrays: list[Any] | None = None) -> Dumped:
    """Dump the state's value `name`. arrays: receives its large arrays, which are left out. Raises UnsavableState."""
    try:
        data, foreign = _dump_without_secrets(value, arrays)
    except Exception as error:
        text = f"{name}, a {type(value).__name__}, cannot be saved: {error}; values in the state must be picklable"
        if "generator" in str(error):
            text += ": pass a generator of data to the loop by itself, and wrap a DataLoader in ResumableLoader"
        raise UnsavableState(text) from error
    # torch's tools must still read the rest of the checkpoint.
    if name.endswith(PACKED_NAMES) and not packed_in(value):
        data = packed(data)
    return Dumped(data, foreign)


def _dump_without_secrets(value: object, arrays: list[Any] | None) -> tuple[bytes, frozenset[str]]:
    data, foreign = _dump_beside(value, arrays)
    if not is_attribute_object(value):
        return data, foreign
    secrets = secret_variables(os.environ)
    if not holds_secret(data, secrets):
        return data, foreign
    if arrays is not None:
        arrays.clear()
    return _dump_beside(with_other_texts(value, partial(with_placeholders, secrets=secrets)), arrays)


def _dump_beside(value: object, arrays: list[Any] | None) -> tuple[bytes, frozenset[str]]:
    if arrays is None:
        return dump(value)
    return _dump(value, _WithoutArrays, arrays=arrays)


@lru_cache(1)  # most steps leave the record unchanged
def packed(data: bytes) -> bytes:
    return _torch_save((_PACKED, torch.frombuffer(bytearray(data), dtype=torch.uint8)), pickle.Pickler)


def packed_in(value: Any) -> bytes:
    """Return the pickle that a value consists of if `dump_each` has packed it, and otherwise no bytes."""
    is_pair = value.__class__ is tuple and len(value) == 2 and type(value[0]) is str
    if is_pair and value[0] == _PACKED and isinstance(value[1], torch.Tensor):
        return value[1].numpy().tobytes()
    return b""


def unpacked(value: Any) -> Any:
    """Unpack a value that torch's own reader has loaded. Raises NotData or NoValue."""
    data = packed_in(value)
    if data:
        return as_data(data)
    return value


def _dump(value: object, base: type = _Written, **more: object) -> tuple[bytes, frozenset[str]]:
    foreign: set[str] = set()
    outer: set[str] = set()
    pickler = type("Pickler", (base,), {"foreign": foreign, "outer": outer, **more})
    data = _torch_save(value, pickler)
    return data, frozenset(foreign - outer)


def _torch_save(value: object, pickler: type) -> bytes:
    module: Any = types.SimpleNamespace(Pickler=pickler, __name__=__name__)
    buffer = io.BytesIO()
    torch.save(value, buffer, pickle_module=module)
    return buffer.getvalue()


# ---- reading ----------------------------------------------------------------------------------------------------


class _Unknown:
    """A placeholder for a pickled name that is not on the safe allowlist. It may still lead to a nested enum."""

    def __init__(self, module: str, name: str) -> None:
        self.module = module
        self.name = name

    def __str__(self) -> str:
        return f"{self.module}.{self.name}"


def _refuse(*_: object, **__: object) -> NoReturn:
    raise NotData(["something that torch.save does not write"])


_Unpickler: Any = vars(pickle)["_Unpickler"]
_STEPS: dict[int, Any] = _Unpickler.dispatch
_BUILD = _STEPS[pickle.BUILD[0]]


class _DataUnpickler(_Unpickler):  # pyright: ignore[reportUntypedBaseClass]
    """A restricted unpickler, based on the pure-Python one so that each opcode can be checked."""

    stack: Any

    def __init__(self, file: Any, **options: Any) -> None:
        _Unpickler.__init__(self, file, **options)
        self._unknown: list[weakref.ref[_Unknown]] = []
        self.proto: int = 0

    def load(self) -> Any:
        found: Any = _Unpickler.load(self)
        # Drop the unpickler's references, so that any placeholder still alive is part of the value.
        self.memo = self.stack = self.metastack = None
        if names := [str(each) for known in self._unknown if (each := known()) is not None]:
            raise NotData(names)
        return found

    def find_class(self, module: str, name: str) -> Any:
        if self.proto < 3:  # translate Python 2 names
            module, name = NAME_MAPPING.get((module, name), (IMPORT_MAPPING.get(module, module), name))
        if (module, name) == ("builtins", "getattr"):
            return getattr
        known = _known(module, name)
        if known is not None:
            return known
        return self._not_known(module, name)

    def _not_known(self, module: str, name: str) -> _Unknown:
        unknown = _Unknown(module, name)
        self._unknown.append(weakref.ref(unknown))
        return unknown

    def _reduce(self) -> None:
        arguments = self.stack.pop()
        self.stack[-1] = self._called(self.stack[-1], arguments)

    def _called(self, function: Any, arguments: Any) -> Any:
        if not isinstance(arguments, tuple):
            raise NotData(["a call without a tuple of arguments"])
        given = cast("tuple[Any, ...]", arguments)
        if function is getattr:
            return self._inside(given)
        if isinstance(function, _Unknown):
            raise NotData([str(function)])
        if isinstance(function, enum.EnumMeta):
            return _member(cast("type[enum.Enum]", function), given)
        if not callable(function):
            raise NotData([f"a call of {type(function).__name__}"])
        return function(*given)

    def _inside(self, given: tuple[Any, ...]) -> Any:
        """Resolve a pickle's `getattr` call, which is allowed only to reach a nested enum."""
        outer, name = given if len(given) == 2 else (None, "")
        if not isinstance(outer, _Unknown) or not isinstance(name, str):
            raise NotData([f"getattr of {outer}"])
        inner = f"{outer.name}.{name}"
        found = _enum_of(outer.module, inner)
        return found if found is not None else self._not_known(outer.module, inner)

    def _new(self) -> None:
        arguments = self.stack.pop()
        kind = self.stack.pop()
        if kind not in _BY_STATE:
            raise NotData([str(kind) if isinstance(kind, _Unknown) else getattr(kind, "__name__", repr(kind))])
        self.stack.append(cast("Any", kind).__new__(kind, *arguments))

    def _build(self) -> None:
        state = self.stack[-1]
        made = self.stack[-2]
        if isinstance(made, _NUMPY_BY_STATE):
            self.stack.pop()
            made.__setstate__(state)
            if isinstance(made, numpy.dtype) and not _is_sound(made):
                raise NoValue("it contains a NumPy dtype whose fields are out of bounds")
            return
        if type(made) not in _BY_STATE and not isinstance(made, torch.nn.Parameter):
            raise NotData([f"a state for {type(made).__module__}.{type(made).__qualname__}"])
        if not isinstance(made, torch.Tensor) and not isinstance(state, dict):
            raise NotData([f"a state of {type(state).__name__} for {type(made).__qualname__}"])
        _BUILD(self)

    dispatch: dict[int, Any] = dict(_STEPS)
    dispatch[pickle.REDUCE[0]] = _reduce
    dispatch[pickle.NEWOBJ[0]] = _new
    dispatch[pickle.BUILD[0]] = _build
    for _code in (pickle.INST, pickle.OBJ, pickle.NEWOBJ_EX, pickle.EXT1, pickle.EXT2, pickle.EXT4, pickle.PERSID):
        dispatch[_code[0]] = _refuse


def _is_sound(dtype: Any) -> bool:
    """Whether an unpickled NumPy dtype's fields are in bounds. A forged dtype could otherwise read other memory."""
    base = dtype.base
    if base is not dtype:
        return dtype.itemsize == base.itemsize * math.prod(dtype.shape) and _is_sound(base)
    fields = cast("dict[str, tuple[Any, ...]]", dtype.fields or {})
    return all(
        each[1] >= 0 and each[1] + each[0].itemsize <= dtype.itemsize and _is_sound(each[0]) for each in fields.values()
    )


def _member(kind: type[enum.Enum], given: tuple[Any, ...]) -> enum.Enum:
    """Look up an enum member by value, without running code of the enum's class."""
    if len(given) == 1:
        for each in kind.__members__.values():
            if type(each.value) is type(given[0]) and each.value == given[0]:
                return each
        if issubclass(kind, enum.Flag) and isinstance(given[0], int):
            return kind(given[0])
    raise NoValue(f"{kind.__module__}.{kind.__qualname__} has no member of value {given!r} any more")


_DATA: Any = types.SimpleNamespace(Unpickler=_DataUnpickler, load=_refuse, __name__=__name__)


class _BuiltInsUnpickler(pickle.Unpickler):
    """Reads only what `_BuiltIns` writes, many times faster than torch."""

    def find_class(self, module: str, name: str, /) -> object:
        if (module, name) == ("_codecs", "encode"):
            return partial(_latin1)  # a new object, because a pickle can set its attributes
        raise _NotBuiltIn


def as_data(data: bytes, arrays: Sequence[object] = ()) -> object:
    """Unpickle a value using only allowlisted classes. Raises NotData if it needs others, NoValue if unreadable.

    arrays: the bytes of the large arrays that the pickle has left out.
    """
    if not getattr(copyreg, "_extension_cache", True):  # its entries would bypass `find_class`
        with suppress(Exception):  # the readers below take other values, and explain errors
            return _BuiltInsUnpickler(io.BytesIO(_Archive(io.BytesIO(data)).get_record(_RECORD))).load()
    try:
        if not arrays:
            return torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
    except pickle.UnpicklingError:
        pass  # torch's allowlist is shorter than ours
    except Exception as error:
        raise NoValue(f"cannot be read: {described(error)}") from error
    if not _is_archive(data):
        _refuse()
    try:
        return torch.load(io.BytesIO(data), map_location="cpu", weights_only=False, pickle_module=_DATA, buffers=arrays)
    except NotData as error:
        # Unpickling stops at the first offending name, but the message should list all.
        raise NotData(foreign_in(data) or error.names) from None
    except NoValue:
        raise
    except Exception as error:
        raise NoValue(f"cannot be read: {described(error)}") from error


def as_object(data: bytes, arrays: Sequence[object] = ()) -> object:
    """Unpickle a value without restrictions. Raises NoValue."""
    try:
        return torch.load(io.BytesIO(data), map_location="cpu", weights_only=False, buffers=arrays)
    except Exception as error:
        raise NoValue(f"cannot be unpickled: {described(error)}") from error


def _is_archive(data: bytes) -> bool:
    """Whether the bytes are a current torch.save archive. torch.load would also accept TorchScript and old pickles."""
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as members:
            names = [name.rpartition("/")[2] for name in members.namelist()]
    except (zipfile.BadZipFile, ValueError, NotImplementedError):
        return False
    return _RECORD in names and "constants.pkl" not in names


def foreign_in(data: bytes) -> tuple[str, ...]:
    """Return the classes and functions in a value's pickle that are not on the allowlist for safe unpickling."""
    found: dict[str, None] = {}
    try:
        reader: Any = _Archive(io.BytesIO(data))
        for opcode, argument, _ in pickletools.genops(cast("bytes", reader.get_record(_RECORD))):
            if opcode.name == "GLOBAL":
                module, _, name = str(argument).partition(" ")
                module, name = NAME_MAPPING.get((module, name), (IMPORT_MAPPING.get(module, module), name))
                if _known(module, name) is None and (module, name) != ("builtins", "getattr"):
                    found[f"{module}.{name}"] = None
    except Exception:
        # The result only improves an error message.
        pass
    return tuple(found)
