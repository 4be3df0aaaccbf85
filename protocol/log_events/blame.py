"""Events about the rank, node or component that is held responsible for a failure."""

from msgspec import UNSET, UnsetType

from .base import LogEvent


class TracebackEvent(LogEvent, tag="traceback", frozen=True):
    """One line of the traceback of a root cause that looks like a victim."""


class BadNodeEvent(LogEvent, tag="bad_node", frozen=True, kw_only=True):
    """The job ends, and the next attempt should avoid a node. The message has the evidence.

    Action: Exclude the node from the next submission, as a requeue does.
    """

    node: str
    """The node's name."""


class SitOutEvent(LogEvent, tag="sit_out", frozen=True, kw_only=True):
    """A hot spare takes the ranks of a node that may cause a recurring failure of the infrastructure.

    Action: If the training continues, have the node and its network path checked.
    """

    node: str
    """The node's name."""


class PairTestEvent(LogEvent, tag="pair_test", frozen=True, kw_only=True):
    """The job tests its nodes in pairs, because failures of the network name no node, or has the result of that test.

    Action: Have the network path of each suspect checked. The job continues by itself.
    """

    suspects: list[str] | UnsetType = UNSET
    """In the line with the result, the nodes that the test has made suspects."""


class OutageEvent(LogEvent, tag="outage", frozen=True, kw_only=True):
    """Failures keep pointing to the infrastructure, so the remaining restarts are spread over a possible outage.

    Action: Check the component that the message names. The job continues by itself once that works again.
    """

    delay_s: float
    """The seconds until the next restart."""
    left_s: float
    """The seconds until the last restart, after which the job asks for a requeue."""


class FileSystemEvent(LogEvent, tag="file_system", frozen=True):
    """A directory of the job does not answer on most nodes or on one, or answers again.

    Action: Check the file server, or the mount on the node that the message names. The job continues by itself.
    """


class UnwritableNodeEvent(LogEvent, tag="unwritable_node", frozen=True, kw_only=True):
    """One node cannot write checkpoints, although other nodes can. The message says whether a hot spare takes over.

    Action: Have the node's mount checked.
    """

    node: str
    """The node's name."""


class NodeClearedEvent(LogEvent, tag="node_cleared", frozen=True, kw_only=True):
    """A doubt about a node is refuted, as when its failure has recurred without it. This takes back a `bad_node`.

    Action: If the failure continues, check the code and the data.
    """

    node: str
    """The node's name."""
