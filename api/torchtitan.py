"""Fault tolerance for torchtitan's `Trainer`. See docs/torchtitan.md."""

from perdure.integrations.torchtitan.adapter import resilient

__all__ = ["resilient"]
