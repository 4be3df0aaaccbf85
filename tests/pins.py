"""Reads and compares the pinned surfaces of releases."""

from importlib.util import find_spec
from pathlib import Path

HERE = Path(__file__).parent
PINNED = HERE / "stored" / "surface"


def comparable(text):
    lines = set(text.splitlines())
    if find_spec("nvidia_resiliency_ext") is None:  # its wheels are for Python 3.12 and 3.14
        return {each for each in lines if ".LocalCheckpointManager" not in each}
    return lines


def pinned(version):
    return comparable((PINNED / f"{version}.txt").read_text())
