"""Finds the plain tensors that several ranks hold with identical bytes, so that each is written once.

A plain tensor does not say whether it is a data-parallel replica or a tensor-parallel shard, and replicas can diverge
at any step. So at every save the writer process checksums all bytes of each large plain tensor, and a thread of the
rank compares the checksums with those of the other ranks through the round's store. Training never waits for this.

The protocol for one save:
1. Each rank stores its list of checksums under the list's own digest, adds itself to the members, and increments a
   counter. Ranks with equal lists share one entry, so a data-parallel job stores one list per local rank.
2. The rank that completes the count becomes the planner. If some rank is late, the first rank that tires of waiting
   does. The planner assigns each distinct checksum to one member that holds it, and stores the result for each list.
3. Each rank reads the result for its list. A late rank uses that result too, if another rank had the same list.
   In a large job, a rank that shares nothing abstains from the round's later saves. With a distributed optimizer that
   is every rank, and the planner would take seconds of its training thread's GIL at each checkpoint.
4. A few saves later, each rank deletes its list and its result, and rank 0 deletes the other keys.

Why this is safe: a rank leaves a tensor out only if the plan names another member with the same checksum, and that
member either follows the same plan or writes everything. Every failure (a dead store, a forged value, a timeout, the
end of the round) makes a rank write everything. The commit verifies the outcome again (`format/checksums.py`), and so
does a restore.
"""

import threading
from collections import Counter, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any

import msgspec
from torch.distributed import Store  # pyright: ignore[reportPrivateImportUsage]

from ...protocol.checkpoints import SaveId
from ..format.names import save_key
from ..format.sidecar import digest_of
from ..state.ownership import writers_of
from ..state.round_context import RoundContext
from ..state.signed_store import ForgedValue
from ..state.store_threads import LONGEST_PAUSE_S, StoreThreads
from ..writer.messages import Hashed
from ..writer.shard_contents import ChecksumList

FIRST_PAUSE_S = 0.002
PAUSE_S_PER_RANK = 2e-5
"""Large jobs poll less often, so that the store serves at most 50,000 polls a second."""
READERS_S = 2.0
"""How long rank 0, which hosts the store, waits at the end of the job for other ranks to read the last plan."""
KEPT_PLANS = 4
"""A rank deletes its keys of a save after this many later ones."""
MANY_LISTS = 64
"""Beyond this, a list that shares nothing gets no result, which only a late replica could use. With a distributed
optimizer, each rank has such a list."""
COMMON_KEYS = ("planned", "all", "members", "count", "planners", "read")
"""The keys of a save that belong to no list, in the order of their deletion."""

Answer = Callable[[SaveId, tuple[int, ...]], None]
_LISTS = msgspec.msgpack.Decoder(ChecksumList)


def assign(lists: Mapping[str, ChecksumList], members: Mapping[str, list[int]]) -> dict[str, list[int]]:
    """Return, for each list of tensor checksums, the rank that writes each tensor. members: each list's ranks."""
    holders: dict[bytes, list[str]] = {}
    sizes: dict[bytes, int] = {}
    for name, (checksums, lengths) in lists.items():
        staged = {checksum: length for checksum, length in zip(checksums, lengths, strict=True) if length}
        sizes.update(staged)
        for checksum in staged:
            holders.setdefault(checksum, []).append(name)
    ranks: dict[tuple[str, ...], tuple[int, ...]] = {}
    held: dict[bytes, tuple[tuple[int, ...], int]] = {}
    for checksum, names in holders.items():
        key = tuple(names)
        if key not in ranks:
            ranks[key] = tuple(sorted(chain.from_iterable(members[name] for name in names)))
        held[checksum] = ranks[key], sizes[checksum]
    writers = writers_of(held)
    return {name: [writers.get(checksum, -1) for checksum in checksums] for name, (checksums, _) in lists.items()}


def _with_shared_tensors(
    lists: Mapping[str, ChecksumList], members: Mapping[str, list[int]]
) -> dict[str, ChecksumList]:
    """Return the lists in which some tensor has several holders. This is far quicker than `assign`."""
    counts = Counter(chain.from_iterable(checksums for checksums, _ in lists.values()))
    repeated = {checksum for checksum, count in counts.items() if count > 1}
    return {name: each for name, each in lists.items() if len(members[name]) > 1 or not repeated.isdisjoint(each[0])}


class ReplicaFinder:
    """Agrees with the other ranks of a round on who writes each identical tensor. Its thread starts on first use."""

    def __init__(self, context: RoundContext, connect: Callable[[], Store], answer: Answer) -> None:
        """answer: called with the writer of each shareable tensor, or with no writers if this rank writes them all."""
        self._context = context
        self._connect = connect
        self._answer = answer
        self._threads = StoreThreads()
        self._lock = threading.Lock()
        self._requests: SimpleQueue[Hashed | threading.Event | None] = SimpleQueue()
        self._unanswered: dict[SaveId, Answer] = {}
        self._started = False
        self.repeated: SaveId | None = None
        """A save that is written a second time. It gets new keys, because the first plan may no longer hold."""
        self._store: Any = None
        self._shares_nothing = False
        self._last: SaveId | None = None
        """The last save for which this rank read a plan."""
        self._own_keys: deque[list[str]] = deque()
        """For each of the latest saves, the keys that this rank has to delete."""

    def compare(self, hashed: Hashed, answer: Answer | None = None) -> bool:
        """Start comparing a shard's checksums with other ranks'. Return False and never answer if its round is over."""
        save = hashed.save
        with self._lock:
            if self._threads.over.is_set() or (save.attempt_id, save.round) != (
                self._context.attempt_id,
                self._context.round,
            ):
                return False
            # A rank that abstains is counted, but waits for no answer.
            if hashed.checksums:
                self._unanswered[save] = answer or self._answer
            self._requests.put(hashed)
            if not self._started:
                self._threads.start(threading.Thread(target=self._run, name="perdure-replicas", daemon=True))
                self._started = True
        return True

    def await_writers(self, hashed: Hashed) -> tuple[int, ...]:
        """Like `compare`, but wait for the answer and return it. For a shard that the training thread streams."""
        answers = SimpleQueue[tuple[int, ...]]()
        with self._context.atomic():
            is_compared = self.compare(hashed, lambda _, writers: answers.put(writers))
        if is_compared and hashed.checksums:
            with self._context.pause(3 * hashed.wait_s), suppress(Empty):
                return answers.get(timeout=3 * hashed.wait_s)
        return ()

    def abstain(self, save: SaveId) -> None:
        """Join a checkpoint's checksum comparison without any checksums, so that other ranks do not wait."""
        with self._context.atomic():
            self.compare(Hashed(save, (), (), 0.0))

    def wait_for_readers(self) -> None:
        """Wait briefly until all ranks have read from the store who writes what, or they would write duplicates."""
        if self._last is not None:
            done = threading.Event()
            self._requests.put(done)
            done.wait(READERS_S)

    def end(self) -> bool:
        """Stop the comparing thread; shards without assigned writers are written in full. False if it is stuck."""
        with self._lock:
            self._threads.over.set()
            unanswered = self._unanswered
            self._unanswered = {}
        for save, answer in unanswered.items():
            answer(save, ())
        self._requests.put(None)
        return self._threads.end()

    # ---- in the thread ----------------------------------------------------------------------------------------

    def _run(self) -> None:
        while (request := self._requests.get()) is not None and not self._threads.over.is_set():
            if isinstance(request, Hashed):
                self._serve(request)
                continue
            with suppress(RuntimeError):
                self._await_readers()
            request.set()
        self._store = None

    def _serve(self, hashed: Hashed) -> None:
        writers: tuple[int, ...] = ()
        try:
            self._store = self._store or self._threads.connect(self._connect, monotonic() + hashed.wait_s)
            if self._store is not None:
                writers = self._exchange(hashed)
        except ForgedValue:
            self._last = None
        except RuntimeError:  # the base class of all store errors
            self._store = self._last = None
        with self._lock:
            answer = self._unanswered.pop(hashed.save, None)
        if answer is not None:
            answer(hashed.save, writers)

    def _exchange(self, hashed: Hashed) -> tuple[int, ...]:
        store = self._store
        save = hashed.save
        key = partial(self._key, save)
        if self._shares_nothing:
            hashed = Hashed(save, (), (), 0.0)
        data = msgspec.msgpack.encode((hashed.checksums, hashed.sizes))
        name = digest_of(data).hex()
        own_keys = [key(kind) for kind in COMMON_KEYS] if self._context.rank == 0 else []
        if hashed.checksums:
            own_keys += [key("list", name), key("plan", name)]
        self._delete_later(own_keys)
        if hashed.checksums:
            # Replicas have equal lists, so most ranks need not send theirs.
            if not store.check([key("list", name)]):
                store.set(key("list", name), data)
            store.append(key("members"), f"{self._context.rank}:{name} ")
        if store.add(key("count"), 1) == self._context.world_size:
            self._plan(save)
        if not hashed.checksums:
            return ()

        def is_planned() -> bool:
            return store.check([key("planned")])

        if not self._poll(is_planned, hashed.wait_s, save):
            self._plan(save)
            if not self._poll(is_planned, hashed.wait_s, save):
                return ()
        plan = key("plan", name)
        # A rank with a list of its own may have no plan, and writes everything.
        writers = msgspec.msgpack.decode(store.get(plan), type=tuple[int, ...]) if store.check([plan]) else ()
        # A late rank has no plan either, and may well share its tensors.
        self._shares_nothing = not writers and store.check([key("all")])
        store.add(key("read"), 1)
        self._last = save
        return writers

    def _plan(self, save: SaveId) -> None:
        """Assign each identical tensor to one of the ranks registered so far, unless another rank is doing that."""
        store = self._store
        # The counter elects one planner, because two plans could each leave a tensor to the other's writer.
        key = partial(self._key, save)
        if self._threads.over.is_set() or store.add(key("planners"), 1) != 1:
            return
        members: dict[str, list[int]] = {}
        with suppress(ForgedValue):  # without a plan, every rank writes everything
            entries = b""
            has_all_ranks = store.add(key("count"), 0) == self._context.world_size
            if store.check([key("members")]):  # missing if all ranks so far abstain, and `get` would block
                entries = store.get(key("members"))
            for entry in entries.decode().split():
                rank, _, name = entry.partition(":")
                members.setdefault(name, []).append(int(rank))
            names = sorted(members)
            stored: list[bytes] = store.multi_get([key("list", name) for name in names]) if names else []
            lists = dict(zip(names, map(_LISTS.decode, stored), strict=True))
            if len(lists) > MANY_LISTS:
                lists = _with_shared_tensors(lists, members)
            for name, writers in assign(lists, members).items():
                store.set(key("plan", name), msgspec.msgpack.encode(writers))
            if has_all_ranks:
                store.set(key("all"), "1")
        store.set(key("planned"), str(sum(map(len, members.values()))))

    def _delete_later(self, keys: list[str]) -> None:
        """Note the keys of a new save, and delete those of an old one. The planner changes too often to do that."""
        self._own_keys.append(keys)
        if len(self._own_keys) > KEPT_PLANS:
            for old in self._own_keys.popleft():
                self._store.delete_key(old)

    def _await_readers(self) -> None:
        store = self._store
        save = self._last
        if store is not None and save is not None and store.check([self._key(save, "planned")]):
            members = int(store.get(self._key(save, "planned")))
            self._poll(lambda: store.add(self._key(save, "read"), 0) >= members, READERS_S, save)

    def _poll(self, is_done: Callable[[], bool], limit_s: float, save: SaveId) -> bool:
        """Poll until `is_done()`. Returns False after `limit_s`, or if the save is cancelled or the round ends."""
        until = monotonic() + limit_s
        pause = max(FIRST_PAUSE_S, PAUSE_S_PER_RANK * self._context.world_size)
        longest = max(pause, LONGEST_PAUSE_S)
        while not self._threads.over.is_set():
            if is_done():
                return True
            left = until - monotonic()
            if left <= 0 or save in self._context.orders.cancelled:
                break
            self._threads.over.wait(min(pause, left))
            pause = min(pause * 1.25, longest)
        return False

    def _key(self, save: SaveId, *parts: str) -> str:
        name = save_key(save)
        if save == self.repeated:
            name += "-again"
        return "/".join(("perdure/replicas", name, *parts))
