"""Fault tolerance for Megatron Bridge and Megatron-LM. See docs/megatron.md."""

from perdure.integrations.megatron import *
from perdure.integrations.megatron import __all__ as __all__
