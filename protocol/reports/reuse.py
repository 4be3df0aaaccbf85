"""Whether a rank's process may run another round."""

from enum import IntEnum


class Reuse(IntEnum):
    """What a process reports about itself at the restart barrier. The controller replaces a spent process."""

    REUSABLE = 0
    """The script has asked for restarts in process, and nothing is known to prevent the next one."""
    SINGLE_USE = 1
    """The process has not run a round, and will run only one."""
    SPENT = 2
    """The process has left its last round and written its rescue. It is healthy, and not to blame for anything."""
