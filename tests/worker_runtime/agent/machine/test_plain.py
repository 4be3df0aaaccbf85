"""Slots of a plain program: the agent plays the gate, and each round has processes of its own."""

import signal
from collections.abc import Iterable

import pytest

from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.agent_rank import Enter, Entered, Exiting, Ready
from perdure.protocol.messages.controller_agent import (
    Directive,
    ExitRecord,
    Kill,
    Phase,
    Report,
    Seat,
    SlotState,
    Stage,
)
from perdure.protocol.names import NO_ROUND, AgentName, Slot
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.actions import Action, HoldPort, KillProcess, Leave, Say, Spawn
from perdure.worker_runtime.agent.machine.converging import JobTerms
from perdure.worker_runtime.agent.machine.hang import RankProgress, RankSection
from perdure.worker_runtime.agent.machine.machine import AgentMachine

S0, S1 = Slot("n0/0"), Slot("n0/1")
TERMS = JobTerms("job", Settings(num_in_job_restarts=3))
PEER_GONE = """[rank0]: Traceback (most recent call last):
[rank0]:   File "/home/me/train.py", line 11, in <module>
[rank0]: RuntimeError: [pair.cc:553] Connection closed by peer [127.0.0.1]:23180."""
TOLD = """Traceback (most recent call last):
  File "/home/me/train.py", line 11, in <module>
lightning.pytorch.utilities.exceptions.SIGTERMException"""
OWN = PEER_GONE.replace("RuntimeError: [pair.cc:553] Connection closed by peer", "ValueError: no such shard")


def waiting() -> AgentMachine:
    """Two slots at the gate, without a process."""
    agent = AgentMachine(AgentName("n0"), TERMS, 2, plain=True)
    agent.start(0.0)
    agent.welcomed(1, TERMS.settings)
    follow(agent, agent.directed(1, Directive(NO_ROUND, Phase.HOLD), 0.0))
    return agent


def follow(agent: AgentMachine, actions: Iterable[Action]) -> list[Action]:
    """Hold the ports that are wanted; all actions."""
    done = list(actions)
    for action in done:
        if isinstance(action, HoldPort):
            done += agent.port_held(action.slot, action.generation, 9000 + action.generation, 0.0)
    return done


def order(index: int, phase: Phase = Phase.RUN, **more: object) -> Directive:
    seats = (Seat(S0, index + 1, 0), Seat(S1, index + 1, 1)) if phase is Phase.RUN else ()
    about = {"local_world_size": 2, "group_world_size": 1, "master_addr": "10.0.0.1", "master_port": 9001, **more}
    return Directive(index, phase, seats, 2, **about)  # pyright: ignore[reportArgumentType]


def running() -> AgentMachine:
    agent = waiting()
    agent.directed(1, order(0), 1.0)
    agent.spawned(S0, 1, 1000, 0.0)
    agent.spawned(S1, 1, 1001, 0.0)
    return agent


def told(actions: Iterable[Action]) -> list[SlotState]:
    return [state for action in actions if isinstance(action, Report) for state in action.slots]


def of(actions: Iterable[Action], kind: type[Action]) -> list[Action]:
    return [action for action in actions if isinstance(action, kind)]


def exit_(agent: AgentMachine, slot: Slot, code: int, stderr: str = "", generation: int = 1) -> list[Action]:
    return follow(agent, agent.exited(slot, generation, ExitRecord(code, stderr=stderr), -1, 2.0))


def test_a_waiting_slot_has_a_port_and_no_process() -> None:
    agent = waiting()
    assert [(state.stage, state.port, state.pid, state.plain) for state in agent.states()] == [
        (Stage.GATE, 9001, 0, True)
    ] * 2


def test_a_slot_that_can_have_no_port_is_no_place_for_a_rank() -> None:
    """With port 0 it could become rank 0, whose store nobody would find."""
    agent = AgentMachine(AgentName("n0"), TERMS, 1, plain=True)
    agent.start(0.0)
    agent.welcomed(1, TERMS.settings)
    agent.directed(1, Directive(NO_ROUND, Phase.HOLD), 0.0)
    (state,) = told(agent.exited(S0, 1, ExitRecord(127, stderr="no port"), -1, 0.0))
    assert (state.stage, state.exit) == (Stage.GONE, ExitRecord(127, stderr="no port"))


def test_a_seat_starts_a_process_with_torchruns_environment() -> None:
    agent = waiting()
    first, second = of(agent.directed(1, order(0), 1.0), Spawn)
    assert isinstance(first, Spawn)
    assert isinstance(second, Spawn)
    assert (first.slot, first.generation, first.spare) == (S0, 1, False)
    assert second.environ == {
        "RANK": "1",
        "LOCAL_RANK": "1",
        "WORLD_SIZE": "2",
        "LOCAL_WORLD_SIZE": "2",
        "GROUP_RANK": "0",
        "GROUP_WORLD_SIZE": "1",
        "ROLE_NAME": "default",
        "ROLE_RANK": "1",
        "ROLE_WORLD_SIZE": "2",
        "MASTER_ADDR": "10.0.0.1",
        "MASTER_PORT": "9001",
        "TORCHELASTIC_RUN_ID": "job",
        "TORCHELASTIC_RESTART_COUNT": "0",
        "TORCHELASTIC_MAX_RESTARTS": "3",
        "TORCHELASTIC_USE_AGENT_STORE": "False",
        "PERDURE_ROUND": "0",
    }
    assert of(agent.directed(1, order(0), 1.1), Spawn) == [], "the same order again"
    assert [(s.stage, s.round, s.pid) for s in told(agent.spawned(S0, 1, 1000, 0.0))] == [(Stage.RUNNING, 0, 1000)]


def test_an_interrupted_process_is_ended_and_its_slot_waits_again() -> None:
    agent = running()
    exit_(agent, S1, -signal.SIGKILL)
    killed = of(agent.directed(1, order(0, Phase.ABORT, cause="x"), 2.0), KillProcess)
    assert killed == [KillProcess(S0, 1, "x", tells=False)]
    states = told(exit_(agent, S0, -signal.SIGTERM))
    assert [(s.generation, s.stage, s.round, s.port, s.fault) for s in states] == [(2, Stage.GATE, 0, 9002, None)]


def test_who_uses_the_client_is_judged_by_what_it_tells() -> None:
    agent = running()
    silent = RankProgress(None, None, 0.0)
    step = RankProgress(None, None, 0.0, sections=(RankSection("step", 2.0),), watched=1.0)
    for at in (60.0, 120.0, 180.0, 182.0):
        assert agent.slots[S1].state.fault is None
        assert agent.deadline() == at
        agent.tick({S0: silent, S1: step}, at)
    fault = agent.slots[S1].state.fault
    assert fault is not None
    assert fault.kind is FaultKind.SOFT_HANG
    assert "in section 'step' for 180.00 s" in fault.message
    assert agent.slots[S0].state.fault is None, "it does not use the client"


def test_the_end_of_a_program_is_no_fault_before_its_code_is_known() -> None:
    """With the client its agent sees early that it is dying."""
    agent = running()
    assert agent.dying(S0, 1, -1) == []
    assert [(state.stage, state.fault) for state in told(exit_(agent, S0, 0))] == [(Stage.RETURNED, None)]


def test_a_death_is_told_and_the_controller_has_it_replaced() -> None:
    agent = running()
    (state,) = told(exit_(agent, S1, -signal.SIGKILL))
    assert (state.stage, state.round, state.exit) == (Stage.GONE, 0, ExitRecord(-signal.SIGKILL))
    abort = order(0, Phase.ABORT, generations={S1: 2})
    states = told(follow(agent, agent.directed(1, abort, 2.0)))
    assert [(s.slot, s.generation, s.stage) for s in states][-1] == (S1, 2, Stage.GATE)


def test_an_exception_is_read_from_stderr_and_a_victim_is_known() -> None:
    agent = running()
    (state,) = told(exit_(agent, S0, 1, PEER_GONE))
    assert state.fault is not None
    assert (state.fault.kind, state.fault.error, state.fault.peer_error) == (FaultKind.EXCEPTION, "RuntimeError", True)
    assert state.fault.place == "/home/me/train.py:11"


def test_a_traceback_that_the_program_has_lived_through_does_not_replace_its_exit_code() -> None:
    (state,) = told(exit_(running(), S0, 75, f"{OWN}\npreempted, and saved"))
    assert state.fault is None
    assert state.exit is not None
    assert state.exit.code == 75


def test_what_a_process_fails_of_while_it_is_ended_counts_if_it_is_its_own() -> None:
    for stderr, stage in ((PEER_GONE, Stage.GATE), (TOLD, Stage.GATE), (OWN, Stage.GONE)):
        agent = running()
        agent.directed(1, order(0, Phase.ABORT), 2.0)
        assert told(exit_(agent, S0, 1, stderr))[-1].stage is stage


def test_code_0_is_a_return_and_the_job_lets_the_slot_go_when_all_have() -> None:
    agent = running()
    assert told(exit_(agent, S0, 0))[0].stage is Stage.RETURNED
    exit_(agent, S1, 0)
    states = told(agent.directed(1, order(0, Phase.RELEASE), 3.0))
    assert [(s.slot, s.stage) for s in states] == [(s, g) for s in (S0, S1) for g in (Stage.OUTSIDE, Stage.GONE)]
    assert states[1].exit == ExitRecord(0)
    assert of(agent.directed(1, Directive(0, Phase.END), 4.0), Leave) == [Leave(0, "")]


@pytest.mark.parametrize("code", [0, 75, -signal.SIGKILL])
def test_how_a_process_ends_is_told_when_it_is_known(code: int) -> None:
    """The kernel frees its memory first, and that it dies is seen: of a client of nvidia-resiliency-ext's at once."""
    agent = running()
    assert told(agent.dying(S0, 1, -1)) == []
    (state,) = told(exit_(agent, S0, code))
    if code:
        assert (state.stage, state.round, state.fault, state.exit) == (Stage.GONE, 0, None, ExitRecord(code))
    else:
        assert (state.stage, state.round, state.fault) == (Stage.RETURNED, 0, None)


def test_a_process_that_is_done_and_hangs_in_its_exit_keeps_its_code() -> None:
    agent = running()
    agent.rank_said(S0, 1, Exiting(0), -1, 2.0)
    silent = RankProgress(auto=None, ping=None, pause_until=0.0, step=-1)
    for second in range(2, 4 + int(TERMS.settings.exit_timeout)):
        agent.tick(dict.fromkeys((S0, S1), silent), float(second))
    assert agent.table.kill_reason(S0, 1)
    assert [state.stage for state in told(exit_(agent, S0, -signal.SIGKILL))] == [Stage.RETURNED]


def test_who_has_returned_runs_again_after_a_fault_of_another() -> None:
    agent = running()
    exit_(agent, S0, 0)
    states = told(follow(agent, agent.directed(1, order(0, Phase.ABORT), 3.0)))
    assert [(s.slot, s.generation, s.stage) for s in states] == [(S0, 2, Stage.GATE)]


def test_a_stop_sends_sigterm_and_any_end_is_a_return() -> None:
    agent = running()
    hold = order(0, hold=True)
    assert [type(a) for a in agent.directed(1, hold, 2.0)] == [KillProcess, KillProcess]
    assert [s.stage for s in told(exit_(agent, S0, 75))] == [Stage.RETURNED]
    exit_(agent, S1, -signal.SIGTERM)
    ends = [s.exit for s in told(agent.directed(1, order(0, Phase.RELEASE), 3.0)) if s.exit]
    assert [(end.code, bool(end.killed_by)) for end in ends] == [(75, False), (-signal.SIGTERM, True)]


def test_a_slot_without_a_process_is_gone_when_it_is_condemned_or_the_job_ends() -> None:
    agent = waiting()
    (state,) = told(agent.directed(1, Directive(NO_ROUND, Phase.HOLD, kill=(Kill(S0, 1, "late"),)), 1.0))
    assert (state.slot, state.stage, state.exit) == (S0, Stage.GONE, ExitRecord(0, killed_by="late"))
    assert of(agent.directed(1, Directive(NO_ROUND, Phase.END, code=1), 2.0), Leave) == [Leave(1, "")]


def test_a_process_that_comes_to_a_gate_has_its_seat_already() -> None:
    agent = waiting()
    agent.directed(1, Directive(0, Phase.RUN, (Seat(S0, 1, 0),), 1, master_port=9001), 1.0)
    agent.spawned(S0, 1, 1000, 0.0)
    actions = agent.rank_said(S0, 1, Ready(port=7), -1, 2.0)
    (enter,) = [action.message for action in actions if isinstance(action, Say)]
    assert isinstance(enter, Enter)
    assert (enter.round, enter.rank, enter.master_port) == (0, 0, 9001)
    assert of(actions, Spawn) == [Spawn(S1, 2, spare=True)], "the reserve gets a process that waits"
    assert told(agent.rank_said(S0, 1, Entered(0), -1, 2.1))[0].plain is False
