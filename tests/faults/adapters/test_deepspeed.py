"""DeepSpeed, used directly in a resilient function: engines are restored exactly, or refused at once."""

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...integrations.extra_packages import python_path
from ...suites import in_release
from ...warm import WITH_TORCH, WarmPopen
from ..framework_scripts import DEADLINE_S, SHIM, WITH_DEEPSPEED, Script, library_variables  # noqa: F401

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("deepspeed"), pytest.mark.xdist_group("integrations")]


@pytest.fixture(autouse=True)
def _preload(monkeypatch, library_variables):  # noqa: F811
    monkeypatch.setattr(WarmPopen, "imports", (python_path("deepspeed"), *WITH_TORCH, *WITH_DEEPSPEED))


@pytest.mark.parametrize(("loop", "interval"), [in_release("own", 2), ("steps", 3)])
def test_every_zero_stage_survives_faults_and_a_stop_exactly(launch, tmp_path, loop, interval):
    """The steps here are microbatches, so with `round.steps` the first checkpoint is due while gradients accumulate."""
    run = Script(launch, tmp_path, "deepspeed", 2, {"loop": loop})
    faults = {"step 8": "raise 1", "step 10": "kill 1", "step 11": "preempt 0"}
    job = run.run_job(faults, ExitCode.TERMINATED, save_interval=interval)
    assert "cannot recover in process" not in job.output()
    assert "leaked" not in job.output()
    stopped, first = run.last_step(), run.first_steps()
    assert len(first) == 3, "rank 0 keeps its process, and agrees with the new one of rank 1"
    assert min(first[1:]) > 1
    run.run_job({}, save_interval=interval)
    assert run.first_steps() == [stopped + 1]
    assert run.digests() == run.run_alone()


REFUSED = f"""
    import dataclasses, pytest, torch
    from {SHIM} import deepspeed

    def build(stage, **zero):
        model = torch.nn.Linear(4, 4)
        config = {{"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 2}}
        config["zero_optimization"] = {{"stage": stage, "reduce_bucket_size": 100, **zero}}
        return deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)[0]

    def micro_step(engine):
        engine.backward(engine(torch.ones(1, 4)).sum())
        engine.step()

    @dataclasses.dataclass
    class Holder:
        engine: object

    @perdure.resilient
    def train(round):
        deepspeed.init_distributed("gloo")
        engine, sharded = build(2), build(3)
        if round.resume is not None:
            with pytest.raises(perdure.StateMismatch, match="resume with the world size, model and configuration"):
                round.checkpointer.restore({{"engine": build(1)}})
            round.checkpointer.restore({{"engine": engine}})
            with pytest.raises(perdure.UnsavableState, match="has ended while DeepSpeed was accumulating"):
                micro_step(engine)
            return
        for state, text in (
            ({{"model": engine.module, "optimizer": engine.optimizer}}, "pass the engine"),
            ({{"model": engine.module, "optimizer": engine.basic_optimizer}}, "pass the engine"),
            ({{"model": sharded.module, "other": engine}}, "pass the engine"),
            ({{"model": torch.nn.Sequential(engine)}}, "pass the engine"),
            ({{"holder": Holder(engine)}}, "an entry of its own"),
            ({{"engine": build(2, elastic_checkpoint=True)}}, "elastic_checkpoint.*save_checkpoint"),
        ):
            with pytest.raises(perdure.UnsavableState, match=text):
                round.checkpointer.check(state)
        micro_step(engine)
        with pytest.raises(perdure.UnsavableState, match="is accumulating gradients"):
            round.checkpointer.save(1, {{"engine": engine}})
        round.checkpointer.save(1, {{"engine": engine}}, last=True)

    train()
"""


def test_what_cannot_be_restored_is_refused(launch, tmp_path):
    for _ in ("saves", "resumes"):
        job = launch(REFUSED, nproc=1, torch=True, save=tmp_path / "saved", max_restarts=0)
        assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    job = launch(REFUSED, nproc=2, torch=True, save=tmp_path / "saved", max_restarts=0)
    assert job.wait_end(DEADLINE_S) != 0
    assert "a DeepSpeed engine, which cannot be resharded" in job.output()


EXPORTED = f"""
    import torch
    from safetensors.torch import load_file
    from {SHIM} import deepspeed
    from perdure.cli.main import main

    def build(stage):
        # The partitions of the last layer are padded, and those of the frozen one are large and equal.
        model = torch.nn.Sequential(torch.nn.Embedding(40_000, 3), torch.nn.Linear(3, 3), torch.nn.Linear(3, 1))
        torch.nn.init.ones_(model[0].weight).requires_grad_(False)
        model.insert(1, model[1])
        model.register_buffer("count", torch.tensor(7))
        config = {{"train_micro_batch_size_per_gpu": 1, "bf16": {{"enabled": stage == 2}}}}
        config["zero_optimization"] = {{"stage": stage, "reduce_bucket_size": 100}}
        return deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model[1:].parameters()), config=config)[0]

    @perdure.resilient
    def train(round):
        deepspeed.init_distributed("gloo")
        engines = {{"model": build(3), "second": build(2)}}
        for engine in engines.values():
            engine.backward(engine(torch.tensor([round.rank])).sum())
            engine.step()
        perdure.checkpoint_io.save(engines, checkpoint_id=os.environ["SAVED"])
        for name, engine in engines.items():
            to = f"{{os.environ['SAVED']}}-{{name}}-{{round.rank}}"
            assert main(["checkpoints", "export", "--save", os.environ["SAVED"], "--entry", name, to]) == 0
            with deepspeed.zero.GatheredParameters(list(engine.parameters())):
                found = load_file(f"{{to}}/model.safetensors")
                torch.testing.assert_close(found, dict(engine.module.state_dict()), rtol=0, atol=0)

    import perdure.checkpoint_io
    train()
"""


def test_an_export_joins_the_partitions(launch, tmp_path):
    job = launch(EXPORTED, nproc=2, torch=True, env={"SAVED": str(tmp_path / "saved")}, max_restarts=0)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
