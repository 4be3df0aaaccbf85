"""A finished training stays finished, and a job that outruns its data keeps its checkpoints."""

import sys
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.data_order import BUILD_LOADERS
from perdure.integrations.megatron.end_of_data import SAMPLER, SAMPLER_MODULES, watch_end_of_data
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import ErrorOrigin
from perdure.protocol.patching.patches import Patches
from perdure.worker_runtime.rank.error_origin import origin_of

from ...suites import in_release
from . import lm_jobs
from .jobs import BRIDGES, DEADLINE_S, options, reports, resumed_from

SAMPLES = 24
"""The length of the blend in all these tests. It has no weights, so Megatron does not repeat its samples."""
SPLIT = "1,49,50"


@pytest.fixture
def start(monkeypatch):
    """Return a function that builds a stand-in of Megatron's sampler, and gives its position or the error's origin."""

    def set_up(sampler, total_samples, consumed_samples):
        assert consumed_samples < total_samples
        sampler.position = consumed_samples

    sampler = type(SAMPLER, (), {"__init__": set_up, "__module__": "megatron"})
    monkeypatch.setitem(sys.modules, SAMPLER_MODULES[0], SimpleNamespace(**{SAMPLER: sampler}))

    def run(step, last_step, *, build=None, train=lambda: None, skip_train=False, kind="single"):
        config = SimpleNamespace(validation=SimpleNamespace(skip_train=skip_train))
        config.dataset = SimpleNamespace(dataloader_type=kind)
        module = SimpleNamespace(**{BUILD_LOADERS: build or (lambda: sampler(SAMPLES, consumed_samples=4 * step))})
        try:
            with Patches() as patches:
                watch_end_of_data(patches, module, SimpleNamespace(step=step, last_step=last_step, config=config))
                position = getattr(module, BUILD_LOADERS)().position
                train()
        except Exception as error:
            return origin_of([error], str(error))
        return position

    return run


def test_only_a_start_without_a_step_gets_a_sampler_without_samples(start):
    assert start(3, 6) == 12
    assert start(6, 6) == 0
    assert start(6, 5) == 0
    assert start(6, 9, skip_train=True) == 0
    assert start(6, 9) is ErrorOrigin.END_OF_DATA


def test_a_loader_that_ends_in_a_step_is_the_end_of_the_data(start):
    assert start(3, 9, train=lambda: next(iter(()))) is ErrorOrigin.END_OF_DATA
    assert start(3, 9, train=lambda: sum(next(iter(())) for _ in "a")) is ErrorOrigin.END_OF_DATA
    assert start(3, 9, train=lambda: 1 / 0) is None


def test_an_external_loader_that_ends_may_have_met_an_outage(start):
    assert start(3, 9, train=lambda: next(iter(())), kind="external") is ErrorOrigin.END_OF_STREAM


def test_only_an_external_loader_may_fail_to_build_because_of_a_checkpoint(start):
    assert start(3, 9, build=lambda: 1 / 0) is ErrorOrigin.DATA_SETUP
    assert start(3, 9, build=lambda: 1 / 0, kind="external") is None
    assert start(3, 9, build=lambda: bytearray(1 << 60)) is ErrorOrigin.MEMORY


def checkpoint_files(job):
    return {path: path.stat().st_mtime_ns for path in job.home.glob("checkpoints/iter_*/*")}


def check_chain(run):
    """run: starts a job with this number of steps, and returns it. The blend has samples for six."""

    def ended(steps, code):
        job = run(steps)
        assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
        assert not job.log("struck")
        return job

    files = checkpoint_files(ended(5, 0))
    assert files
    job = ended(5, 0)
    assert not job.log("fault")
    assert "on test set" in job.output()
    assert "the training continues" not in job.output()
    assert checkpoint_files(job) == files
    assert resumed_from(job) == [0, 5]
    first, second = reports(job, "end")
    assert first["weights"] == second["weights"]

    job = ended(9, ExitCode.NO_PROGRESS)
    assert "StopIteration" in job.output()
    assert "the data has ended" in job.output()
    assert "fix the program" not in job.output()
    assert "without the fork server" not in job.output()
    assert len(job.log("fault")) <= 3
    assert files.items() <= checkpoint_files(job).items()
    assert min(resumed_from(job)[1:]) == 5


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize("writer", [{}, in_release(BRIDGES)], ids=["perdure", "megatron"])
def test_bridge_keeps_a_finished_training(pretrain, writer):
    def run(steps):
        train = {"train_iters": None, "train_samples": 4 * steps}
        scheduler = {"lr_warmup_iters": 0, "lr_decay_iters": None}
        dataset = {"blend": [["corpus", "corpus"], None], "split": SPLIT}
        return pretrain(options("dp", train=train, scheduler=scheduler, dataset=dataset, checkpoint=writer), nproc=1)

    check_chain(run)


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
def test_megatron_lm_keeps_a_finished_training(pretrain):
    arguments = "--save checkpoints --load checkpoints --save-interval 4 --override-opt-param-scheduler"
    arguments += f" --data-path corpus corpus --split {SPLIT}"

    def run(steps):
        return pretrain({"arguments": f"{arguments} --train-iters {steps}"}, script=lm_jobs.SCRIPT, nproc=1)

    check_chain(run)


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.xdist_group("bridge")
def test_a_local_checkpoint_of_the_last_step_does_not_replace_the_final_one(pretrain):
    local = {"non_persistent_ckpt_type": "local", "non_persistent_local_ckpt_dir": "local"}
    checkpoint = BRIDGES | local | {"non_persistent_save_interval": 3, "save_interval": 500}

    def run():
        job = pretrain(options("dp", train={"train_iters": 3}, checkpoint=checkpoint), nproc=1)
        assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
        return job

    files = checkpoint_files(run())
    assert files
    job = run()
    assert "step 3 (local tier)" in job.output()
    assert checkpoint_files(job) == files
