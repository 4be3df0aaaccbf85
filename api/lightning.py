"""Fault tolerance for Lightning's `Trainer`. See docs/lightning.md."""

from perdure.integrations.lightning.adapter import resilient

__all__ = ["resilient"]
