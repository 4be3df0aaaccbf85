"""The imports of a hot spare."""

import sys

import pytest

from perdure.protocol.settings import Settings
from perdure.worker_runtime.shared import late_imports


@pytest.mark.parametrize(
    ("has_torch", "save", "idle_for", "count"),
    [(True, "/c", 9, 3), (True, "/c", 1, 1), (True, None, 9, 0), (False, "/c", 9, 0)],
)
def test_a_spare_imports_only_what_the_job_can_use_and_only_while_it_waits(
    monkeypatch, has_torch, save, idle_for, count
):
    imported = []
    monkeypatch.setattr(late_imports, "import_module", imported.append)
    monkeypatch.setitem(sys.modules, "torch", sys.modules.get("torch"))
    if not has_torch:
        monkeypatch.delitem(sys.modules, "torch")
    late_imports.import_ahead(Settings(save=save), lambda: len(imported) < idle_for)
    assert imported == list(late_imports.LATE_MODULES[:count])
