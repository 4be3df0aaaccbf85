"""The agent machine: fencing, late and duplicate messages, hangs, a lost controller, and shutdown."""

import dataclasses

import msgspec
import pytest

from perdure.protocol.checkpoints import (
    NO_ORDERS,
    CommitOrder,
    DaemonOrders,
    Resume,
    SaveEvent,
    SaveId,
    SaveReport,
    SaveReports,
    Tier,
)
from perdure.protocol.config.section_limits import LearnedLimits
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.messages.agent_rank import (
    Enter,
    Entered,
    Exiting,
    Finish,
    HoldSteps,
    Interrupt,
    Passed,
    Raised,
    Ready,
    Returned,
    StillRunning,
    StopAt,
)
from perdure.protocol.messages.controller_agent import (
    Directive,
    ExitRecord,
    Kill,
    Phase,
    Report,
    SlotAssignment,
    SlotPhase,
    StopRequest,
)
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.names import NO_ROUND, AgentName, Slot
from perdure.protocol.reports.debugger import DebuggerState, Debugging
from perdure.protocol.settings import OFF, Settings
from perdure.worker_runtime.agent.machine.actions import (
    Action,
    KillProcess,
    Leave,
    LogLingering,
    OrderDaemon,
    Spawn,
    StartFailover,
)
from perdure.worker_runtime.agent.machine.failover import TURN_S
from perdure.worker_runtime.agent.machine.hang import RankProgress, RankSection
from perdure.worker_runtime.agent.machine.machine import AgentMachine
from perdure.worker_runtime.agent.machine.reconcile import JobTerms

from ....mentions import Mentions
from .driving import HOLD, S0, S1, SETTINGS, kinds, lines_of, machine, run_order, running, sent, stuck


def phase(agent: AgentMachine, slot: Slot = S0) -> SlotPhase:
    return agent.slots[slot].phase


def test_a_duplicate_directive_is_applied_once() -> None:
    agent = machine()
    assert isinstance(sent(agent.directed(1, run_order(0), 2.0))[0], Enter)
    assert sent(agent.directed(1, run_order(0), 2.0)) == []


def test_a_directive_of_an_older_controller_is_refused() -> None:
    agent = running()
    agent.welcomed(2, SETTINGS)
    actions = agent.directed(1, Directive(0, Phase.END, code=1), 3.0)
    assert kinds(actions) == [LogLine]
    assert agent.directive.phase is Phase.RUN


def test_learned_timeouts_apply_to_agent_and_ranks_until_a_round_replaces_them() -> None:
    agent = machine()
    learned = LearnedLimits("train.py", 2, "", limits={"step": 70.0})
    order = msgspec.structs.replace(run_order(0), limits=learned)
    (enter,) = sent(agent.directed(1, order, 2.0))
    assert isinstance(enter, Enter)
    assert "step=70" in enter.settings.rank_section_timeouts
    agent.rank_message(S0, 1, Entered(0), -1, 2.0)
    agent.welcomed(2, SETTINGS)
    agent.directed(2, Directive(0, Phase.HOLD), 3.0)
    page = RankProgress(1e9, 1e9, 0.0, sections=(RankSection("step", 10.0),))
    for at in (62.0, 80.0):
        assert agent.slots[S0].state.fault is None
        assert agent.deadline() == at
        agent.tick({S0: page}, at)
    fault = agent.slots[S0].state.fault
    assert fault is not None
    assert "rank_section_timeouts: step=70" in fault.message
    agent.directed(2, run_order(1), 100.0)
    assert "step=180" in agent.job.settings.rank_section_timeouts


@pytest.mark.parametrize(
    ("given", "learned_s", "expected"),
    [
        (("rank_out_of_section_timeout",), None, "rank_out_of_section_timeout=100"),
        (("rank_out_of_section_timeout",), 70.0, "rank_out_of_section_timeout=100"),
        (("rank_out_of_section_timeout", "section_warmup_timeout"), None, "section_warmup_timeout=600"),
        ((), None, "section_warmup_timeout=600"),
    ],
)
def test_the_default_warm_up_timeout_does_not_override_the_users_out_of_section_timeout(given, learned_s, expected):
    agent = running(msgspec.structs.replace(SETTINGS, rank_out_of_section_timeout=100.0))
    learned = learned_s and LearnedLimits("train.py", 2, "", limits={"rank_out_of_section_timeout": learned_s})
    agent.directed(1, msgspec.structs.replace(run_order(0), limits=learned, given=given), 2.0)
    page = RankProgress(0.0, None, 0.0, left=10.0, uses_sections=True, completed=1)
    while (fault := agent.slots[S0].state.fault) is None:
        now = agent.deadline()
        assert now is not None
        agent.tick({S0: page, S1: page}, now)
    assert f"outside of sections for {expected.partition('=')[2]}.00 s" in fault.message
    assert fault.message.endswith(f"({expected})")


@pytest.mark.parametrize("node", ["own", "other"])
def test_timeouts_count_from_the_end_of_a_prompt_on_any_node(node):
    agent = running()
    pages = dict.fromkeys((S0, S1), RankProgress(2.0, 2.0, 0.0))

    def change(state, now):
        if node == "own":
            agent.rank_message(S0, 1, Debugging(state), 3, now)
        else:
            agent.directed(1, msgspec.structs.replace(run_order(0), is_debugged=bool(state)), now)

    change(DebuggerState.AT_PROMPT, 3.0)
    while (now := agent.deadline()) < 5000:
        assert agent.tick(pages, now) == []
    change(DebuggerState.NONE, 5000.0)
    while agent.slots[S1].state.fault is None:
        now = agent.deadline()
        agent.tick(pages, now)
    assert now == 5000 + SETTINGS.soft_timeout


def test_a_rank_assignment_is_for_one_generation_only() -> None:
    agent = machine()
    assert sent(agent.directed(1, run_order(0, SlotAssignment(S0, 2, 0)), 2.0)) == []


def test_an_abort_reaches_a_process_that_is_still_entering() -> None:
    agent = machine()
    agent.directed(1, run_order(0), 2.0)
    abort = Directive(0, Phase.ABORT, cause="x")
    assert sent(agent.directed(1, abort, 2.1)) == [Interrupt(0, "x")]
    assert sent(agent.directed(1, abort, 2.2)) == []
    agent.rank_message(S0, 1, Ready(round=NO_ROUND, port=9000), -1, 2.3)
    assert agent.slots[S0].entering == 0, "the message predates Enter"
    agent.rank_message(S0, 1, Entered(0), -1, 2.4)
    agent.rank_message(S0, 1, Ready(round=0, port=9001), -1, 2.5)
    assert agent.slots[S0].state.round == 0
    assert phase(agent) is SlotPhase.AT_BARRIER


def test_an_idle_process_skips_an_aborted_round() -> None:
    agent = machine()
    actions = agent.directed(1, Directive(0, Phase.ABORT), 2.0)
    assert [state.round for action in actions if isinstance(action, Report) for state in action.slots] == [0, 0]
    assert sent(agent.directed(1, run_order(0), 2.1)) == [], "it will not enter it either"


def test_only_ranks_that_returned_in_the_completed_round_are_released() -> None:
    """A rank that was cut off has returned from a round that was then aborted."""
    agent = running()
    agent.rank_message(S0, 1, Returned(0), 5, 3.0)
    actions = agent.directed(1, Directive(1, Phase.RELEASE, completed=1), 4.0)
    assert sent(actions) == [Interrupt(0, "the job's round is complete")]
    actions = agent.rank_message(S0, 1, Ready(round=0, port=9000), 5, 4.1)
    assert sent(actions) == [Finish(0, "complete")]
    assert phase(agent) is SlotPhase.OUTSIDE


def test_a_late_process_skips_completed_functions_and_then_waits() -> None:
    agent = machine()
    actions = agent.directed(1, run_order(5, SlotAssignment(Slot("n9/0"), 1, 0), completed=2), 2.0)
    assert sent(actions) == [Finish(0, "complete")]
    assert sent(agent.rank_message(S0, 1, Ready(port=9000), -1, 2.1)) == [Finish(0, "complete")]
    assert sent(agent.rank_message(S0, 1, Ready(port=9000), -1, 2.2)) == []
    assert agent.slots[S0].state.functions == 2


def test_states_have_an_increasing_change_counter() -> None:
    agent = running()
    before = agent.slots[S0].state.change
    agent.rank_message(S0, 1, Returned(0), 5, 3.0)
    assert agent.slots[S0].state.change > before


def test_only_a_failed_health_check_replaces_the_first_fault_of_a_round() -> None:
    agent = running()
    first = Fault(S0, 1, 0, FaultKind.EXCEPTION, "ValueError")
    agent.rank_message(S0, 1, Raised(first), 5, 3.0)
    agent.rank_message(S0, 1, Raised(msgspec.structs.replace(first, message="another")), 5, 3.1)
    assert agent.slots[S0].state.fault == first
    unfit = Fault(S0, 1, 0, FaultKind.HEALTH_CHECK, "finalize failed")
    agent.rank_message(S0, 1, Ready(round=0, fault=unfit), 5, 3.2)
    assert agent.slots[S0].state.fault == unfit


def test_a_fault_on_entry_replaces_the_fault_of_the_previous_round() -> None:
    agent = running()
    first, second = (Fault(S0, 1, index, FaultKind.EXCEPTION, "ValueError") for index in (0, 1))
    agent.rank_message(S0, 1, Raised(first), 5, 3.0)
    agent.rank_message(S0, 1, Ready(round=0, fault=first), 5, 3.1)
    agent.directed(1, run_order(1), 3.2)
    [reported] = agent.rank_message(S0, 1, Raised(second), -1, 3.3)
    assert isinstance(reported, Report)
    assert reported.slots[0].fault == second


def test_the_next_function_restarts_the_step_count() -> None:
    """Otherwise the steps of the first function would count as progress of the second."""
    agent = released()
    for slot in (S0, S1):
        agent.rank_message(slot, 1, Ready(port=9000), 7, 5.0)
        assert agent.slots[slot].state.step == -1
    agent.directed(1, run_order(1, completed=1), 6.0)
    agent.rank_message(S0, 1, Entered(1), -1, 6.0)
    assert agent.slots[S0].state.step == -1


def test_a_hang_is_detected_at_its_timeouts_and_not_before() -> None:
    agent = running()
    assert agent.deadline() == 62.0
    assert agent.tick(stuck(10.0), 62.0) == []
    assert agent.slots[S0].check_at == 70.0
    agent.tick(stuck(10.0), 70.0)
    fault = agent.slots[S0].state.fault
    assert fault is not None
    assert (fault.kind, fault.stale_s, fault.step) == (FaultKind.SOFT_HANG, 60.0, 7)
    assert agent.slots[S0].check_at == 100.0
    agent.directed(1, Directive(0, Phase.ABORT), 70.0)
    assert KillProcess in kinds(agent.tick(stuck(10.0), 100.0))
    assert agent.slots[S0].check_at is None


def test_a_hung_rank_gets_its_time_to_obey_a_late_interrupt() -> None:
    agent = running()
    for at in (62.0, 70.0):
        agent.tick(stuck(10.0), at)
    assert KillProcess not in kinds(agent.tick(stuck(10.0), 100.0))
    agent.directed(1, Directive(0, Phase.ABORT), 110.0)
    assert KillProcess not in kinds(agent.tick(stuck(10.0), 130.0))
    assert KillProcess in kinds(agent.tick(stuck(10.0), 140.0))


def test_a_hung_rank_is_killed_if_no_interrupt_ever_comes() -> None:
    agent = running()
    for at in (62.0, 70.0):
        agent.tick(stuck(10.0), at)
    kills = [at for at in range(71, 300) if KillProcess in kinds(agent.tick(stuck(10.0), at))]
    assert kills[0] == 70 + SETTINGS.barrier_timeout


def test_the_hard_timeout_applies_without_a_soft_timeout() -> None:
    agent = running(msgspec.structs.replace(SETTINGS, soft_timeout=OFF))
    assert agent.deadline() == 92.0
    assert KillProcess in kinds(agent.tick(stuck(2.0), 92.0))
    fault = agent.slots[S0].state.fault
    assert fault is not None
    assert fault.kind is FaultKind.HARD_HANG


def test_no_hang_check_is_scheduled_without_timeouts() -> None:
    agent = running(msgspec.structs.replace(SETTINGS, soft_timeout=OFF, hard_timeout=OFF))
    assert agent.deadline() == OFF


def test_observe_only_logs_and_takes_no_action() -> None:
    agent = running(msgspec.structs.replace(SETTINGS, observe_only=True))
    actions = agent.tick(stuck(2.0), 100.0)
    assert kinds(actions) == [LogLine]
    assert agent.slots[S0].state.fault is None


def test_a_process_that_recovers_while_being_killed_gets_no_rank() -> None:
    """The signal for its stacks may have ended the call that it hung in."""
    agent = running()
    agent.tick(stuck(2.0), 62.0)
    agent.directed(1, Directive(0, Phase.ABORT), 62.0)
    assert KillProcess in kinds(agent.tick(stuck(2.0), 92.0))
    assert agent.rank_message(S0, 1, Ready(round=0, port=9000), 7, 92.1) == []
    assert phase(agent) is SlotPhase.RUNNING


def test_a_process_that_never_reaches_the_restart_barrier_is_killed() -> None:
    agent = AgentMachine(AgentName("n0"), JobTerms("job", SETTINGS), 1)
    agent.start(0.0)
    settings = msgspec.structs.replace(SETTINGS, startup_timeout=7.0)
    agent.welcomed(1, settings)
    agent.directed(1, HOLD, 5.0)
    assert agent.deadline() == 12.0
    [kill] = agent.tick({}, 12.0)[:1]
    assert isinstance(kill, KillProcess)
    assert "startup_timeout" in kill.why


def test_a_kill_is_for_one_process_only_and_the_next_one_is_spawned_when_it_is_gone() -> None:
    agent = running()
    order = msgspec.structs.replace(run_order(0), kill=(Kill(S0, 1, "late"), Kill(S1, 7, "late")), generations={S0: 2})
    kills = [action for action in agent.directed(1, order, 3.0) if isinstance(action, KillProcess)]
    assert [(kill.slot, kill.generation) for kill in kills] == [(S0, 1)]
    actions = agent.exited(S0, 1, ExitRecord(-9), 5, 4.0)
    assert Spawn(S0, 2, spare=True) in actions
    [reported] = [action for action in actions if isinstance(action, Report)]
    assert [(state.generation, state.phase) for state in reported.slots] == [
        (1, SlotPhase.GONE),
        (2, SlotPhase.STARTING),
    ]
    assert reported.slots[0].exit == ExitRecord(-9, killed_by="late")
    assert agent.rank_message(S0, 1, Returned(0), 5, 4.1) == [], "messages of a dead process are ignored"


def test_a_planned_kill_is_not_logged() -> None:
    agent = running()
    agent.rank_message(S0, 1, Returned(0, left=True), 5, 3.0)
    order = Directive(0, Phase.ABORT, kill=(Kill(S0, 1, "reload", planned=True), Kill(S1, 1, "late")))
    kills = [action for action in agent.directed(1, order, 3.1) if isinstance(action, KillProcess)]
    assert [(kill.slot, kill.logs, kill.hangs) for kill in kills] == [(S0, False, False), (S1, True, True)]


def test_a_drained_agent_exits_after_its_last_process() -> None:
    agent = running()
    agent.directed(1, msgspec.structs.replace(run_order(0), hold=True, drained=True), 3.0)
    assert agent.stop(143, "SIGTERM", 3.1) == [], "its ranks have a step to save, and the job does not end"
    agent.exited(S0, 1, ExitRecord(-9), 5, 4.0)
    assert kinds(agent.exited(S1, 1, ExitRecord(-9), 5, 4.1))[-1] is Leave


def test_an_agent_that_is_not_drained_after_all_asks_for_the_end_of_the_job() -> None:
    agent = running()
    agent.directed(1, msgspec.structs.replace(run_order(0), hold=True, drained=True), 3.0)
    agent.stop(143, "SIGTERM", 3.1)
    assert StopRequest(143, "SIGTERM") in agent.directed(1, run_order(0), 3.2)
    assert StopRequest(143, "SIGTERM") not in agent.directed(1, run_order(0), 3.3)


def test_an_exit_after_the_function_is_not_a_fault() -> None:
    agent = running()
    agent.rank_message(S0, 1, Returned(0), 5, 3.0)
    agent.directed(1, Directive(0, Phase.RELEASE, completed=1), 3.1)
    agent.dying(S0, 1, 5)
    assert agent.slots[S0].state.fault is None


def test_an_agent_without_a_controller_continues_until_controller_timeout() -> None:
    agent = running(msgspec.structs.replace(SETTINGS, soft_timeout=OFF, hard_timeout=OFF))
    agent.link_lost(10.0)
    assert agent.deadline() == 610.0
    agent.welcomed(2, agent.job.settings)
    agent.link_lost(20.0)
    actions = agent.tick({}, 620.0)
    [finish] = sent(actions)
    assert isinstance(finish, Finish)
    assert finish.code == 94
    assert sent(agent.directed(3, run_order(4), 621.0)) == [], "a local stop cannot be undone"


def starts_failover(agent: AgentMachine, at: float) -> bool:
    """Whether the agent's next deadline is `at` and it starts a controller then."""
    assert agent.deadline() == at
    return StartFailover() in agent.tick({}, at)


def test_agents_without_a_controller_take_turns_to_start_one() -> None:
    settings = msgspec.structs.replace(SETTINGS, soft_timeout=OFF, hard_timeout=OFF, takeover_timeout=10.0)
    first, third, never = running(settings, order=0), running(settings, order=2), running(settings)
    for agent in (first, third, never):
        agent.link_lost(100.0)
    assert starts_failover(first, 110.0)
    assert starts_failover(third, 110.0 + 2 * TURN_S)
    assert never.deadline() == 700.0, "without a failover command, controller_timeout applies"
    assert starts_failover(first, 130.0), "the first attempt failed"
    first.welcomed(2, settings)
    assert first.deadline() == OFF
    first.link_lost(200.0)
    assert starts_failover(first, 210.0), "the backoff is reset"


def test_no_failover_before_the_first_controller_or_when_disabled() -> None:
    early = AgentMachine(AgentName("n0"), JobTerms("job", SETTINGS), 1, order=0)
    early.start(0.0)
    assert early.deadline() == 600.0
    agent = running(
        msgspec.structs.replace(SETTINGS, soft_timeout=OFF, hard_timeout=OFF, takeover_timeout=OFF), order=0
    )
    agent.link_lost(100.0)
    assert agent.deadline() == 700.0


def test_the_first_signal_requests_a_stop_and_the_second_kills() -> None:
    agent = running()
    assert kinds(agent.stop(143, "SIGTERM", 3.0)) == [StopRequest]
    assert agent.stop(143, "SIGTERM", 3.5) == [], "schedulers repeat a signal within moments"
    actions = agent.stop(143, "SIGTERM", 4.5)
    assert [message.code for message in sent(actions) if isinstance(message, Finish)] == [143]


def test_a_second_ctrl_c_kills_immediately() -> None:
    agent = running()
    agent.stop(130, "SIGINT", 3.0)
    assert KillProcess in kinds(agent.stop(130, "SIGINT", 3.1))


def test_signals_to_ranks_request_a_stop_but_never_force_it() -> None:
    """A scheduler signals every process, which results in one request per agent and exit code."""
    agent = running()
    assert kinds(agent.stop(143, "SIGTERM to rank n0/0", 3.0, forces=False)) == [StopRequest]
    assert agent.stop(143, "SIGTERM to rank n0/1", 9.0, forces=False) == []
    assert agent.stop(143, "SIGTERM to agent n0", 9.1) == []
    assert kinds(agent.stop(75, "SIGUSR1 to agent n0", 9.2, warns=True)) == [StopRequest]


PATIENT = msgspec.structs.replace(SETTINGS, soft_timeout=OFF, hard_timeout=OFF, preempt_time=60.0)


def test_a_warning_signal_waits_for_the_next_controller_or_is_only_logged() -> None:
    agent = running(PATIENT)
    agent.link_lost(3.0)
    assert kinds(agent.stop(75, "SIGUSR1", 3.1, warns=True)) == [StopRequest]
    assert agent.deadline() == 603.0, "the ranks train on until controller_timeout"
    deaf = running(msgspec.structs.replace(SETTINGS, exit_signal_handler=False))
    assert kinds(deaf.stop(75, "SIGUSR1", 3.0, warns=True)) == [LogLine]


def test_a_stop_without_a_controller_waits_for_the_next_one_as_long_as_ranks_could_save() -> None:
    agent = running(PATIENT)
    agent.link_lost(3.0)
    assert kinds(agent.stop(130, "SIGINT", 4.0)) == [StopRequest]
    assert agent.deadline() == 58.0
    assert [message.code for message in sent(agent.tick({}, 58.0)) if isinstance(message, Finish)] == [130]


def test_the_next_controller_completes_an_orderly_stop() -> None:
    agent = running(PATIENT)
    agent.link_lost(3.0)
    agent.stop(143, "SIGTERM", 4.0)
    agent.welcomed(2, PATIENT)
    assert sent(agent.directed(2, held_order(), 14.0)) == [HoldSteps(0)]
    assert agent.deadline() == OFF


def test_a_stop_that_was_answered_does_not_cut_the_grace_short() -> None:
    agent = running(msgspec.structs.replace(SETTINGS, termination_grace_time=30.0))
    agent.stop(143, "SIGTERM", 3.0)
    agent.directed(1, Directive(0, Phase.END, code=143), 3.1)
    assert agent.deadline() == 33.1
    assert agent.tick({}, 8.0) == []


def held_order(stop_step: int = -1) -> Directive:
    return msgspec.structs.replace(run_order(0), hold=True, ends=True, stop_step=stop_step)


def test_a_hold_is_sent_once_and_answered_once() -> None:
    agent = running()
    assert sent(agent.directed(1, held_order(), 3.0)) == [HoldSteps(0)]
    assert sent(agent.directed(1, held_order(), 3.1)) == []
    agent.rank_message(S0, 1, Passed(7, 1), -1, 3.2)
    assert agent.slots[S0].state.passed is None, "the answer was for another round"
    assert kinds(agent.rank_message(S0, 1, Passed(0, 12), -1, 3.3)) == [Report]
    assert agent.rank_message(S0, 1, Passed(0, 13), -1, 3.4) == []
    assert agent.slots[S0].state.passed == 12
    assert sent(agent.directed(2, held_order(14), 3.5)) == [StopAt(0, 14)]
    assert sent(agent.directed(2, held_order(14), 3.6)) == []


def test_a_hold_goes_to_returned_ranks_but_not_to_ranks_outside_the_round() -> None:
    agent = running()
    agent.rank_message(S0, 1, Returned(0), -1, 2.5)
    agent.exited(S1, 1, ExitRecord(-9), 5, 2.6)
    actions = agent.directed(1, held_order(9), 3.0)
    assert sent(actions, S0) == [HoldSteps(0), StopAt(0, 9)]
    assert sent(actions, S1) == []


def test_the_answer_to_a_hold_is_reset_with_its_round() -> None:
    agent = running()
    agent.directed(1, held_order(), 3.0)
    agent.rank_message(S0, 1, Passed(0, 12), -1, 3.1)
    agent.directed(1, Directive(0, Phase.ABORT, cause="x"), 3.2)
    agent.rank_message(S0, 1, Ready(round=0, port=9000), -1, 3.3)
    agent.directed(1, run_order(1), 3.4)
    agent.rank_message(S0, 1, Entered(1), -1, 3.5)
    assert agent.slots[S0].state.passed is None


def test_a_hold_answers_a_stop_request() -> None:
    agent = running()
    agent.stop(143, "SIGTERM", 3.0)
    agent.directed(1, held_order(), 3.1)
    assert all(not isinstance(a, Leave | LogLine) for a in agent.tick({}, 20.0))
    assert agent.directive.phase is Phase.RUN
    actions = agent.stop(143, "SIGTERM", 21.0)
    assert [message.code for message in sent(actions) if isinstance(message, Finish)] == [143]


def test_a_stop_request_has_no_deadline_if_the_job_is_already_ending() -> None:
    agent = running(msgspec.structs.replace(SETTINGS, soft_timeout=OFF, hard_timeout=OFF))
    agent.directed(1, held_order(), 3.0)
    assert kinds(agent.stop(143, "SIGTERM", 3.1)) == [StopRequest], "the signal may prevent a requeue"
    assert all(not isinstance(a, Leave) for a in agent.tick({}, 20.0))
    assert agent.directive.phase is Phase.RUN
    assert Finish in [type(message) for message in sent(agent.stop(143, "SIGTERM", 21.0))]


def test_an_agent_leaves_when_all_its_processes_are_gone() -> None:
    agent = running()
    agent.directed(1, Directive(0, Phase.END, cause="done", code=7), 3.0)
    assert Leave not in kinds(agent.exited(S0, 1, ExitRecord(7), 5, 3.1))
    actions = agent.exited(S1, 1, ExitRecord(7), 5, 3.2)
    assert Leave(7, "done") in actions


@pytest.mark.parametrize("known_before", [True, False])
def test_an_unkillable_process_is_left_behind_at_the_end(known_before: bool) -> None:
    """The slot stays occupied while the job runs, because the process may still hold its GPU."""
    agent = running()
    end = Directive(0, Phase.END, cause="done", code=7)
    if known_before:
        wanted = msgspec.structs.replace(run_order(0), kill=(Kill(S0, 1, "late"),), generations={S0: 2})
        agent.directed(1, wanted, 3.0)
        assert kinds(agent.outlived(S0, 1, 3.1)) == [LogLine]
        assert agent.outlived(S0, 1, 3.2) == [], "logged once"
        agent.directed(1, msgspec.structs.replace(wanted, phase=Phase.RELEASE), 3.3)
        assert phase(agent) is SlotPhase.RUNNING, "the slot stays occupied"
    agent.exited(S1, 1, ExitRecord(7), 5, 3.4)
    actions = agent.directed(1, end, 3.5)
    if not known_before:
        assert Leave not in kinds(actions)
        actions = agent.outlived(S0, 1, 20.0)
    assert Leave(7, "done") in actions
    assert any("pid 1000" in action.text and "left behind" in action.text for action in lines_of(actions))
    assert agent.exited(S0, 1, ExitRecord(-9), 5, 30.0) == [], "it was counted already"


def test_a_finished_but_unkillable_script_keeps_its_exit_code() -> None:
    """The process is blocked in a driver while closing its files. The controller needs every exit code."""
    agent = released()
    agent.rank_message(S0, 1, Exiting(0), 7, 10.0)
    agent.dying(S0, 1, 7)
    agent.outlived(S0, 1, 70.0)
    assert phase(agent) is SlotPhase.GONE
    assert agent.slots[S0].state.exit == ExitRecord(0)


def test_a_slow_return_to_the_restart_barrier_is_logged() -> None:
    agent = machine()
    actions = agent.rank_message(S0, 1, Ready(port=9001, timings={"abort": 0.01, "finalize": 7.25}), -1, 2.0)
    assert [a.text for a in actions if isinstance(a, LogLine)] == [Mentions("slow", "7.2 s", "process groups")]


@pytest.mark.parametrize(
    ("timings", "level"),
    [({"unwind": 1.2, "total": 1.2}, "info"), ({"abort": 30.0}, "info"), ({"unwind": 30.0}, "warning")],
)
def test_a_slow_return_is_a_warning_only_if_the_users_code_takes_long(timings: dict[str, float], level: str) -> None:
    actions = machine().rank_message(S0, 1, Ready(port=9001, timings=timings), -1, 2.0)
    assert [a.level for a in actions if isinstance(a, LogLine)] == [level]


def test_ranks_close_to_their_timeout_are_reported_with_the_first_hung_rank() -> None:
    """The other rank is unblocked when the round ends, and could then not be identified as the root cause."""
    agent = running()
    waits = RankProgress(auto=10.0, ping=10.0, pause_until=0.0, step=5)
    spins = RankProgress(auto=70.0, ping=12.0, pause_until=0.0, step=5)
    agent.tick({S0: waits, S1: spins}, 62.0)
    assert set(agent.slots_to_check(70.0)) == {S0, S1}
    agent.tick({S0: waits, S1: spins}, 70.0)
    found = {slot: local.state.fault for slot, local in agent.slots.items()}
    assert {slot: fault.interpreter_runs for slot, fault in found.items() if fault} == {S0: False, S1: True}


SAVE = SaveId(5, 0xAB, 0)
ORDERS = DaemonOrders(commit=(CommitOrder(SAVE, 2, b"x"),))


def test_checkpoint_reports_of_a_dead_rank_are_forwarded() -> None:
    agent = running()
    reports = (SaveReport(SAVE, SaveEvent.WRITTEN, Tier.DURABLE, 0),)
    assert agent.rank_message(S0, 1, SaveReports(reports), 5, 3.0) == [SaveReports(reports)]
    agent.dying(S0, 1, 5)
    assert agent.rank_message(S0, 1, SaveReports(reports), 5, 3.1) == [SaveReports(reports)]
    agent.exited(S0, 1, ExitRecord(-9), 5, 3.2)
    assert agent.rank_message(S0, 1, SaveReports(reports), 5, 3.3) == [SaveReports(reports)]


def test_a_rank_assignment_includes_the_checkpoint_to_resume_from() -> None:
    agent = machine()
    resume = Resume(SAVE, 2, durable=True)
    order = msgspec.structs.replace(run_order(0), attempt_id=0xAB, resume=resume)
    (enter,) = sent(agent.directed(1, order, 2.0))
    assert isinstance(enter, Enter)
    assert (enter.attempt_id, enter.resume) == (0xAB, resume)


def test_the_checkpoint_daemon_gets_only_changed_orders() -> None:
    agent = running()
    order = msgspec.structs.replace(run_order(0), daemon_orders=ORDERS)
    assert OrderDaemon(ORDERS) in agent.directed(1, order, 3.0)
    assert agent.directed(1, order, 3.1) == []
    assert OrderDaemon(NO_ORDERS) in agent.directed(1, run_order(0), 3.2)


def test_a_new_controller_clears_the_checkpoint_daemons_orders() -> None:
    agent = running()
    order = msgspec.structs.replace(run_order(0), daemon_orders=ORDERS)
    agent.directed(1, order, 3.0)
    assert agent.welcomed(1, SETTINGS) == [], "the same controller, after a reconnect"
    assert agent.welcomed(2, SETTINGS) == [OrderDaemon(NO_ORDERS)]
    assert OrderDaemon(ORDERS) in agent.directed(2, order, 3.1)


def test_a_local_stop_keeps_the_checkpoint_daemons_orders() -> None:
    agent = running()
    agent.directed(1, msgspec.structs.replace(run_order(0), daemon_orders=ORDERS), 3.0)
    assert OrderDaemon not in kinds(agent.refused("no", 3.1))


def released(settings: Settings = SETTINGS) -> AgentMachine:
    """Return a machine whose two scripts keep running after their functions."""
    agent = running(settings)
    for slot in (S0, S1):
        agent.rank_message(slot, 1, Returned(0), 7, 3.0)
    agent.directed(1, Directive(0, Phase.RELEASE, completed=1), 4.0)
    assert phase(agent) is SlotPhase.OUTSIDE
    return agent


def lines(agent: AgentMachine, until: float) -> list[tuple[float, Action]]:
    """Tick at every deadline up to `until`, and return the results."""
    found: list[tuple[float, Action]] = []
    while (at := agent.deadline()) is not None and at <= until:
        found += [(at, action) for action in agent.tick({}, at)]
    return found


def test_a_script_that_runs_after_its_function_is_logged_with_backoff() -> None:
    agent = released()
    agent.rank_message(S0, 1, StillRunning("train.py:30"), 7, 5.0)
    reported = [(at, each) for at, each in lines(agent, 250.0) if isinstance(each, LogLingering) and each.slot == S0]
    assert [at for at, _ in reported] == [34.0, 64.0, 124.0, 244.0]
    assert all(each.level == "info" and "train.py:30" in each.text for _, each in reported)
    agent.rank_message(S0, 1, Ready(round=0, port=9000), 7, 251.0)
    assert not [each for _, each in lines(agent, 9000.0) if isinstance(each, LogLingering) and each.slot == S0]


@pytest.mark.parametrize(("is_in_user_code", "early"), [(True, "warning"), (False, "debug")])
def test_a_slow_exit_in_a_library_is_a_warning_only_near_its_timeout(is_in_user_code: bool, early: str) -> None:
    agent = released(msgspec.structs.replace(SETTINGS, exit_timeout=60.0))
    agent.rank_message(S0, 1, Exiting(0), 7, 10.0)
    agent.rank_message(S0, 1, StillRunning("file.py:147", is_in_user_code), 7, 12.0)
    levels = [each.level for _, each in lines(agent, 60.0) if isinstance(each, LogLingering) and each.slot == S0]
    assert levels == [early, early, "warning"]


@pytest.mark.parametrize("code", [0, 5])
def test_a_slow_exit_is_killed_and_keeps_its_code(code: int) -> None:
    agent = released(msgspec.structs.replace(SETTINGS, exit_timeout=60.0))
    agent.rank_message(S0, 1, Exiting(code), 7, 10.0)
    agent.rank_message(S0, 1, Exiting(9), 7, 11.0)
    agent.rank_message(S0, 1, StillRunning("popen_fork.py:27"), 7, 12.0)
    mine = [(at, each) for at, each in lines(agent, 300.0) if getattr(each, "slot", "") == S0]
    assert [at for at, _ in mine] == [20.0, 30.0, 50.0, 70.0]
    last = mine[-1][1]
    assert isinstance(last, KillProcess)
    assert "within 60 s (exit_timeout): popen_fork.py:27" in last.why
    agent.exited(S0, 1, ExitRecord(-15), 7, 71.0)
    record = agent.slots[S0].state.exit
    assert record is not None
    assert (record.code, bool(record.killed_by)) == (code, code == 0)


def test_a_shell_may_go_on_after_its_trainer_has_exited() -> None:
    agent = released(msgspec.structs.replace(SETTINGS, exit_timeout=60.0))
    agent.rank_message(S0, 1, Exiting(0), 7, 10.0)
    agent.note_trainer_exit(S0, 1, 11.0)
    assert not [each for _, each in lines(agent, 9000.0) if isinstance(each, KillProcess)]


def test_exit_timeout_with_observe_only_and_after_a_suspension() -> None:
    observing = released(msgspec.structs.replace(SETTINGS, exit_timeout=60.0, observe_only=True))
    observing.rank_message(S0, 1, Exiting(0), 7, 10.0)
    mine = [each for _, each in lines(observing, 400.0) if getattr(each, "slot", "") == S0]
    assert not [each for each in mine if isinstance(each, KillProcess)]
    assert len(mine) == 6 * 4 + 2, "three reminders and a line at each timeout"
    frozen = released(msgspec.structs.replace(SETTINGS, exit_timeout=60.0))
    frozen.rank_message(S0, 1, Exiting(0), 7, 10.0)
    assert not [each for each in frozen.tick({}, 500.0) if isinstance(each, KillProcess)]
    assert [at for at, each in lines(frozen, 900.0) if isinstance(each, KillProcess)] == [550.0]


def test_an_interrupted_rank_with_sections_is_not_killed_for_a_suspension():
    agent = running()
    pages = {
        slot: dataclasses.replace(page, watched=2.0, heartbeat=None, uses_sections=True)
        for slot, page in stuck(10.0).items()
    }
    while agent.slots[S0].state.fault is None:
        now = agent.deadline()
        agent.tick(pages, now)
    agent.directed(1, Directive(0, Phase.ABORT), now + 1)
    resumed = now = now + 5000
    while not any(isinstance(action, KillProcess) for action in agent.tick(pages, now)):
        now = agent.deadline()
    assert resumed < now <= resumed + SETTINGS.hard_timeout


def test_a_shorter_timeout_is_checked_at_once_and_is_no_suspension():
    agent = running()
    agent.welcomed(1, msgspec.structs.replace(SETTINGS, soft_timeout=5.0))
    agent.directed(1, agent.directive, 30.0)
    assert agent.deadline() == 30.0
    assert not [each for each in agent.tick({}, 30.0) if isinstance(each, LogLine)]
