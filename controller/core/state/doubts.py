"""The table of all reasons to doubt a node or a slot.

A detector only reports a doubt, with `JobState.doubt`. The row of its reason decides the rest: where the ranks go,
whether a hot spare is worth a move, when the doubt ends, and whether a requeue avoids the node. A node has one of three
standings: it is *healthy*, it is *doubted* and gets ranks last, or it is *excluded* and gets none.

The rows are ordered worst first. Ranks only ever move to a slot whose worst doubt stands further down. When each policy
had its own list, a straggler's ranks moved onto the dead port that an earlier fault had left.
"""

from dataclasses import dataclass
from enum import Enum

from .progress import Progress


class Effect(Enum):
    """What a doubt means for the next round."""

    EMPTIED = "the slot is excluded, and gets no process"
    EXCLUDED = "the slot is excluded"
    SET_ASIDE = "the slot is excluded, unless the job would end without it"
    GIVES_WAY = "its ranks go to better hot spares"
    LAST_SPARE = "it keeps its ranks, but gets new ones only after better hot spares"
    NONE = "nothing"

    @property
    def excludes(self) -> bool:
        return self in (Effect.EMPTIED, Effect.EXCLUDED, Effect.SET_ASIDE)


class Until(Enum):
    """What ends a doubt. Its detector may always take it back, and a slot's doubts end with the slot's agent."""

    TAKEN_BACK = "nothing else"
    PROGRESS = "the training advances"
    TRAINED_THERE = "the training advances with ranks on the node"
    CONFIRMED = "the training advances, which turns the doubt into KEEPS_FAILING"


class Avoid(Enum):
    """Whether a requeue avoids the node."""

    NO = "no"
    YES = "unless that would be all nodes, because what fails everywhere is the program or the network"
    ALWAYS = "even then"


class Reason(Enum):
    """Each row has its effect, its end, its meaning for a requeue, and the words that follow the node's name."""

    # ---- The node cannot train. ----
    LOST = Effect.NONE, Until.TRAINED_THERE, Avoid.YES, "was lost"
    BROKEN_GPU = Effect.EMPTIED, Until.TAKEN_BACK, Avoid.ALWAYS, "has a broken GPU"
    # `node_health_command` fails, or a process is stuck in the driver.
    DEFECT = Effect.EMPTIED, Until.TAKEN_BACK, Avoid.YES, "has a defect"
    # The mount often recovers long before the requeue, so that depends on STILL_STALLS.
    STALLED_TWICE = Effect.EMPTIED, Until.TAKEN_BACK, Avoid.NO, "has a file system that has stalled through a restart"
    WRONG_RESULTS = Effect.EXCLUDED, Until.TAKEN_BACK, Avoid.YES, "may compute wrong results"
    KEEPS_FAILING = Effect.EXCLUDED, Until.TAKEN_BACK, Avoid.YES, "keeps failing"
    # A tracker without its key always fails on rank 0's node. Only progress elsewhere shows that the node is bad.
    ON_TRIAL = Effect.EXCLUDED, Until.CONFIRMED, Avoid.NO, "keeps having an error that may be the script's"
    CANNOT_START = Effect.NONE, Until.TAKEN_BACK, Avoid.YES, "cannot start its processes"
    DRAINED = Effect.SET_ASIDE, Until.TAKEN_BACK, Avoid.YES, "is drained"

    # ---- A round on the node will probably fail, or store nothing. ----
    SUSPECT_GPU = Effect.LAST_SPARE, Until.TAKEN_BACK, Avoid.NO, "has a failing GPU that a slot may use"
    NO_PORT = Effect.LAST_SPARE, Until.TAKEN_BACK, Avoid.NO, "has no active network port"
    # No round succeeds behind a bad path, whereas the nodes below still train for a while.
    BAD_PATH = Effect.GIVES_WAY, Until.TRAINED_THERE, Avoid.YES, "is involved in failures of the infrastructure"
    FAILING_GPU = Effect.GIVES_WAY, Until.TAKEN_BACK, Avoid.ALWAYS, "has a failing GPU"
    # A switch takes many ports down at once, and the training may not use the port at all. So this moves no rank.
    PORT_DOWN = Effect.LAST_SPARE, Until.TAKEN_BACK, Avoid.NO, "has a network port that is down"
    DEAD_PORT = Effect.GIVES_WAY, Until.TAKEN_BACK, Avoid.YES, "has a network port that has failed and is still down"
    FAILED_WRITE_TEST = Effect.LAST_SPARE, Until.TAKEN_BACK, Avoid.NO, "has not passed a test write"
    UNWRITABLE = Effect.GIVES_WAY, Until.TAKEN_BACK, Avoid.YES, "cannot save checkpoints, although other nodes can"

    # ---- A round on the node may fail. ----
    DOUBTFUL_CHECK = Effect.GIVES_WAY, Until.TAKEN_BACK, Avoid.NO, "has not clearly passed its health check"
    FLAPPED = Effect.GIVES_WAY, Until.PROGRESS, Avoid.YES, "has a network port that has just failed"
    SITS_OUT = Effect.GIVES_WAY, Until.PROGRESS, Avoid.NO, "sits out a round"
    # An outage may have ended in the very round that the node sat out, so that alone is too little for a requeue.
    SAT_OUT = Effect.GIVES_WAY, Until.TRAINED_THERE, Avoid.NO, "has sat out a failure of the infrastructure"
    # An outage is best waited for on the nodes that have trained before it. A spare's own bad path would prolong it.
    STOOD_IN = Effect.GIVES_WAY, Until.PROGRESS, Avoid.NO, "has had a suspect's failure of the network too"

    # ---- The node trains, but badly. ----
    UNRELIABLE = Effect.SET_ASIDE, Until.TAKEN_BACK, Avoid.YES, "has results that reruns keep correcting"
    # The rest of a node whose GPU computes wrong results, so that no tensor-parallel group is split.
    NEIGHBOUR = Effect.SET_ASIDE, Until.TAKEN_BACK, Avoid.NO, "has another slot that may compute wrong results"
    # A link that has flapped tends to do so again.
    PORT_FAILED_BEFORE = Effect.LAST_SPARE, Until.TAKEN_BACK, Avoid.NO, "has a network port that has failed before"
    DEGRADED_PORTS = Effect.LAST_SPARE, Until.TAKEN_BACK, Avoid.NO, "has fewer or slower network ports than most"
    STRAGGLER = Effect.GIVES_WAY, Until.TAKEN_BACK, Avoid.YES, "is slow"
    MINOR = Effect.LAST_SPARE, Until.TAKEN_BACK, Avoid.NO, "has a minor finding"
    SLURM_DRAINS = Effect.LAST_SPARE, Until.TAKEN_BACK, Avoid.NO, "is being drained by Slurm"
    # Findings come and go, and would otherwise move the ranks back and forth.
    LEFT = Effect.GIVES_WAY, Until.TAKEN_BACK, Avoid.NO, "was left in a preventive move"

    # ---- Evidence that changes no round. ----
    FAILED_CHECK = Effect.NONE, Until.TAKEN_BACK, Avoid.YES, "has failed a health check"
    WRONG_PARAMETERS = Effect.NONE, Until.TAKEN_BACK, Avoid.YES, "has had other parameters than its replicas"
    STILL_STALLS = Effect.NONE, Until.TAKEN_BACK, Avoid.YES, "has a file system that still stalls"
    # The client of a file system often recovers by itself.
    STALLED = Effect.NONE, Until.PROGRESS, Avoid.NO, "has a file system that has stalled"
    FAILED_LAST_SAVE = Effect.NONE, Until.TAKEN_BACK, Avoid.NO, "could not write the last checkpoint"
    # Such a node proves nothing as a hot spare, because it may bring its own failure along.
    FAILED = Effect.NONE, Until.TRAINED_THERE, Avoid.NO, "has caused a failure, and has not trained since"

    def __init__(self, effect: Effect, until: Until, avoid: Avoid, text: str) -> None:
        self.effect = effect
        self.until = until
        self.avoid = avoid
        self.text = text
        self.mildness = len(type(self).__members__)
        """The number of the row."""


@dataclass(frozen=True, slots=True)
class Doubt:
    """One doubt. `text` is its evidence, and `weight` orders those of the same reason, the heaviest being the worst."""

    reason: Reason
    text: str
    since: Progress
    weight: int = 0

    @property
    def order(self) -> tuple[int, int]:
        """The key that sorts the worst doubt first."""
        return self.reason.mildness, -self.weight
