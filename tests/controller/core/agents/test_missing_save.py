"""A requeued job that finds none of its checkpoints."""

import pytest
from msgspec.structs import replace

from perdure.checkpoint_io.format.names import TRACKER
from perdure.controller.core.state.events import Attached
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import CheckpointSighting
from perdure.protocol.control.script_requests import FrameworkCheckpoint
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.reports.kept_code import Launch
from perdure.worker_runtime.agent.checkpoint_watch import look_for_checkpoints

from ....mentions import Mentions
from ..harness import RANK, CoreHarness
from ..harness_with_saves import DURABLE, SavingHarness

PERDURE = replace(RANK, save="/save", num_job_retries_on_failure=1)
MEGATRON = replace(RANK, trainer_save_dir="/save", num_job_retries_on_failure=1)
either_writer = pytest.mark.parametrize("settings", [PERDURE, MEGATRON], ids=["perdure", "megatron"])


def past_after_commit(settings):
    core = SavingHarness((1,), settings).open()
    if settings.save:
        core.published(6)
    else:
        core.do(FrameworkCheckpoint(6, 0, 100, 1.0, directories=("/save/whole",)))
    core.stop_at_once(75, "the time limit is near")
    return core.state.past


def start(settings, past, **hello):
    core = CoreHarness((1,), settings, past=past, wall=1000.0)
    core.do(Attached(core.hello("n0", **hello)))
    core.reach_barrier(*core.states)
    return core


def awaited(core):
    return core.order("n0").daemon_orders.awaited_directories


@either_writer
def test_it_waits_and_then_ends_with_the_step_and_the_directory(settings):
    past = past_after_commit(settings)
    for code in (ExitCode.REQUEUE, ExitCode.CHECKPOINTS_SPENT):
        core = start(settings, past)
        core.do(CheckpointSighting("n0", is_found=False))
        core.do(CheckpointSighting("n0", is_found=False))
        assert core.logged("training") == [Mentions("step 6", "/save", "waiting", "start over")]
        while core.phase is JobPhase.FORMING:
            core.wait()
        assert core.now >= settings.forming_timeout
        assert (core.ending, core.assigned) == ((code, Mentions("step 6", "/save")), [])
        assert "/save" in awaited(core)
        past = core.state.past


@either_writer
@pytest.mark.parametrize("has_passed", [False, True])
def test_the_last_line_names_an_error_of_the_storage_only_while_it_lasts(settings, has_passed):
    core = start(settings, past_after_commit(settings))
    core.do(CheckpointSighting("n0", is_found=False, error="Input/output error"))
    assert core.logged("training") == [Mentions("Input/output error", "waiting")]
    if has_passed:
        core.do(CheckpointSighting("n0", is_found=False))
    while core.phase is JobPhase.FORMING:
        core.wait()
    _, reason = core.ending
    assert ("Input/output error" in reason, "start over" in reason) == (not has_passed, has_passed)


def test_an_agent_reports_the_error_of_a_directory_unless_that_is_only_missing(tmp_path):
    loop = tmp_path / "loop"
    loop.symlink_to(loop)
    missing = str(tmp_path / "missing")
    assert look_for_checkpoints("n0", (missing,)) == CheckpointSighting("n0", is_found=False)
    assert look_for_checkpoints("n0", (missing, str(loop))).error == Mentions("symbolic links")
    (tmp_path / TRACKER).write_text("6")
    assert look_for_checkpoints("n0", (str(loop), str(tmp_path))) == CheckpointSighting("n0", is_found=True)


def test_it_trains_once_a_checkpoint_is_seen():
    core = start(MEGATRON, past_after_commit(MEGATRON))
    assert awaited(core) == ("/save", "/save/whole")
    core.do(CheckpointSighting("n0", is_found=True))
    assert (core.phase, awaited(core)) == (JobPhase.RUNNING, ())
    assert core.state.past.committed.step == 6


@pytest.mark.parametrize(
    ("settings", "hello"),
    [(MEGATRON, {"launch": Launch(digest="another")}), (replace(MEGATRON, trainer_save_dir="/new"), {})],
)
def test_a_new_launch_or_another_directory_starts_over(settings, hello):
    core = start(settings, past_after_commit(MEGATRON), **hello)
    assert (core.phase, awaited(core)) == (JobPhase.RUNNING, ())
    assert core.state.past.committed is None


def test_counts_that_name_no_command_are_awaited():
    past = past_after_commit(PERDURE)
    core = start(PERDURE, replace(past, committed=replace(past.committed, commands=())))
    assert (core.phase, awaited(core)) == (JobPhase.FORMING, ("/save",))


def test_a_checkpoint_that_has_turned_out_bad_is_not_awaited():
    core = SavingHarness((1,), PERDURE).open()
    save = core.published(6)
    assert core.state.past.committed is not None
    core.bad(save, DURABLE)
    assert core.state.past.committed is None
