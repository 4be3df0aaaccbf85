"""A rank reads the ranges that it needs from other nodes. A failure affects one copy, and nothing is left behind."""

import gc
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from perdure.checkpoint_io.api.checkpointer import Checkpointer
from perdure.checkpoint_io.fetch import connection
from perdure.checkpoint_io.format.names import data_name, local_name, sidecar_name
from perdure.checkpoint_io.format.sidecar import CHUNK
from perdure.checkpoint_io.restore.fetch_client import Fetching
from perdure.checkpoint_io.restore.locate import ShardLocations, Shards
from perdure.checkpoint_io.restore.restore import restore
from perdure.checkpoint_io.saving.promoting import promote_resumed
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import (
    DaemonOrders,
    Locator,
    SaveEvent,
    SaveReport,
    ShardPlace,
    ShardTable,
    Tier,
    holders_of,
)
from perdure.protocol.run_files.keys import new_keys
from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall, RoundInterrupted
from perdure.worker_runtime.rank.interrupts.interrupter import Interrupter

from ..contexts import control_with
from ..daemons import DaemonProcess
from ..shards import SAVE, flip, resume_of, split, whole, write_shard

KEYS = new_keys()
WORLD = 4
WHOLE = torch.arange(4096, dtype=torch.float32)


@pytest.fixture(autouse=True)
def _nothing_waits_for_the_collector() -> None:  # pyright: ignore[reportUnusedFunction]
    """Collect garbage first, so that cycles from earlier tests do not close descriptors while they are counted."""
    gc.collect()


def descriptors() -> set[str]:
    return {f"{fd} {os.readlink(f'/proc/self/fd/{fd}')}" for fd in map(int, os.listdir("/proc/self/fd")) if is_open(fd)}


def is_open(fd: int) -> bool:
    """Exclude the descriptor that was used to list the directory."""
    return os.path.lexists(f"/proc/self/fd/{fd}")


class Site:
    """A checkpoint of WORLD ranks is on n0, whose checkpoint daemon runs. This rank is on n1."""

    def __init__(self, root: Path, daemon: DaemonProcess, digests: list[bytes]) -> None:
        self.root = root
        self.daemon = daemon
        self.places = tuple(ShardPlace(rank, "n0", daemon.address) for rank in range(WORLD))
        self.context = RoundContext(0, 1, 7, 4, resume=resume_of(digests, local=True, holders=holders_of(self.places)))
        self.reports: list[SaveReport] = []
        self.settings = CheckpointSettings("n1", local=str(root / "b" / "n1"), keys=str(root / "keys.json"))
        self.folder = root / "b" / "n1" / local_name(SAVE)

    def fetching(self, context=None):
        return closing(Fetching(self.settings, context or self.context, self.reports.append))

    def restore(self, state, resume):
        with self.fetching() as client:
            where = ShardLocations(None, self.folder.parent, "n1", client.fetch, self.reports.append)
            return restore(state, resume, where, partial=True)

    def names(self) -> list[str]:
        return sorted(os.listdir(self.folder)) if self.folder.exists() else []


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    keys = tmp_path / "keys.json"
    keys.touch(mode=0o600)
    keys.write_bytes(msgspec.json.encode(KEYS))
    folder = tmp_path / "a" / "n0" / local_name(SAVE)
    digests = [write_shard(folder, rank, WORLD, {"w": each}) for rank, each in enumerate(split(WHOLE, WORLD))]
    with DaemonProcess("n0", KEYS, local=tmp_path / "a") as daemon:
        yield Site(tmp_path, daemon, digests)


@pytest.fixture
def silent(site: Site) -> Iterator[Site]:
    """The daemon's host accepts connections but does not reply until `go_on`."""
    site.daemon.stop()
    yield site
    site.daemon.go_on()


@contextmanager
def once_waiting(action: Callable[[], object]) -> Iterator[None]:
    """Call the action when a request has first waited in vain."""
    actions = [action]
    is_ready = connection.is_ready

    def wait(*arguments):
        if is_ready(*arguments):
            return True
        if actions:
            actions.pop()()
        return False

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(connection, "is_ready", wait)
        yield


def test_only_the_needed_ranges_are_read_and_nothing_is_left(site: Site) -> None:
    saved = {name: torch.rand(CHUNK // 10) for name in "abcd"}  # "c" spans two chunks
    digest = write_shard(site.root / "a" / "n0" / local_name(SAVE), 0, 1, whole(saved))
    state = {name: torch.zeros_like(saved[name]) for name in "ac"}
    before = descriptors()
    done = site.restore(state, resume_of([digest], local=True, holders=holders_of(site.places[:1])))
    assert all(torch.equal(state[name], saved[name]) for name in state)
    assert done.nbytes == 2 * saved["a"].nbytes
    assert (site.names(), site.reports, descriptors()) == ([], [], before)


@pytest.mark.parametrize("fault", ["death", "flipped bit"])
def test_a_source_that_fails_in_the_middle_of_a_read_is_replaced(site: Site, monkeypatch, fault: str) -> None:
    saved = torch.rand(CHUNK // 3)
    for node in ("n0", "n2"):
        digest = write_shard(site.root / "a" / node / local_name(SAVE), 0, 1, whole({"w": saved}))
    read_chunk = connection.Connection.read_chunk

    def read_and_kill(*arguments):
        read_chunk(*arguments)
        site.daemon.process.kill()
        site.daemon.process.wait()

    if fault == "death":
        monkeypatch.setattr(connection.Connection, "read_chunk", read_and_kill)
    else:
        flip(site.root / "a" / "n0" / local_name(SAVE) / data_name(0, 0), CHUNK + 100)
    state = {"w": torch.zeros_like(saved)}
    with DaemonProcess("n2", KEYS, local=site.root / "a") as other:
        holders = holders_of((site.places[0], ShardPlace(0, "n2", other.address)))
        done = site.restore(state, resume_of([digest], local=True, holders=holders))
    assert torch.equal(state["w"], saved)
    assert done.shards == ((0, Tier.LOCAL, "n2"),)
    assert [report.node for report in site.reports] == ([] if fault == "death" else ["n0"])


def test_a_rank_keeps_its_own_shard_if_its_disk_works(site: Site) -> None:
    (site.root / "b").touch()  # no directory can be made there, even by root
    with site.fetching(replace(site.context, world_size=WORLD)) as client:
        assert client.fetch(SAVE, site.places[0]) is not None
        (site.root / "b").unlink()
        assert client.fetch(SAVE, site.places[0]) is None
        assert client.fetch(SAVE, site.places[1]) is not None
    assert [name for name in site.names() if name.endswith(".shard")] == [sidecar_name(0)]
    assert [(report.event, report.rank, report.node) for report in site.reports] == [(SaveEvent.WRITTEN, 0, "n1")]


def test_a_rank_that_has_moved_and_restored_from_memory_can_store_its_last_step(site: Site) -> None:
    resume = msgspec.structs.replace(site.context.resume, writing=Tier.LOCAL)
    settings = msgspec.structs.replace(site.settings, save=str(site.root / "save"), save_timeout=60.0)
    promote_resumed(replace(site.context, world_size=WORLD, resume=resume), settings, site.reports.append)
    assert (site.reports[-1].event, site.reports[-1].tier) == (SaveEvent.WRITTEN, Tier.DURABLE)


def test_only_the_writers_that_the_controller_has_named_are_asked(site: Site) -> None:
    site.daemon.order(DaemonOrders(table=ShardTable(SAVE, ())))
    with site.fetching() as client, pytest.raises(OSError, match="it is not in that node's memory"):
        client.fetch_staged(SAVE, site.places[0])


def test_a_restore_waits_for_the_only_holder_of_a_shard_while_its_daemon_restarts(site: Site) -> None:
    with DaemonProcess("gone", KEYS, local=site.root / "a") as gone:
        addresses = [gone.address, site.daemon.address]
    client = Fetching(site.settings, site.context, site.reports.append)

    def fetch(save, place):
        return client.fetch(save, msgspec.structs.replace(place, address=addresses.pop(0)))

    local = Path(site.settings.local)
    where = ShardLocations(local=local, node="n1", fetch=fetch, on_bad=site.reports.append, patience_s=600)
    try:
        assert Shards(site.context.resume, where).try_next_copy(0) is not None
    finally:
        client.close()
    assert site.reports == []


def test_an_unreachable_holder_is_passed_over_or_awaited_in_full(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    waits = []

    def patiently(fetch, limit_s):
        waits.append(limit_s)
        raise ConnectionRefusedError

    monkeypatch.setattr("perdure.checkpoint_io.restore.locate.patiently", patiently)
    places = [msgspec.structs.replace(site.places[0], node=node) for node in ("first", "last")]
    resume = msgspec.structs.replace(site.context.resume, holders=holders_of(places))
    where = ShardLocations(
        local=Path(site.settings.local), node="n1", fetch=lambda *_: (), on_bad=site.reports.append, patience_s=600
    )
    assert Shards(resume, where).try_next_copy(0) is None
    assert waits[-2:] == [0, 600]
    assert [report.node for report in site.reports if report.node != "n1"] == ["last"]


def test_a_restore_asks_locators_for_the_shards_that_it_was_not_sent(site: Site) -> None:
    """The first locator has exited, and the second receives its table only after the rank has started to ask."""
    with DaemonProcess("gone", KEYS, local=site.root / "a") as gone:
        locators = (Locator(0, (gone.address, site.daemon.address)), Locator(2, (site.daemon.address,)))
    assert site.context.resume is not None
    resume = msgspec.structs.replace(site.context.resume, holders=(), partial=True, locators=locators)
    table = DaemonOrders(table=ShardTable(SAVE, holders_of(site.places)))
    checkpointer = Checkpointer(site.settings, site.reports.append, lambda *_: None)
    state = {"w": torch.zeros_like(WHOLE)}
    try:
        checkpointer.begin(replace(site.context, resume=resume))
        with once_waiting(lambda: site.daemon.order(table)):
            assert checkpointer.restore(state) == SAVE.step
    finally:
        checkpointer.close()
    assert torch.equal(state["w"], WHOLE)
    assert site.reports == []


# ---- what goes wrong ------------------------------------------------------------------------------------------


def test_an_unresponsive_checkpoint_daemon_times_out_once(silent: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "SILENCE_S", 0.2)
    with silent.fetching() as client:
        with pytest.raises(ConnectionError, match=f"shard 0 .* {silent.daemon.address}: no reply for"):
            client.fetch_staged(SAVE, silent.places[0])
        with pytest.raises(OSError, match="not tried after shard 0"):
            client.fetch_staged(SAVE, silent.places[1])


def test_a_rank_whose_disk_hangs_reads_its_shard_from_the_other_node(site: Site, monkeypatch) -> None:
    released = threading.Event()
    monkeypatch.setattr("perdure.checkpoint_io.restore.fetch_client.copy_shard", lambda *_: released.wait(120))
    monkeypatch.setattr("perdure.checkpoint_io.restore.fetch_client.STORE_S", 0.2)
    with site.fetching(replace(site.context, world_size=WORLD)) as client:
        assert client.fetch(SAVE, site.places[0]) is not None
    released.set()
    assert site.reports == []


def test_close_fails_a_waiting_fetch(silent: Site) -> None:
    with silent.fetching() as client, once_waiting(client.close), pytest.raises(OSError, match="has already ended"):
        client.fetch(SAVE, silent.places[0])


# ---- the interrupt --------------------------------------------------------------------------------------------


class NoCommunicators:
    """Nothing to abort."""

    quick, has_ended_waits = True, False

    def run(self) -> None:
        pass

    def again(self) -> None:
        pass


class InFunction:
    """The main thread is in a training function, out of which it may be interrupted."""

    def __init__(self, interrupter: Interrupter) -> None:
        self.interrupter = interrupter
        self.call = FunctionCall(0, NoCommunicators(), lambda: None)

    def __enter__(self) -> "InFunction":
        self.interrupter.begin(self.call)
        self.call.inside = True
        return self

    def __exit__(self, kind: Any, error: BaseException | None, at: Any) -> bool:
        self.call.inside = False
        self.call.close()
        return isinstance(error, RoundInterrupted)

    def interrupt(self, *_: object) -> None:
        self.interrupter.request(0, "a rank died")

    @contextmanager
    def atomic(self) -> Iterator[None]:
        self.call.enter_atomic()
        try:
            yield
        finally:
            self.call.leave_atomic()


@pytest.fixture
def interrupter() -> Iterator[Interrupter]:
    """A thread repeats the interrupt request, as the runtime thread does, because one request may be deferred."""
    over = threading.Event()
    with Interrupter(lambda: None, lambda *_: None) as made:

        def ask_again() -> None:
            while not over.wait(0.005):
                made.tick()

        thread = threading.Thread(target=ask_again)
        thread.start()
        try:
            yield made
        finally:
            over.set()
            thread.join()


def test_the_interrupt_ends_a_restore_in_the_middle_of_a_fetch(silent: Site, interrupter: Interrupter) -> None:
    checkpointer = Checkpointer(silent.settings, silent.reports.append, lambda *_: None)
    state = {"w": torch.zeros_like(WHOLE)}
    try:
        before = descriptors()
        with InFunction(interrupter) as inside:
            checkpointer.begin(replace(silent.context, control=control_with(atomic=inside.atomic)))
            with once_waiting(inside.interrupt):
                checkpointer.restore(state)
        assert inside.call.wanted
        assert descriptors() == before
        assert silent.names() == []
        silent.daemon.go_on()
        checkpointer.begin(silent.context)
        assert checkpointer.restore(state) == SAVE.step
        assert torch.equal(state["w"], WHOLE)
    finally:
        checkpointer.close()
