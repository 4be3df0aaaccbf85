"""The checkpoint daemon executes orders on real directories, reports results, and exits even if a disk hangs."""

import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from perdure.checkpoint_io.daemon.scanning import inventory_messages
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.local_scan import scan_local
from perdure.checkpoint_io.directory.verify import verify_save
from perdure.checkpoint_io.fetch.shard_copy import TEMPORARY
from perdure.checkpoint_io.format.marks import mark_bad
from perdure.checkpoint_io.format.names import (
    MANIFEST,
    TRACKER,
    committed_name,
    data_name,
    local_name,
    saving_name,
    sidecar_name,
)
from perdure.checkpoint_io.format.shards import read_manifest
from perdure.protocol.checkpoints import (
    CommitOrder,
    DaemonOrders,
    Prune,
    Replicate,
    SaveEvent,
    SaveId,
    SaveReport,
    SaveReports,
    ShardPlace,
    Tier,
    checkpoint_digest,
)
from perdure.protocol.host.directory_trial import TRIAL
from perdure.protocol.host.files import TRASH
from perdure.protocol.messages.agent_daemon import REPORTS_AT_ONCE, DirectoryProblems, FoundSaves, in_parts
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.run_files.keys import new_keys

from ..daemons import DaemonProcess
from ..sample_checkpoints import flip_bit, local_save_of, write_shard, written_save

KEYS = new_keys()
OLD, SAVE, NEXT = SaveId(100, 0xAB, 1), SaveId(200, 0xAB, 2), SaveId(300, 0xAB, 2)


def whats(reports: tuple[SaveReport, ...]) -> list[tuple[str, SaveEvent]]:
    return [(str(report.save), report.event) for report in reports]


@contextmanager
def frozen_sidecar(folder: Path) -> Iterator[Callable[[], None]]:
    """Make opening a sidecar block until the yielded function is called or the block ends."""
    path = folder / sidecar_name(1)
    kept = path.read_bytes()
    path.unlink()
    os.mkfifo(path)

    def thaw() -> None:
        end = os.open(path, os.O_RDWR | os.O_NONBLOCK)  # unblocks a reader of the FIFO
        os.write(end, kept)
        path.unlink()
        path.write_bytes(kept)
        os.close(end)

    yield thaw


def test_a_checkpoint_is_committed_and_the_oldest_is_pruned(tmp_path: Path) -> None:
    first, second = written_save(tmp_path, OLD), written_save(tmp_path, SAVE)
    with DaemonProcess("n0", KEYS, save=tmp_path) as daemon:
        daemon.order(DaemonOrders(commit=(first, second)))
        reported = [daemon.reports()[0], daemon.reports()[0]]
        assert [(report.save, report.event, report.digest) for report in reported] == [
            (OLD, SaveEvent.COMMITTED, first.digest),
            (SAVE, SaveEvent.COMMITTED, second.digest),
        ]
        assert reported[0].nbytes == read_manifest(tmp_path / committed_name(100)).nbytes > 0
        assert (tmp_path / TRACKER).read_text() == "200"
        assert not [each for each in verify_save(tmp_path / committed_name(200)) if each.problem]
        daemon.order(DaemonOrders(prune=(Prune(OLD, Tier.DURABLE),)))
        assert daemon.reports() == (SaveReport(OLD, SaveEvent.PRUNED, Tier.DURABLE),)
        assert sorted(os.listdir(tmp_path)) == [committed_name(200), TRACKER]


def test_a_finished_order_is_repeated_only_if_it_is_given_again(tmp_path: Path) -> None:
    missing = CommitOrder(SAVE, 2, b"0" * 16)
    other = written_save(tmp_path, OLD)
    with DaemonProcess("n0", KEYS, save=tmp_path) as daemon:
        daemon.order(DaemonOrders(commit=(missing,)))
        (failed,) = daemon.reports()
        assert failed.event is SaveEvent.COMMIT_FAILED
        assert saving_name(SAVE) in failed.why
        daemon.order(DaemonOrders(commit=(missing, other)))
        assert whats(daemon.reports()) == [(str(OLD), SaveEvent.COMMITTED)], "the first one has been answered"
        daemon.order(DaemonOrders(commit=(other,)))
        daemon.order(DaemonOrders(commit=(missing, other)))
        assert whats(daemon.reports()) == [(str(SAVE), SaveEvent.COMMIT_FAILED)], "it was withdrawn in between"
        daemon.order(DaemonOrders(commit=(missing, other)), session=2)
        again = [daemon.reports()[0].event, daemon.reports()[0].event]
        assert again == [SaveEvent.COMMIT_FAILED, SaveEvent.COMMITTED], "a new session knows nothing of earlier answers"


def test_the_first_checkpoint_of_a_step_wins(tmp_path: Path) -> None:
    winner, loser = SaveId(100, 0xAB, 1), SaveId(100, 0xAB, 5)
    with DaemonProcess("n0", KEYS, save=tmp_path) as daemon:
        daemon.order(DaemonOrders(commit=(written_save(tmp_path, winner),)))
        daemon.reports()
        daemon.order(DaemonOrders(commit=(written_save(tmp_path, loser),)))
        assert whats(daemon.reports()) == [(str(winner), SaveEvent.COMMITTED), (str(loser), SaveEvent.COMMIT_FAILED)]


@pytest.mark.timed
def test_a_hung_file_system_times_out_only_its_order(tmp_path: Path) -> None:
    order = written_save(tmp_path / "s", SAVE)
    local_save_of(tmp_path / "l", "n0", OLD, [0])
    with (
        frozen_sidecar(tmp_path / "s" / saving_name(SAVE)) as thaw,
        DaemonProcess("n0", KEYS, save=tmp_path / "s", local=tmp_path / "l", limit_s=3.0, durable=False) as daemon,
    ):
        daemon.order(DaemonOrders(commit=(order,), prune=(Prune(OLD, Tier.LOCAL),)))
        assert daemon.reports() == (SaveReport(OLD, SaveEvent.PRUNED, Tier.LOCAL, node="n0"),), "other work goes on"
        (late,) = daemon.reports()
        assert (late.event, late.why) == (SaveEvent.COMMIT_FAILED, "not done within 3 s (save_timeout)")
        daemon.order(DaemonOrders(commit=(order,)), session=2)
        (stuck,) = daemon.reports()
        assert "an earlier attempt is still blocked" in stuck.why
        thaw()
        assert whats(daemon.reports()) == [(str(SAVE), SaveEvent.COMMITTED)], "the late commit is still reported"


def unreadable(folder: Path) -> Path:
    """Simulate a disk error on the manifest."""
    manifest = folder / MANIFEST
    manifest.unlink(missing_ok=True)
    manifest.mkdir(parents=True)
    return folder


def test_older_checkpoints_are_reported_after_the_wait_for_an_unreadable_one(tmp_path: Path) -> None:
    for save in (OLD, SAVE):
        commit(tmp_path, written_save(tmp_path, save), created=0.0)
    unreadable(tmp_path / committed_name(SAVE.step))
    with DaemonProcess("n0", KEYS, save=tmp_path, unreadable_wait_s=0.0) as daemon:
        daemon.order(DaemonOrders())
        (problem,) = daemon.wait_for_message(DirectoryProblems).bad
        assert problem.has_older
        assert [report.save.step for report in daemon.wait_for_message(FoundSaves).reports] == [OLD.step]


def test_a_transient_error_is_retried_without_blocking_other_checkpoints(tmp_path: Path) -> None:
    first, second = written_save(tmp_path, OLD), written_save(tmp_path, SAVE)
    there = unreadable(tmp_path / committed_name(100))
    with DaemonProcess("n0", KEYS, save=tmp_path, durable=False) as daemon:
        daemon.order(DaemonOrders(commit=(first, second)))
        assert whats(daemon.reports()) == [(str(SAVE), SaveEvent.COMMITTED)]
        assert "cannot be read now" in (text := daemon.wait_for_message(LogLine).text)
        assert text.endswith("; retrying")
        shutil.rmtree(there)
        assert whats(daemon.reports()) == [(str(OLD), SaveEvent.COMMITTED)]


@pytest.mark.timed
def test_retries_end_at_the_timeout(tmp_path: Path) -> None:
    order = written_save(tmp_path, SAVE)
    unreadable(tmp_path / committed_name(200))
    with DaemonProcess("n0", KEYS, save=tmp_path, limit_s=3.0, durable=False) as daemon:
        daemon.order(DaemonOrders(commit=(order,)))
        (report,) = daemon.reports()
        assert report.event is SaveEvent.COMMIT_FAILED
        assert "cannot be read now" in report.why


def test_a_withdrawn_order_is_not_retried(tmp_path: Path) -> None:
    order = written_save(tmp_path, SAVE)
    unreadable(tmp_path / committed_name(200))
    with DaemonProcess("n0", KEYS, save=tmp_path, limit_s=600.0, durable=False) as daemon:
        daemon.order(DaemonOrders(commit=(order,)))
        daemon.wait_for_message(LogLine)
        daemon.order()
        began = time.monotonic()
        assert daemon.finish(60.0) == 0
        assert time.monotonic() - began < 30, "nothing is left to be done"


def test_an_unreadable_newer_checkpoint_fails_no_order(tmp_path: Path) -> None:
    """The only effect is that the tracker file is not updated."""
    with DaemonProcess("n0", KEYS, save=tmp_path, durable=False) as daemon:
        daemon.order(DaemonOrders(commit=(written_save(tmp_path, NEXT),)))
        daemon.reports()
        unreadable(tmp_path / committed_name(300))
        daemon.order(DaemonOrders(commit=(written_save(tmp_path, SAVE),)))
        assert whats(daemon.reports()) == [(str(SAVE), SaveEvent.COMMITTED)]
        assert "may name an older step than 200" in daemon.wait_for_message(LogLine).text
        (tmp_path / TRACKER).write_text("200")
        daemon.order(DaemonOrders(prune=(Prune(SAVE, Tier.DURABLE),)))
        assert whats(daemon.reports()) == [(str(SAVE), SaveEvent.PRUNED)]
        assert "may still name step 200, which is deleted" in daemon.wait_for_message(LogLine).text


def test_the_daemon_exits_promptly_despite_a_hung_file_system(tmp_path: Path) -> None:
    order = written_save(tmp_path, SAVE)
    with (
        frozen_sidecar(tmp_path / saving_name(SAVE)),
        DaemonProcess("n0", KEYS, save=tmp_path, durable=False) as daemon,
    ):
        daemon.order()
        daemon.wait_for_message(FoundSaves)  # so that the time for the exit does not include the start
        daemon.order(DaemonOrders(commit=(order,)))
        assert daemon.finish(0.3) == 0


def test_ordered_commits_finish_at_the_end_of_the_job(tmp_path: Path) -> None:
    orders = tuple(written_save(tmp_path, SaveId(step, 0xAB, 1)) for step in (100, 200, 300))
    with DaemonProcess("n0", KEYS, save=tmp_path, durable=False) as daemon:
        daemon.order(DaemonOrders(commit=orders))
        assert daemon.finish(20.0) == 0
        reported = [daemon.reports()[0].event for _ in orders]
    assert reported == [SaveEvent.COMMITTED] * 3
    assert (tmp_path / TRACKER).read_text() == "300"


def test_the_daemon_exits_with_the_agent_and_ignores_stop_signals(tmp_path: Path) -> None:
    with DaemonProcess("n0", KEYS, local=tmp_path) as daemon:
        assert daemon.address.startswith("tcp://127.0.0.1:")
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            os.kill(daemon.process.pid, number)
        daemon.order(session=2)
        daemon.wait_for_message(FoundSaves)
        assert os.getpriority(os.PRIO_PROCESS, daemon.process.pid) == min(os.getpriority(os.PRIO_PROCESS, 0) + 10, 19)
        daemon.sock.close()
        assert daemon.process.wait(120) == 0


def test_inventory_of_both_tiers(tmp_path: Path) -> None:
    save, local = tmp_path / "s", tmp_path / "l"
    with DaemonProcess("n0", KEYS, save=save) as daemon:
        daemon.order(DaemonOrders(commit=(written_save(save, OLD), written_save(save, SAVE))))
        daemon.reports()
        daemon.reports()
    flip_bit(save / committed_name(200) / sidecar_name(1), 999)
    folder = local_save_of(local, "n0", NEXT, [0, 1])
    mark_bad(folder, "for a test", 1)
    (local / "n0" / f"{TRASH}0000000a-iter_0000001").mkdir()
    (folder / f"{TEMPORARY}left").touch()
    with DaemonProcess("n0", KEYS, save=save, local=local) as daemon:
        daemon.order()
        here = daemon.wait_for_message(FoundSaves)
        assert [(report.save, report.rank, report.event, report.node) for report in here.reports] == [
            (NEXT, 0, SaveEvent.WRITTEN, "n0"),
            (NEXT, 1, SaveEvent.BAD, "n0"),
            (SAVE, -1, SaveEvent.BAD, ""),
            (OLD, -1, SaveEvent.COMMITTED, ""),
        ]
        assert here.address
        assert sorted(os.listdir(local / "n0")) == [local_name(NEXT)]
        assert not list(folder.glob(f"{TEMPORARY}*"))
        shutil.rmtree(folder)
        daemon.order(session=2)
        assert whats(daemon.wait_for_message(FoundSaves).reports) == [
            (str(SAVE), SaveEvent.BAD),
            (str(OLD), SaveEvent.COMMITTED),
        ], "it looks again"


def test_a_checkpoint_that_starts_during_a_scan_is_kept(tmp_path: Path) -> None:
    with DaemonProcess("n0", KEYS, save=tmp_path) as daemon:
        daemon.order(DaemonOrders(commit=(written_save(tmp_path, OLD),)))
        daemon.reports()
        daemon.wait_for_message(FoundSaves)
        with frozen_sidecar(tmp_path / committed_name(100)) as thaw:
            daemon.order(session=2)
            looking = os.open(
                tmp_path / committed_name(100) / sidecar_name(1), os.O_WRONLY
            )  # returns once the daemon reads
            written_save(tmp_path, SAVE)
            thaw()
            os.close(looking)
        assert whats(daemon.wait_for_message(FoundSaves).reports) == [(str(OLD), SaveEvent.COMMITTED)]
        assert len(os.listdir(tmp_path / saving_name(SAVE))) == 5


def test_inventory_of_uncommitted_checkpoints(tmp_path: Path) -> None:
    """Complete ones are reported as shards, so that they get committed. An unreadable one is not reported."""
    order = written_save(tmp_path, SAVE)
    written_save(tmp_path, OLD)
    (tmp_path / saving_name(OLD) / sidecar_name(1)).unlink()
    written_save(tmp_path, NEXT)
    (tmp_path / saving_name(NEXT) / sidecar_name(1)).unlink()
    (tmp_path / saving_name(NEXT) / sidecar_name(1)).mkdir()
    with DaemonProcess("n0", KEYS, save=tmp_path) as daemon:
        daemon.order()
        left, *shards = daemon.wait_for_message(FoundSaves).reports
    assert [(shard.save, shard.event, shard.rank, shard.world_size) for shard in shards] == [
        (SAVE, SaveEvent.WRITTEN, rank, 2) for rank in (0, 1)
    ]
    assert checkpoint_digest(shard.digest for shard in shards) == order.digest
    assert (left.save, left.event) == (OLD, SaveEvent.COMMIT_FAILED)
    assert left.why == "unfinished: 1 of 2 shards in it are finished"


def test_the_newest_complete_checkpoint_of_an_uncommitted_step_is_chosen(tmp_path: Path) -> None:
    of_200, newer = SaveId(200, 0xAA, 7), SaveId(100, 0xAB, 3)
    with DaemonProcess("n0", KEYS, save=tmp_path) as daemon:
        daemon.order(DaemonOrders(commit=(written_save(tmp_path, SAVE),)))
        daemon.reports()
        daemon.wait_for_message(FoundSaves)
        for save in (of_200, OLD, newer):
            written_save(tmp_path, save)
        daemon.order(session=2)
        found = {(report.save, report.event) for report in daemon.wait_for_message(FoundSaves).reports}
    assert found == {
        (SAVE, SaveEvent.COMMITTED),
        (of_200, SaveEvent.COMMIT_FAILED),
        (newer, SaveEvent.WRITTEN),
        (OLD, SaveEvent.COMMIT_FAILED),
    }


def test_a_complete_checkpoint_newer_than_the_committed_one_is_chosen(tmp_path: Path) -> None:
    """A later job resumed from an older step, and was killed before it could commit its checkpoint of this step."""
    later = SaveId(100, 0xAC, 0)
    with DaemonProcess("n0", KEYS, save=tmp_path) as daemon:
        daemon.order(DaemonOrders(commit=(written_save(tmp_path, OLD),)))
        daemon.reports()
        daemon.wait_for_message(FoundSaves)
        written_save(tmp_path, later)
        daemon.order(session=2)
        reported = [(report.save, report.event) for report in daemon.wait_for_message(FoundSaves).reports]
    assert reported == [(OLD, SaveEvent.COMMITTED), (later, SaveEvent.WRITTEN), (later, SaveEvent.WRITTEN)]


def test_committed_checkpoints_are_reported_first_and_the_last_message_is_flagged() -> None:
    ranks = REPORTS_AT_ONCE + 1
    shards = [SaveReport(NEXT, SaveEvent.WRITTEN, Tier.DURABLE, rank, world_size=ranks) for rank in range(ranks)]
    published = SaveReport(OLD, SaveEvent.COMMITTED, Tier.DURABLE)
    first, second = inventory_messages("tcp://n0", [*shards, published])
    assert first.reports[0] == published
    assert (first.last, second.last) == (False, True)
    assert inventory_messages("tcp://n0", []) == [FoundSaves("tcp://n0", (), last=True)]


def test_only_some_daemons_scan_the_durable_tier(tmp_path: Path) -> None:
    with DaemonProcess("n7", KEYS, save=tmp_path, durable=False) as daemon:
        daemon.order(DaemonOrders(commit=(CommitOrder(SAVE, 1, b""),)))
        daemon.wait_for_message(SaveReports)
        assert daemon.wait_for_message(FoundSaves).reports == ()


def test_a_shard_is_replicated_between_daemons(tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    folder = local_save_of(a, "n0", SAVE, [0, 1])
    with DaemonProcess("n0", KEYS, local=a) as source, DaemonProcess("n1", KEYS, local=b) as target:
        places = [ShardPlace(rank, "n0", source.address) for rank in (0, 1)]
        target.order(DaemonOrders(replicate=tuple(Replicate(SAVE, place) for place in places)))
        reported = sorted((target.reports()[0], target.reports()[0]), key=lambda report: report.rank)
        expected = {found.rank: found for found in scan_local(a, "n0")}
        for report in reported:
            assert report.why == ""
            assert (report.event, report.tier, report.node, report.world_size) == (
                SaveEvent.WRITTEN,
                Tier.LOCAL,
                "n1",
                2,
            )
            assert (report.digest, report.nbytes) == (expected[report.rank].digest, expected[report.rank].nbytes)
        copy = b / "n1" / local_name(SAVE)
        for path in folder.iterdir():
            assert (copy / path.name).read_bytes() == path.read_bytes()
        assert len(list(copy.iterdir())) == len(list(folder.iterdir()))


def test_a_transfer_cancelled_at_exit_leaves_no_files(tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    write_shard(a / "n0" / local_name(SAVE), SAVE, 1, 2, [], bytes(64 << 20))
    copy, until = b / "n1" / local_name(SAVE), time.monotonic() + 120
    with DaemonProcess("n0", KEYS, local=a) as source, DaemonProcess("n1", KEYS, local=b, limit_s=600.0) as target:
        target.order(DaemonOrders(replicate=(Replicate(SAVE, ShardPlace(1, "n0", source.address)),)))
        while not any(copy.glob("*")):
            assert time.monotonic() < until
            time.sleep(0.001)
        source.stop()
        code = target.finish(8.0)
        source.go_on()
    assert (code, list(copy.glob(f"{TEMPORARY}*"))) == (0, [])


def test_a_replica_replaces_a_bad_shard(tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    local_save_of(a, "n0", SAVE, [1])
    copy = local_save_of(b, "n1", SAVE, [1])
    flip_bit(copy / data_name(1, 0), 5)
    mark_bad(copy, "a digest is wrong", 1)
    with DaemonProcess("n0", KEYS, local=a) as source, DaemonProcess("n1", KEYS, local=b) as target:
        target.order(DaemonOrders(replicate=(Replicate(SAVE, ShardPlace(1, "n0", source.address)),)))
        assert target.reports()[0].event is SaveEvent.WRITTEN
    assert [found.usable for found in scan_local(b, "n1")] == [True]


@pytest.mark.parametrize("harm", ["flipped", "killed", "stopped", "strange"])
def test_a_failed_transfer_reports_why_and_leaves_no_files(tmp_path: Path, harm: str) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    folder = local_save_of(a, "n0", SAVE, [1])
    keys = new_keys() if harm == "strange" else KEYS
    with DaemonProcess("n0", keys, local=a) as source, DaemonProcess("n1", KEYS, local=b, limit_s=2.0) as target:
        address = source.address
        if harm == "flipped":
            flip_bit(folder / data_name(1, 0), 4096)
        elif harm == "killed":
            source.process.kill()
            source.process.wait()
        elif harm == "stopped":
            source.stop()
        target.order(DaemonOrders(replicate=(Replicate(SAVE, ShardPlace(1, "n0", address)),)))
        (report,) = target.reports()
        source.go_on()
    assert (report.event, report.tier, report.rank, report.node) == (SaveEvent.FAILED, Tier.LOCAL, 1, "n1")
    assert address in report.why or "save_timeout" in report.why
    assert [found for found in scan_local(b, "n1") if not found.path.name.startswith(TRIAL)] == []


def test_a_tier_that_the_job_does_not_have(tmp_path: Path) -> None:
    with DaemonProcess("n0", KEYS, local=tmp_path) as daemon:
        daemon.order(DaemonOrders(commit=(CommitOrder(SAVE, 1, b""),)))
        assert "its setting save is off" in daemon.reports()[0].why


def test_a_failed_deletion_is_logged(tmp_path: Path) -> None:
    """A regular file is in place of the tier's directory."""
    (tmp_path / "s").touch()
    with DaemonProcess("n0", KEYS, save=tmp_path / "s", durable=False) as daemon:
        daemon.order(DaemonOrders(prune=(Prune(SAVE, Tier.DURABLE),)))
        line = daemon.wait_for_message(LogLine)
    assert line.level == "warning"
    assert line.text.startswith(f"checkpoint daemon: cannot delete {SAVE} from the durable tier: ")


def test_no_inventory_is_sent_until_the_durable_tier_is_readable(tmp_path: Path) -> None:
    """An empty inventory would start the job from step 0."""
    save = tmp_path / "s"
    save.touch()
    with DaemonProcess("n0", KEYS, save=save, local=tmp_path / "l") as daemon:
        daemon.order()
        assert str(save) in daemon.wait_for_message(LogLine).text
        save.unlink()
        with DaemonProcess("n1", KEYS, save=save, durable=False) as other:
            other.order(DaemonOrders(commit=(written_save(save, OLD),)))
            other.reports()
        until = time.monotonic() + 20
        # The daemon may have scanned after the directory appeared but before its contents did.
        while (found := whats(daemon.wait_for_message(FoundSaves).reports)) != [(str(OLD), SaveEvent.COMMITTED)]:
            assert found in ([], [(str(OLD), SaveEvent.COMMIT_FAILED)], [(str(OLD), SaveEvent.WRITTEN)] * 2)
            assert time.monotonic() < until
            daemon.order(session=2)


def test_a_large_inventory_is_split_into_messages() -> None:
    reports = [SaveReport(SaveId(step, 1, 1), SaveEvent.WRITTEN, Tier.LOCAL) for step in range(2 * REPORTS_AT_ONCE + 1)]
    parts = list(in_parts(reports))
    assert [len(part) for part in parts] == [REPORTS_AT_ONCE, REPORTS_AT_ONCE, 1]
    assert [report for part in parts for report in part] == reports
