"""Imports the benchmark of the core at scale."""

import importlib
from pathlib import Path
from types import ModuleType

import pytest


def benchmark(name: str) -> ModuleType:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).resolve().parents[3] / "benchmarks")
        return importlib.import_module(name)
