"""Loads the Python part of Transformer Engine, with `transformer_engine_torch` of this directory as its extension.

This package must precede the wheel `transformer-engine` in `sys.path`. It becomes that package.
"""

import os
import sys
from importlib import import_module, metadata
from unittest import mock

_wheel = metadata.distribution("transformer_engine")
__path__ = [str(_wheel.locate_file("transformer_engine"))]
__version__ = _wheel.version

os.environ["NVTE_TORCH_COMPILE"] = "0"  # the stub cannot run Triton's kernels
os.environ["NVTE_PROJECT_BUILDING"] = "1"  # with this, the wheel looks for no compiled core library
import_module(".common", __name__).load_framework_extension = lambda framework: None
del os.environ["NVTE_PROJECT_BUILDING"]
sys.modules[f"{__name__}.pytorch.onnx_extensions"] = mock.Mock()  # needs ONNX

# The stub GPUs have compute capability 8.0. The recipes run as on Hopper, where FP8 tensors keep a transposed copy.
_recipes = import_module(".pytorch.quantization", __name__)
_recipes._FP8_SUPPORT = _recipes._MXFP8_SUPPORT = _recipes._FP8_BLOCK_SCALING_SUPPORT = (True, "")
