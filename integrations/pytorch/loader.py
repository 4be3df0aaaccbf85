"""`ResumableLoader`: saves and restores the position of a data loader.

The order of an epoch depends on random numbers that are drawn when its iterator is created and at its first batch. The
generators are recorded at both moments. A resume repeats both under the recorded states, advances to the saved
position, and then puts the global generators back. The batches are the same as those of the unwrapped loader.

| loader | advances by |
|---|---|
| has `state_dict` and `load_state_dict` | those methods |
| torch's DataLoader with a map-style dataset | skipping indices (`seeking.py`) |
| anything else | loading the epoch's earlier batches again |
"""

import copy
import pickle
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Generic, NamedTuple, TypeVar

import torch

from .random_state import RandomSnapshot, get_random, preserved_random, set_random, state_bytes, state_tensor
from .seeking import SeekingLoader, is_plain_loader

T = TypeVar("T")

FORMAT = 1
"""The version of the saved position."""


class _Fetch(NamedTuple):
    """The state before a batch was loaded."""

    random: RandomSnapshot
    workers: dict[int, bytes]
    own_state: Any


class ResumableLoader(Generic[T]):
    """Wraps a data loader, so that a restore continues with the next batch of the interrupted epoch.

    The order of the samples, and the random numbers that the dataset and the workers draw from the global generators,
    are those of an undisturbed run. If the loader's length has changed, as in a world of another size, the restore
    continues at the same fraction of the epoch. Other attributes, such as `sampler`, are those of the wrapped loader.

    Args:
        loader: A DataLoader, or any other iterable that can be iterated over once per epoch.
        lookahead: For code that prefetches: the largest `unused` that will be passed to `state_dict`.

    Attributes:
        epoch: The number of the running epoch, or between two epochs of the next one. The first is 0.
        position: How many batches of that epoch have been taken.
        running: Whether an epoch has begun and not ended.

    Example:
        ```python
        loader = perdure.ResumableLoader(DataLoader(dataset, batch_size=8, shuffle=True, num_workers=4))
        state = perdure.exact_state(model=model, optimizer=optimizer, loader=loader)
        done = round.checkpointer.restore(state) or 0
        for step, batch in zip(range(done + 1, steps + 1), loader.cycle()):
            train_step(batch)
        ```
    """

    def __init__(self, loader: Iterable[T], *, lookahead: int = 0) -> None:
        self._loader: Any = loader
        self._is_stateful = hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")
        self._seeking = SeekingLoader(loader)
        self.epoch = self.position = 0
        self.running = self._exhausted = False
        self._starts: list[tuple[RandomSnapshot, list[bytes]]] = []
        """The global and the loader's generators when the epoch's iterator was created, and at its first batch."""
        self._fetches: deque[_Fetch] = deque(maxlen=lookahead)
        self._restored: dict[str, Any] | None = None
        """The position from `load_state_dict`, until the next iteration begins."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[T]:
        restored, self._restored = self._restored, None
        self._fetches.clear()
        if restored is not None and self.running:
            with preserved_random():
                return self._counted(self._reopen(), list(restored["refetch"]))
        if restored is not None and restored["own_state"] is not None:
            # The loader would continue its saved epoch. Let it create that iterator, and drop it.
            with preserved_random():
                _ = self._loader.state_dict() if self._exhausted else iter(self._loader)
        self.end_epoch()
        self.running, self._exhausted, self._starts = True, False, [self._generator_states()]
        return self._counted(self._open(0)[0], [])

    def cycle(self) -> Iterator[T]:
        """Yield the batches of one epoch after another, and call the sampler's `set_epoch` before each epoch.

        Raises:
            ValueError: If a whole epoch has no batch.
        """
        while True:
            if self._restored is None:
                self.end_epoch()
            for each in self._parts():
                if each is not self._loader and hasattr(each, "set_epoch"):
                    each.set_epoch(self.epoch)
            is_empty = not self.position
            for batch in self:
                is_empty = False
                yield batch
            if is_empty:
                raise ValueError(f"epoch {self.epoch - 1} of the loader has no batch, so cycle() would never yield one")

    def end_epoch(self) -> None:
        """End the running epoch early. Call this before a save if you have left its loop and will not continue it."""
        if self.running:
            self.running, self.position, self.epoch = False, 0, self.epoch + 1

    def close(self) -> None:
        """End the persistent workers now instead of at the next garbage collection."""
        self._seeking = SeekingLoader(self._loader)

    def state_dict(self, unused: int = 0) -> dict[str, Any]:
        """Return the position. A restore yields the last `unused` batches of the running epoch again."""
        if self._restored is not None:
            return {"position": (self._restored,)}
        if unused > len(self._fetches):
            raise ValueError(f"unused={unused} is more than the lookahead or than the batches taken in this epoch")
        again = list(self._fetches)[len(self._fetches) - unused :]
        workers = again[0].workers if again else self._seeking.workers
        saved = {
            "format": FORMAT,
            "epoch": self.epoch,
            "position": self.position - unused,
            "length": self._length(),
            "running": self.running,
            "exhausted": self._exhausted,
            "starts": list(self._starts),
            "generators": [state_bytes(each.get_state()) for each in self._generators()],
            "seeding": self._seeking.seeding,
            "workers": {worker: pickle.loads(state) for worker, state in workers.items()},
            "own_state": again[0].own_state if again else self._own_state(),
            "refetch": [each.random for each in again],
        }
        return {"position": (saved,)}  # a checkpoint stores a tuple as one value, so its layout never changes

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Make the next iteration continue from a result of `state_dict`."""
        (saved,) = state["position"]
        if saved["format"] != FORMAT:
            raise ValueError(f"the loader's position has format {saved['format']}, not {FORMAT}: upgrade perdure")
        self._restored = saved
        self.epoch, self.position, self.running = saved["epoch"], saved["position"], saved["running"]
        self._exhausted, self._starts = saved["exhausted"], list(saved["starts"])
        if not self._is_stateful and saved["length"] and (length := self._length()):
            self.position = self.position * length // saved["length"]
        self._seeking = SeekingLoader(self._loader)
        self._seeking.seeding = saved["seeding"]
        self._seeking.workers = {worker: pickle.dumps(state) for worker, state in saved["workers"].items()}
        self._set_generators(saved["generators"])
        if saved["own_state"] is not None:
            self._loader.load_state_dict(saved["own_state"])

    def _open(self, start: int) -> tuple[Iterator[T], int]:
        """Return an iterator over the epoch, and how many batches to discard from it to reach batch `start`."""
        if self._is_stateful:
            return iter(self._loader), 0
        if is_plain_loader(self._loader):
            return self._seeking.open(start, is_first_epoch=not self.epoch)
        return iter(self._loader), start

    def _reopen(self) -> Iterator[T]:
        """Return the iterator of the restored epoch, at the restored position. Changes the global generators."""
        (random, generators), *at_first_batch = self._starts
        set_random(random)
        self._set_generators(generators)
        batches, discarded = self._open(self.position)
        for random, _ in at_first_batch:
            set_random(random)
        deque(islice(batches, discarded), maxlen=0)
        return batches

    def _counted(self, batches: Iterator[T], refetch: list[RandomSnapshot]) -> Iterator[T]:
        while True:
            try:
                batch = self._fetch(batches, refetch.pop(0)) if refetch else self._next(batches)
            except StopIteration:
                self.end_epoch()
                self._exhausted = True
                return
            yield batch

    def _fetch(self, batches: Iterator[T], random: RandomSnapshot) -> T:
        """Load a batch that the saved run had prefetched, with the random numbers that it had then."""
        with preserved_random():
            set_random(random)
            return self._next(batches)

    def _next(self, batches: Iterator[T]) -> T:
        if not self.position:
            self._starts[1:] = [self._generator_states()]
        if self._fetches.maxlen:
            before = _Fetch(get_random(), dict(self._seeking.workers), copy.deepcopy(self._own_state()))
            batch = next(batches)
            self._fetches.append(before)
        else:
            batch = next(batches)
        self.position += 1
        return batch

    def _own_state(self) -> Any:
        # Before the first epoch, StatefulDataLoader.state_dict would start the workers and draw random numbers.
        return self._loader.state_dict() if self._is_stateful and self._starts else None

    def _length(self) -> int | None:
        try:
            return len(self._loader)
        except (TypeError, NotImplementedError):
            return None

    def _parts(self) -> list[Any]:
        """Return the loader and its samplers, which may wrap each other."""
        parts = [self._loader]
        for part in parts:
            for name in ("sampler", "batch_sampler"):
                inner = getattr(part, name, None)
                if inner is not None and not any(inner is each for each in parts):
                    parts.append(inner)
        return parts

    def _generators(self) -> list[torch.Generator]:
        found = (getattr(each, "generator", None) for each in self._parts())
        return [each for each in found if isinstance(each, torch.Generator)]

    def _generator_states(self) -> tuple[RandomSnapshot, list[bytes]]:
        return get_random(), [state_bytes(each.get_state()) for each in self._generators()]

    def _set_generators(self, states: list[bytes]) -> None:
        for generator, state in zip(self._generators(), states, strict=False):  # a sampler may create one lazily
            generator.set_state(state_tensor(state))
