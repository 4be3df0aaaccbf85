"""Two commands can be compared by the names of their options, and their description holds no value."""

import pytest

from perdure.protocol.arguments import MAX_NAMES, POSITIONAL, arguments_of, changed_names, digest_of, with_other_values
from perdure.protocol.frameworks import RUNNER

COMMAND = "python a.py data --lr 0.1 -b 8 model.depth=2 --layers 1 -2 --amp"


@pytest.mark.parametrize(
    ("old", "new", "names"),
    [
        ("python", f"/new/bin/python3.13 -u -m {RUNNER} loop", []),
        ("--lr 0.1 -b 8", "-b 8 --lr=0.1", []),
        ("0.1 -b 8", "0.2 -b 9", ["--lr", "-b"]),
        ("depth=2", "depth=3 +fold=1", ["+fold", "model.depth"]),
        ("1 -2", "-2 1", ["--layers"]),
        ("--amp", "--eval", ["--amp", "--eval"]),
        ("data", "d\udcffta", [POSITIONAL]),
        ("a.py", "b.py", [POSITIONAL]),
    ],
)
def test_changes_are_named(old, new, names):
    before = arguments_of(COMMAND.split())
    after = arguments_of(COMMAND.replace(old, new).split())
    assert changed_names(before, after) == names
    assert (digest_of(before) != digest_of(after)) == bool(names)


@pytest.mark.parametrize(
    "words", ["--key X", "--key=X", "-pX", "X", "X=", "X==", "--key X=y", "--key -X", "db.key=X", "s3://me:X@host/?a=b"]
)
def test_a_secret_counts_but_is_not_kept(words):
    one, other = (arguments_of(["./train", *words.replace("X", secret).split()]) for secret in ("hunter2", "hunter3"))
    assert one != other
    assert "hunter" not in repr(one)


def test_the_description_is_bounded():
    command = ["./train", *(f"--option{number}" for number in range(5000))]
    assert len(arguments_of(command)) == MAX_NAMES
    assert arguments_of(command) != arguments_of(command[:-1])


@pytest.mark.parametrize(
    ("old", "new", "names"),
    [
        ("0.1 -b 8", "0.2", ["--lr"]),
        ("depth=2", "depth=3 +fold=1", ["model.depth"]),
        ("data", "other", ["positional argument 1"]),
        ("data", "data more", []),
        ("--amp", "--eval", []),
        ("a.py", "copy/a.py", []),
    ],
)
def test_only_an_argument_of_both_launches_has_another_value(old, new, names):
    assert with_other_values(arguments_of(COMMAND.split()), arguments_of(COMMAND.replace(old, new).split())) == names
