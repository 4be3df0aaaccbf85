"""Events about the rank or node that is held responsible for a failure."""

from .base import LogEvent


class TracebackEvent(LogEvent, tag="traceback", frozen=True):
    """One line of the traceback of a root cause that looks like a victim."""


class BadNodeEvent(LogEvent, tag="bad_node", frozen=True, kw_only=True):
    """The job ends because one node keeps failing or is slow.

    Action: Exclude the node from the next submission, as a requeue does.
    """

    node: str
    """The node's name."""


class NodeClearedEvent(LogEvent, tag="node_cleared", frozen=True, kw_only=True):
    """A failure has recurred without the node that was excluded for it.

    Action: Check the code and the data.
    """

    node: str
    """The node's name."""
