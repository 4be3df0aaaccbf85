"""Jobs whose training changes what no state dict holds: a resume equals a pause, or is refused."""

import pytest

HEAD = """
import os, perdure, torch, torch.distributed as dist
from torch import nn
from trainer_kit import emit

def plain_steps(total, loader=(None,), **state):
    batches = [batch for _ in range(total) for batch in loader] if loader == (None,) else cycle(loader)
    return zip(range(1, total + 1), batches)

def cycle(loader):
    while True:
        yield from loader
"""

CHANGING = """
class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.mosaic = True
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return torch.full((4,), (index + dist.get_rank()) * (1.0 + self.mosaic))

class Cooling(nn.Module):
    temperature = 1.0
    def forward(self, inputs):
        self.temperature *= 0.9
        return inputs * self.temperature

def fit(steps, dataset, fault):
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(4, 4), Cooling(), nn.Linear(4, 1))
    model = nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.Adam(model.parameters())
    (group,), hook = optimizer.param_groups, None
    for step, batch in steps(9, model=model, optimizer=optimizer, loader=torch.utils.data.DataLoader(dataset, 2)):
        hook = hook or layers[0].register_forward_hook(lambda module, inputs, output: output.tanh())
        group["lr"] = 0.1 / step
        dist.barrier()
        if step == 5:
            fault(0)
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        if step == 7:
            dataset.mosaic = False
            fault(1)  # after the update, so that the next round begins before the switch
    return [parameter.tolist() for parameter in model.parameters()]

SURVIVOR = Rows()

@perdure.resilient
def train(round):
    def fault(index):
        if (round.index, round.rank) == (index, 1):
            raise OSError("a passing error")
    dist.init_process_group("gloo")
    emit("resumed", round, saved=round.resume and round.resume.step)
    resumed = fit(round.steps, SURVIVOR, fault)
    emit("result", round, exact=resumed == fit(plain_steps, Rows(), lambda index: None))
train()
"""

LOSING = """
@perdure.resilient
def train(round):
    total = int(os.environ["STEPS"])
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total)
    for step, _ in round.steps(total, model=model, optimizer=optimizer, scheduler=scheduler):
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        if step == 2:
            model.register_forward_hook(lambda module, inputs, output: 2 * output)
train()
"""


def test_a_rescue_and_a_fallback_are_exact(launch, tmp_path):
    job = launch(HEAD + CHANGING, nproc=2, torch=True, save=tmp_path / "save", save_interval=1000)
    assert job.wait_end(200) == 0
    assert [event.more["exact"] for event in job.events("result")] == [True, True]
    assert 4 in [event.more.get("saved") for event in job.events("resumed")], "no periodic checkpoint has this step"


def test_a_lost_hook_is_reported_and_refused_without_evidence_only_on_request(launch, tmp_path):
    def run(steps, **settings):
        job = launch(HEAD + LOSING, nproc=1, torch=True, save=tmp_path / "save", env={"STEPS": str(steps)}, **settings)
        return job.wait_end(200), " ".join(line["text"] for line in job.log()) + job.output()

    code, log = run(3)
    assert code == 0
    assert "model has other hooks" in log
    code, log = run(5, inexact_data="refuse")
    assert code == 97
    assert "accept the difference with inexact_data=allow" in log
    code, log = run(5)
    assert code == 0
    assert "may not be exact" in log
    assert "resumes from step 3" in log, "the refused job has saved nothing"
    assert "scheduler.T_max is restored to 3, although this job starts with 5" in log


DOUBTFUL = """
from perdure.tests.steady import stretch_wait_for_records

stretch_wait_for_records()

class Resampled(torch.utils.data.IterableDataset):
    def __iter__(self):
        while True:
            yield torch.tensor(list(os.urandom(4))) / 255

@perdure.resilient
def train(round):
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step, batch in round.steps(7, model=model, optimizer=optimizer, loader={loader}):
        if step == 1:
            model.register_forward_hook(lambda module, inputs, output: {factor} * output)
        optimizer.zero_grad()
        model(batch).square().sum().backward()
        optimizer.step()
        if (round.index, step) == (0, 6):
            raise OSError("after the update, so that two steps are repeated")
train()
"""


@pytest.mark.parametrize(
    ("loader", "factor", "code", "results"),
    [
        pytest.param("torch.eye(4)", 1, 0, ["verified"], id="harmless_hook"),
        pytest.param("torch.eye(4)", 2, 97, ["retried", "refused"], id="harmful_hook"),
        pytest.param("Resampled()", 1, 0, ["not_exact"], id="stream", marks=pytest.mark.not_exact),
    ],
)
def test_the_repeated_steps_decide_about_a_doubt(launch, tmp_path, loader, factor, code, results):
    source = HEAD + DOUBTFUL.format(loader=loader, factor=factor)
    job = launch(source, nproc=1, torch=True, save=tmp_path / "save", save_interval=4, async_save=False)
    assert job.wait_end(200) == code, job.output()
    assert [line["result"] for line in job.log("resume_check")] == results
    assert "may not be exact" not in job.log("ended")[0]["text"]


RESIZED = """
class Rows(torch.utils.data.Dataset):
    scale = 1.0
    def __len__(self):
        return 60
    def __getitem__(self, index):
        return torch.full((4,), self.scale)

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model, dataset = nn.Linear(4, 4), Rows()
    model.bank, model.labels = torch.zeros(2), None
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    sampler = torch.utils.data.DistributedSampler(dataset)
    loader = torch.utils.data.DataLoader(dataset, sampler=sampler, num_workers=1, multiprocessing_context="fork")
    for step, batch in round.steps(int(os.environ["STEPS"]), model=model, optimizer=optimizer, loader=loader):
        model(batch).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if model.labels is None:
            model.labels = torch.tensor([round.rank, round.world_size])
        if step == 2:
            model.bank += round.rank + 1
            model.grown = torch.ones(5_000_000 + round.rank)
            dataset.scale = 2.0
    emit("labels", round, labels=model.labels.tolist())
    emit("result", round, seen=[model.bank[0].item(), len(model.grown) % 10, dataset.scale, batch.mean().item()])
train()
"""


def test_a_new_rank_gets_the_changes_of_an_old_one_but_not_its_lazy_setup(launch, tmp_path):
    def run(steps, nproc):
        job = launch(HEAD + RESIZED, nproc=nproc, torch=True, save=tmp_path / "save", env={"STEPS": str(steps)})
        assert job.wait_end(200) == 0
        return job

    run(3, nproc=2)
    job = run(4, nproc=3)
    seen = sorted(event.more["seen"] for event in job.events("result"))
    assert seen == [[1, 0, 2, 1], [1, 0, 2, 1], [2, 1, 2, 1]]
    assert sorted(event.more["labels"] for event in job.events("labels")) == [[0, 3], [1, 3], [2, 3]]
