"""Fault tolerance for Hugging Face's `Trainer`. See docs/frameworks-reference.md#hugging-face-trainer."""

from perdure.integrations.huggingface.adapter import resilient

__all__ = ["resilient"]
