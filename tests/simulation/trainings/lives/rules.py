"""The rules of a life. `oracle.py` checks the first group, and `node_oracle.py` the second."""

from enum import Enum


class Rule(Enum):
    COMPLETES = "a training without a bug completes without a human"
    CHECKPOINTS = "an outage costs no checkpoint"
    PATIENCE = "a stall of up to eight minutes costs no restart, and a silence of up to five minutes no requeue"
    LIMITS = "the user's limits hold"
    WAITS = "every wait has a deadline"
    BUG = "a bug ends the training, and the last line names its step"
    HOST_MEMORY = "a training that has worked gets one requeue after OOM kills on several nodes"
    PORTS = "ranks restart soon after a port that they have skipped is back, or a warning names the port"

    NO_WORSE_NODE = "no move goes to a worse node"
    ANNOUNCED_MOVE = "an announced move happens, unless a failed save or a later fault calls it off in the log"
    ANNOUNCED_LIST = "a requeue avoids exactly the nodes for which the log has announced that"
    EXCLUSIONS = "a requeue avoids no healthy node"
    TRIAL = "a script's own exception gets a trial on a spare, and only that makes its node bad"
    IMPORTS = "an attempt leaves all nodes that fail an import at its start, and later retries in place"
