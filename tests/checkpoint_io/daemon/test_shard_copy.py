"""A real checkpoint daemon copies local shards to `save`."""

from perdure.checkpoint_io.directory.verify import verify_save
from perdure.checkpoint_io.format.names import committed_name, data_name, saving_name
from perdure.protocol.checkpoints import CommitOrder, CopyShard, DaemonOrders, SaveEvent, SaveId, checkpoint_digest
from perdure.protocol.run_files.keys import new_keys

from ..daemons import DaemonProcess
from ..sample_checkpoints import flip_bit, local_save_of

SAVE = SaveId(18, 0xAB, 2)


def daemon_in(folder):
    (folder / "save").mkdir()
    return DaemonProcess("n0", new_keys(), save=folder / "save", local=folder / "local")


def copy(daemon, rank):
    daemon.order(DaemonOrders(copy=(CopyShard(SAVE, rank, 2),)))
    while (reports := daemon.reports())[0].event is SaveEvent.PROGRESS:
        pass
    return reports


def test_a_repeated_copy_leaves_the_files_alone_and_the_commit_accepts_them(tmp_path):
    local_save_of(tmp_path / "local", "n0", SAVE, [0, 1])
    data = tmp_path / "save" / saving_name(SAVE) / data_name(0, 0)
    with daemon_in(tmp_path) as daemon:
        digests = [copy(daemon, rank)[0].digest for rank in (0, 1)]
        written_ns = data.stat().st_ctime_ns
        assert (copy(daemon, 0)[0].digest, data.stat().st_ctime_ns) == (digests[0], written_ns)
        daemon.order(DaemonOrders(commit=(CommitOrder(SAVE, 2, checkpoint_digest(digests)),)))
        assert daemon.reports()[0].event is SaveEvent.COMMITTED
    assert not any(shard.problem for shard in verify_save(tmp_path / "save" / committed_name(18)))


def test_a_damaged_shard_is_reported_and_not_copied(tmp_path):
    folder = local_save_of(tmp_path / "local", "n0", SAVE, [0])
    flip_bit(folder / data_name(0, 0), 80)
    with daemon_in(tmp_path) as daemon:
        assert [report.event for report in copy(daemon, 0)] == [SaveEvent.BAD, SaveEvent.FAILED]
    assert not list((tmp_path / "save").glob("*/*"))
