"""What the log and the status say that a fault would cost."""

import pytest
from msgspec.structs import replace
from rich.console import Console

from perdure.controller.core.saves.risk import risk
from perdure.controller.core.state.events import Tick
from perdure.controller.history.records import LiveStatus
from perdure.controller.history.risk import work_at_risk
from perdure.controller.model.build import build_model
from perdure.controller.views.status import status_record, status_screen
from perdure.protocol.checkpoints import Tier
from perdure.protocol.reports.risk import Gap, Protection, ReplicaReach, RiskReport

from .....mentions import Mentions
from ....synthetic_history import running
from ...harness import CoreHarness

SHARDED = {Gap.NO_REPLICA: "'model.weight' is sharded"}
LOCAL = {"non_persistent_local_ckpt_dir": "/local", "non_persistent_save_interval": 20}


def measured(gaps=(), *, settings=(), nodes=2, obstacle=None, **protection):
    core = CoreHarness([2] * nodes).form()
    state = core.job.state
    state.settings = replace(state.settings, **{"save": "/save", "save_interval": 500, **dict(settings)})
    core.do(RiskReport(0, 0, dict(gaps), obstacle, Protection(**protection), step_s=2.0))
    return core


def losses(core):
    found = risk.assess(core.job.state)
    return found.process, found.node


def test_the_status_states_no_less_than_the_distance_to_the_safe_step():
    state = measured(SHARDED).job.state
    assert [work_at_risk(state, None, step).node.steps for step in (499, 730)] == [500, 730]


def test_replicas_on_other_nodes_cover_every_fault():
    core = measured(replicas=ReplicaReach.OTHER_NODE, obstacle="standby_interval = off")
    assert core.logged("at_risk") == ["a failed process, GPU or node loses no finished step"]
    assert not risk.assess(core.job.state).is_warning


@pytest.mark.parametrize(
    ("nodes", "words"), [(1, ("one node", "lower save_interval")), (2, ("own node", "replication"))]
)
def test_replicas_on_the_same_node_do_not_cover_its_loss(nodes, words):
    core = measured(replicas=ReplicaReach.SAME_NODE, nodes=nodes)
    assert losses(core) == (("rescue", 0), ("durable", 500))
    assert core.logged("at_risk") == [Mentions("500 steps", "17 min", *words)]


@pytest.mark.parametrize(
    ("settings", "nodes", "node", "advice"),
    [
        ({}, 2, ("durable", 500), Mentions("--replication 1")),
        (LOCAL, 2, ("durable", 500), Mentions("--replication 1")),
        ({**LOCAL, "replication": 1}, 2, ("local", 20), None),
        ({**LOCAL, "replication": 1}, 1, ("durable", 500), Mentions("lower save_interval")),
        ({**LOCAL, "save": None}, 2, ("start", None), Mentions("--save")),
        ({"save_interval": None}, 2, ("durable", None), Mentions("--save-interval")),
    ],
)
def test_a_standby_covers_a_process_but_not_a_node(settings, nodes, node, advice):
    core = measured(SHARDED, settings=settings, nodes=nodes, standby_steps=4)
    core.job.state.speeds.replicated_s = [0.1]
    assert losses(core) == (("standby", 4), node)
    assert risk.assess(core.job.state).advice == advice


@pytest.mark.parametrize(("replicated_s", "steps"), [(30.0, 35), (100.0, 120)])
def test_a_lost_node_also_costs_the_steps_that_replication_takes(replicated_s, steps):
    core = measured(SHARDED, settings={**LOCAL, "replication": 1})
    core.job.state.speeds.replicated_s = [replicated_s]
    assert losses(core) == (("local", 20), ("local", steps))
    core.job.state.speeds.lacks_copies = True
    assert risk.assess(core.job.state).awaits_replication


def test_local_checkpoints_cover_a_node_only_once_one_has_been_replicated():
    settings = {**LOCAL, "non_persistent_save_interval": "auto", "replication": 1}
    core = measured(SHARDED, settings=settings, local_steps=1)
    assert losses(core) == (("local", 1), ("durable", 500))
    speeds = core.job.state.speeds
    speeds.replicated_s = [20.0]
    speeds.replication_s = 30.0
    core.do(Tick())
    before, after = core.logged("at_risk")
    assert before == Mentions("node up to 500 steps", "replicated")
    assert after == Mentions("node up to 25 steps", "automatic interval", "perdure status")


def report_standbys(core, steps, *, is_provisional):
    protection = Protection(standby_steps=steps, is_provisional=is_provisional)
    core.do(RiskReport(0, 0, SHARDED, None, protection, step_s=2.0))


def test_the_first_line_waits_for_the_automatic_intervals():
    core = measured(SHARDED, standby_steps=1, is_provisional=True)
    report_standbys(core, 7, is_provisional=True)
    assert core.logged("at_risk") == []
    assert losses(core)[0] == ("standby", 7), "the status does not wait"
    report_standbys(core, 4, is_provisional=False)
    core.stop_at_once()
    assert core.logged("at_risk") == [Mentions("up to 4 steps")]


def test_a_provisional_interval_that_exceeds_the_durable_one_delays_the_line_too():
    core = measured(SHARDED, standby_steps=900, is_provisional=True)
    report_standbys(core, 154, is_provisional=False)
    assert core.logged("at_risk") == [Mentions("up to 154 steps")]


def test_a_later_measurement_repeats_no_line():
    core = measured(SHARDED, standby_steps=154)
    report_standbys(core, 7, is_provisional=True)
    report_standbys(core, 160, is_provisional=False)
    assert core.logged("at_risk") == [Mentions("up to 154 steps")]


@pytest.mark.parametrize("event", [CoreHarness.stop_at_once, CoreHarness.wait])
def test_a_job_that_ends_or_stalls_before_its_intervals_are_known_has_the_line_too(event):
    core = measured(SHARDED, standby_steps=1, is_provisional=True)
    report_standbys(core, 7, is_provisional=True)
    event(core)
    assert core.logged("at_risk") == [Mentions("up to 7 steps")]


def test_one_rank_without_standbys_costs_the_whole_interval_until_it_has_them_again():
    core = measured(SHARDED, standby_steps=4)
    assert not risk.assess(core.job.state).is_warning
    core.do(RiskReport(0, 3, standby_obstacle="too little host memory"))
    assert risk.assess(core.job.state).is_warning
    core.do(RiskReport(0, 3))
    assert losses(core)[0] == ("standby", 4)
    without = Mentions("500 steps", "model.weight", "host memory")
    assert core.logged("at_risk") == [Mentions("4 steps"), without, Mentions("4 steps")]


def test_standbys_that_are_rarer_than_checkpoints_do_not_count():
    core = measured(SHARDED, standby_steps=900)
    assert core.logged("at_risk") == [Mentions("500 steps", "standby_interval")]
    assert not risk.assess(core.job.state).is_warning


def test_a_gap_of_any_rank_ends_the_promise_of_a_rescue():
    core = measured(replicas=ReplicaReach.OTHER_NODE, standby_steps=3)
    for rank in (2, 3):
        core.do(RiskReport(0, rank, {Gap.CHANGED_STATE: "the trainer changes 'teacher.bias'"}))
    assert core.logged("at_risk")[1:] == [Mentions("3 steps", "teacher.bias")]


def test_the_status_follows_the_intervals_and_the_speed_without_further_lines():
    core = measured(SHARDED, settings={"save_interval": "auto"}, standby_steps=4, durable_steps=40)
    core.do(RiskReport(0, 0, SHARDED, protection=Protection(standby_steps=6, durable_steps=80)))
    status = work_at_risk(core.job.state, step_s=3.0)
    assert (status.process.seconds, status.node.seconds) == (18.0, 240.0)
    assert len(core.logged("at_risk")) == 1


def test_a_large_change_repeats_the_line_but_not_without_bound():
    core = measured(SHARDED, standby_steps=200)
    for steps in (8, 200) * 20 + (8,):
        core.do(RiskReport(0, 0, SHARDED, protection=Protection(standby_steps=steps), step_s=2.0))
    assert core.logged("at_risk")[1] == Mentions("up to 8 steps")
    assert len(core.logged("at_risk")) == 1 + risk.FIRST_REPEATS
    core.do(Tick(), after_s=risk.REPEAT_INTERVAL_S)
    assert len(core.logged("at_risk")) == 2 + risk.FIRST_REPEATS


@pytest.mark.parametrize(("write_s", "steps"), [(0.5, 500), (300.0, 650), (1200.0, 1700)])
def test_the_steps_during_a_write_are_at_risk(write_s, steps):
    core = measured(SHARDED)
    core.state.speeds.write_s[Tier.DURABLE] = [write_s]
    assert losses(core)[1] == ("durable", steps)


def test_a_shorter_interval_counts_from_the_next_checkpoint():
    core = measured(SHARDED)
    core.state.settings = replace(core.state.settings, save_interval=50)
    assert losses(core)[1] == ("durable", 500)
    core.state.saves.tallies[Tier.DURABLE].note(0, 450, tried=True, saved=True)
    assert losses(core)[1] == ("durable", 50)


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ({"advice": "add --standby-interval auto"}, "add --standby-interval auto"),
        ({"nodes": 2}, "to lose less, add --replication 1"),
        ({"nodes": 1}, "to lose less, lower save_interval"),
    ],
)
def test_an_adapter_names_what_the_job_lacks(given, advice):
    core = measured(SHARDED, **given)
    assert risk.assess(core.state).advice == advice


def test_a_new_round_is_measured_anew_and_repeats_no_line():
    core = CoreHarness().form()
    report = RiskReport(0, 0, protection=Protection())
    core.do(report)
    core.fault("n0/0")
    core.settle()
    core.do(report)
    assert risk.assess(core.job.state) is None
    core.do(replace(report, round=1))
    assert losses(core) == (("start", None), ("start", None))
    assert core.logged("at_risk") == [Mentions("all steps", "--save")]


def test_a_frameworks_own_checkpoints_have_its_interval():
    gaps = {Gap.OWN_CHECKPOINTS: "Bridge writes the checkpoints itself"}
    settings = {**LOCAL, "save": None, "save_interval": None}
    core = measured(gaps, settings=settings, durable_steps=2000, has_local_tier=False)
    assert core.logged("at_risk") == [Mentions("2000 steps", "Bridge")]


@pytest.mark.parametrize("standby_steps", [0, 700])
def test_checkpoints_with_only_weights_do_not_limit_the_loss(standby_steps):
    gaps = {Gap.OWN_CHECKPOINTS: "Bridge writes the checkpoints itself"}
    core = measured(gaps, durable_steps=500, standby_steps=standby_steps, lacks_state=True)
    assert [work.steps for work in losses(core)] == [standby_steps or None, None]
    assert core.logged("at_risk") == [Mentions("all steps since the last whole checkpoint", "--replication 1")]


@pytest.mark.parametrize(("standby_steps", "is_warning"), [(0, True), (3, False)])
def test_a_frameworks_own_checkpoints_need_a_warning_only_without_standbys(standby_steps, is_warning):
    core = measured({Gap.OWN_CHECKPOINTS: "Bridge writes the checkpoints itself"}, standby_steps=standby_steps)
    assert risk.assess(core.job.state).is_warning == is_warning


def test_a_lost_state_is_explained_only_by_what_applies_to_its_rank():
    assert risk.why_no_copy(measured().job.state, 1, has_any_replicas=False) is None
    state = measured(SHARDED).job.state
    assert risk.why_no_copy(state, 1, has_any_replicas=False) == Mentions("model.weight")
    assert risk.why_no_copy(state, 0, has_any_replicas=True) == Mentions("model.weight")
    assert risk.why_no_copy(state, 1, has_any_replicas=True) is None


@pytest.mark.parametrize(
    ("protection", "target"),
    [
        ({"standby_steps": 4}, "standby checkpoint"),
        ({"standby_steps": 4, "replicas": ReplicaReach.OTHER_NODE}, "standby checkpoint"),
        ({}, "durable checkpoint"),
    ],
)
def test_kernels_that_no_abort_releases_qualify_the_promise_for_an_exception(protection, target):
    core = measured(blocking_features=("TP overlap", "DeepEP"), **protection)
    caveat = Mentions("an exception or a hang", target, "TP overlap and DeepEP")
    assert core.logged("at_risk") == [caveat]
    status = work_at_risk(core.job.state, step_s=None)
    assert (status.caveat, status.text) == (caveat, caveat)
    usual = measured(**protection)
    assert work_at_risk(usual.job.state, step_s=None).caveat is None
    assert losses(core) == losses(usual)


def test_a_caveat_that_follows_the_first_report_is_logged():
    core = measured(SHARDED)
    core.do(RiskReport(0, 0, SHARDED, protection=Protection(blocking_features=("DeepEP",)), step_s=2.0))
    assert core.logged("at_risk")[1:] == [Mentions("DeepEP")]


def test_the_status_has_a_row_and_a_key(tmp_path):
    at_risk = work_at_risk(measured(SHARDED, standby_steps=4).job.state, step_s=None)
    past = running(tmp_path)
    attempt = past.read()
    attempt.live = LiveStatus(at=past.wall, controller=("", 0, 0), phase="running", at_risk=at_risk)
    model = build_model([attempt], past.wall)
    assert status_record(model)["at_risk"]["process"] == {"resumes_from": "standby", "steps": 4, "seconds": 8.0}
    console = Console(width=400)
    with console.capture() as captured:
        console.print(status_screen(model))
    assert at_risk.text in captured.get()
