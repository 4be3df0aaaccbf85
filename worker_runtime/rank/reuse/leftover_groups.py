"""The process groups that a completed resilient function leaves behind, and the store that rank 0 hosts for them.

The rest of the script may use them. But they would make `init_process_group` fail in the next resilient function. So
they are destroyed when its first round begins, at which point all ranks have passed the restart barrier and no longer
use them.
"""

import sys
from typing import Any

from ...collectives.teardown import destroy_groups, run_finalize
from ..process_hooks import registered_resets


class LeftoverGroups:
    """What the last completed resilient function of this process has left behind."""

    belong_to_script = False
    """Whether the script has created the groups by itself. They then stay; see `training/script_group.py`."""
    _has_groups = False
    _store: Any = None
    _needs_reset = False
    """Whether a function has completed, so that the registered resets have not run after its last round."""

    @classmethod
    def keep(cls, store: Any) -> None:
        """Note that a function has completed. Keep `store` alive for its process groups, if there are any."""
        distributed = sys.modules.get("torch.distributed")
        if distributed is not None and distributed.is_available() and distributed.is_initialized():
            cls._has_groups = True
            cls._store = store
        cls._needs_reset = True

    @classmethod
    def clear(cls) -> None:
        if cls._has_groups and not cls.belong_to_script:
            destroy_groups()
        cls._has_groups = False
        cls._store = None
        if cls._needs_reset:
            run_finalize(registered_resets())
        cls._needs_reset = False
