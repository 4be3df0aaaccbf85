"""Saves what its earlier passes have left in a DataLoader that a wrapper reads, or that the script has not passed.

That *history* is the state of the loader's own generators and of its persistent workers. Such workers draw their seed
from the global generator in the first pass only, and their own generators run on from pass to pass.

Every pass begins in `DataLoader.__iter__`, whatever wraps the loader. A patch there starts persistent workers that
report their state (`seeking.py`), and adds the loader to the `LoaderHistories` of the code that reads it.
"""

from collections import Counter
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from types import SimpleNamespace
from typing import Any
from weakref import WeakValueDictionary

from torch.utils.data import DataLoader, IterableDataset

from ....checkpoint_io.random_state import with_arrays, without_arrays
from ....checkpoint_io.state.kinds import Bookkeeping, OptionalState
from ....protocol.formats import require_format
from ....protocol.patching.patches import PERMANENT
from ...collectives.method_hooks import after_method
from ...rank.process_hooks import current_round
from ...rank.reuse.data_loaders import BUILT, FailedRounds, note_loader
from ..walk.worker_copies import WorkerCopy
from .loader_parts import LoaderParts, parts_of
from .resizing import launched_rank
from .seeking import ReportingWorkers, can_report, is_seeking_copy, workers_of
from .shortcuts import READING

FORMAT = 1

FOLLOWING = ContextVar["LoaderHistories | None"]("loader_histories", default=None)


class LoaderHistories(OptionalState, Bookkeeping):
    """The histories of the DataLoaders in `owners`, and of those that begin a pass within `following`.

    Another process must find the same loaders, so each is named by its data and numbered among those of that name. A
    loader that is built later than this object has no history, because a resumed script would build a new one too.

    Attributes:
        copied: Follows what the workers have copied, if a checkpoint holds the changes to their dataset.
        wrapper: The parts of the wrapper that reads the loaders, if a resume replays its reads.
    """

    def __init__(self, *owners: object) -> None:
        patch_dataloader()
        self.copied: WorkerCopy | None = None
        self.wrapper: LoaderParts | None = None
        self._counts = Counter[str]()
        self._loaders = WeakValueDictionary[str, Any]()
        self._followed: dict[str, LoaderParts] = {}
        self._unmatched: dict[str, Any] = {}
        """The restored histories of the loaders that have not been seen yet."""
        for owner in owners:
            for loader in dataloaders_in(owner):
                self._follow(loader)
        for loader in reversed(list(BUILT.values())):  # so that the leftovers of an earlier round shift no number
            self._name(loader)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of a `ResumableLoader` has other loaders, and finds them in their first pass."""
        return LoaderHistories, ()

    @contextmanager
    def following(self) -> Generator[None]:
        outer = FOLLOWING.get()
        try:
            FOLLOWING.set(self)
            yield
        finally:
            FOLLOWING.set(outer)

    def note_pass(self, loader: Any) -> None:
        """A loader from before the training function is not in `BUILT`, and gets its name in its first pass."""
        if id(loader) in BUILT and not any(each is loader for each in self._loaders.values()):
            return
        name = self._follow(loader)
        if name in self._unmatched:  # its generators may be shared with another loader, and have moved on
            _set_workers(loader, self._unmatched.pop(name)["workers"])

    def has_persistent_workers(self) -> bool:
        return any(loader.persistent_workers for name, loader in self._loaders.items() if name in self._followed)

    def record(self, *, is_between_passes: bool = True) -> tuple[Any, ...]:
        """Return the histories as plain data, which is empty if no loader has one."""
        histories = dict(self._unmatched)
        for name, parts in list(self._followed.items()):
            loader = self._loaders.get(name)
            if loader is None:
                del self._followed[name]
                continue
            if is_between_passes and hasattr(loader._iterator, "await_prefetched"):
                loader._iterator.await_prefetched()
            workers = workers_of(loader)
            generators = without_arrays(parts.generators())
            if generators or (can_report(loader) and (workers or loader._iterator is None)):
                histories[name] = {"generators": generators, "workers": workers and workers.record()}
        if not histories:
            return ()
        return FORMAT, dict(sorted(histories.items()))

    def restore(self, record: tuple[Any, ...] | None) -> None:
        """Continue from a result of `record`. A new rank of a larger world keeps its own random numbers."""
        round = current_round()
        if not record or (round and round.resume and launched_rank() >= round.resume.world_size):
            return
        version, histories = record
        require_format("the loaders' record of histories", version, FORMAT)
        self._unmatched = dict(histories)
        for name, loader in list(self._loaders.items()):
            if name in histories:
                self._follow(loader)
                self._followed[name].set_streams(with_arrays(histories[name]["generators"]))
                _set_workers(loader, self._unmatched.pop(name)["workers"])

    def state_dict(self) -> dict[str, Any]:
        """The script may read a loader in every step, and a wait for its workers would then slow the training."""
        return {"histories": self.record(is_between_passes=False)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.restore(state.get("histories"))

    def _follow(self, loader: Any) -> str:
        name = self._name(loader)
        if name not in self._followed:
            # Not the loader itself, whose workers must end when the script drops it.
            sources = ("generator", "sampler", "batch_sampler", "dataset", "collate_fn")
            stand_in = SimpleNamespace(**{source: getattr(loader, source, None) for source in sources})
            self._followed[name] = LoaderParts(stand_in, orders=False)
            workers = workers_of(loader)
            if workers is not None and workers.failed_rounds != FailedRounds.count:
                loader._iterator = None
        if self.wrapper is not None:
            self.wrapper.adopt(name, self._followed[name])
        return name

    def _name(self, loader: Any) -> str:
        for name, known in self._loaders.items():
            if known is loader:
                return name
        kind = type(loader.dataset).__name__
        if not isinstance(loader.dataset, IterableDataset):  # a stream may have to be read for its length
            with suppress(Exception):  # the script may never use this loader
                kind += f" of {len(loader.dataset)}"
        self._counts[kind] += 1
        name = f"{kind} #{self._counts[kind]}"
        self._loaders[name] = loader
        return name


def dataloaders_in(owner: object) -> list[Any]:
    """Leave out the further loaders of a data module whose method is the collator."""
    loaders: list[Any] = []
    further = set[int]()
    for part in parts_of(owner):
        # `isinstance` would accept Accelerate's wrapper, and a subclass may be a wrapper that has no dataset.
        if issubclass(type(part), DataLoader) and "_iterator" in vars(part) and id(part) not in further:
            loaders.append(part)
            further.update(map(id, parts_of(loaders[-1].dataset, loaders[-1].collate_fn)))
    return loaders


def _set_workers(loader: Any, record: tuple[bytes, dict[int, Any]] | None) -> None:
    if record is None:
        if workers_of(loader) is not None:
            loader._iterator = None
    elif can_report(loader):
        loader._iterator = ReportingWorkers(*record)


@cache
def patch_dataloader() -> None:
    """The patch stays, because a `ResumableLoader` also works outside a round."""
    PERMANENT.decorate(DataLoader, "__init__", after_method(note_loader))
    PERMANENT.wrap(DataLoader, "__iter__", _begin_pass)


def _begin_pass(original: Callable[[Any], Any], loader: Any) -> Any:
    histories = FOLLOWING.get()
    if is_seeking_copy(loader):
        return original(loader)
    if histories is not None:
        histories.note_pass(loader)
    if can_report(loader):
        if loader._iterator is None and (histories is not None or current_round() is not None):
            loader._iterator = ReportingWorkers()
        if isinstance(loader._iterator, ReportingWorkers):
            loader._iterator.copied = histories and histories.copied
    wrapper = READING.get()
    if wrapper is not None and wrapper.source is loader:
        return wrapper.begin(original)
    return original(loader)
