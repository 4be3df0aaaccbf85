"""What the job does when a checkpoint daemon reports that another job owns a directory."""

import msgspec
import pytest

from perdure.controller.core.state.events import DirectoriesUnwritable
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import UnusableDirectory

from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness


def conflict(core, agent, tier):
    core.do(DirectoriesUnwritable(agent, (UnusableDirectory(tier, "job other owns it", in_use=True),)))


@pytest.mark.parametrize("tier", [DURABLE, LOCAL])
@pytest.mark.parametrize("start", [SavingHarness.attach, SavingHarness.open])
def test_the_job_ends_and_is_not_requeued(tier, start):
    core = SavingHarness(settings=msgspec.structs.replace(BOTH, num_job_retries_on_failure=3))
    start(core)
    conflict(core, "n1", tier)
    assert core.ending[0] == 96
    assert core.ending[1].startswith("job other owns it")


def test_a_spare_node_whose_local_directory_is_in_use_is_left_out():
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, active_world_size=2)).open()
    conflict(core, "n2", LOCAL)
    assert core.phase is JobPhase.RUNNING
    core.gone("n1/0")
    core.settle()
    assert core.assigned == ["n0/0"]


def test_a_conflict_at_the_very_end_is_not_reported_as_success():
    core = SavingHarness().open()
    core.state.end(0, "completed")
    conflict(core, "n0", DURABLE)
    assert core.ending[0] == 96
