"""Switches the simulator on if SIMGPU_DIR is set. It does not import torch, but patches torch once that is imported."""

import importlib.machinery
import importlib.util
import os
import sys


def _load_package():
    """Load the parent directory as `simgpu`, without putting tests/ on the path."""
    home = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    spec = importlib.util.spec_from_file_location("simgpu", os.path.join(home, "__init__.py"))
    package = sys.modules["simgpu"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(package)
    return package


def _list_device_nodes(gpus):
    real = os.listdir

    def listdir(path=None):
        nodes = ["nvidiactl", *(f"nvidia{gpu}" for gpu in range(gpus))]
        return real(path) + nodes if str(path) == "/dev" else real(path)

    os.listdir = listdir


def _patch_torch():
    importlib.import_module("simgpu.patches").install()


def _patch_torch_after_import():
    # Not a finder of its own: perdure starts no fork server for a program that installs an import hook.
    loader = importlib.machinery.SourceFileLoader
    execute = loader.exec_module

    def exec_module(self, module):
        execute(self, module)
        if module.__name__ == "torch":
            loader.exec_module = execute
            _patch_torch()

    loader.exec_module = exec_module


if os.environ.get("SIMGPU_DIR") and "simgpu" not in sys.modules:
    _list_device_nodes(_load_package().Machine.current().gpus)
    sys.modules.pop("pynvml", None)  # a process from tests/warm.py has the real one
    if "torch" in sys.modules:
        _patch_torch()
    else:
        _patch_torch_after_import()
