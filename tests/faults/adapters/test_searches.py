"""A search for a learning rate or a batch size is not saved as training, and a resume keeps its result."""

import sys

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...warm import WITH_TORCH, WarmPopen
from ..decorated_trainers import PRELOADED
from ..framework_scripts import DEADLINE_S, OFFLINE, SCRIPTS, Script, library_variables  # noqa: F401
from ..unedited_trainers import script  # noqa: F401

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]


@pytest.fixture
def searching(launch, tmp_path, monkeypatch):
    def make(**options):
        monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
        run = Script(launch, tmp_path, "lightning", 1, options)
        run.command = [sys.executable, str(SCRIPTS / "searching_lightning.py")]
        run.env["PYTHONPATH"] = str(SCRIPTS)
        return run

    return make


def test_lightnings_searches_are_neither_saved_nor_repeated(searching):
    """The faults precede the second search for a rate, follow it at once and in its epoch, and follow that epoch."""
    run = searching(again=True)
    faults = {f"step {step}": "raise 0" for step in (4, 7, 10, 15)}
    job = run.run_job(faults, framework="lightning", save_interval=1, most_recent_k=2)
    assert run.digests() == run.run_alone()
    assert run.first_steps() == [1, 4, 7, 10, 15]
    assert max(line["step"] for line in job.log("checkpoint")) == 24


@pytest.mark.release
def test_lightnings_own_checkpoints_hold_the_results_of_the_searches(searching):
    run = searching(fallback=True)
    job = run.run_job({"step 11": "raise 0"}, framework="lightning")
    assert "fallback level" in job.output()
    assert run.first_steps() == [1, 10]
    assert run.digests() == run.run_alone()


@pytest.mark.release
def test_lightnings_tuner_searches_again_before_the_resume(searching):
    run = searching(tuner=True)
    run.run_job({"step 11": "raise 0"}, framework="lightning")
    assert run.first_steps() == [1, 11]
    assert run.digests() == run.run_alone()


def test_auto_find_batch_size_may_begin_again_after_some_steps(script):  # noqa: F811
    """The trainer runs out of memory after the checkpoint of step 4."""
    run = script(ranks=1, args={"auto_find_batch_size": True, "max_steps": 8})
    job = run.run_job({})
    assert not job.log("recovered")
    assert run.digests() == run.run_alone()


SEARCH = """
import torch, transformers

@perdure.huggingface.resilient
def main():
    args = transformers.TrainingArguments("out", use_cpu=True)
    transformers.Trainer(args=args, model_init=lambda: torch.nn.Linear(2, 2)).hyperparameter_search()

main()
"""


@pytest.mark.release
def test_a_hyperparameter_search_in_a_decorated_function_is_refused(launch, monkeypatch):
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    job = launch(SEARCH, nproc=1, env=OFFLINE)
    assert job.wait_end(DEADLINE_S) == ExitCode.FAILED, job.output()
    assert "search in a job of its own" in job.reason()
