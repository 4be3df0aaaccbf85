"""Destroys a round's DeepSpeed engines, and resets the counters that DeepSpeed keeps for the life of the process.

An engine's gradient hooks are held by autograd's C++ nodes, so no garbage collection frees it before its `destroy`.
ZeRO-3 numbers modules and parameters, and compares the numbers between ranks, some of which may be new processes.
"""

import os
import sys
from contextlib import suppress
from typing import Any

from ....checkpoint_io.deepspeed_engines import ROUND_ENGINES
from ....protocol.patching.patches import Patches
from ...collectives.method_hooks import before_method

OPTIONAL_INTERNALS = ("_destroyed", "_register_deepspeed_module")


tracking = before_method(ROUND_ENGINES.add)
"""Decorates `DeepSpeedEngine.__init__`, so that an engine is destroyed even if its creation is interrupted."""


def destroy_engines(module: Any) -> None:
    engines = [each for each in ROUND_ENGINES if not each.__dict__.get("_destroyed")]
    ROUND_ENGINES.clear()
    with Patches() as patches:
        # `destroy` logs on rank 0, but the process groups are gone.
        patches.replace(sys.modules["deepspeed.comm"], "get_rank", _launched_rank)
        for engine in engines:
            with suppress(AttributeError):  # it is incomplete; `leaks.py` notices if it stays alive
                engine.destroy()


def _launched_rank(group: object = None) -> int:
    return int(os.environ["RANK"])


def reset_parameter_numbers(module: Any) -> None:
    """Reset `zero.Init`, including the thresholds that one model's configuration leaves for the next."""
    if module.top_level_context is not None:  # an interrupt has fallen into `__enter__` or `__exit__`
        raise RuntimeError("zero.Init is still active")
    kind = module.Init
    defaults = module.DeepSpeedZeroConfig()
    kind.param_id = kind.num_persisted_parameters = kind.num_persisted_elements = 0
    kind.apply_param_persistence = False
    for name in ("param_persistence_threshold", "model_persistence_threshold", "override_module_apply"):
        setattr(kind, name, getattr(defaults, name))


def reset_module_numbers(module: Any) -> None:
    module.FWD_MODULE_STACK.clear()  # an interrupted forward pass leaves its modules there
    (count,) = module.DeepSpeedZeRoOffload._register_deepspeed_module.__defaults__
    count[0] = 0
