"""Whether the job recovers in process or restarts its processes."""

from ....protocol.names import NO_ROUND
from ....protocol.settings import Settings


class RecoveryHistory:
    """How the job's recoveries went."""

    def __init__(self) -> None:
        self.renewed_after = NO_ROUND
        """The last round after which processes were replaced on purpose."""

    def needs_new_processes(self, round: int, settings: Settings) -> bool:
        """Return whether the processes of `round`, which is over, still have to be replaced."""
        return self.renewed_after != round and settings.restart_mode == "process"
