"""The job's fault rate is sent to ranks that derive their checkpoint interval from it."""

import msgspec
import pytest

from perdure.controller.core.state.events import Opened
from perdure.protocol.checkpoints import NO_FAULTS
from perdure.protocol.faults import FaultKind

from ..harness import RANK
from ..harness_with_saves import SavingHarness

AUTO = msgspec.structs.replace(RANK, save="/save", save_interval="auto", most_recent_k=3)
LOCAL_AUTO = msgspec.structs.replace(
    AUTO, save_interval=1000, non_persistent_local_ckpt_dir="/local", non_persistent_save_interval="auto"
)


@pytest.mark.parametrize("settings", [AUTO, LOCAL_AUTO])
def test_the_fault_rate_covers_all_earlier_rounds(settings) -> None:
    core = SavingHarness((2, 2), settings).open()
    assert core.order("n0").faults == NO_FAULTS
    core.now += 1000.0
    core.restart()
    core.now += 3000.0
    core.restart()
    faults = core.order("n1").faults
    assert faults.faults == 2
    assert faults.worked_s == pytest.approx(4000.0, abs=1.0)
    assert 0 < faults.recovery_s < 1.0


def test_the_fault_rate_survives_a_controller_restart() -> None:
    core = SavingHarness((2, 2), AUTO).open()
    core.now += 1000.0
    core.published(10)
    core.now = 5.0  # another clock
    core.do(Opened("job", 1, 2, 2, AUTO))
    core.attach()
    core.now += 500.0
    core.restart()
    assert core.order("n0").faults.worked_s == pytest.approx(1500.0, abs=2.0)


def test_the_fault_rate_is_not_sent_with_a_fixed_save_interval() -> None:
    core = SavingHarness((2, 2), msgspec.structs.replace(AUTO, save_interval=10)).open()
    core.restart()
    assert core.order("n0").faults == NO_FAULTS


@pytest.mark.parametrize(("kind", "memory_losses"), [(FaultKind.WRONG_PARAMETERS, 1), (FaultKind.EXCEPTION, 0)])
def test_faults_that_lose_the_standby_checkpoints_are_counted(kind, memory_losses) -> None:
    core = SavingHarness((2, 2), LOCAL_AUTO).open()
    core.fault("n1/0", kind)
    core.settle()
    faults = core.order("n0").faults
    assert (faults.faults, faults.memory_losses) == (1, memory_losses)
