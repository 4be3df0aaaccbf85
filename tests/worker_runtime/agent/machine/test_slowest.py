"""The section durations that an agent reports."""

from perdure.protocol.config.section_limits import SeenTime
from perdure.protocol.messages.controller_agent import SectionTimes
from perdure.worker_runtime.agent.machine.slowest import SlowestTimes


def test_only_changes_are_reported_and_each_report_is_complete() -> None:
    times = SlowestTimes()
    step, save = SeenTime("step", 16, 2.0, 9.0), SeenTime("checkpointing", 3, 5.0, 5.0)
    assert times.add(8, (step,), 0.0) == SectionTimes(8, (step,))
    assert times.add(8, (SeenTime("step", 7, 1.0, 9.0),), 0.0) is None, "a quicker rank"
    assert times.add(8, (save,), 600.0) == SectionTimes(8, (step, save), 600.0)
    assert times.add(8, (SeenTime("step", 16, 3.0, 1.0),), 900.0) == SectionTimes(
        8, (SeenTime("step", 16, 3.0, 9.0), save), 600.0
    )
    assert times.add(4, (save,), 0.0) == SectionTimes(4, (save,))
