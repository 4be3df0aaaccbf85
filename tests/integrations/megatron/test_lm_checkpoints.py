"""Which checkpoint a round of Megatron-LM resumes from."""

import shutil
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
import torch.distributed.checkpoint as dcp

from perdure.checkpoint_io.directory.commit import commit
from perdure.integrations.megatron.checkpoints import native_format as checkpoint_formats
from perdure.integrations.megatron.checkpoints.collectives import CannotResume
from perdure.integrations.megatron.checkpoints.origin import (
    FULL_LOAD,
    ORIGIN_FILE,
    Origin,
    ResumeCandidate,
    omitted_state,
)
from perdure.integrations.megatron.checkpoints.resume import loading as checkpoint_loads
from perdure.integrations.megatron.checkpoints.resume import search as checkpoint_search
from perdure.integrations.megatron.lm.checkpointing import MegatronLM
from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.settings import Settings

from ...checkpoint_io.sample_checkpoints import written_save


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that starts a round, saves the step `until`, and returns the step that it has resumed from."""
    monkeypatch.chdir(tmp_path)
    for module in (checkpoint_formats, checkpoint_loads, checkpoint_search):
        monkeypatch.setattr(module, "from_rank_zero", lambda function: function())
    monkeypatch.setattr(checkpoint_loads, "refuse_resume", CannotResume)

    def start(attempt, until, local_step=None, **given):
        options = dict.fromkeys(("load", "pretrained_checkpoint", "non_persistent_ckpt_type")) | FULL_LOAD
        options |= {"save": ".", "save_optim": True, "save_rng": True, "train_iters": 8} | given
        local = local_step and Resume(SaveId(local_step, 1, 0), world_size=2, local=True)
        settings = Settings(ckpt_step=options["ckpt_step"])
        round = MagicMock(attempt_id=attempt, rank=1, world_size=2, resume=local, settings=settings)
        round._orders.rollback_base = None
        block = SimpleNamespace(**options)
        megatron = MegatronLM(round, SimpleNamespace(checkpoint=block, train=block, model=block, peft=None), None)
        origin = megatron.origin(round, repeat=0, call=0)
        load = checkpoint_loads.CheckpointLoad(round, megatron, origin, is_restart=False)
        saved = origin.stamped(lacks=omitted_state(block))
        load.begin()
        chosen = load.chosen
        (checkpoint := tmp_path / f"iter_{until:07}").mkdir(exist_ok=True)
        (checkpoint / "mp_rank_00").mkdir(exist_ok=True)
        (checkpoint / ORIGIN_FILE).write_text(saved)
        (tmp_path / "latest_checkpointed_iteration.txt").write_text(str(until))
        return chosen and chosen.step

    return start


@pytest.mark.parametrize(("attempt", "resumed"), [(1, 4), (2, None)])
def test_other_options_apply_to_a_new_job_but_not_to_a_hot_spare(run, attempt, resumed):
    run(1, 4, load=".")
    assert run(attempt, 8, load="base", finetune=True) == resumed


def test_a_rollback_resumes_from_a_step_that_only_the_local_tier_has(run, monkeypatch):
    monkeypatch.setattr(checkpoint_search, "read_resumed_origin", lambda round: Origin(attempt="1"))
    run(1, 8, load=".")
    assert run(2, 8, local_step=6, load=".", ckpt_step=6) == 6


def test_a_checkpoint_in_the_format_zarr_is_not_taken_for_a_damaged_one(run, tmp_path):
    run(1, 4, load=".")
    shutil.rmtree(tmp_path / "iter_0000004" / "mp_rank_00")
    (tmp_path / "iter_0000004" / "embedding.weight").mkdir()
    (tmp_path / "iter_0000004" / "embedding.weight" / ".zarray").touch()
    assert run(2, 8, load=".") == 4


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(("entry", "has_common_file"), [("common_state/shard_0_1", False), ("weight", True)])
def test_a_checkpoint_that_megatron_has_saved_over_perdures_is_resumed(run, tmp_path, entry, has_common_file):
    commit(tmp_path, written_save(tmp_path, SaveId(4, 5, 1)), created=1.0)
    checkpoint = tmp_path / "iter_0000004"
    torch.save({}, checkpoint / "common.pt")
    (checkpoint / ORIGIN_FILE).write_text(Origin({"finetune": True}).to_json())
    (checkpoint / "BAD-1").touch()
    dcp.save({entry: torch.ones(1)}, checkpoint_id=checkpoint, no_dist=True)
    assert run(2, 8, load=".") == 4
    left = {path.name for path in checkpoint.iterdir() if path.suffix != ".distcp"}
    assert left - {"common.pt"} == {".metadata", "metadata.json"}
    assert ("common.pt" in left) == has_common_file


def test_the_log_corrects_the_step_that_the_controller_has_announced():
    round = MagicMock(resume=SimpleNamespace(step=7))
    load = checkpoint_loads.CheckpointLoad(round, MagicMock(), Origin(), is_restart=False)
    load._log_choice(ResumeCandidate(10, None, "save"))
    assert "resumes from step 10 in save, not from step 7" in round.log.call_args.args[0]


def test_another_experiment_does_not_resume_a_finished_one(run):
    assert [run(1, 8, lr=1), run(2, 8, lr=1), run(3, 8, lr=2)] == [None, 8, None]


def test_only_a_new_job_may_continue_without_the_optimizer(run):
    options = {"load": ".", "save_optim": False, "load_optim": False}
    run(1, 4, **options)
    with pytest.raises(CannotResume, match="--no-save-optim"):
        run(1, 8, **options)
    assert run(2, 8, **options) is None


def test_an_array_element_does_not_resume_its_sibling(run, monkeypatch):
    def element(index):
        for name, value in {"SLURM_ARRAY_JOB_ID": 9, "SLURM_ARRAY_TASK_ID": index, "PERDURE_JOB": index}.items():
            monkeypatch.setenv(name, str(value))
        return run(index, 4)

    element(1)
    with pytest.raises(CannotResume, match="array element 1"):
        element(2)
