"""The check of declared names."""

import sys

import pytest

from perdure.protocol.patching.internals import Internals, UnsupportedVersion, members


def test_every_missing_name_is_reported(framework):
    names = ("step(state)", "step(iteration)", "old|step", *members("FitLoop", "run _first _second _only_read"))
    with pytest.raises(UnsupportedVersion) as raised:
        Internals("the feature", "it", {framework: names, "gone_of_test": ("save",)}, "Upgrade").require()
    lacks = f"lacks {framework}.step(iteration); {framework}.FitLoop._only_read; gone_of_test.save. Upgrade"
    assert str(raised.value).endswith(lacks)


def test_the_source_is_checked_without_an_import(framework):
    names = {framework: ("Loop._first", "Loop._third"), f"{framework}.moved": (), "not_installed.loop": ("_run",)}
    found = map(Internals("the feature", "it", names, "").missing_in_source, names)
    assert list(found) == [[f"{framework}.Loop._third"], [f"{framework}.moved"], []]
    assert framework not in sys.modules
