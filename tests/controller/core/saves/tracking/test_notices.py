"""The core lists each new durable checkpoint once for `notify_on=checkpoint`."""

import msgspec

from perdure.controller.core.saves.tracking import notices
from perdure.protocol.checkpoints import SaveEvent
from perdure.protocol.control.script_requests import FrameworkCheckpoint

from ...harness_with_saves import BOTH, DURABLE, SavingHarness


def job_with(notify_on: str) -> SavingHarness:
    core = SavingHarness((2, 2), msgspec.structs.replace(BOTH, notify_on=notify_on, notify_command="true"))
    core.inventory["n0"] = [core.found(5)]
    return core.open()


def listed(core: SavingHarness) -> list[tuple[int, str]]:
    return [(notice.number, notice.path) for notice in core.state.saves.notices]


def test_only_new_durable_checkpoints_are_listed():
    core = job_with("all,checkpoint")
    core.only_local(8)
    save = core.published(10)
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    core.do(FrameworkCheckpoint(15, 0, path="/loaded"))
    core.do(FrameworkCheckpoint(20, 0, seconds=1.0, path="/own/iter_0000020"))
    assert listed(core) == [(1, "/save/iter_0000010"), (2, "/own/iter_0000020")]


def test_all_does_not_include_checkpoints():
    core = job_with("all")
    core.published(10)
    assert listed(core) == []


def test_the_list_is_bounded(monkeypatch):
    monkeypatch.setattr(notices, "NOTICES_LIMIT", 2)
    core = job_with("checkpoint")
    for step in (10, 20, 30):
        core.published(step)
    assert listed(core) == [(2, "/save/iter_0000020"), (3, "/save/iter_0000030")]
