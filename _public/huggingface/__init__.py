"""Fault tolerance for Hugging Face's `Trainer`. See docs/huggingface.md."""

from perdure.integrations.huggingface import *
from perdure.integrations.huggingface import __all__ as __all__
