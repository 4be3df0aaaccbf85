"""The adapter for torchtitan's `Trainer`. See docs/torchtitan.md."""

from .adapter import resilient

__all__ = ["resilient"]
