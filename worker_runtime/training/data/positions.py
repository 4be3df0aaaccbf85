"""A loader's saved position: its format, and where it continues if the loader or the world has changed."""

from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from ....checkpoint_io.random_state import Streams, with_arrays, without_arrays
from ....protocol.formats import require_format
from .dealing import Division
from .replay import Recording

FORMAT = 4
"""Format 3 had no `inner` and no `shortcut`. Format 2 had NumPy's arrays for lists, and empty bytes for None."""

Method = Literal["indices", "batches", "own", "none"]
"""How a position is reached: by skipping indices, by loading the batches again, or by the loader's `load_state_dict`.
With `none`, nothing is left of the epoch."""


class LoaderShape(NamedTuple):
    """What a position refers to.

    readers: the number of data-parallel ranks if the loader knows it, and otherwise the world size.
    length, samples: the lengths of the loader and its dataset, if they have one.
    selection: see `LoaderParts.selection`; None if it is unknown.
    """

    world_size: int
    readers: int
    length: int | None
    samples: int | None
    selection: tuple[int, int] | None
    is_stream: bool


class Deal(NamedTuple):
    """The rest of an epoch that was dealt out again.

    used: the number of samples of the global order before the rest.
    first: the position of the rest's first batch, chosen so that the epoch ends at the loader's length.
    streams: the generators from which the global order follows.
    division, head: the epoch's first `Division`, and the hashes of its first batches, to check that order.
    """

    used: int
    first: int
    streams: Streams
    division: tuple[Any, ...]
    head: tuple[int, ...]


@dataclass(frozen=True)
class Position:
    """Everything that a `ResumableLoader` saves.

    exhausted: the last epoch was read to its end.
    start, counters, start_workers: the generators, counters and persistent workers when the epoch's iterator was
        created. Between two epochs, `counters` are the present ones.
    rule: see `dealing.order_rule`.
    generators, workers: the present states of the loader's own generators and of its workers.
    seeding: the state of the generator from which persistent workers got their seeds.
    refetch: the generators for each operation that the saved run had done ahead of the position.
    habits: see `prefetching.ReadingHabits`.
    as_built: the shape and the division when the loader was wrapped.
    inner: the histories of the DataLoaders that a wrapper reads, from the same moment as `counters`.
    shortcut: see `shortcuts.Shortcut`; empty if there is none.
    """

    shape: LoaderShape
    division: Division | None = None
    epoch: int = 0
    position: int = 0
    running: bool = False
    exhausted: bool = False
    method: Method = "batches"
    start: Streams = field(default_factory=Streams)
    counters: dict[str, Any] | None = None
    start_workers: dict[int, Any] = field(default_factory=dict[int, Any])
    rule: tuple[Any, ...] = ()
    recording: Recording = field(default_factory=Recording)
    deal: Deal | None = None
    generators: Streams = field(default_factory=Streams)
    workers: dict[int, Any] = field(default_factory=dict[int, Any])
    seeding: bytes = b""
    own_state: Any = None
    refetch: tuple[Streams, ...] = ()
    habits: tuple[int, ...] = ()
    as_built: tuple[Any, ...] = ()
    inner: tuple[Any, ...] = ()
    shortcut: tuple[Any, ...] = ()


_RECORDS = {"shape": LoaderShape, "division": Division, "recording": Recording, "deal": Deal}
_GENERATORS = ("start", "start_workers", "recording", "deal", "generators", "workers", "refetch")
"""The fields that hold states of generators."""


def encoded(position: Position) -> dict[str, Any]:
    """Return a position as plain data, which any user may restore."""
    values = vars(position) | {name: getattr(position, name) and tuple(getattr(position, name)) for name in _RECORDS}
    values["seeding"] = position.seeding or None  # by default, `torch.load` refuses empty bytes
    return {"format": FORMAT} | values | {name: without_arrays(values[name]) for name in _GENERATORS if values[name]}


def decoded(saved: dict[str, Any]) -> Position:
    values = dict(saved)
    require_format("the loader's position", values.pop("format"), FORMAT, 2, 3)
    values |= {name: with_arrays(values[name]) for name in _GENERATORS if name in values}
    values |= {name: values[name] and kind(*values[name]) for name, kind in _RECORDS.items()}
    values["seeding"] = values.get("seeding") or b""
    return Position(**values)


class Continuation(NamedTuple):
    """Where a loader continues.

    problem: why samples would be skipped or repeated there; empty if none are.
    note: a line for the log.
    """

    position: Position
    problem: str = ""
    note: str = ""


def continuation(saved: Position, now: Position, *, is_new_rank: bool) -> Continuation:
    """Decide where a loader with the shape, the division and the method of `now` continues from `saved`."""
    old = saved.shape
    new = now.shape
    before = saved.division
    after = now.division
    is_resized = old.readers != new.readers
    is_sharded = bool((before and before.is_sharded) or (after and after.is_sharded))
    if old.selection and new.selection and old.samples == new.samples:
        has_other_split = old.selection[0] != new.selection[0] and (is_sharded or not is_resized)
        if has_other_split or (old.selection != new.selection and old.world_size == new.world_size):
            problem = "the dataset holds other samples than when it was saved, as after a split without a fixed seed"
            return Continuation(_at_same_fraction(saved, now), problem)
    is_alike = (old.length, old.samples, before) == (new.length, new.samples, after)
    is_indexed = not new.is_stream and new.length is not None
    if is_alike and (not is_resized or (is_indexed and (saved.method != "own" or after is not None))):
        unchecked = replace(saved, recording=saved.recording._replace(digest=None))
        return Continuation(unchecked if is_new_rank and not is_sharded else saved)
    resized = f"the dataset has {new.samples} instead of {old.samples} samples" if old.samples != new.samples else ""
    has_begun = saved.position or saved.deal or saved.recording.reads * (not saved.running)
    if not has_begun:
        return Continuation(_moved(saved, now, 0), note=resized)
    if saved.method == "none" or (is_indexed and saved.position == old.length):
        return Continuation(replace(_moved(saved, now, new.length or 0), method="none"), note=resized)
    if before and after and is_resized and is_sharded and resized and before.share(0) == after.share(0):
        note = f"{resized}, because the script sizes it by the world size; the epoch continues in the new dataset"
        return Continuation(_at_same_fraction(saved, now), note=note)
    if not resized and (is_sharded or not is_resized) and (dealt := _dealt(saved, now)):
        return dealt
    if is_resized and not is_sharded:
        problem = "perdure cannot divide the rest of the epoch, because the loader has no DistributedSampler"
    else:
        problem = resized or f"the loader has {new.length} instead of {old.length} batches"
    return Continuation(_at_same_fraction(saved, now), problem)


def _dealt(saved: Position, now: Position) -> Continuation | None:
    before = saved.division
    after = now.division
    recording = saved.recording
    if before is None or after is None or before.samples != after.samples:
        return None
    if any(0 < read < before.batches(0) - 1 for read, _, _ in recording.states) and saved.method == "indices":
        return None  # the order depends on what the model has drawn between two batches
    first = {name: state for read, name, state in recording.states if not read}
    deal = saved.deal or Deal(0, 0, saved.start | first, tuple(before), recording.head)
    used = deal.used + (saved.position - deal.first) * before.stride
    left = max(after.samples - used, 0)
    note = f"the remaining {left} samples of epoch {saved.epoch} are split among {after.replicas} data-parallel ranks"
    if now.method != "indices":  # the loader can only skip whole batches
        is_same_order = now.method == "batches" and before.is_sharded == after.is_sharded
        moved = _moved(saved, now, used // after.stride)
        return Continuation(moved, note=note) if is_same_order and not used % after.stride else None
    position = max((now.shape.length or 0) - after.batches(used), 0)
    if (padding := after.share(used) * after.replicas - left) > 0:
        note += f"; the sampler's padding repeats {padding}"
    deal = deal._replace(used=used, first=position)
    return Continuation(replace(_moved(saved, now, 0), position=position, deal=deal), note=note)


def _at_same_fraction(saved: Position, now: Position) -> Position:
    old = saved.shape
    new = now.shape
    if old.length and new.length and not (new.is_stream and old.length == new.length):
        return _moved(saved, now, saved.position * new.length // old.length)
    moved = _moved(saved, now, saved.position * old.readers // new.readers)
    reads = max(saved.recording.reads * old.readers // new.readers, moved.position)
    return replace(moved, recording=moved.recording._replace(reads=reads))


def _moved(saved: Position, now: Position, position: int) -> Position:
    """Return `saved` at another position, without what belongs to the batches that the saving rank has read."""
    states = tuple(each for each in saved.recording.states if position and not each[0])
    counters = saved.counters and {
        name: each
        for name, each in saved.counters.items()
        if isinstance(each, bytes) or name.endswith(("epoch", "iteration", "seed"))
    }
    keeps_own = saved.method == now.method == "own"
    return replace(
        saved,
        position=position,
        method="batches" if now.method == "own" and not keeps_own else now.method,
        counters=counters,
        recording=Recording(position, None, states),
        deal=None,
        workers={},
        start_workers={},
        own_state=saved.own_state if keeps_own else None,
        refetch=(),
    )
