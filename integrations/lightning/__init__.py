"""The adapter for Lightning's `Trainer`. See docs/lightning.md."""

from .adapter import resilient

__all__ = ["resilient"]
