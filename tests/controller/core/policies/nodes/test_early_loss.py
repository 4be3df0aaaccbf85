"""A node that ignores the abort of a failed round is given up early only if that costs no work and no rank."""

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from perdure.controller.clock import Clock
from perdure.controller.core.state.commands import EndSession, Log
from perdure.controller.core.state.events import AbortIgnored, Opened, ScriptConfigured
from perdure.controller.options import ControllerOptions
from perdure.controller.peers import Peers
from perdure.controller.receiver import MessageReceiver
from perdure.protocol.checkpoints import SaveEvent
from perdure.protocol.config.timeout_advice import advice_for
from perdure.protocol.reports.standby import StandbyCost

from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness
from ...saves.after_fault.rescues import offer


def start(nodes=3, **settings):
    return SavingHarness((1,) * nodes, replace(BOTH, active_world_size=2, **settings)).open()


def fail(job, **offered):
    """Give rank 0 a network error. It then offers a rescue, or else leaves the round."""
    job.fault("n0/0", peer_error=True)
    if offered:
        offer(job, "n0/0", **offered)
    else:
        job.reach_barrier("n0/0")
    return job


def gives_up(job, *others, age_s=12.0):
    commands = job.do(AbortIgnored(("n1", *others), age_s))
    assert (EndSession("n1") in commands) == job.state.roster.agents["n1"].lost
    return EndSession("n1") in commands


def test_a_spare_takes_over_after_a_fifth_of_the_timeout():
    job = fail(start())
    assert not gives_up(job, age_s=11.0)
    assert gives_up(job)
    job.settle()
    assert job.assigned == ["n0/0", "n2/0"]
    (lost,) = (log for log in job.commands if isinstance(log, Log) and log.event == "node_lost")
    assert "set --heartbeat-timeout" in advice_for(lost.timeout)


def test_a_round_that_has_not_failed_loses_no_node():
    assert not gives_up(start())


def test_a_timeout_that_the_user_has_set_applies_in_full_even_if_it_equals_the_default():
    job = SavingHarness((1, 1, 1), replace(BOTH, active_world_size=2))
    job.do(ScriptConfigured({"heartbeat_timeout": 60.0}))
    assert not gives_up(fail(job.open()))


@pytest.mark.parametrize(
    "settings", [{"nodes": 2}, {"max_rank_faults": 0}, {"num_in_job_restarts": 0}, {"max_iterations": 1}], ids=str
)
def test_a_guess_neither_shrinks_nor_ends_the_job(settings):
    assert not gives_up(fail(start(**settings)))


def test_a_dead_or_silent_spare_replaces_no_node():
    job = fail(start(4))
    job.gone("n3/0")
    assert not gives_up(job, "n2")
    assert gives_up(job)


def test_a_controller_that_most_agents_ignore_may_be_cut_off_itself():
    job = fail(start(5))
    assert not gives_up(job, "n2", "n3")
    assert gives_up(job, "n2")


def test_a_new_controller_first_waits_for_all_agents():
    job = fail(start(4))
    job.do(Opened("job", 1, 2, 4, job.settings))
    job.attach("n0", "n1", "n2")
    assert not gives_up(job)
    job.attach("n3")
    assert gives_up(job)


def test_the_decision_waits_for_the_replica_that_has_the_nodes_state():
    job = start()
    job.fault("n0/0", peer_error=True)
    assert not gives_up(job)
    offer(job, "n0/0", step=7, backups=((1, 7),))
    assert gives_up(job)
    assert job.order("n0").rescue.stand_ins == ((1, 0),)


@pytest.mark.parametrize("offered", [{}, {"backups": ((1, 6),)}, {"backups": ((1, 7),), "refusal": "is torn"}], ids=str)
@pytest.mark.parametrize("saved_step", [5, 7])
def test_a_step_that_the_survivors_cannot_rescue_must_be_saved(offered, saved_step):
    job = start()
    job.published(saved_step)
    assert gives_up(fail(job, step=7, **offered)) == (saved_step == 7)


def test_the_only_copy_of_a_local_shard_is_awaited():
    job = start()
    save = job.written(5, LOCAL)
    assert not gives_up(fail(job))
    job.report_saves("n2", job.save_report(save, SaveEvent.WRITTEN, LOCAL, 1, "host2"))
    assert gives_up(job)


def test_an_unfinished_write_is_awaited():
    job = start()
    job.written(5, DURABLE, ranks=[0])
    assert not gives_up(fail(job))


def test_a_standby_checkpoint_is_awaited():
    job = start()
    job.do(StandbyCost(0, 0.5, 10.0))
    assert not gives_up(fail(job))


@pytest.mark.parametrize("is_same_process", [True, False])
def test_only_the_agent_that_was_given_up_is_cleared_by_its_return(is_same_process):
    job = fail(start())
    assert gives_up(job)
    job.settle()
    if not is_same_process:
        job.processes["n1"] = 99
    job.attach("n1")
    assert bool(job.logged("node_back")) == is_same_process
    assert (job.state.budget.rank_faults == 0) == is_same_process


def test_a_node_that_returns_during_the_rescue_is_not_the_root_cause():
    job = fail(start(), step=7, backups=((1, 7),))
    assert gives_up(job)
    job.attach("n1")
    assert job.state.round.faults.attribute().cause.rank == 0


def test_only_the_silence_that_a_running_controller_has_seen_counts(monkeypatch):
    monotonic = Mock(return_value=0.0)
    monkeypatch.setattr(time, "monotonic", monotonic)
    job = fail(start())
    clock = Clock()
    peers = Peers()
    options = ControllerOptions("job", 1, job.settings)
    memory = SimpleNamespace(job=job.job)
    receiver = MessageReceiver(options, memory, Mock(), peers, clock, Mock(), Mock(), Mock(step=3), authenticated=True)
    for name in ("n0", "n1"):
        peers.greeted(name.encode(), 1, name, -25.0)
        peers.accept(peers.newcomer(name))
        peers.agent(name).note_directive(job.order(name), clock.now())

    monotonic.return_value = 100.0
    clock.exclude_suspension(receiver.next_abort_check)
    assert receiver.detect_ignored_abort(clock.now()) == []
    peers.agent("n0").note_message(clock.now())
    peers.agent("n1").note_directive(job.order("n1"), clock.now())
    assert receiver.detect_ignored_abort(12.0) == [AbortIgnored(("n1",), 12.0, 3)]
    assert receiver.detect_ignored_abort(12.5) == []
    peers.greeted(b"again", 2, "n1", 13.0)
    assert receiver.detect_ignored_abort(13.0) == []
