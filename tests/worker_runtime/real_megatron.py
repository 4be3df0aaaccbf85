"""Imports the installed megatron-core into pytest's own process."""

import pytest
import torch
from torch.distributed.checkpoint import filesystem


def import_megatron(name):
    """Return the module `name`, or skip the test.

    The import restricts torch's unpickling, after which torch 2.16 can unpickle no tensor. That is undone here, because
    later tests share the process.
    """
    with pytest.MonkeyPatch.context() as restored:
        restored.setattr(torch.storage, "_load_from_bytes", torch.storage._load_from_bytes)
        restored.setattr(filesystem, "pickle", filesystem.pickle)
        return pytest.importorskip(name)
