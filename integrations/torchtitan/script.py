"""Attaches the adapter to an unedited program, for `--framework torchtitan`."""

from typing import Any

from ..attach.interface import UneditedScript
from . import adapter


def attach(script: UneditedScript, module: Any) -> None:
    adapter.attach(script.training)
