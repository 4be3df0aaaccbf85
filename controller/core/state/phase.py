"""The phases of a job and the arrows between them, and everything that a job can wait for."""

from enum import Enum


class JobPhase(str, Enum):
    FORMING = "forming"
    """Agents and ranks come for the first round."""
    RUNNING = "running"
    """Ranks are entering the training function, or are in it."""
    COMPLETING = "completing"
    """Some ranks have returned from it; the others are to follow."""
    RELEASED = "released"
    """All have returned. A trainer may call a second resilient function, or simply exit."""
    ABORTING = "aborting"
    """A fault has ended the round; its ranks are on their way to the gate."""
    PLANNING = "planning"
    """The next round is to begin as soon as there are enough ranks."""
    STOPPING = "stopping"
    """The job ends; agents end their ranks."""
    ENDED = "ended"


TRANSITIONS: dict[JobPhase, frozenset[JobPhase]] = {
    JobPhase.FORMING: frozenset({JobPhase.PLANNING, JobPhase.STOPPING}),
    JobPhase.PLANNING: frozenset({JobPhase.RUNNING, JobPhase.STOPPING}),
    JobPhase.RUNNING: frozenset({JobPhase.COMPLETING, JobPhase.PLANNING, JobPhase.ABORTING, JobPhase.STOPPING}),
    JobPhase.COMPLETING: frozenset({JobPhase.RELEASED, JobPhase.PLANNING, JobPhase.ABORTING, JobPhase.STOPPING}),
    JobPhase.RELEASED: frozenset({JobPhase.PLANNING, JobPhase.STOPPING}),
    JobPhase.ABORTING: frozenset({JobPhase.PLANNING, JobPhase.STOPPING}),
    JobPhase.STOPPING: frozenset({JobPhase.ENDED}),
    JobPhase.ENDED: frozenset(),
}

IN_THE_FUNCTION = frozenset({JobPhase.RUNNING, JobPhase.COMPLETING})
ENDING = frozenset({JobPhase.STOPPING, JobPhase.ENDED})


class IllegalTransition(Exception):
    """The core tried to move where no arrow leads: a defect. The phase is unchanged."""


class Timer(str, Enum):
    """What a job waits for. A timer belongs to a phase, but for ATTACH."""

    ATTACH = "attach"
    """Agents that are to come back to a controller. Until then no other timer fires, but COPIES."""
    FORMING = "forming"
    """The first round's agents and ranks."""
    NEWCOMERS = "newcomers"
    """Further agents for one line of the log."""
    ENOUGH = "enough"
    """More ranks than are needed for the first round."""
    PREVIEW = "preview"
    """More agents than are needed, before any process is started."""
    STOCK = "stock"
    """The agents' word on which checkpoints they have found."""
    ENTRY = "entry"
    """Ranks that are to enter the round."""
    COMPLETION = "completion"
    """Ranks that are to return after the first one has."""
    LOCATE = "locate"
    """Ranks that are to tell where they are, since their round hangs."""
    BARRIER = "barrier"
    """Ranks that are to leave the function after a fault."""
    RESPAWN = "respawn"
    """Processes that are to take empty seats."""
    RESUME = "resume"
    """The commit or the inventories on which the choice of the next round's checkpoint depends."""
    BACKOFF = "backoff"
    """Nothing: the next round is held back on purpose."""
    REGATHER = "regather"
    """Ranks that are to call the same further function as others."""
    PUBLISH = "publish"
    """The last checkpoints of a complete job."""
    SAVES = "saves"
    """Ranks that have not said what became of a save."""
    COPIES = "copies"
    """Nothing: a large job puts off orders for copies until then. It fires while agents are away, too."""
    GRACE = "grace"
    """Ranks that are to leave after the agreed step, and the save of that."""
    PARKED = "parked"
    """Ranks that are to wait in a repeated call of `should_stop`, as others do already."""
    CHAOS = "chaos"
    """The time of the next planned fault."""
    STOP = "stop"
    """Agents that are to end their ranks."""
