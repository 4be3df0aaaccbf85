"""The checkpoints whose steps perdure chooses: standby checkpoints, and local ones with an automatic interval."""

from unittest.mock import MagicMock

import pytest

from perdure.integrations.megatron.after_step import AfterStep
from perdure.integrations.megatron.checkpoints.perdure_writer.writer import PerdureWriter
from perdure.protocol.patching.patches import Patches

from ...worker_runtime.mock_rounds import mock_round
from .jobs import SHORT, options, reports, resumed_from, weights
from .lm_jobs import OVERLAPS, SCRIPT
from .lm_jobs import run as run_megatron_lm
from .writer_jobs import LOCAL, WRITER, lines, run, steps, tracked_in_callbacks

pytestmark = pytest.mark.xdist_group("bridge")

RARE = {"save_interval": 500}
AUTOMATIC = LOCAL | RARE | {"non_persistent_save_interval": "auto"}
LAST_STEP = 10


def checkpointer_after(step, *, saves=False, exits=False):
    """Pass a step boundary at which a local checkpoint is due. The flags say what Megatron decides there."""
    round = mock_round()
    round.must_save.return_value = False
    round.settings.non_persistent_save_interval = "auto"
    framework = MagicMock(step=step)
    framework.last_step = LAST_STEP
    writer = PerdureWriter(round, framework, MagicMock(), MagicMock(), MagicMock(), is_default=True)
    writer._source = MagicMock()
    writer._is_checked = True

    def decide():
        if saves:
            writer.save(is_persistent=True)
        return exits

    progress = MagicMock(must_save=False)
    after_step = AfterStep(None, framework, progress, MagicMock(writer=writer))
    assert after_step.run(Patches(), decide) is exits
    framework.notify_callbacks.assert_not_called()
    return round.checkpointer


@pytest.mark.parametrize(
    ("decision", "calls"),
    [
        ({}, ["is_scheduled", "save", "stand_by"]),
        ({"saves": True}, ["save", "is_scheduled", "stand_by"]),
        ({"saves": True, "exits": True}, ["save"]),
    ],
)
def test_megatrons_own_save_comes_first_and_is_not_repeated(decision, calls):
    checkpointer = checkpointer_after(5, **decision)
    assert [name for name, _, _ in checkpointer.method_calls] == calls


def test_the_last_step_is_left_to_megatrons_final_save():
    checkpointer = checkpointer_after(LAST_STEP)
    checkpointer.save.assert_not_called()
    assert checkpointer.stand_by.call_args.kwargs == {"is_saved": True}


@pytest.mark.fault
def test_a_killed_rank_resumes_from_a_standby_without_any_setting(pretrain):
    job = run(pretrain, options("dp", ("kill:0:2",), train={"train_iters": 3}, checkpoint=RARE), nproc=1)
    assert resumed_from(job) == [0, 1]


@pytest.mark.fault
def test_a_standby_is_exact_although_its_copy_overlaps_the_gathering_of_the_weights(pretrain, undisturbed):
    given = options("dp", ("kill:1:9",), train=SHORT, checkpoint=RARE)
    job = run(pretrain, given | {"overlaps_copies": True}, standby_interval=1)
    assert {report["has_failed"] for report in reports(job, "overlapped")} == {False}
    _, resumed = resumed_from(job)
    assert resumed in (7, 8), "the kill may interrupt the copy of step 8"
    assert "memory" in job.log("restored")[0]["sources"]
    assert weights(job) == undisturbed(train=SHORT)
    assert job.output().count("saving checkpoint at iteration") == 1, "Bridge logs only its final save"


@pytest.mark.fault
def test_a_script_sets_the_automatic_local_interval(pretrain, undisturbed):
    given = options("dp", ("kill:0:8",), train=SHORT, checkpoint=AUTOMATIC | WRITER)
    job = run(pretrain, given | {"reports_saves": True}, nproc=1, standby_interval=1)
    assert (resumed_from(job), weights(job)) == ([0, 7], undisturbed(nproc=1, train=SHORT))
    assert job.log("local_save")[0]["step"] < 7
    assert tracked_in_callbacks(job) == [LAST_STEP]


@pytest.mark.fault
@pytest.mark.release
def test_the_launcher_sets_the_automatic_local_interval_for_megatron_lm(pretrain, plain, tmp_path):
    given = {"arguments": f"{OVERLAPS} --save checkpoints --save-interval 500", "faults": ["barrier:8", "kill:1:8"]}
    local = {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": "auto"}
    job = run_megatron_lm(pretrain, given, standby_interval="off", **local)
    assert resumed_from(job)[1] > 0
    assert weights(job) == weights(plain({"arguments": OVERLAPS}, script=SCRIPT))


@pytest.mark.fault
@pytest.mark.release
def test_a_callback_for_saves_rules_out_automatic_local_checkpoints_with_a_warning(pretrain):
    job = run(pretrain, options(train={"train_iters": 3}, checkpoint=AUTOMATIC) | {"reports_saves": True}, nproc=1)
    [line] = lines(job, "no local checkpoints are written")
    assert "non_persistent_save_interval = auto" in line
    assert steps(job) == [3]
