"""A small state, its layout and its staged copy."""

import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from perdure.checkpoint_io.saving.staging import Staging
from perdure.checkpoint_io.state.flatten import Flat, flatten
from perdure.checkpoint_io.state.layout import Layout, build_layout


def laid_out(state: dict[str, Any]) -> tuple[Flat, Layout]:
    flat = flatten(state)
    return flat, build_layout(flat, 0, 1, atomic=False)


def some_state(scale: int = 1) -> dict[str, Any]:
    base = torch.arange(24.0 * scale).view(4, 6 * scale)
    return {
        "f": base,
        "turned": base.t(),
        "slice": base[1:3, ::2],
        "half": base.bfloat16(),
        "bool": base > 5,
        "negative": torch.complex(base, base + 1).conj().imag,
        "medium": torch.arange(20_000.0),
        "medium turned": torch.arange(20_000.0).view(100, 200).t(),
        "large": torch.arange(2_200_000.0),
        "conjugate": torch.complex(base, base + 1).conj(),
        "eight": (base % 400).to(torch.float8_e4m3fn),
        "scalar": torch.tensor(3, dtype=torch.int64),
        "empty": torch.empty(0, 5),
        "grad": torch.ones(3, requires_grad=True),
    }


@pytest.fixture
def staged() -> Iterator[list[Staging]]:
    """Close whatever a test adds, and check that the process has leaked nothing."""
    threads, fds = set(threading.enumerate()), set(os.listdir("/proc/self/fd"))
    made: list[Staging] = []
    yield made
    for each in made:
        each.close()
        each.close()
    assert set(threading.enumerate()) <= threads
    assert images_mapped() == 0
    left = [os.readlink(f"/proc/self/fd/{fd}") for fd in set(os.listdir("/proc/self/fd")) - fds if fd_is_open(fd)]
    assert [name for name in left if "perdure-image" in name] == []


def fd_is_open(fd: str) -> bool:
    return os.path.lexists(f"/proc/self/fd/{fd}")


def images_mapped() -> int:
    return Path("/proc/self/maps").read_text().count("perdure-image")
