"""Makes Megatron's own gloo groups connect at their first use, which in most jobs never comes.

Otherwise, each member of a group reads the address of every other from rank 0's store, in every round. With 8,192
ranks, that makes millions of requests to a single thread.

torch reads `LAZY` whenever it creates a gloo group, and versions without lazy groups ignore it. The abort of a round
ends a wait for a peer that never connects; see `worker_runtime/collectives/gloo.py`.
"""

import os
from collections.abc import Callable
from typing import Any

from ...protocol.patching.patches import Patches

LAZY = "TORCH_GLOO_LAZY_INIT"
GROUPS = ("DATA_PARALLEL_GROUP_GLOO", "DATA_PARALLEL_GROUP_WITH_CP_GLOO", "EXPERT_DATA_PARALLEL_GROUP_GLOO")


def connect_gloo_lazily(patches: Patches) -> None:
    """Make the `GROUPS` lazy, unless the user has set `LAZY`."""

    def wrap_creation(module: object) -> None:
        if hasattr(module, "create_group"):
            patches.wrap(module, "create_group", _create_group)

    patches.when_imported("megatron.core.parallel_state", wrap_creation)


def _create_group(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    if kwargs.get("group_desc") not in GROUPS or LAZY in os.environ:
        return original(*args, **kwargs)
    try:
        os.environ[LAZY] = "1"
        return original(*args, **kwargs)
    finally:
        os.environ.pop(LAZY, None)
