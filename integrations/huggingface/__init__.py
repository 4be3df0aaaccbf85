"""The adapter for Hugging Face's `Trainer`. See docs/frameworks-reference.md#hugging-face-trainer."""

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    # The adapter is imported on first use, because it imports the trainer, which takes seconds.
    if name == "resilient":
        return import_module(".adapter", __name__).resilient
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
