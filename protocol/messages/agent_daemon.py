"""Messages between a checkpoint daemon and its agent.

The agent and the daemon share a private stream socket pair. Orders describe desired state, so only the newest unsent
one matters.

All input is length-checked and then decoded into typed structs.
"""

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Any, cast

import msgspec

from ..checkpoints import (
    Certify,
    CommitOrder,
    ControllerTerm,
    CopyShard,
    DaemonOrders,
    JobIdentity,
    Prune,
    Replicate,
    SaveEvent,
    SaveReport,
    SaveReports,
    ShardFailure,
    Tier,
    UnusableDirectory,
)
from ..host.process_id import ProcessId
from ..run_files.keys import JobKeys
from ..training import TrainingScan
from .log_line import LogLine
from .sanitizing import sanitized

FRAME_LIMIT = 4 << 20
"""Maximum bytes of a frame between agent and daemon. An agent's orders arrive in a directive of at most 1 MiB."""

REPORTS_AT_ONCE = 2000
"""Maximum reports per message, because the agent forwards each message unchanged to the controller."""

REPORT_TEXT_AT_ONCE = 500_000
"""Maximum bytes of node names and error texts per message."""

# ---- agent -> checkpoint daemon -------------------------------------------------------------------------------


class Begin(msgspec.Struct, frozen=True, tag="begin"):
    """An agent's first message to its checkpoint daemon, which configures the daemon.

    save, local: The durable and the local directory; None for an unused tier.
    limit_s: The timeout of one order.
    is_total: `limit_s` also ends a replication that advances.
    host: The address at which other nodes reach this node.
    listen: The only address to listen on; empty for all.
    keys: None if the job runs in plain text.
    durable: This daemon is one of those that scan the durable tier.
    job, agent: The owner for which the daemon claims the directories. Without them it claims nothing.
    lists_all, ckpt_step: Whether the inventory lists all committed checkpoints, as retention needs, or only the
        `resume_candidates`, which include `ckpt_step`.
    trainer_save_dir: That setting, unless the job has a different `save`.
    port: The port of the agent's previous daemon, or 0. Ranks that are restoring know no other.
    unreadable_wait_s: How long a scan waits for an unreadable newest checkpoint if an older one is usable.
    lazy_save: That setting. The claim and the training's record then wait until the directory exists.
    """

    node: str
    host: str
    save: str | None
    local: str | None
    limit_s: float
    keys: JobKeys | None
    durable: bool
    job: JobIdentity | None = None
    agent: ProcessId | None = None
    lists_all: bool = False
    ckpt_step: int | None = None
    listen: str = ""
    trainer_save_dir: str | None = None
    is_total: bool = False
    port: int = 0
    unreadable_wait_s: float = inf
    lazy_save: bool = False

    @property
    def home(self) -> str | None:
        """The shared directory that holds the training's record; None for a job with only local checkpoints."""
        return self.save or self.trainer_save_dir


class Order(msgspec.Struct, frozen=True, tag="order"):
    """A checkpoint daemon's complete desired state.

    session: A new value means that the controller knows nothing about this daemon, which then rescans its directories
        and repeats the outstanding orders.
    term: The controller that has given the orders; None if they are not fenced.
    """

    session: int
    orders: DaemonOrders
    term: ControllerTerm | None = None


class FinishDaemon(msgspec.Struct, frozen=True, tag="finish"):
    """The job is over: the checkpoint daemon must finish the ordered commits within `within_s` seconds, then exit."""

    within_s: float


# ---- checkpoint daemon -> agent -------------------------------------------------------------------------------


class FoundSaves(msgspec.Struct, frozen=True, tag="found"):
    """A checkpoint daemon's list of the checkpoints that it has found; see `controller_agent.InventoryPart`."""

    address: str
    reports: tuple[SaveReport, ...]
    last: bool = True
    training: TrainingScan | None = None


class DirectoryProblems(msgspec.Struct, frozen=True, tag="tried"):
    """Checkpoint directories that this node cannot write, or that another job owns. Sent before `FoundSaves`."""

    bad: tuple[UnusableDirectory, ...]


AnOrder = CommitOrder | Prune | Certify | Replicate | CopyShard
ToDaemon = Begin | Order | FinishDaemon
FromDaemon = FoundSaves | DirectoryProblems | SaveReports | LogLine

# ---- describing orders and their failures ---------------------------------------------------------------------


def describe(order: AnOrder) -> str:
    match order:
        case CommitOrder():
            return f"publish {order.save}"
        case Prune():
            return f"delete {order.save} from the {order.tier.value} tier"
        case Certify():
            return f"mark {order.save} as certified"
        case Replicate():
            return f"fetch shard {order.place.rank} of {order.save} from {order.place.node}"
        case CopyShard():
            return f"copy shard {order.rank} of {order.save} to the durable tier"


def failures(
    orders: Iterable[AnOrder], node: str, why: str, failure: ShardFailure = ShardFailure.ERROR
) -> tuple[SaveReport, ...]:
    """Return reports of a checkpoint daemon's failed commits and copies. A failed deletion needs none."""
    reports: list[SaveReport] = []
    for order in orders:
        if isinstance(order, CommitOrder):
            reports.append(
                SaveReport(order.save, SaveEvent.COMMIT_FAILED, Tier.DURABLE, world_size=order.world_size, why=why)
            )
        elif isinstance(order, Replicate):
            rank = order.place.rank
            reports.append(SaveReport(order.save, SaveEvent.FAILED, Tier.LOCAL, rank, node, why=why, failure=failure))
        elif isinstance(order, CopyShard):
            reports.append(order.report(SaveEvent.FAILED, why))
    return tuple(reports)


# ---- encoding -------------------------------------------------------------------------------------------------


class BadFrame(ValueError):
    """The received bytes are not a valid checkpoint daemon message."""


_encoder = msgspec.msgpack.Encoder()
_to_daemon: msgspec.msgpack.Decoder[ToDaemon] = msgspec.msgpack.Decoder(cast(Any, ToDaemon))
_from_daemon: msgspec.msgpack.Decoder[FromDaemon] = msgspec.msgpack.Decoder(cast(Any, FromDaemon))


def encode(message: ToDaemon | FromDaemon) -> bytes:
    """Encode a checkpoint daemon message, escaping any non-UTF-8 file names in its error texts."""
    try:
        return _encoder.encode(message)
    except UnicodeEncodeError:
        return _encoder.encode(sanitized(message, FRAME_LIMIT))


def decode_to_daemon(data: bytes) -> ToDaemon:
    return _decoded(_to_daemon, data)


def decode_from_daemon(data: bytes) -> FromDaemon:
    return _decoded(_from_daemon, data)


def _decoded(decoder: "msgspec.msgpack.Decoder[Any]", data: bytes) -> Any:
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadFrame(f"{len(data)} bytes are not a valid checkpoint daemon message: {error}") from None


def in_parts(reports: Sequence[SaveReport]) -> Iterator[tuple[SaveReport, ...]]:
    """Split `reports` into chunks that fit into a message, however long their node names and error texts are."""
    start = size = 0
    for at, report in enumerate(reports):
        length = len((report.node + report.why).encode(errors="replace"))
        if at > start and (at - start == REPORTS_AT_ONCE or size + length > REPORT_TEXT_AT_ONCE):
            yield tuple(reports[start:at])
            start = at
            size = 0
        size += length
    if reports:
        yield tuple(reports[start:])
