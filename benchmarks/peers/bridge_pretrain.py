"""The script that every launcher of bridge_faults.py starts.

NVRx's checkpoint worker is spawned, and so imports this file again. On a machine with few cores, a usual script's
imports there would take CPU time from the starting ranks. So the worker imports only what its first checkpoint needs,
and only while a core is idle. Raising the priority again needs root.
"""

import importlib
import os

if __name__ == "__main__":
    import bridge_training

    bridge_training.main()

if __name__ == "__mp_main__":
    usual_priority = os.getpriority(os.PRIO_PROCESS, 0)
    os.setpriority(os.PRIO_PROCESS, 0, 19)
    importlib.import_module("megatron.core.dist_checkpointing.tensor_aware_state_dict")
    os.setpriority(os.PRIO_PROCESS, 0, usual_priority)
