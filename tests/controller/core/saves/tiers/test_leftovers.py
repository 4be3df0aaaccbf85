"""A job names what other trainings have left in shared memory, and leaves it there."""

from perdure.controller.core.state.events import InventoryReceived
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport
from perdure.protocol.host.private_tier import private_directory
from perdure.protocol.training import Leftover, TrainingRecord, TrainingScan, new_attempt_id

from .....mentions import Mentions
from ...harness import last_line
from ...harness_with_saves import LOCAL
from .test_implied_tier import PRIVATE, USER, Launched

OTHER = private_directory(USER, "/other")


class Scanned(Launched):
    """A job whose daemons all report the same `scan`."""

    def __init__(self, reports=(), **scan):
        self.reports = reports
        self.scan = TrainingScan(77, "/save", "/save", **scan)
        super().__init__()

    def report_inventory(self, agent):
        self.do(InventoryReceived(agent, f"tcp://{agent}", self.reports, training=self.scan))


def test_one_line_names_the_leftovers_of_all_nodes():
    job = Scanned(leftovers=(Leftover(OTHER, 320 * 10**9, "/other"), Leftover(PRIVATE, 10**9, "/save"))).open()
    job.report_inventory("n0")  # as after a failover
    job.restart("n1/0")
    (line,) = job.logged("leftover_tier")
    assert line == Mentions("320.0 GB", "host0, host1", "/other")
    assert line.endswith(f"rm -rf {OTHER}")
    assert PRIVATE not in line


def test_the_trainings_own_directory_is_no_leftover():
    assert Scanned(leftovers=(Leftover(PRIVATE, 10**9, "/save"),)).open().logged("leftover_tier") == []


def test_a_completed_copy_does_not_remove_the_checkpoints_of_its_original():
    attempt_id = new_attempt_id(5, 1000, 0)
    record = TrainingRecord(5, "/save", (attempt_id,))
    shard = SaveReport(SaveId(40, attempt_id, 0), SaveEvent.WRITTEN, LOCAL, 0, "host0", 2, 1000, b"digest")
    job = Scanned((shard,), stored=record, on_node=(record,), is_recreated=True).open()
    job.published(10)
    assert f"{PRIVATE} stays on host0, host1" in last_line(job)
    assert not any(job.orders(agent).is_all_stored for agent in job.nodes)
