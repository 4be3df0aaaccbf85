"""Fault tolerance for torchtitan's `Trainer`. See docs/torchtitan.md."""

from perdure.integrations.torchtitan import *
from perdure.integrations.torchtitan import __all__ as __all__
