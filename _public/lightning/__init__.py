"""Fault tolerance for Lightning's `Trainer`. See docs/lightning.md."""

from perdure.integrations.lightning import *
from perdure.integrations.lightning import __all__ as __all__
