"""A job that saves every step does not log every step."""

from perdure.protocol.checkpoints import SaveEvent

from ...harness_with_saves import LOCAL
from ..slow_job import TIERS, SlowJob


def test_automatic_checkpoints_are_logged_once_a_minute_after_a_failure_and_at_the_end() -> None:
    job = SlowJob(**TIERS | {"non_persistent_save_interval": "auto"})
    for step in range(1, 16):
        job.sleep(11)
        job.shards(step, SaveEvent.FAILED if step == 9 else SaveEvent.WRITTEN, LOCAL, alone=True, last=step == 15)
    assert [int(line.split()[1]) for line in job.logged("local_save")] == [1, 7, 10, 15]
