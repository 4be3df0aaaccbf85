"""many_ranks.py runs, and prints each figure beside its aim. Times are not tested."""

import json

import pytest

from .running import run

pytestmark = [pytest.mark.slow, pytest.mark.release]


def test_the_quick_run_measures_every_row_and_meets_the_aims_that_are_no_times() -> None:
    done = run("many_ranks.py", "--quick", "--json")
    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)["rows"]
    words = ("experts", "DTensors", "verify", "list", "export", "copy", "tuples, time", "tuples, size")
    by_word = dict(zip(words, rows, strict=True))
    assert all(word in row["work"] for word, row in by_word.items())
    for word in ("verify", "export", "tuples, size"):
        assert 0 < by_word[word]["value"] <= by_word[word]["aim"], by_word[word]
