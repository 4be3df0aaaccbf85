"""The imports of a hot spare."""

import sys
from queue import SimpleQueue

import pytest

from perdure.worker_runtime.shared import late_imports
from perdure.worker_runtime.shared.torchrun_variables import SPARE


@pytest.mark.parametrize("count", [1, 3])
def test_a_spare_imports_until_it_gets_an_order(monkeypatch, count):
    imported, orders = [], SimpleQueue()

    def import_module(name):
        imported.append(name)
        if len(imported) == count:
            orders.put("enter")

    monkeypatch.setattr(late_imports, "import_module", import_module)
    monkeypatch.setattr(late_imports, "IDLE_S", 0)
    monkeypatch.setitem(sys.modules, "torch", sys.modules.get("torch"))
    monkeypatch.setenv(SPARE, "1")
    assert late_imports.await_order(orders) == "enter"
    assert imported == list(late_imports.LATE_MODULES[:count])
