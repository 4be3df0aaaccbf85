"""Slots that run an unmodified script: each round has its own processes."""

import signal
from collections.abc import Iterable

import pytest

from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.messages.agent_rank import Enter, Entered, Exiting, Ready
from perdure.protocol.messages.controller_agent import (
    Directive,
    ExitRecord,
    Kill,
    Phase,
    Report,
    SlotAssignment,
    SlotPhase,
    SlotState,
)
from perdure.protocol.names import NO_ROUND, AgentName, Slot
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.actions import Action, HoldPort, KillProcess, Leave, SendToRank, Spawn
from perdure.worker_runtime.agent.machine.hang import RankProgress, RankSection
from perdure.worker_runtime.agent.machine.machine import AgentMachine
from perdure.worker_runtime.agent.machine.reconcile import JobTerms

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
    """Return a machine with two idle slots."""
    agent = AgentMachine(AgentName("n0"), TERMS, 2, is_unmodified=True)
    agent.start(0.0)
    agent.welcomed(1, TERMS.settings)
    follow(agent, agent.directed(1, Directive(NO_ROUND, Phase.HOLD), 0.0))
    return agent


def follow(agent: AgentMachine, actions: Iterable[Action]) -> list[Action]:
    """Reserve the requested ports, and return all actions."""
    done = list(actions)
    for action in done:
        if isinstance(action, HoldPort):
            done += agent.port_held(action.slot, action.generation, 9000 + action.generation, 0.0)
    return done


def order(index: int, phase: Phase = Phase.RUN, **more: object) -> Directive:
    assigned = (SlotAssignment(S0, index + 1, 0), SlotAssignment(S1, index + 1, 1)) if phase is Phase.RUN else ()
    about = {"local_world_size": 2, "group_world_size": 1, "master_addr": "10.0.0.1", "master_port": 9001, **more}
    return Directive(index, phase, assigned, 2, **about)  # pyright: ignore[reportArgumentType]


def running() -> AgentMachine:
    agent = waiting()
    agent.directed(1, order(0), 1.0)
    agent.spawned(S0, 1, 1000, 0.0)
    agent.spawned(S1, 1, 1001, 0.0)
    return agent


def reported(actions: Iterable[Action]) -> list[SlotState]:
    return [state for action in actions if isinstance(action, Report) for state in action.slots]


def of(actions: Iterable[Action], kind: type[Action]) -> list[Action]:
    return [action for action in actions if isinstance(action, kind)]


def exit_(agent: AgentMachine, slot: Slot, code: int, stderr: str = "", generation: int = 1) -> list[Action]:
    return follow(agent, agent.exited(slot, generation, ExitRecord(code, stderr=stderr), -1, 2.0))


def test_a_waiting_slot_has_a_port_and_no_process() -> None:
    agent = waiting()
    assert [(state.phase, state.port, state.pid, state.plain) for state in agent.states()] == [
        (SlotPhase.AT_BARRIER, 9001, 0, True)
    ] * 2


def test_a_slot_without_a_port_gets_no_rank() -> None:
    """With port 0 the slot could become rank 0, and no rank would find its store."""
    agent = AgentMachine(AgentName("n0"), TERMS, 1, is_unmodified=True)
    agent.start(0.0)
    agent.welcomed(1, TERMS.settings)
    agent.directed(1, Directive(NO_ROUND, Phase.HOLD), 0.0)
    (state,) = reported(agent.exited(S0, 1, ExitRecord(127, stderr="no port"), -1, 0.0))
    assert (state.phase, state.exit) == (SlotPhase.GONE, ExitRecord(127, stderr="no port"))


def test_a_rank_assignment_starts_a_process_with_torchruns_environment() -> None:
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
    assert [(s.phase, s.round, s.pid) for s in reported(agent.spawned(S0, 1, 1000, 0.0))] == [
        (SlotPhase.RUNNING, 0, 1000)
    ]


def test_an_interrupted_process_is_ended_and_its_slot_waits_again() -> None:
    agent = running()
    exit_(agent, S1, -signal.SIGKILL)
    killed = of(agent.directed(1, order(0, Phase.ABORT, cause="x"), 2.0), KillProcess)
    assert killed == [KillProcess(S0, 1, "x", logs=False)]
    states = reported(exit_(agent, S0, -signal.SIGTERM))
    assert [(s.generation, s.phase, s.round, s.port, s.fault) for s in states] == [
        (2, SlotPhase.AT_BARRIER, 0, 9002, None)
    ]


def test_the_wait_for_a_port_after_a_long_round_is_not_overdue() -> None:
    agent = running()
    now = 2 * TERMS.settings.startup_timeout
    agent.directed(1, order(0, Phase.ABORT, cause="x"), now)
    for slot in (S0, S1):
        assert of(agent.exited(slot, 1, ExitRecord(-signal.SIGTERM), -1, now), HoldPort)
    assert agent.tick({}, now) == [], "neither a suspension of the agent nor a late start"


def test_a_script_with_a_heartbeat_client_is_checked_for_hangs() -> None:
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
    """With a heartbeat client, the agent detects early that the process is dying."""
    agent = running()
    assert agent.dying(S0, 1, -1) == []
    assert [(state.phase, state.fault) for state in reported(exit_(agent, S0, 0))] == [(SlotPhase.RETURNED, None)]


def test_a_death_is_reported_and_the_process_is_replaced() -> None:
    agent = running()
    (state,) = reported(exit_(agent, S1, -signal.SIGKILL))
    assert (state.phase, state.round, state.exit) == (SlotPhase.GONE, 0, ExitRecord(-signal.SIGKILL))
    abort = order(0, Phase.ABORT, generations={S1: 2})
    states = reported(follow(agent, agent.directed(1, abort, 2.0)))
    assert [(s.slot, s.generation, s.phase) for s in states][-1] == (S1, 2, SlotPhase.AT_BARRIER)


def test_an_exception_is_read_from_stderr_and_a_victim_is_known() -> None:
    agent = running()
    (state,) = reported(exit_(agent, S0, 1, PEER_GONE))
    assert state.fault is not None
    assert (state.fault.kind, state.fault.error, state.fault.peer_error) == (FaultKind.EXCEPTION, "RuntimeError", True)
    assert state.fault.place == "/home/me/train.py:11"


def test_a_handled_traceback_does_not_replace_the_exit_code() -> None:
    (state,) = reported(exit_(running(), S0, 75, f"{OWN}\npreempted, and saved"))
    assert state.fault is None
    assert state.exit is not None
    assert state.exit.code == 75


def test_an_exception_during_a_kill_counts_only_if_it_is_the_scripts_own() -> None:
    for stderr, phase in ((PEER_GONE, SlotPhase.AT_BARRIER), (TOLD, SlotPhase.AT_BARRIER), (OWN, SlotPhase.GONE)):
        agent = running()
        agent.directed(1, order(0, Phase.ABORT), 2.0)
        assert reported(exit_(agent, S0, 1, stderr))[-1].phase is phase


def test_code_0_is_a_return_and_slots_are_released_when_all_have_returned() -> None:
    agent = running()
    assert reported(exit_(agent, S0, 0))[0].phase is SlotPhase.RETURNED
    exit_(agent, S1, 0)
    states = reported(agent.directed(1, order(0, Phase.RELEASE), 3.0))
    assert [(s.slot, s.phase) for s in states] == [
        (s, g) for s in (S0, S1) for g in (SlotPhase.OUTSIDE, SlotPhase.GONE)
    ]
    assert states[1].exit == ExitRecord(0)
    assert of(agent.directed(1, Directive(0, Phase.END), 4.0), Leave) == [Leave(0, "")]


@pytest.mark.parametrize("code", [0, 75, -signal.SIGKILL])
def test_an_exit_is_reported_only_when_its_code_is_known(code: int) -> None:
    """The agent sees the process dying before the kernel has freed its memory and the code is known."""
    agent = running()
    assert reported(agent.dying(S0, 1, -1)) == []
    (state,) = reported(exit_(agent, S0, code))
    if code:
        assert (state.phase, state.round, state.fault, state.exit) == (SlotPhase.GONE, 0, None, ExitRecord(code))
    else:
        assert (state.phase, state.round, state.fault) == (SlotPhase.RETURNED, 0, None)


def test_a_process_that_is_done_and_hangs_in_its_exit_keeps_its_code() -> None:
    agent = running()
    agent.rank_message(S0, 1, Exiting(0), -1, 2.0)
    silent = RankProgress(auto=None, ping=None, pause_until=0.0, step=-1)
    for second in range(2, 4 + int(TERMS.settings.exit_timeout)):
        agent.tick(dict.fromkeys((S0, S1), silent), float(second))
    assert agent.table.kill_reason(S0, 1)
    assert [state.phase for state in reported(exit_(agent, S0, -signal.SIGKILL))] == [SlotPhase.RETURNED]


def test_a_finished_rank_runs_again_after_another_ranks_fault() -> None:
    agent = running()
    exit_(agent, S0, 0)
    states = reported(follow(agent, agent.directed(1, order(0, Phase.ABORT), 3.0)))
    assert [(s.slot, s.generation, s.phase) for s in states] == [(S0, 2, SlotPhase.AT_BARRIER)]


def test_a_stop_sends_sigterm_and_any_end_is_a_return() -> None:
    agent = running()
    hold = order(0, hold=True)
    assert [type(a) for a in agent.directed(1, hold, 2.0)] == [KillProcess, KillProcess]
    assert [s.phase for s in reported(exit_(agent, S0, 75))] == [SlotPhase.RETURNED]
    exit_(agent, S1, -signal.SIGTERM)
    ends = [s.exit for s in reported(agent.directed(1, order(0, Phase.RELEASE), 3.0)) if s.exit]
    assert [(end.code, bool(end.killed_by)) for end in ends] == [(75, False), (-signal.SIGTERM, True)]


def test_an_idle_slot_is_gone_when_it_is_killed_or_the_job_ends() -> None:
    agent = waiting()
    (state,) = reported(agent.directed(1, Directive(NO_ROUND, Phase.HOLD, kill=(Kill(S0, 1, "late"),)), 1.0))
    assert (state.slot, state.phase, state.exit) == (S0, SlotPhase.GONE, ExitRecord(0, killed_by="late"))
    assert of(agent.directed(1, Directive(NO_ROUND, Phase.END, code=1), 2.0), Leave) == [Leave(1, "")]


def test_a_script_that_calls_a_resilient_function_keeps_its_rank() -> None:
    agent = waiting()
    agent.directed(1, Directive(0, Phase.RUN, (SlotAssignment(S0, 1, 0),), 1, master_port=9001), 1.0)
    agent.spawned(S0, 1, 1000, 0.0)
    actions = agent.rank_message(S0, 1, Ready(port=7), -1, 2.0)
    (enter,) = [action.message for action in actions if isinstance(action, SendToRank)]
    assert isinstance(enter, Enter)
    assert (enter.round, enter.rank, enter.master_port) == (0, 0, 9001)
    assert of(actions, Spawn) == [Spawn(S1, 2, spare=True)], "the hot spare gets an idle process"
    assert reported(agent.rank_message(S0, 1, Entered(0), -1, 2.1))[0].plain is False


def test_a_script_that_calls_pretrain_waits_until_the_job_forms_again() -> None:
    agent = running()
    agent.note_pretrain(S0, 1)
    assert agent.rank_message(S0, 1, Ready(port=7, has_read_rank=True), -1, 2.0) == []

    ranks = (SlotAssignment(S0, 1, 0), SlotAssignment(S1, 1, 1))
    actions = agent.directed(1, Directive(NO_ROUND, Phase.HOLD, ranks, 2, plain=False, unmodified_rounds=1), 3.0)
    states = {state.slot: (state.phase, state.plain, state.pid) for state in reported(actions)}
    assert states == {S0: (SlotPhase.AT_BARRIER, False, 1000), S1: (SlotPhase.STARTING, False, 1001)}
    assert not of(actions, KillProcess)

    (sent,) = of(agent.directed(1, Directive(1, Phase.RUN, ranks, 2, unmodified_rounds=1), 4.0), SendToRank)
    assert (sent.slot, sent.message.round) == (S0, 1)


@pytest.mark.parametrize("is_uncaught", [True, False])
def test_a_crash_names_the_exception_that_was_ending_the_script_but_no_handled_one(is_uncaught: bool) -> None:
    agent = running()
    if is_uncaught:
        agent.note_unwinding(S0, 1, Fault(S0, 1, 0, FaultKind.EXCEPTION, "ValueError", error="ValueError"))
    (state,) = reported(exit_(agent, S0, -signal.SIGSEGV, OWN))
    assert state.exit is not None
    assert state.exit.error.startswith("ValueError: no such shard") is is_uncaught


LOGGED = TOLD.replace("lightning.pytorch.utilities.exceptions.SIGTERMException", "ImportError: optional")


@pytest.mark.parametrize(
    ("stderr", "error"),
    [(LOGGED, "ImportError"), (f"{LOGGED}\nno data", None), (f"{OWN}\na warning at the exit", "ValueError")],
)
def test_without_an_observer_a_traceback_must_look_uncaught(stderr, error) -> None:
    (state,) = reported(exit_(running(), S0, 1, stderr))
    assert (state.fault and state.fault.error) == error


@pytest.mark.parametrize("error", [None, "KeyError"])
def test_the_observer_overrules_the_last_traceback(error) -> None:
    agent = running()
    agent.note_unwinding(S0, 1, error and Fault(S0, 1, 0, FaultKind.EXCEPTION, error, error=error))
    (state,) = reported(exit_(agent, S0, 1, LOGGED))
    assert (state.fault and state.fault.error) == error
