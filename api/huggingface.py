"""Fault tolerance for Hugging Face's `Trainer`. See docs/huggingface.md."""

from perdure.integrations.huggingface.adapter import resilient

__all__ = ["resilient"]
