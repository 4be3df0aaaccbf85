"""Scripts with the loaders of nanochat, litgpt and picotron: a generator that can seek, litdata, and an endless DataLoader."""

# ruff: noqa: E501

import textwrap

import pytest

from ...integrations.extra_packages import python_path
from ...warm import WITH_TORCH, WarmPopen
from ...worker_runtime.training.data.manual import manual_example
from ..decorated_trainers import PRELOADED
from ..loop_scripts import Script

pytestmark = pytest.mark.fault

TAKEN_WITH_NEXT = """
    def read(position):
        for row in itertools.count(position):
            with open("rows", "a") as rows:
                print(row, file=rows)
            yield DATA[row % 20], row + 1

    class MicroBatches(DataLoader):
        def __init__(self):
            self.per_step = 2
            super().__init__(DATA, 4, sampler=DistributedSampler(DATA, 1, 0), collate_fn=self.stack)

        def stack(self, samples):
            return torch.stack(samples)

        def __iter__(self):
            return self

        def __next__(self):
            if self._iterator is None:
                self._iterator = super().__iter__()
            for batch in self._iterator:
                return batch
            self.sampler.set_epoch(self.sampler.epoch + 1)
            self._iterator = None
            return next(self)

    model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2))
    optimizer = torch.optim.Adam(model.parameters())
    micro = perdure.ResumableLoader(MicroBatches())  # was: micro = MicroBatches()
    batches = iter(perdure.ResumableLoader(Batches()))  # was: batches = (batch for batch, _ in read(0))
    ahead = next(batches)
    for step, _ in perdure.steps(12, model=model, optimizer=optimizer, micro=micro, batches=batches, ahead=ahead):  # was: for step in range(1, 13):
        fault("step", step)
        optimizer.zero_grad()
        for _ in range(micro.per_step):
            (model(next(micro)) - ahead).square().mean().backward()
            ahead = next(batches)
        optimizer.step()
    report(model)
    """

IN_FABRIC = """
    os.environ["LITDATA_DISABLE_VERSION_CHECK"] = "1"
    import litdata
    from lightning.fabric.wrappers import _FabricDataLoader

    if not os.path.exists("chunks"):
        cache = litdata.streaming.Cache("chunks", chunk_size=5)
        for row in range(20):
            cache[row] = row
        cache.done()
        cache.merge()

    def collate(rows):
        with open("rows", "a") as file:
            print(*rows, file=file)
        return DATA[rows]

    class Cycle:
        def __init__(self, source):
            self.source, self.batches = source, ()

        def __iter__(self):
            return self

        def __next__(self):
            for batch in self.batches:
                return batch
            self.batches = iter(self.source)
            return next(self.batches)

    model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2))
    optimizer = torch.optim.Adam(model.parameters())
    loader = _FabricDataLoader(litdata.StreamingDataLoader(litdata.StreamingDataset("chunks", shuffle=True), batch_size=2, collate_fn=collate))
    state = {"model": model, "optimizer": optimizer, "train_dataloader": loader, "iter_num": 0}
    for step, batch in perdure.steps(20, loader=loader, state=state):  # was: for step, batch in zip(range(1, 21), Cycle(loader)):
        fault("step", step)
        state["iter_num"] += 1
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    report(model, state["iter_num"])
    """


def test_the_manuals_generator_seeks_and_a_wrapped_iterator_keeps_its_next(launch, tmp_path):
    script = Script(launch, tmp_path, manual_example() + textwrap.dedent(TAKEN_WITH_NEXT))
    expected = script.run_alone(is_edited=False)
    (script.work / "rows").unlink()
    faults = {"step 6": "raise", "step 10": "kill"}
    assert script.run_job(faults, exit_interval=3) == {}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)
    assert (script.work / "rows").read_text().split().count("1") == 1


@pytest.fixture
def in_fabric(monkeypatch):
    """Return the source of the script with litdata. Its processes start with Lightning imported."""
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    return f"import sys\nsys.path.append({python_path('loaders')!r})\n" + textwrap.dedent(IN_FABRIC)


@pytest.mark.xdist_group("integrations")
def test_litdata_seeks_inside_fabrics_wrapper_that_is_also_in_the_state(launch, tmp_path, in_fabric):
    script = Script(launch, tmp_path, in_fabric)
    expected = script.run_original(1)
    (script.work / "rows").unlink()
    faults = {f"step {step}": "raise" for step in (7, 11, 14)}
    assert script.run_job(faults, exit_interval=3) == {}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)
    first, *later = (script.work / "rows").read_text().splitlines()
    assert first not in later


@pytest.mark.xdist_group("integrations")
def test_a_loader_in_the_state_is_not_advanced_twice_by_the_iterator_around_it(launch, tmp_path, in_fabric):
    script = Script(launch, tmp_path, in_fabric.replace("=loader,", "=Cycle(loader),"))
    expected = script.run_original(1)
    faults = {"step 7": "raise", "step 14": "raise"}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)
