"""A script's optional `save` is dropped where another one would end the job."""

from perdure.controller.core.state.events import DirectoriesUnwritable, ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, Tier, UnusableDirectory
from perdure.protocol.control.script_requests import OPTIONAL_SAVE
from perdure.protocol.exit_codes import ExitCode

from ...harness import RANK
from ...harness_with_saves import SavingHarness
from ...phases.unmodified_job import plain
from ..forming_job import forming, start

OFFER = {OPTIONAL_SAVE: True, "save": "/own", "most_recent_k": 2}


def taken(core):
    return core.state.script.has_optional_save, core.state.settings.save, core.state.settings.most_recent_k


def reasons(core):
    return [line.partition("because ")[2] for line in core.logged("settings") if "because" in line]


def test_the_launchers_directory_wins():
    for save, expected in (("/own", (False, "/own", 2)), (None, (False, None, None))):
        core = forming(save=save)
        core.do(ScriptConfigured(OFFER))
        assert taken(core) == expected
    assert reasons(core) == ["the launcher has turned save off"]


def test_a_late_directory_is_declined():
    core = plain()
    core.do(ScriptConfigured(OFFER))
    assert (core.phase, taken(core), len(reasons(core))) == (JobPhase.RUNNING, (False, None, None), 1)


def test_an_unwritable_directory_is_dropped_with_one_line():
    core = forming()
    core.do(ScriptConfigured(OFFER))
    assert taken(core) == (True, "/own", 2)
    for agent in ("n0", "n1"):
        core.do(DirectoriesUnwritable(agent, (UnusableDirectory(Tier.DURABLE, "cannot rename"),)))
    start(core)
    assert (core.phase, taken(core), len(reasons(core))) == (JobPhase.RUNNING, (False, None, None), 1)


def test_damage_to_all_checkpoints_ends_the_job_and_names_the_trainers_own():
    core = SavingHarness((1, 1), RANK)
    core.attach()
    core.do(ScriptConfigured(OFFER))
    core.inventory["n0"] = [core.found(100, event=SaveEvent.BAD, why="a flipped bit")]
    for agent in core.nodes:
        core.report_inventory(agent)
    core.reach_barrier(*core.states)
    code, reason = core.ending
    assert (code, reason.endswith("has written itself, pass --save off")) == (ExitCode.CHECKPOINTS_SPENT, True)
