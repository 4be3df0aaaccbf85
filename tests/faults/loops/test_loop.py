"""`round.steps` in real jobs. tests/worker_runtime/training/loop has the variants."""

import pytest

from ...mentions import Mentions

pytestmark = pytest.mark.fault

TRAINER = """
import torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, random_split

DATA = torch.arange(120.0).reshape(40, 3).sin()
if "SEED" in os.environ:  # a new process has other generators
    torch.manual_seed(os.getpid() if has_flag("begun") else 0)

def fault(round, index, wanted):
    return "FAULTS" in os.environ and (round.index, round.rank) == (index, 1) and wanted

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    data, _ = random_split(DATA, [20, 20])
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2)))
    optimizer = torch.optim.Adam(model.parameters())
    scheduler, stats = torch.optim.lr_scheduler.StepLR(optimizer, 1), {"losses": []}
    loader = DataLoader(data, 2, sampler=DistributedSampler(data))
    loop = round.steps(99, model=model, optimizer=optimizer, scheduler=scheduler, stats=stats, loader=loader)
    emit("resumed", round, step=loop.step)
    for step, batch in loop:
        set_flag("begun")
        assert not fault(round, 0, step == 4)
        loss = model(batch).square().mean()
        loss.backward()
        if fault(round, 1, step == 7):
            os.kill(os.getpid(), signal.SIGKILL)
        if step % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
        if loop.ends_epoch:
            assert not fault(round, 2, step == 10)
            scheduler.step()
            stats["losses"].append(loss.item())
        if step == 15:
            break
    optimizer.step()
    round.checkpointer.finish()
    dist.barrier()
    assert not fault(round, 0, True)
    emit("result", round, values=[loop.step, stats, [each.tolist() for each in model.parameters()]])

train()
"""


def results(job):
    assert job.wait_end() == 0, job.output()
    return {each.rank: each.more["values"] for each in job.events("result")}


def resumed(job):
    return [each.more["step"] for each in job.events("resumed", rank=0)]


def test_faults_a_stop_and_new_launches_do_not_change_the_result(launch, tmp_path):
    expected = results(launch(TRAINER, nproc=2, env={"SEED": "1"}))
    options = {"nproc": 2, "save": tmp_path / "saves", "save_interval": 3, "on_busy": "wait"}

    stopped = launch(TRAINER, env={"SEED": "1", "FAULTS": "1"}, exit_interval=13, **options)
    assert results(stopped) == {}, "the code after the loop must not run at a stop"
    assert resumed(stopped)[:3] == [0, 2, 6], stopped.output()
    assert (tmp_path / "saves" / "iter_0000004").exists(), "step 3 was due, but has only accumulated gradients"

    continued = launch(TRAINER, env={"FAULTS": "1"}, **options)
    assert results(continued) == expected
    assert resumed(continued) == [14, 15], continued.output()


@pytest.mark.parametrize("arguments", [{}, pytest.param({"keep_global_batch": True}, marks=pytest.mark.release)])
def test_another_world_keeps_the_global_batch_of_a_loop(launch, tmp_path, arguments):
    source = """
        import torch.distributed as dist
        from torch.utils.data import DataLoader, DistributedSampler

        @perdure.resilient
        def train(round):
            dist.init_process_group("gloo")
            loader = DataLoader(range(24), 2, sampler=DistributedSampler(range(24)))
            for step, batches in round.steps(epochs=1, accumulate=2, loader=loader, **ARGUMENTS):
                loss = sum(batches) / len(batches)
                emit("step", round, step=step, samples=[each.item() for batch in batches for each in batch])

        train()
        """
    steps = {}
    for options in ({"nproc": 2, "exit_interval": 1}, {"nproc": 1}):
        job = launch(source.replace("ARGUMENTS", repr(arguments)), save=tmp_path / "saves", **options)
        assert job.wait_end() == 0, job.output()
        for each in job.events("step"):
            steps.setdefault(each.more["step"], []).extend(each.more["samples"])
    assert "len(batches) is now 4 instead of 2" in job.output()
    assert {step: len(samples) for step, samples in steps.items()} == {1: 8, 2: 8, 3: 8}
    assert {each for samples in steps.values() for each in samples} == set(range(24))


def test_the_loop_resumes_from_a_hand_written_one_and_restores_plain_values_in_place(launch, tmp_path):
    source = """
        import torch, types

        @perdure.resilient
        def train(round):
            state = {"stats": {"sum": 0.0}, "steps": [], "best": types.SimpleNamespace(step=0), "seen": set()}
            for step, _ in round.steps(2, **state) if round.resume else [(1, None)]:
                state["stats"]["sum"] += torch.ones(())
                state["stats"][f"weights{step}"] = {"bias": torch.ones(2)}
                state["steps"].append(step)
                state["seen"].add(step)
                state["best"].step += 1
            if not round.resume:
                round.checkpointer.save(1, perdure.exact_state(**state))
                wait_flag("committed")
                raise OSError("injected")
            stats, steps, best, seen = state.values()
            emit("result", round, values=[len(stats), stats["sum"].item(), steps, best.step, sorted(seen)])

        train()
        """
    job = launch(source, nproc=1, save=tmp_path / "saves")
    job.wait_log("checkpoint", "step 1 ")
    job.set_flag("committed")
    assert results(job) == {0: [3, 2, [1, 2], 2, [1, 2]]}


def test_a_break_on_one_rank_is_named_and_a_long_evaluation_is_no_hang(launch, tmp_path):
    source = """
        import torch.distributed as dist
        from torch.utils.data import DataLoader

        @perdure.resilient
        def train(round):
            dist.init_process_group("gloo")
            emit("resumed", round, step=round.resume and round.resume.step)
            loop = round.steps(9)
            for step, _ in loop:
                dist.barrier()
                if (round.index, round.rank, step) == (1, 1, 2):
                    for _ in DataLoader(range(70)):
                        time.sleep(0.1)
                    with loop.evaluating():
                        time.sleep(7)  # longer than soft_timeout
                if step == 2 and (round.index or round.rank == 0):
                    break
            emit("result", round, values=round.index)

        train()
        """
    options = {"save": tmp_path / "saves", "save_interval": 2, "standby_interval": "auto"}
    job = launch(source, nproc=2, soft_timeout=6, hard_timeout=30, **options)
    assert results(job) == {0: 1, 1: 1}, job.output()
    assert resumed(job) == [None, 1], "the standby checkpoint"
    assert job.output() == Mentions("waiting for ranks [1]", "same step")
