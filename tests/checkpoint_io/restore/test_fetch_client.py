"""One process fetches all remote shards of a restore. A failure affects one shard, and nothing is left behind."""

import gc
import os
import random
import select
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from perdure.checkpoint_io.api.checkpointer import Checkpointer
from perdure.checkpoint_io.format.names import local_name, sidecar_name
from perdure.checkpoint_io.restore import fetch_client as fetching
from perdure.checkpoint_io.restore.fetch_client import Fetching
from perdure.checkpoint_io.restore.locate import CannotStore, ShardLocations, Shards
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
from perdure.protocol.host.syscalls import pidfd_open
from perdure.protocol.run_files.keys import new_keys
from perdure.worker_runtime.rank.interrupt import FunctionCall, RoundInterrupted
from perdure.worker_runtime.rank.interrupts.interrupter import Interrupter

from ...suites import in_release
from ..contexts import control_with
from ..daemons import DaemonProcess
from ..shards import SAVE, resume_of, split, write_shard

DEADLINE_S = 120.0
KEYS = new_keys()
WORLD = 4
WHOLE = torch.arange(4096, dtype=torch.float32)


OTHERS: set[int] = set()  # children of this process that were there before a test


@pytest.fixture(autouse=True)
def others() -> None:
    OTHERS.clear()
    OTHERS.update(helpers())


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Processes may take long to end on a busy machine. As in production, cleanup gets more time than they do."""
    monkeypatch.setattr(fetching, "END_S", 30.0)
    monkeypatch.setattr("perdure.worker_runtime.rank.interrupt.UNWIND_GRACE_S", 75.0)


def helpers(of: int = 0) -> set[int]:
    """Return the fetch processes, including zombies, among the children of a process (by default this one)."""
    found: set[int] = set()
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it is gone
            parent = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
            command = (entry / "cmdline").read_bytes() if parent == (of or os.getpid()) else b"another's"
            if not command or b"-m\0perdure.checkpoint_io.fetch.process" in command:  # a dead one has none
                found.add(int(entry.name))
    return found - OTHERS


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

    def __init__(self, root: Path, depot: DaemonProcess, digests: list[bytes]) -> None:
        self.root = root
        self.depot = depot
        self.places = tuple(ShardPlace(rank, "n0", depot.address) for rank in range(WORLD))
        self.context = RoundContext(0, 1, 7, 4, resume=resume_of(digests, local=True, holders=holders_of(self.places)))
        self.reports: list[SaveReport] = []
        self.settings = CheckpointSettings("n1", local=str(root / "b" / "n1"), keys=str(root / "keys.json"))
        self.folder = root / "b" / "n1" / local_name(SAVE)

    @contextmanager
    def fetching(self, limit_s: float = 20.0, context: RoundContext | None = None) -> Iterator[Fetching]:
        made = Fetching(self.settings, context or self.context, self.reports.append, limit_s)
        try:
            yield made
        finally:
            made.close()
            assert helpers() == set()

    def names(self) -> list[str]:
        return sorted(os.listdir(self.folder)) if self.folder.exists() else []


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    keys = tmp_path / "keys.json"
    keys.touch(mode=0o600)
    keys.write_bytes(msgspec.json.encode(KEYS))
    folder = tmp_path / "a" / "n0" / local_name(SAVE)
    digests = [write_shard(folder, rank, WORLD, {"w": each}) for rank, each in enumerate(split(WHOLE, WORLD))]
    with DaemonProcess("n0", KEYS, local=tmp_path / "a") as depot:
        yield Site(tmp_path, depot, digests)


@pytest.fixture
def silent(site: Site) -> Iterator[Site]:
    """The daemon's host accepts connections but does not reply until `go_on`."""
    site.depot.stop()
    yield site
    site.depot.go_on()


def wait_begun(of: int = 0) -> int:
    until = time.monotonic() + DEADLINE_S
    while not (found := helpers(of)):
        assert time.monotonic() < until
        time.sleep(0.001)  # busy polling would delay its start on a loaded machine
    (pid,) = found
    return pid


@contextmanager
def once_begun(do: Callable[[int], object]) -> Iterator[None]:
    """Call the action with the pid, from a thread, as soon as a fetch process exists."""

    thread = threading.Thread(target=lambda: do(wait_begun()))
    thread.start()
    try:
        yield
    finally:
        thread.join()


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)


@contextmanager
def dying(pid: int) -> Iterator[None]:
    """The fetch process exits soon after this block ends."""
    descriptor = pidfd_open(pid)
    try:
        yield
        assert select.select([descriptor], [], [], DEADLINE_S)[0]
    finally:
        os.close(descriptor)


# ---- one process ----------------------------------------------------------------------------------------------


def test_one_process_fetches_all_shards(site: Site) -> None:
    before = descriptors()
    seen: list[set[int]] = []
    with site.fetching() as made:
        assert helpers() == set(), "before there is something to fetch"
        for place in site.places:
            made.fetch(SAVE, place)
            seen.append(helpers())
            assert (site.folder / sidecar_name(place.rank)).exists()
    assert len(seen[0]) == 1
    assert seen == [seen[0]] * WORLD
    assert descriptors() == before
    reported = [(report.event, report.tier, report.rank, report.node, report.world_size) for report in site.reports]
    assert reported == [(SaveEvent.WRITTEN, Tier.LOCAL, rank, "n1", WORLD) for rank in range(WORLD)]
    assert all(report.nbytes > 4096 for report in site.reports)


def test_threads_share_one_fetch_process(site: Site) -> None:
    with site.fetching() as made:
        threads = [threading.Thread(target=made.fetch, args=(SAVE, place)) for place in site.places]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(20)
        assert len(helpers()) == 1
    assert sorted(report.rank for report in site.reports) == list(range(WORLD))


def test_a_restore_leaves_nothing_behind(site: Site) -> None:
    checkpointer = Checkpointer(site.settings, site.reports.append, lambda *_: None)
    state = {"w": torch.zeros_like(WHOLE)}
    try:
        checkpointer.begin(site.context)
        assert checkpointer.restore(state) == SAVE.step
        assert torch.equal(state["w"], WHOLE)
        assert helpers() == set()
    finally:
        checkpointer.close()


def test_a_reader_whose_disk_fails_fetches_into_memory(site: Site) -> None:
    (site.root / "b").touch()  # no directory can be made there, even by root
    checkpointer = Checkpointer(site.settings, site.reports.append, lambda *_: None)
    state = {"w": torch.zeros_like(WHOLE)}
    try:
        checkpointer.begin(site.context)
        assert checkpointer.restore(state) == SAVE.step
        assert not [name for name in descriptors() if "memfd:perdure-__" in name]
    finally:
        checkpointer.close()
    assert torch.equal(state["w"], WHOLE)
    assert {(report.event, report.node) for report in site.reports} == {(SaveEvent.BAD, "n1")}, "only its own disk"


def test_a_reader_without_any_room_does_not_blame_the_source(site: Site) -> None:
    def fetch(save: object, place: ShardPlace) -> tuple[()]:
        raise CannotStore("no room")

    assert site.context.resume is not None
    where = ShardLocations(local=site.root / "b", node="n1", fetch=fetch, on_bad=site.reports.append)
    shards = Shards(site.context.resume, where)
    assert shards.try_next_replica(0) is None
    assert (shards.lost(), site.reports) == (["shard 0: local tier of n0: no room"], [])


def test_a_restore_waits_for_the_only_holder_of_a_shard_while_its_daemon_restarts(site: Site) -> None:
    with DaemonProcess("gone", KEYS, local=site.root / "a") as gone:
        addresses = [gone.address, site.depot.address]
    client = Fetching(site.settings, site.context, site.reports.append)

    def fetch(save, place):
        return client.fetch(save, msgspec.structs.replace(place, address=addresses.pop(0)))

    local = Path(site.settings.local)
    where = ShardLocations(local=local, node="n1", fetch=fetch, on_bad=site.reports.append, patience_s=600)
    try:
        assert Shards(site.context.resume, where).try_next_replica(0) is not None
    finally:
        client.close()
    assert [report.event for report in site.reports] == [SaveEvent.WRITTEN]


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
    assert Shards(resume, where).try_next_replica(0) is None
    assert waits[-2:] == [0, 600]
    assert [report.node for report in site.reports if report.node != "n1"] == ["last"]


def test_a_restore_asks_locators_for_the_shards_that_it_was_not_sent(site: Site) -> None:
    """The first locator has exited, and the second receives its table only after the rank has started to ask."""
    with DaemonProcess("gone", KEYS, local=site.root / "a") as gone:
        locators = (Locator(0, (gone.address, site.depot.address)), Locator(2, (site.depot.address,)))
    assert site.context.resume is not None
    resume = msgspec.structs.replace(site.context.resume, holders=(), partial=True, locators=locators)
    table = DaemonOrders(table=ShardTable(SAVE, holders_of(site.places)))
    checkpointer = Checkpointer(site.settings, site.reports.append, lambda *_: None)
    state = {"w": torch.zeros_like(WHOLE)}
    try:
        checkpointer.begin(replace(site.context, resume=resume))
        with once_begun(lambda _: site.depot.order(table)):
            assert checkpointer.restore(state) == SAVE.step
    finally:
        checkpointer.close()
    assert torch.equal(state["w"], WHOLE)
    assert {report.event for report in site.reports} == {SaveEvent.WRITTEN}


# ---- what goes wrong ------------------------------------------------------------------------------------------


def test_a_failed_fetch_raises_and_the_process_is_reused(site: Site) -> None:
    with site.fetching() as made:
        made.fetch(SAVE, site.places[1])
        first = helpers()
        with pytest.raises(
            OSError, match=f"shard 9 of step 100 .* from the checkpoint daemon at {site.places[0].address}: .*No such"
        ):
            made.fetch(SAVE, ShardPlace(9, "n0", site.places[0].address))
        made.fetch(SAVE, site.places[2])
        assert helpers() == first
    assert [report.rank for report in site.reports] == [1, 2]


def test_an_unresponsive_checkpoint_daemon_times_out(silent: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetching, "GRACE_S", 60.0)  # for the process to start, on a busy machine
    with silent.fetching(limit_s=0.5) as made:
        with pytest.raises(OSError, match="the transfer timed out"):
            made.fetch(SAVE, silent.places[0])
        first = helpers()
        made._limit_s = 20.0
        silent.depot.go_on()
        made.fetch(SAVE, silent.places[0])
        assert helpers() == first


@pytest.mark.cold  # a warm process shows its command line before its start has returned
def test_a_killed_process_fails_only_the_current_shard(silent: Site) -> None:
    with silent.fetching() as made:
        with once_begun(kill), pytest.raises(OSError, match=r"reading from tcp://.* the fetch process was killed by"):
            made.fetch(SAVE, silent.places[0])
        assert helpers() == set()
        silent.depot.go_on()
        made.fetch(SAVE, silent.places[0])
        assert len(helpers()) == 1


def test_a_process_killed_between_two_shards_fails_neither(site: Site) -> None:
    with site.fetching() as made:
        made.fetch(SAVE, site.places[0])
        (first,) = helpers()
        with dying(first):
            kill(first)
        made.fetch(SAVE, site.places[1])
        (second,) = helpers()
        assert second != first


def test_the_fetch_process_exits_when_its_rank_is_killed(silent: Site) -> None:
    rank = os.fork()
    if not rank:
        try:
            Fetching(silent.settings, silent.context, silent.reports.append).fetch(SAVE, silent.places[0])
        finally:
            os._exit(1)
    try:
        helper = wait_begun(rank)
        assert os.getsid(helper) == os.getsid(0)
        with dying(helper):
            kill(rank)
    finally:
        kill(rank)
        os.waitpid(rank, 0)


def test_a_hung_process_fails_only_the_current_shard(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetching, "GRACE_S", 60.0)  # for the process to start, on a busy machine
    with site.fetching() as made:
        made.fetch(SAVE, site.places[0])
        made._limit_s = 0.8
        monkeypatch.setattr(fetching, "GRACE_S", 0.2)
        (first,) = helpers()
        os.kill(first, signal.SIGSTOP)
        started = time.monotonic()
        with pytest.raises(OSError, match=r"no answer in 1 s; the fetch process was killed"):
            made.fetch(SAVE, site.places[1])
        assert time.monotonic() - started < 15
    with site.fetching() as made:
        made.fetch(SAVE, site.places[1])


def test_a_process_that_does_not_start(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetching, "COMMAND", ("/bin/sh", "-c", "exit 3"))
    before = descriptors()
    with site.fetching() as made, pytest.raises(OSError, match="the fetch process ended with exit code 3"):
        made.fetch(SAVE, site.places[0])
    monkeypatch.setattr(fetching, "COMMAND", (str(site.root / "none"),))
    with site.fetching() as made, pytest.raises(FileNotFoundError):
        made.fetch(SAVE, site.places[0])
    assert descriptors() == before


def test_an_invalid_reply_fails_the_fetch(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetching, "COMMAND", ("/bin/sh", "-c", "echo nonsense >&0; exec cat"))
    with site.fetching() as made, pytest.raises(OSError, match="sent an invalid reply: 9 bytes are not a valid answer"):
        made.fetch(SAVE, site.places[0])


def test_close_fails_waiting_fetches_and_starts_no_process(silent: Site) -> None:
    errors: list[str] = []

    def fetch(made: Fetching) -> None:
        for place in silent.places:
            try:
                made.fetch(SAVE, place)
            except OSError as error:
                errors.append(str(error))

    with silent.fetching() as made:
        thread = threading.Thread(target=fetch, args=(made,))
        thread.start()
        until = time.monotonic() + 20
        while not (made._process and made._process.busy):
            assert time.monotonic() < until
            time.sleep(0.001)
        made.close()
        thread.join(30)
        assert not thread.is_alive()
        assert helpers() == set()
    assert len(errors) == WORLD
    assert "the fetch process ended with exit code 0" in errors[0]
    assert errors[1:] == ["the restore has already ended"] * (WORLD - 1)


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
            with once_begun(inside.interrupt):
                checkpointer.restore(state)
        assert inside.call.wanted
        assert helpers() == set()
        assert descriptors() == before
        assert silent.names() == []
        silent.depot.go_on()
        checkpointer.begin(silent.context)
        assert checkpointer.restore(state) == SAVE.step
        assert torch.equal(state["w"], WHOLE)
    finally:
        checkpointer.close()


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize(("seed", "count"), [(0, 2), in_release(1, 4), in_release(2, 4)])
def test_an_interrupt_at_any_time_leaves_nothing(site: Site, interrupter: Interrupter, seed: int, count: int) -> None:
    """`close` may be interrupted, and is called again before the next round."""
    before, chance = descriptors(), random.Random(seed)
    for most_s in [0.005, 0.005, 0.25] * count:
        with InFunction(interrupter) as inside:
            made = Fetching(
                site.settings, replace(site.context, control=control_with(atomic=inside.atomic)), site.reports.append
            )
            timer = threading.Timer(chance.uniform(0, most_s), inside.interrupt)
            timer.start()
            try:
                for place in site.places:
                    made.fetch(SAVE, place)
            finally:
                made.close()
        timer.join()
        made.close()
        assert helpers() == set()
        assert descriptors() == before
    assert [name for name in site.names() if not name.startswith("__")] == []
