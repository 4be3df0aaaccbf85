"""The launcher's `replication` alone gives a job a local tier and standby checkpoints, and cleans up after them."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.saves.risk import risk
from perdure.controller.core.state import wording
from perdure.controller.core.state.events import DirectoriesUnwritable, Opened, ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import NoRoomForTier, SaveEvent, ShardFailure, UnusableDirectory
from perdure.protocol.control.script_requests import OPTIONAL_SAVE, STANDBY_ON_REQUEST, STANDBY_SAVE
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.host.private_tier import private_directory
from perdure.protocol.reports.risk import Gap, Protection, RiskReport
from perdure.protocol.settings import LOCAL as DIRECTORY
from perdure.protocol.settings import LOCAL_INTERVAL as INTERVAL

from .....mentions import Mentions
from ...harness import RANK, last_line
from ...harness_with_saves import DURABLE, LOCAL, SavingHarness

USER = 1000
PRIVATE = private_directory(USER, "/save")


class Launched(SavingHarness):
    """A job whose launcher has `replication = 1`, and the other `given` settings."""

    def __init__(self, layout=(1, 1), **given):
        self.given = {"save": "/save", "save_interval": 500, "replication": 1} | given
        self.given = {name: value for name, value in self.given.items() if value is not ...}
        super().__init__(layout, replace(RANK, replacement_timeout=0, **self.given))

    def do(self, event, after_s=None):
        if isinstance(event, Opened):
            event = replace(event, sources=dict.fromkeys(self.given, "an option"), user=USER)
        return super().do(event, after_s)

    def configured(self, **values):
        self.do(ScriptConfigured(values))
        return self

    @property
    def tier(self):
        """The directory, the local interval, and whether the ranks take standby checkpoints for requested."""
        settings = self.state.settings
        has_standbys = "standby_interval" in self.state.sources and settings.standby_interval is not None
        return getattr(settings, DIRECTORY), getattr(settings, INTERVAL), has_standbys

    def measured(self, **protection):
        protection = Protection(**{"standby_steps": 4, "local_steps": 10} | protection)
        self.do(RiskReport(self.index, 0, {Gap.NO_REPLICA: "it is sharded"}, protection=protection, step_s=2.0))
        return self

    def replicated(self, step):
        self.written(step, LOCAL)
        for agent, node in self.nodes.items():
            for order in self.orders(agent).replicate:
                self.report_saves(agent, self.save_report(order.save, SaveEvent.WRITTEN, LOCAL, order.place.rank, node))
        return self

    def ended(self):
        for slot in self.states:
            self.gone(slot, self.state.code)
        while self.phase is not JobPhase.ENDED:
            self.wait()
        return wording.ended(self.finished)


@pytest.mark.parametrize(
    ("given", "script", "tier"),
    [
        ({}, {}, (PRIVATE, "auto", True)),
        ({"save": ..., "save_interval": ...}, {}, (None, None, False)),
        ({"save": ...}, {"save": "/save"}, (PRIVATE, "auto", True)),
        ({"save": None}, {"save": "/save"}, (None, None, False)),
        ({DIRECTORY: "/disk"}, {}, ("/disk", "auto", True)),
        ({INTERVAL: 5}, {}, (PRIVATE, 5, True)),
        ({DIRECTORY: "/disk", INTERVAL: 5}, {}, ("/disk", 5, False)),
        ({DIRECTORY: None}, {}, (None, None, True)),
        ({INTERVAL: None}, {}, (None, None, True)),
        ({"standby_interval": None}, {}, (PRIVATE, "auto", False)),
        ({}, {DIRECTORY: "/own", INTERVAL: 7, "standby_interval": None}, ("/own", 7, False)),
        ({}, {INTERVAL: None}, (None, None, True)),
        ({"replication": ...}, {"replication": 1}, (None, None, False)),
        ({"replication": 0}, {"replication": 1}, (None, None, False)),
    ],
)
def test_the_implied_values_yield_to_all_others(given, script, tier):
    job = Launched(**given).configured(**script)
    assert job.tier == tier
    assert job.phase is JobPhase.FORMING
    assert not [line for line in job.logged("settings") if "wins" in line and "(replication)" in line]


def test_a_job_without_save_is_asked_for_it():
    job = Launched(save=..., save_interval=...)
    job.attach()  # such a job has no checkpoint daemons, and so no inventories
    job.reach_barrier(*job.states)
    job.enter(*job.assigned)
    assert job.logged("uncopied") == [Mentions("replication=1", "set save")]


def test_a_framework_that_writes_by_itself_gives_its_save_for_the_tier():
    offer = {"save": "/save", OPTIONAL_SAVE: True, STANDBY_SAVE: True, STANDBY_ON_REQUEST: True}
    job = Launched(save=..., save_interval=...).configured(**offer).open()
    assert job.tier == (PRIVATE, "auto", True)
    assert job.order("n1").from_script.items() >= {"save": "/save", DIRECTORY: PRIVATE, INTERVAL: "auto"}.items()


def test_a_new_controller_and_a_later_function_keep_the_directory():
    job = Launched().open()
    job.do(Opened("job", 1, 2, 2, job.settings))
    assert job.tier == (PRIVATE, "auto", True)
    job.configured(**{DIRECTORY: None})
    assert (job.tier, job.phase) == ((PRIVATE, "auto", True), JobPhase.RUNNING)


@pytest.mark.parametrize("in_use", [False, True])
def test_an_unusable_directory_leaves_the_job_its_standbys(in_use):
    job = Launched()
    job.attach()
    for agent in job.nodes:
        job.do(DirectoriesUnwritable(agent, (UnusableDirectory(LOCAL, "not yours", in_use=in_use),)))
    job.open().measured(local_steps=None)
    assert job.tier == (None, None, True)
    assert job.logged("at_risk") == [Mentions("node up to 500 steps", "not yours", "--non-persistent-local-ckpt-dir")]


def test_one_node_without_room_turns_the_tier_off_for_the_round():
    job = Launched().open()
    for _ in range(2):
        job.do(NoRoomForTier(0, "node host1 needs 2.9 TB", "enlarge it"))
    assert job.order("n0").is_local_off
    job.replicated(1).measured()
    found = risk.assess(job.state)
    assert (found.process, found.node, found.is_warning) == (("standby", 4), ("durable", 500), True)
    words = ("500 steps", "host1 needs 2.9 TB", "enlarge it", "--non-persistent-local-ckpt-dir")
    assert job.logged("at_risk") == [Mentions(*words)]
    job.restart()
    assert not job.order("n0").is_local_off


@pytest.mark.parametrize(
    ("job", "protection", "words"),
    [
        (lambda: Launched((2,)), {}, ("one node", "spare")),
        (lambda: Launched(**{INTERVAL: None}), {}, (f"{INTERVAL} is off",)),
        (Launched, {"has_local_tier": False, "advice": "lower save_interval", "standby_steps": 0}, ("lower",)),
        (Launched, {"is_hand_written": True, "local_steps": None, "standby_steps": 0}, ("`due`",)),
    ],
)
def test_a_job_without_the_tier_says_once_what_a_lost_node_costs(job, protection, words):
    job = job().open().measured(**protection)
    job.restart("n0/0")
    job.measured(**protection)
    assert job.logged("at_risk") == [Mentions("up to 500 steps", "replication has no effect", *words)]
    assert not job.logged("uncopied")


@pytest.mark.parametrize(("script", "warnings"), [({}, 1), ({"trainer_save_dir": "/own"}, 0)])
def test_only_a_script_without_save_is_told_to_set_it(script, warnings):
    job = Launched((1,), save=..., save_interval=...).configured(**script).open()
    assert job.logged("uncopied") == [Mentions("set save")] * warnings


@pytest.mark.parametrize("has_worked", [False, True])
def test_a_spare_that_cannot_store_its_first_replica_turns_the_tier_off(has_worked):
    job = Launched(active_world_size=1).open()
    if has_worked:
        job.replicated(4)
    save = job.written(8, LOCAL)
    failure = {"why": "No space left", "failure": ShardFailure.NO_ROOM_FOR_COPY}
    job.report_saves("n1", job.save_report(save, SaveEvent.FAILED, LOCAL, 0, "host1", **failure))
    assert job.order("n0").is_local_off != has_worked


def test_a_spare_is_a_second_node():
    job = Launched(active_world_size=1).open()
    assert not job.order("n0").is_local_off


@pytest.mark.parametrize(("given", "phase"), [({}, "running"), ({"on_partial_checkpoint": "stop"}, "stopping")])
def test_a_node_that_is_lost_before_the_first_replica_does_not_end_the_job(given, phase):
    job = Launched((1, 1, 1), active_world_size=2, **given).open()
    job.written(1, LOCAL)
    job.silent("n1")
    job.settle()
    assert job.phase.value == phase


def test_all_nodes_remove_the_directory_once_save_has_the_newest_state():
    job = Launched((1, 1, 1), active_world_size=2).open().replicated(8)
    job.published(10)
    assert not job.orders("n0").is_all_stored
    assert PRIVATE not in last_line(job)
    assert all(job.orders(agent).is_all_stored for agent in job.nodes)


@pytest.mark.parametrize("is_copied", [True, False])
def test_the_removal_waits_for_the_final_copy(is_copied):
    job = Launched(min_world_size=2).open().replicated(8)
    job.gone("n1/0")
    job.settle()
    assert not job.orders("n0").is_all_stored
    event = SaveEvent.WRITTEN if is_copied else SaveEvent.FAILED
    for agent in job.nodes:
        job.report_saves(agent, *(order.report(event, "") for order in job.orders(agent).copy))
    for order in job.orders("n0").commit:
        job.report_saves("n0", job.save_report(order.save, SaveEvent.COMMITTED, DURABLE))
    assert job.orders("n1").is_all_stored == is_copied
    assert (f"{PRIVATE} stays on host0, host1" in job.ended()) != is_copied


def test_the_last_line_names_the_directory_of_a_lost_machine():
    job = Launched((1, 1, 1), active_world_size=2).open().replicated(8)
    job.published(10)
    job.silent("n2")
    del job.states["n2/0"]
    assert f"{PRIVATE} stays on host2," in last_line(job)
    assert job.orders("n0").is_all_stored


def test_a_job_that_has_lost_its_save_to_another_removes_nothing():
    job = Launched().open().replicated(8)
    job.published(10)
    job.do(DirectoriesUnwritable("n0", (UnusableDirectory(DURABLE, "another job", in_use=True),)))
    assert job.ending[0] == ExitCode.DIRECTORY_IN_USE
    assert not job.orders("n0").is_all_stored
    assert PRIVATE in job.ended()
