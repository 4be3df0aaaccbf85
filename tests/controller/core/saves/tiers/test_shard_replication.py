"""Replication lags behind checkpoints: what is kept until it finishes, and what waits for it."""

from random import Random

import msgspec
import pytest

from perdure.controller.core.state.events import Attached, InventoryReceived, Opened, OperatorAsked, SavesReported
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.names import AgentName

from .....mentions import Mentions
from ...harness_with_saves import BOTH, LOCAL, SavingHarness


def job(**knobs: object) -> SavingHarness:
    return SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, **{"save": None, "replication": 1, **knobs})).open()


def copy(core: SavingHarness, *agents: str, event: SaveEvent = SaveEvent.WRITTEN) -> None:
    """Finish the oldest replication order of the given daemons, or of all."""
    for agent in agents or core.nodes:
        for order in core.orders(agent).replicate[:1]:
            core.report_saves(agent, core.save_report(order.save, event, LOCAL, order.place.rank, core.nodes[agent]))


def save(core: SavingHarness, *steps: int) -> None:
    for step in steps:
        core.written(step, LOCAL)


def kept(core: SavingHarness) -> list[int]:
    return sorted(record.step for record in core.state.saves.records.values() if record.local.sound)


def behind(**knobs: object) -> SavingHarness:
    """Return a job in which step 1 is replicated, and steps 2, 3 and 4 have been saved since."""
    core = job(**knobs)
    save(core, 1)
    copy(core)
    save(core, 2, 3, 4)
    return core


def exit_after(core: SavingHarness, step: int) -> None:
    save(core, step)
    core.returns(*core.assigned)
    for slot in core.states:
        core.gone(slot, 0)


def lose(core: SavingHarness, agent: str) -> int | None:
    """Lose a node, and return the step from which the others resume."""
    core.silent(agent)
    core.reach_barrier(*[slot for slot in core.assigned if not slot.startswith(agent)])
    core.enter(*core.assigned)
    plan = core.state.round.resumes_from
    return plan and plan.resume.step


def copy_all(core: SavingHarness) -> None:
    while nodes := list(core.state.saves.copy_orders):
        copy(core, *(agent for agent, node in core.nodes.items() if node in nodes))


def drain(core: SavingHarness, passed: int) -> None:
    """Drain host1, then save step 1. `passed` is -1 if the ranks never call `should_stop`."""
    core.do(OperatorAsked(OperatorRequest("a", Action.DRAIN, "ada", "host1", 143)))
    for slot in core.assigned:
        core.passed(slot, passed)
    save(core, 1)


# ---- ordering replicas ----------------------------------------------------------------------------------------


def test_replicas_on_a_lost_node_are_recreated() -> None:
    core = job()
    save(core, 1)
    for agent in ("n1", "n2"):
        copy_all(core)
        assert lose(core, agent) == 1


def test_a_checkpoint_written_without_a_controller_is_replicated() -> None:
    core = job()
    core.do(Opened("job", 1, 2, 3, core.state.settings))
    for rank in (1, 0, 2):
        written = core.save_report(core.save(1), SaveEvent.WRITTEN, LOCAL, rank, f"host{rank}")
        core.do(Attached(core.hello(f"n{rank}", saves=(written,))))
    copy_all(core)
    assert lose(core, "n1") == 1


def test_replication_uses_the_new_address_of_a_daemon() -> None:
    core = job()
    save(core, 1)
    core.do(InventoryReceived(AgentName("n0"), "tcp://anew", ()))
    assert [order.place.address for order in core.orders("n1").replicate] == ["tcp://anew"]


def test_the_checkpoint_selected_by_ckpt_step_is_replicated() -> None:
    core = SavingHarness((1, 1), msgspec.structs.replace(BOTH, replication=1, ckpt_step=5))
    for rank, (agent, node) in enumerate(core.nodes.items()):
        core.inventory[agent] = [
            core.found(s, event=SaveEvent.WRITTEN, tier=LOCAL, rank=rank, node=node) for s in (5, 9)
        ]
    assert [order.save.step for order in core.open().orders("n1").replicate] == [5]


def test_a_drained_node_neither_receives_nor_counts_as_a_replica() -> None:
    core = job()
    drain(core, 0)
    assert [len(core.orders(agent).replicate) for agent in core.nodes] == [2, 0, 2]


def test_a_node_fetches_one_checkpoint_at_a_time_and_then_the_newest() -> None:
    core = behind()
    assert [order.save.step for order in core.orders("n0").replicate] == [2]
    copy(core, "n0")
    assert [order.save.step for order in core.orders("n0").replicate] == [4]


# ---- the time that an automatic interval leaves for replication -----------------------------------------------


def copy_after(core: SavingHarness, seconds: float, *agents: str, event: SaveEvent = SaveEvent.WRITTEN) -> None:
    core.do(SavesReported(AgentName("n0"), ()), after_s=seconds)
    copy(core, *agents, event=event)


@pytest.mark.parametrize(
    ("times_s", "allowed_s"),
    [
        pytest.param([40], 60, id="first"),
        pytest.param([40, 42, 43], 60, id="jitter"),
        pytest.param([40, 40, 400], 60, id="one outage"),
        pytest.param([40, 40, 40, 80, 80], 120, id="slower"),
        pytest.param([80, 80, 40, 40, 40, 40], 60, id="faster"),
        pytest.param([5000], 600, id="an outage at first"),
        pytest.param([960, 960], 1440, id="longer than save_timeout"),
    ],
)
def test_ranks_learn_the_time_of_the_slowest_replica(times_s, allowed_s) -> None:
    core = job(non_persistent_save_interval="auto", save_timeout=600.0)
    for step, seconds in enumerate(times_s, 1):
        save(core, step)
        copy(core, "n0", "n1")
        copy_after(core, seconds, "n2")
    assert core.order("n0").replication_s == pytest.approx(allowed_s, abs=1)


def test_the_backlog_before_the_first_measurement_is_neither_timed_nor_logged() -> None:
    core = job(non_persistent_save_interval="auto")
    save(core, 1, 2, 3, 4)
    copy_after(core, 40)
    copy_after(core, 40)
    assert core.state.speeds.replicated_s == pytest.approx([40, 40], abs=1)
    assert core.logged("copies_lag") == []


def test_a_stalled_replication_does_not_lengthen_the_interval() -> None:
    core = job(non_persistent_save_interval="auto")
    for step in (1, 2, 3):
        save(core, step)
        copy_after(core, 8, "n0", "n1")
        copy_after(core, 540, "n2", event=SaveEvent.FAILED)
    assert core.order("n0").replication_s == pytest.approx(12, abs=1)


def test_no_replication_is_timed_across_two_controllers_clocks() -> None:
    core = job(non_persistent_save_interval="auto")
    save(core, 1)
    core.do(Opened("job", 1, 2, 3, core.state.settings), after_s=9000)
    core.attach(*core.nodes)
    copy_all(core)
    assert core.order("n0").replication_s == 0


# ---- retention ------------------------------------------------------------------------------------------------


def test_replication_that_keeps_up_needs_no_extra_space() -> None:
    core = job()
    save(core, 1)
    for step in range(2, 6):
        copy(core)
        save(core, step)
        assert kept(core) == [step - 1, step]
    assert core.logged("copies_lag") == []


def test_the_last_replicated_checkpoint_is_kept_until_the_next_is_replicated() -> None:
    core = behind()
    copy(core, "n0", "n1")
    assert kept(core) == [1, 2, 4]
    copy(core, "n2")
    assert kept(core) == [2, 4]
    (logged,) = core.logged("copies_lag")
    assert "step 3" in logged


def test_failed_replications_do_not_block_deletion() -> None:
    """The replications may have failed for lack of space."""
    core = behind()
    copy(core, *core.nodes, *core.nodes, event=SaveEvent.FAILED)
    assert kept(core) == [1, 4]


def test_a_mostly_replicated_checkpoint_beats_an_unreplicated_one() -> None:
    core = job()
    save(core, 1)
    copy(core, "n0", "n2")
    copy(core, "n1", event=SaveEvent.FAILED)
    save(core, 2, 3)
    assert lose(core, "n1") == 1


def test_one_failing_destination_does_not_cause_a_long_fallback_when_another_node_is_lost() -> None:
    core = job()
    for step in range(1, 10):
        save(core, step)
        copy(core, "n0", "n2")
        copy(core, "n1", event=SaveEvent.WRITTEN if step == 1 else SaveEvent.FAILED)
    save(core, 10)
    assert lose(core, "n2") == 9


def test_a_newer_durable_checkpoint_makes_replicas_unnecessary() -> None:
    core = behind(save="/save")
    core.published(4)
    assert kept(core) == [2, 4]


def test_replicas_on_a_briefly_disconnected_node_still_count() -> None:
    core = behind(active_world_size=2)
    core.link_lost("n2")
    save(core, 5)
    assert kept(core) == [1, 2, 5]


def test_no_checkpoint_is_kept_for_replication_to_a_lost_node() -> None:
    core = behind(active_world_size=2)
    core.silent("n2")
    for step in (5, 6, 7):
        copy(core, "n0", "n1", "n0", "n1")
        save(core, step)
    assert kept(core) == [6, 7]


@pytest.mark.parametrize("seed", range(30))
def test_a_lost_node_costs_only_recent_steps_even_with_slow_replication(seed: int) -> None:
    chance, core = Random(seed), job()
    saves_per_copy = {agent: chance.randint(1, 5) for agent in core.nodes}
    last = chance.randint(30, 40)
    for step in range(1, last + 1):
        save(core, step)
        assert len(kept(core)) <= 3
        for agent in (agent for agent, every in saves_per_copy.items() if step % every == 0):
            copy(core, agent)
    assert (lose(core, chance.choice(list(core.nodes))) or 0) > last - 3 * max(saves_per_copy.values())


# ---- waiting for replicas -------------------------------------------------------------------------------------


@pytest.mark.parametrize("event", [SaveEvent.WRITTEN, SaveEvent.FAILED])
def test_the_job_end_waits_for_the_last_replicas(event: SaveEvent) -> None:
    core = job()
    exit_after(core, 1)
    copy(core, "n0", "n1")
    assert core.phase is JobPhase.RELEASED
    copy(core, "n2", event=event)
    assert core.ending == (0, "completed")


@pytest.mark.parametrize("step", [3, 4])
def test_the_job_end_does_not_wait_for_replicas_of_a_committed_checkpoint(step: int) -> None:
    core = job(save="/save")
    core.published(step)
    save(core, 1, 2)
    exit_after(core, 3)
    assert core.logged("copies_lag") == []
    assert core.ending == (0, "completed")


def test_the_job_end_names_the_nodes_that_did_not_replicate_in_time() -> None:
    core = job(save_timeout=7.0)
    exit_after(core, 1)
    copy(core, "n0", "n1")
    core.wait()
    assert core.ending == (0, "completed")
    assert core.logged("publish_late") == [
        "checkpoint written but not replicated within 7 s (save_timeout): step 1, to host2"
    ]


@pytest.mark.parametrize("passed", [0, -1, None], ids=["ranks ask", "ranks do not ask", "ranks have exited"])
def test_a_stop_waits_for_replicas_until_its_deadline(passed: int | None) -> None:
    core = job(preempt_time=60.0)
    if passed is not None:
        core.stop()
        for slot in core.assigned:
            core.passed(slot, passed)
    exit_after(core, 1)
    if passed is None:
        core.stop()
    while core.phase is JobPhase.RELEASED:
        core.wait()
    assert core.ending[0] == 143
    assert "(preempt_time=60): step 1, to host0" in core.logged("stop_late")[0]


def test_a_stop_waits_for_replicas_even_if_the_script_calls_another_function() -> None:
    core = job()
    core.stop()
    save(core, 1)
    core.returns(*core.assigned)
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.AT_BARRIER, functions=1)
    assert core.phase is JobPhase.RELEASED
    copy(core)
    assert core.ending[0] == 143


@pytest.mark.parametrize("in_time", [True, False])
def test_a_drain_waits_until_the_last_shard_is_replicated(in_time: bool) -> None:
    core = job()
    drain(core, 0)
    core.returns(*core.assigned, left=True)
    core.link_lost("n1")
    core.attach("n1")
    assert core.phase is JobPhase.COMPLETING
    if in_time:
        copy_all(core)
    else:
        core.wait()
    assert core.phase is JobPhase.PLANNING
    assert len(core.logged("publish_late")) == (not in_time)


def test_ranks_that_keep_training_are_drained_once_any_new_checkpoint_is_replicated() -> None:
    core = job()
    drain(core, -1)
    save(core, 2)
    assert core.phase is JobPhase.RUNNING
    copy(core, "n0", "n2", "n0", "n2")
    assert core.phase is JobPhase.PLANNING


# ---- log messages ---------------------------------------------------------------------------------------------


def test_steps_lost_with_a_node_are_logged() -> None:
    core = behind()
    core.state.settings = msgspec.structs.replace(core.state.settings, on_partial_checkpoint="start_over")
    lose(core, "n1")
    lose(core, "n2")
    assert core.logged("save_lost") == [
        Mentions("step 4", "local tier", "rank 1", "back to step 1"),
        Mentions("step 4", "local tier", "ranks 1-2", "no other checkpoint"),
    ]
    assert core.logged("uncopied") == ["replication=1 needs 2 nodes, and the job has 1: shards get fewer copies"]


def test_a_partial_checkpoint_found_at_startup_is_logged() -> None:
    core = SavingHarness((1, 1))
    core.inventory["n0"] = [core.found(80), core.found(90, event=SaveEvent.WRITTEN, tier=LOCAL, rank=0, node="host0")]
    assert core.open().logged("save_lost")[0].startswith("step 90 of the local tier is lost")


def test_a_stopped_job_logs_its_last_local_checkpoint_and_missing_replicas() -> None:
    core = job()
    save(core, 1)
    copy(core, "n0", "n1")
    core.stop_at_once()
    core.wait()
    assert core.logged("uncopied") == [Mentions("step 1", "replicated", "host2")]
    assert core.logged("stopped")[0].startswith("step 1 is on the local tier")


def test_checkpoints_written_without_a_controller_cause_no_lag_warning() -> None:
    core = job(active_world_size=2)
    core.do(Opened("job", 1, 2, 3, core.state.settings))
    core.attach("n0", "n1")
    save(core, 1, 2, 3, 4)
    assert core.logged("copies_lag") == []


def test_a_stop_during_failover_names_only_the_lost_node() -> None:
    core = job()
    core.do(Opened("job", 1, 2, 3, core.state.settings))
    core.attach("n0", "n2")
    for step in range(1, 5):
        core.written(step, LOCAL, (0, 2))
    core.stop_at_once()
    for agent in ("n0", "n2"):
        core.gone(f"{agent}/0", killed_by="the job is over")
        core.link_lost(agent)
    core.wait()
    assert core.phase is JobPhase.ENDED
    (logged,) = core.logged("node_lost")
    assert logged == Mentions("n1", "1 slot", "did not reconnect", "had to end")
    assert core.logged("save_passed") == []


@pytest.mark.parametrize(("last", "warnings"), [(SaveEvent.FAILED, 1), (SaveEvent.WRITTEN, 0)])
def test_the_job_ends_with_a_warning_if_its_last_checkpoint_lacks_a_replica(last, warnings) -> None:
    core = job()
    save(core, 1)
    copy(core, event=SaveEvent.FAILED)
    exit_after(core, 2)
    copy(core, "n0", event=last)
    copy(core)
    assert len(core.logged("uncopied")) == warnings
