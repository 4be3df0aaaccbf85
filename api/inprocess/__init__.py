"""A replacement for `nvidia_resiliency_ext.inprocess`, on top of `perdure.resilient`."""

from perdure.integrations.nvrx.inprocess import *
from perdure.integrations.nvrx.inprocess import __all__ as __all__
from perdure.integrations.nvrx.inprocess import __getattr__ as __getattr__
from perdure.integrations.nvrx.inprocess import wrap as wrap
