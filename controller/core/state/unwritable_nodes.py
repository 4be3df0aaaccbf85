"""The nodes on which saves fail, and their test writes; see `policies/moves/unwritable_nodes.py`."""

from typing import NamedTuple

import msgspec

from ....protocol.checkpoints import SaveId, WriteTest, WriteTestResult
from ....protocol.names import NO_ROUND


class FailedSaves(NamedTuple):
    """The saves that have failed in a row on one node. since_s: the attempt's age at the first of them."""

    saves: int
    latest: SaveId
    since_s: float


class UnwritableNodes(msgspec.Struct):
    """Everything is keyed by the node's name."""

    directory: str = ""
    """Where the latest save has failed."""
    failures: dict[str, FailedSaves] = {}
    uncommitted_in: str | None = None
    """Where a commit has given up, until a test has shown which nodes share that directory."""
    unshared: set[str] = set()
    """The suspects that see another directory, so that their writes only seem to succeed."""
    is_test_due: bool = False
    test_count: int = 0
    test: WriteTest | None = None
    """The test that is running."""
    results: dict[str, WriteTestResult | None] = {}
    """The nodes of the running test. None stands for a missing result."""
    last_tested_round: int = NO_ROUND
    """The latest round that was tested after all its ranks had returned."""
    explained: str | None = None
    """The reason for which the log has last said that the ranks stay."""
    moved: dict[int, str] = {}
    """The former node of each rank that has moved since the last commit."""
    move_count: int = 0
    """The moves since the last commit."""
    has_followed: bool = False
    """Whether the error has followed a rank to another node since the last commit."""
