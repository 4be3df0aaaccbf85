"""A small framework to patch."""

import sys

import pytest

SOURCE = """
def step(state):
    return state

class Loop:
    def run(self):
        self._first, self._second = 1, 2
        return self._only_read == 1

class FitLoop(Loop):
    pass
"""


@pytest.fixture
def framework(tmp_path, monkeypatch):
    """The name of a package that has not been imported yet."""
    (tmp_path / "framework_of_test").mkdir()
    (tmp_path / "framework_of_test" / "__init__.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    yield "framework_of_test"
    sys.modules.pop("framework_of_test", None)
