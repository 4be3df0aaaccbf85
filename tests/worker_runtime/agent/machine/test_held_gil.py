"""The agent replaces an interrupted GPU process that runs no Python thread, unless that may be legitimate work."""

from dataclasses import replace

import pytest

from perdure.protocol.config.timeout_advice import with_advice
from perdure.protocol.faults import GIL_HELD, FaultKind
from perdure.protocol.messages.agent_rank import Ready
from perdure.protocol.messages.controller_agent import Directive, Phase
from perdure.protocol.reports.position import STOPPED, Position
from perdure.protocol.settings import OFF, Settings
from perdure.worker_runtime.agent.machine.actions import KillProcess, LocateRank
from perdure.worker_runtime.agent.machine.hang import RankProgress, RankSection

from .driving import S0, S1, kinds, running

SILENT = RankProgress(auto=5, ping=5, pause_until=0, entered=2, runtime_ran=5, uses_nccl=True)
IN_SECTION = replace(SILENT, sections=(RankSection("step", 5),))
HOLDS = Position("train.py:19", "train", may_wait_for_gpu=True)
IMPORTS = '  File "<frozen importlib._bootstrap>", line 1360 in _find_and_load'


def first_kill(page, position=HOLDS, stacks="", *, abort_at=10, **settings):
    """Run an agent whose round is aborted at `abort_at`. Return when and why it kills rank 0, and that rank's fault."""
    agent = running(Settings(**settings))
    for now in range(3, 400):
        healthy = RankProgress(auto=now, ping=now, pause_until=0)
        pages = {S0: page(now) if callable(page) else page, S1: healthy}
        if now == abort_at:
            agent.directed(1, Directive(0, Phase.ABORT), now)
        actions = agent.sampled(pages, now) + agent.tick(pages, now)
        if LocateRank in kinds(actions):
            actions += agent.located(S0, 1, 0, position, stacks)
        for action in actions:
            if isinstance(action, KillProcess):
                return now, with_advice(action.why, action.timeout), agent.slots[S0].state.fault
    return None, "", agent.slots[S0].state.fault


@pytest.mark.parametrize("abort_at", [10, 60], ids=["early", "just before its own timeout"])
def test_a_rank_that_holds_the_gil_is_replaced_as_a_victim_after_the_recovery_timeout(abort_at):
    at, why, fault = first_kill(SILENT, abort_at=abort_at)
    assert at == abort_at + 10
    assert "held the GIL 10 s after the interrupt, at train.py:19" in why
    assert "n.item()" in why
    assert why.endswith("(recovery_timeout)")
    assert (fault.error, fault.peer_error) == (GIL_HELD, True)


def test_the_timeout_starts_when_the_runtime_thread_last_ran():
    assert first_kill(lambda now: replace(SILENT, runtime_ran=min(now, 17)))[0] == 27


@pytest.mark.parametrize(("page", "abort_at"), [(SILENT, 66), (IN_SECTION, 186)], ids=["between pings", "in a section"])
def test_a_known_hang_does_not_wait_for_the_hard_timeout(page, abort_at):
    at, _, fault = first_kill(page, abort_at=abort_at)
    assert at == abort_at + 10
    assert fault.kind is FaultKind.SOFT_HANG


def test_a_stopped_gpu_process_is_replaced_and_is_no_victim():
    at, why, fault = first_kill(replace(SILENT, stopped=True), Position(trouble=STOPPED))
    assert at == 20
    assert STOPPED in why
    assert not fault.peer_error


@pytest.mark.parametrize(
    ("page", "position", "stacks"),
    [
        (replace(SILENT, defers_interrupt=True), HOLDS, ""),
        (SILENT, HOLDS, IMPORTS),
        (SILENT, Position(trouble="does not run signal handlers", may_wait_for_gpu=True), ""),
        (SILENT, Position("train.py:19"), ""),
    ],
    ids=["atomic, update or cleanup", "import", "no stacks", "it answers"],
)
def test_work_that_may_be_legitimate_has_as_long_as_without_a_gpu(page, position, stacks):
    on_cpu = first_kill(replace(page, uses_nccl=False), position, stacks)[0]
    assert on_cpu >= 95
    assert first_kill(page, position, stacks)[0] == on_cpu


def test_a_pause_lasts_until_its_end():
    assert first_kill(replace(SILENT, pause_until=200, pause_max_s=195))[0] == 210


def test_a_section_does_not_delay_the_replacement():
    at, why, fault = first_kill(IN_SECTION)
    assert at == 20
    assert why.endswith("(recovery_timeout)")
    assert fault.error == GIL_HELD


@pytest.mark.parametrize("settings", [{"hard_timeout": OFF}, {"observe_only": True}])
def test_settings_that_forbid_kills_apply(settings):
    assert first_kill(SILENT, **settings)[0] is None


def test_time_in_which_the_node_was_suspended_does_not_count():
    agent = running()
    agent.directed(1, Directive(0, Phase.ABORT), 10.0)
    agent.sampled({S0: SILENT}, 11.0)
    assert agent.sampled({S0: SILENT}, 40.0) == []


def test_a_rank_that_recovers_while_its_stacks_are_read_is_kept():
    agent = running()
    agent.directed(1, Directive(0, Phase.ABORT), 10.0)
    actions = [action for now in range(10, 21) for action in agent.sampled({S0: SILENT}, now)]
    assert kinds(actions) == [LocateRank]
    agent.rank_message(S0, 1, Ready(0, port=9000), 5, 20.1)
    assert agent.located(S0, 1, 0, HOLDS, "") == []
