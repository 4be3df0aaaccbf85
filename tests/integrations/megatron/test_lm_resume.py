"""Which checkpoint a round of Megatron-LM resumes from."""

from types import SimpleNamespace

import pytest

from perdure.integrations.megatron import lm_resume
from perdure.integrations.megatron.checkpoint_origin import FULL_LOAD, ORIGIN_FILE, Origin
from perdure.integrations.megatron.checkpoint_ranks import CannotResume
from perdure.protocol.settings import Settings


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that starts a round, saves the step `until`, and returns the step that it has resumed from."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lm_resume, "from_rank_zero", lambda function: function())
    monkeypatch.setattr(lm_resume, "refuse_resume", CannotResume)

    def start(attempt, until, local_step=None, **given):
        options = dict.fromkeys(("load", "pretrained_checkpoint", "non_persistent_ckpt_type")) | FULL_LOAD
        options |= {"save": ".", "save_optim": True, "save_rng": True, "train_iters": 8} | given
        local = local_step and SimpleNamespace(step=local_step, local=True, world_size=2)
        settings = Settings(ckpt_step=options["ckpt_step"])
        round = SimpleNamespace(attempt_id=attempt, rank=1, world_size=2, resume=local, settings=settings)
        resume = lm_resume.MegatronResume(round, SimpleNamespace(**options), SimpleNamespace(**options))
        chosen = resume._choose()
        (checkpoint := tmp_path / f"iter_{until:07}").mkdir(exist_ok=True)
        (checkpoint / ORIGIN_FILE).write_text(resume._origin.stamped())
        (tmp_path / "latest_checkpointed_iteration.txt").write_text(str(until))
        return chosen and chosen.step

    return start


@pytest.mark.parametrize(("attempt", "resumed"), [(1, 4), (2, None)])
def test_other_options_apply_to_a_new_job_but_not_to_a_hot_spare(run, attempt, resumed):
    run(1, 4, load=".")
    assert run(attempt, 8, load="base", finetune=True) == resumed


def test_a_rollback_resumes_from_a_step_that_only_the_local_tier_has(run, monkeypatch):
    monkeypatch.setattr(lm_resume, "read_resumed_origin", lambda round: Origin(attempt="1"))
    run(1, 8, load=".")
    assert run(2, 8, local_step=6, load=".", ckpt_step=6) == 6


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
