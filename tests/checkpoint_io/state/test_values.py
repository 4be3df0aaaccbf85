"""Data is read exactly from any checkpoint. Anything else is never run, and is named at save and at restore."""

import argparse
import collections
import datetime
import decimal
import enum
import fractions
import gc
import io
import os
import pathlib
import pickle
import random
import signal
import struct
import sys
import tracemalloc
import types
import uuid
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from perdure.checkpoint_io.state.values import NotData, NoValue, as_data, as_object, dump

from ...warm import run_warm


class Colour(enum.Enum):
    RED = "r"
    PAIR = (1, 2)


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


class Trainer:
    """A class of the program, so unpickling it is code. Its nested enum is data."""

    class Phase(enum.IntEnum):
        WARM_UP = 3

    def __init__(self) -> None:
        self.step = 5


Pair = collections.namedtuple("Pair", "a b")

DATA: list[Any] = [
    np.random.RandomState(3).get_state(),
    np.random.default_rng(3).bit_generator.state,
    np.float64(0.1),
    np.bool_(True),
    np.datetime64("2020-02-03"),
    np.dtype("f4"),
    np.dtype([("a", "i4"), ("b", "f8", (2,))]),
    np.float32,
    np.arange(6).reshape(2, 3),
    np.asfortranarray(np.eye(3)),
    np.zeros(3, dtype=[("a", "i4"), ("b", "f8", (2,))]),
    np.array(2.5),
    np.array(["a", "bcd"]),
    np.array([1, "a", None], dtype=object),
    random.Random(3).getstate(),
    pathlib.Path("/a/b"),
    pathlib.PurePosixPath("a"),
    datetime.datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=datetime.timezone(datetime.timedelta(hours=2))),
    datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC),
    datetime.date(2026, 1, 2),
    datetime.time(3, 4),
    datetime.timedelta(days=1, microseconds=3),
    collections.deque([1, [2]], maxlen=5),
    collections.deque(),
    collections.OrderedDict(b=1, a=2),
    collections.defaultdict(list, {"a": [1]}),
    collections.defaultdict(int),
    collections.Counter("abca"),
    argparse.Namespace(lr=0.1, out=pathlib.Path("x"), mode=Colour.RED),
    types.SimpleNamespace(a=[1]),
    decimal.Decimal("1.50"),
    fractions.Fraction(1, 3),
    uuid.UUID(int=7),
    1 + 2j,
    range(3),
    slice(1, 2),
    b"ab\xff",
    b"",
    bytearray(b"xy"),
    frozenset({1, "a"}),
    {1, 2},
    torch.float32,
    torch.device("cuda", 1),
    torch.Size([1, 2]),
    Colour.RED,
    Colour.PAIR,
    Colour,
    Rights.READ | Rights.WRITE,
    Trainer.Phase.WARM_UP,
    signal.SIGINT,
    "\u00e9\u2028",
    -0.0,
    None,
    {"deep": (1, [np.int64(3), {"p": pathlib.Path("q")}])},
]


def same(one: Any, other: Any) -> bool:
    return type(one) is type(other) and repr(one) == repr(other)


@pytest.mark.parametrize("value", DATA, ids=lambda value: type(value).__name__)
def test_harmless_types_are_data(value: Any) -> None:
    data, foreign = dump(value)
    assert foreign == frozenset()
    assert same(as_data(data), value)
    assert same(torch.load(io.BytesIO(data), weights_only=False), value), "as plain torch reads it"


scalars = st.one_of(
    st.integers(), st.floats(), st.text(max_size=5), st.binary(max_size=5), st.none(), st.booleans(), st.dates(),
    st.timedeltas(), st.decimals(allow_nan=False), st.fractions(), st.uuids(), st.complex_numbers(),
    st.sampled_from(Colour),
    st.builds(np.float32, st.floats(width=32)), st.lists(st.integers(-9, 9), max_size=4).map(np.array),
)  # fmt: skip
nested = st.recursive(
    scalars,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.tuples(inner, inner),
        st.dictionaries(st.text(max_size=3), inner, max_size=3),
        st.lists(inner, max_size=3).map(lambda each: collections.deque(each, maxlen=7)),
        st.dictionaries(st.sampled_from("abc"), inner, max_size=3).map(lambda each: argparse.Namespace(**each)),
    ),
    max_leaves=6,
)


@settings(max_examples=80, suppress_health_check=list(HealthCheck), deadline=None)
@given(nested)
@pytest.mark.slow
def test_compositions_of_harmless_types_round_trip(value: Any) -> None:
    data, foreign = dump(value)
    assert not foreign
    assert repr(as_data(data)) == repr(value)


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (Trainer(), "Trainer"),
        (Trainer, "Trainer"),
        ([Trainer.Phase.WARM_UP, Trainer], "Trainer"),
        (Pair(1, 2), "Pair"),
        (np.random.default_rng(1), "numpy.random"),
        (torch.optim.Adam, "torch.optim.adam.Adam"),
        (os.path.join, "posixpath.join"),
        ({"a": [print]}, "builtins.print"),
    ],
)
def test_code_is_named_at_save_and_at_restore(value: Any, name: str) -> None:
    data, foreign = dump(value)
    assert any(name in each for each in foreign) or "Phase" in repr(value)
    with pytest.raises(NotData) as caught:
        as_data(data)
    assert any(name in each for each in caught.value.names)
    assert type(as_object(data)) is type(value)


def archive(pickled: bytes, record: str = "archive/data.pkl") -> bytes:
    """Wrap a pickle in a torch.save archive."""
    out = io.BytesIO()
    torch.save(None, out)
    again = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(out.getvalue())) as old, zipfile.ZipFile(again, "w") as new:
        for each in old.namelist():
            new.writestr(each, pickled if each == record else old.read(each))
    return again.getvalue()


def unicode(text: str) -> bytes:
    return b"X" + struct.pack("<I", len(text)) + text.encode()


HOSTILE = {
    "a call": b"cos\nmkdir\n(" + unicode("{made}") + b"tR.",
    "a call through getattr": b"cbuiltins\ngetattr\n(cos\npath\n" + unicode("join") + b"tR.",
    "getattr of what is data": b"cbuiltins\ngetattr\n(cargparse\nNamespace\n" + unicode("__init__") + b"tR.",
    "an attribute for a class": b"cargparse\nNamespace\n}(" + unicode("spoilt") + b"K\x01ub.",
    "slots": b"cargparse\nNamespace\n)\x81N}(" + unicode("__class__") + b"cuuid\nUUID\nu\x86b.",
    "an attribute for a function": b"ctorch._utils\n_rebuild_tensor_v2\n}(" + unicode("spoilt") + b"K\x01ub.",
    "an attribute for a member": b"csignal\nSignals\nK\x02\x85R}(" + unicode("_value_") + b"K\x09ub.",
    "an old instance": b"(ios\nmkdir\n.",
    "a module": b"ctests.checkpoint_io.never_imported\nThing\n.",
    "codecs": b"c_codecs\nencode\n(" + unicode("x") + unicode("zlib_codec") + b"tR.",
    "an extension": b"\x82\x01.",
}


@pytest.mark.parametrize("what", HOSTILE)
def test_a_pickle_with_code_changes_nothing(tmp_path: Path, what: str) -> None:
    made = tmp_path / "made"
    pickled = HOSTILE[what]
    if b"{made}" in pickled:
        pickled = b"cos\nmkdir\n(" + unicode(str(made)) + b"tR."
    with pytest.raises((NotData, NoValue)):
        as_data(archive(b"\x80\x02" + pickled))
    assert not made.exists()
    assert not hasattr(argparse.Namespace, "spoilt")
    assert not hasattr(torch._utils._rebuild_tensor_v2, "spoilt")  # pyright: ignore[reportPrivateUsage]
    assert signal.SIGINT.value == 2
    assert "tests.checkpoint_io.never_imported" not in sys.modules


def test_old_pickles_are_not_data() -> None:
    old = io.BytesIO()
    torch.save(Colour.RED, old, _use_new_zipfile_serialization=False)
    for data in (old.getvalue(), pickle.dumps(Colour.RED)):
        with pytest.raises((NotData, NoValue)):
            as_data(data)


def test_a_dtype_with_fields_outside_of_itself_is_refused() -> None:
    dtype = np.dtype([("a", "i4"), ("b", "f8")])
    version, order, subtype, names, fields, size, *rest = dtype.__reduce__()[2]

    class Forged:
        def __reduce__(self) -> tuple[Any, ...]:
            far = {**fields, "b": (np.dtype("f8"), 1 << 20)}
            return np.dtype, ("V12", False, True), (version, order, subtype, names, far, size, *rest)

    out = io.BytesIO()
    torch.save(Forged(), out)
    with pytest.raises((NoValue, NotData)):
        as_data(out.getvalue())


MAIN = """
import enum, sys, warnings
warnings.simplefilter("ignore")
from perdure.checkpoint_io.state.values import as_data, dump
class Mode(enum.Enum):
    ON = 1
if sys.argv[1] == "write":
    sys.stdout.buffer.write(dump(Mode.ON)[0])
elif as_data(sys.stdin.buffer.read()) is Mode.ON:
    print("the same")
"""


@pytest.mark.slow
def test_an_enum_of_the_script_is_known_to_the_next_run_of_the_script(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(MAIN)
    data = run_warm([sys.executable, script, "write"], text=False).stdout
    done = run_warm([sys.executable, script, "read"], input=data, text=False)
    assert done.stdout == b"the same\n", done.stderr
    with pytest.raises(NotData, match=r"__main__\.Mode"):
        as_data(data)


def test_long_texts_do_not_pile_up() -> None:
    """A state may contain a text that changes at each save."""
    gc.collect()
    tracemalloc.start()
    try:
        for number in range(20):
            text = str(number) * 500_000
            assert as_data(dump(text)[0]) == text
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < 4 << 20


def test_values_that_compare_equal_keep_their_own_pickles() -> None:
    shared: list[int] = []
    for value in (0.0, -0.0, 0, False, b"", "", [shared, shared], [[], []], (random.getstate(), {"a": b"\xff"})):
        loaded: Any = torch.load(io.BytesIO(dump(value)[0]), weights_only=False)
        assert pickle.dumps(loaded) == pickle.dumps(value)
