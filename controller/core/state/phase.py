"""The phases of a job, the transitions between them, and the job's timers."""

from enum import Enum


class JobPhase(str, Enum):
    FORMING = "forming"
    """Agents and ranks are joining for the first round."""
    RUNNING = "running"
    """Ranks are entering the training function, or are in it."""
    COMPLETING = "completing"
    """Some ranks have returned from the training function; the job waits for the others."""
    RELEASED = "released"
    """All ranks have returned. The trainer may call another resilient function or exit."""
    ABORTING = "aborting"
    """A fault has ended the round; its ranks are returning to the restart barrier."""
    PLANNING = "planning"
    """The next round begins as soon as enough ranks are ready."""
    STOPPING = "stopping"
    """The job is ending; agents are stopping their ranks."""
    ENDED = "ended"


TRANSITIONS: dict[JobPhase, set[JobPhase]] = {
    JobPhase.FORMING: {JobPhase.PLANNING, JobPhase.STOPPING},
    JobPhase.PLANNING: {JobPhase.RUNNING, JobPhase.STOPPING},
    JobPhase.RUNNING: {JobPhase.COMPLETING, JobPhase.FORMING, JobPhase.PLANNING, JobPhase.ABORTING, JobPhase.STOPPING},
    JobPhase.COMPLETING: {JobPhase.RELEASED, JobPhase.FORMING, JobPhase.PLANNING, JobPhase.ABORTING, JobPhase.STOPPING},
    JobPhase.RELEASED: {JobPhase.PLANNING, JobPhase.STOPPING},
    JobPhase.ABORTING: {JobPhase.PLANNING, JobPhase.STOPPING},
    JobPhase.STOPPING: {JobPhase.ENDED},
    JobPhase.ENDED: set(),
}

IN_THE_FUNCTION = frozenset({JobPhase.RUNNING, JobPhase.COMPLETING})
ENDING = frozenset({JobPhase.STOPPING, JobPhase.ENDED})


class IllegalTransition(Exception):
    """A job, checkpoint or request was to change its state in a forbidden way, which is a bug. It is unchanged."""


class Timer(str, Enum):
    """The deadlines that a job can wait for."""

    ATTACH = "attach"
    """Deadline for agents to reconnect. Until it passes, no other timer fires except COPIES."""
    FORMING = "forming"
    """Deadline for the first round's agents and ranks to join."""
    NEWCOMERS = "newcomers"
    """End of the interval in which joining agents are collected into one log line."""
    LOSSES = "losses"
    """End of the interval in which the lost agents of a node are collected into one log line."""
    ENOUGH = "enough"
    """End of `elastic_wait` for more ranks than the first round needs."""
    PREVIEW = "preview"
    """End of `elastic_wait` for more agents, before any process is started."""
    INVENTORY = "stock"
    """Deadline for agents to report their checkpoint inventories."""
    ENTRY = "entry"
    """Deadline for ranks to enter the round."""
    COMPLETION = "completion"
    """Deadline for the other ranks to return after the first one has."""
    LOCATE = "locate"
    """Deadline for the ranks of a hung round to report where they are blocked."""
    OTHER_RANKS = "other_ranks"
    """Deadline for the other ranks to raise an exception that one rank has raised, such as that of an import."""
    STALL = "stall"
    """Deadline for the agents of a stalled unmodified script to report where their ranks are."""
    PROBE = "probe"
    """Deadline for the agents to report whether the job's directories answer."""
    FILE_SYSTEM = "file_system"
    """End of the wait for a file system that stalls on most nodes."""
    STALLED_NODE = "stalled_node"
    """Deadline for a node whose own file system stalls to get its processes ready."""
    OVERWRITE = "overwrite"
    """Deadline for a report that a restarted unmodified script has resumed, while it waits to overwrite a file."""
    COMPARISON = "comparison"
    """Deadline for the other ranks to compare the steps that a resume repeats, after the first one has."""
    RISK = "risk"
    """End of the wait for the automatic intervals, which the first line on the work at risk states."""
    REJECTIONS = "rejections"
    """End of the interval in which the ranks' rejected results of one step are collected."""
    BARRIER = "barrier"
    """Deadline for ranks to leave the training function after a fault."""
    WRITE = "write"
    """When to review the wait for a checkpoint that was being written at a fault."""
    CARRIED = "carried"
    """Deadline for progress of the checkpoint writes that continue beyond their round."""
    CARRIED_WAIT = "carried_wait"
    """The shorter deadline for that progress while no rank trains."""
    RESPAWN = "respawn"
    """Deadline for new processes to become ready for the next round."""
    EXIT = "exit"
    """Deadline for the killed processes of a failed round to be gone."""
    RENEWAL = "renewal"
    """Until when healthy slots keep their ranks while they get ready for the next round, although a spare is ready."""
    REPLACEMENT = "replacement"
    """Deadline for a node to join a job that is too small."""
    EVICTION = "eviction"
    """End of the interval in which the evictions of agents are collected."""
    GROW = "grow"
    """End of `grow_wait`, in which the nodes that join a running job are collected."""
    MOVE = "move"
    """When to check again whether ranks can leave a node that may fail."""
    WRITE_TEST = "write_test"
    """Deadline for the results of test writes, or when to check again whether ranks can leave an unwritable node."""
    PAIR_TEST = "pair_test"
    """When the test of the nodes in pairs begins, or the deadline for the agents' answers to one of its steps."""
    RESUME = "resume"
    """Deadline for the commit or the inventories on which the choice of the next round's checkpoint depends."""
    BACKOFF = "backoff"
    """End of the delay before the next round."""
    REGATHER = "regather"
    """Deadline for all ranks to call the next resilient function after some have."""
    COMMIT = "publish"
    """Deadline for committing the last checkpoints of a completed job."""
    SAVES = "saves"
    """Deadline for ranks to report the result of a checkpoint."""
    COPIES = "copies"
    """End of the delay by which a large job batches replication orders."""
    COPY = "copy"
    """Deadline for progress of a copy to `save`, or the end of the pause after a failed one."""
    GRACE = "grace"
    """Deadline for ranks to stop after the agreed step and save it."""
    STANDBY = "standby"
    """The last moment of a stop at which the ranks can still write their standby checkpoint."""
    RESCUE = "rescue"
    """Deadline for ranks to stop by themselves, after which they are interrupted to save their last finished step."""
    SLOW_STOP = "slow_stop"
    """Deadline for ranks to begin the checkpoint of `perdure stop`, after which that stop is final."""
    PARKED = "parked"
    """Deadline for all ranks to block in a repeated call of `should_stop` after some have."""
    OPERATOR = "operator"
    """The earliest deadline of an operator's request."""
    CHAOS = "chaos"
    """The time of the next injected fault."""
    STOP = "stop"
    """Deadline for agents to stop their ranks, and before that for the last writes."""
