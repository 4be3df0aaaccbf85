"""`perdure.epochs`: a fault or stop anywhere in an epoch changes no bit of the original script's result."""

# ruff: noqa: E501

import ast
import re

import pytest

from ...suites import in_release
from ..loop_scripts import Script

pytestmark = pytest.mark.fault

LIKE_IMAGENET = """
    from tqdm import tqdm

    class Meter:
        def __init__(self):
            self.sum, self.values = 0, []

        def log_every(self, batches):
            count = 0
            for batch in batches:
                yield batch
                count += 1
            self.values.append(count)

    def train(loader, model, optimizer, epoch, scale):
        meter, total, end = Meter(), torch.zeros(()), time.time()
        teacher = copy.deepcopy(getattr(model, "module", model))
        order = torch.randperm(3)
        model.train()
        bar = tqdm(file=open(os.devnull, "w"), disable=RANK > 0)
        for i, batch in enumerate(meter.log_every(loader), 1):
            fault("step", epoch, i)
            loss = (model(batch) - teacher(batch).detach()[:, order]).square().mean() * scale * (epoch * len(loader) + i)
            loss.backward()
            if i != 3:
                optimizer.step()
                optimizer.zero_grad()
            total += loss.detach()
            meter.sum += loss.item()
            meter.values.append(i)
            end = time.time()
            bar.update()
            assert RANK > 0 or bar.n == len(meter.values)
        return meter.sum, meter.values, total.item()

    best = 0

    def main():
        global best
        model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2), nn.Linear(3, 3))
        layers, sampler = model, None
        if int(os.environ.get("WORLD_SIZE", 1)) > 1:
            dist.init_process_group("gloo")
            model, sampler = nn.parallel.DistributedDataParallel(model), DistributedSampler(DATA)
        optimizer = torch.optim.Adam(layers[2].parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
        loader = DataLoader(DATA, 2 if sampler else 4, sampler=sampler, shuffle=not sampler)
        history, decay, generator = [], 1.0, np.random.default_rng(0)
        for epoch, loader in perdure.epochs(range(1, 5), loader=loader, model=model, optimizer=optimizer, scheduler=scheduler, best=best, history=history, decay=decay, generator=generator):  # was: for epoch in range(1, 5):
            if sampler:
                sampler.set_epoch(epoch + 7)
            if epoch == 2:
                layers.zero_grad()
                optimizer.add_param_group({"params": layers[0].parameters(), "initial_lr": 0.1})
            if epoch > 1:
                scheduler.step()
            decay *= 0.9
            history.append(epoch)
            fault("before", epoch)
            scale = decay * generator.random() * random.random() * layers[2].bias.abs().sum().item()
            result = train(loader, model, optimizer, epoch, scale)
            model.eval()
            fault("after", epoch)
            best = max(best, sum(model(batch).sum().item() for batch in loader))
            history.append(result)
        report(model, best, history)

    main()
    """


def test_an_epoch_loop_resumes_at_every_kind_of_place(launch, tmp_path):
    script = Script(launch, tmp_path, LIKE_IMAGENET)
    expected = script.run_alone(is_edited=False)
    assert script.run_alone(is_edited=True) == expected
    places = ["step 1 2", "step 1 5", "before 2", "step 2 2", "step 2 4", "after 2", "step 3 1", "step 3 3", "after 4"]
    faults = dict.fromkeys(places, "raise") | {"step 4 3": "kill"}
    assert script.run_job(faults, exit_interval=14) == {}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)
    assert "WARN" not in re.sub(r".*(FAULT|NO_RESCUE|SLOW|fork server|injected).*", "", script.job.output())


def test_the_ranks_of_an_epoch_loop_survive_a_death(launch, tmp_path):
    script = Script(launch, tmp_path, LIKE_IMAGENET)
    expected = script.run_original(2)
    faults = {"step 1 3": "raise", "step 2 3": "kill", "after 3": "raise", "step 4 2": "raise"}
    assert script.run_job(faults, nproc=2, save_interval=100) == expected
    script.assert_struck(faults)


BATCH_LOOPS = {
    "zip": "for batch, weight in zip(loader, range(1, 9)):",
    "islice": "for weight, batch in itertools.islice(enumerate(loader), 4):",
    "next": "for weight in range(5):\n            batch = next(batches := batches if weight else iter(loader))",
    "while": "batches, weight = iter(loader), 0\n        while weight < len(loader):\n            batch = next(batches)\n            weight += 1",
    "iterator": "other = iter(range(9))\n        for batch in loader:\n            weight = next(other)",
    "prefetcher": "for weight, batch in enumerate(ahead(loader)):",
    "break": "for weight, batch in enumerate(loader):\n            if weight == 4:\n                break",
    "peek": "first = next(iter(loader))\n        for weight, batch in enumerate(loader):\n            batch = batch + first",
}
INLINE = """
    def ahead(batches):
        held = []
        for batch in batches:
            held.append(batch)
            if len(held) > 1:
                yield held.pop(0)
        yield from held

    model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2))
    optimizer = torch.optim.Adam(model.parameters())
    loader = DataLoader(DATA, 4, shuffle=True)
    step, totals = 0, []
    for epoch, loader in perdure.epochs(3, loader=loader, model=model, optimizer=optimizer, step=step, totals=totals):  # was: for epoch in range(3):
        total = 0.0
        BATCH_LOOP
            step += 1
            fault("step", step)
            optimizer.zero_grad()
            loss = model(batch).square().mean() * weight
            loss.backward()
            optimizer.step()
            total += loss.item()
        totals.append(total)
    report(model, totals)
    """


@pytest.mark.parametrize(
    "kind", ["zip", "prefetcher", "peek", "while", *map(in_release, ("islice", "next", "iterator", "break"))]
)
def test_any_batch_loop_resumes_exactly(launch, tmp_path, kind):
    script = Script(launch, tmp_path, INLINE.replace("BATCH_LOOP", BATCH_LOOPS[kind]))
    expected = script.run_alone(is_edited=False)
    faults = {"step 3": "raise", "step 8": "raise", "step 11": "raise"}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)
    waits = "nothing is saved until the epoch's end" in script.job.output()
    assert waits == (kind not in ("break", "peek", "while"))


def test_a_python_with_unknown_loops_saves_at_the_ends_of_epochs(launch, tmp_path):
    unknown_python = """
    from perdure.worker_runtime.cpython import self_test, wrappers
    self_test.untested_python = lambda version: "untested"
    self_test.works.cache_clear()
    wrappers.Wrappers.set_counts = lambda self, counts: None
    """
    source = INLINE.replace("BATCH_LOOP", "for weight, batch in enumerate(loader):")
    script = Script(launch, tmp_path, unknown_python + source)
    faults = {"step 8": "raise"}
    assert script.run_job(faults) == script.run_alone(is_edited=False)
    script.assert_struck(faults)


def test_a_batch_loop_over_the_wrong_loader_is_refused(launch, tmp_path):
    source = INLINE.replace("BATCH_LOOP", "for weight, batch in enumerate(loader):").replace(
        "epoch, loader in", "epoch, _ in"
    )
    script = Script(launch, tmp_path, source)
    script.run_job({}, code=1)
    assert "epoch 0 has not iterated over the loader that perdure.epochs yields" in script.job.output()
    assert "failed in round" not in script.job.output()
    assert not script.job.log("planned")


WITH_METRICS = """
    from safetensors.torch import load_file, save_file

    import collections
    from tqdm.auto import tqdm

    class Smoothed:
        def __init__(self):
            self.window, self.total = collections.deque(maxlen=3), 0.0

    class Trainer:
        def __init__(self):
            self.model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2))
            self.optimizer = torch.optim.Adam(self.model.parameters())
            self.scaler = torch.GradScaler("cpu", growth_interval=3)
            self.loader = DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 1, 0))
            self.step, self.history = 0, []

        def train_epoch(self, epoch):
            meters, predictions = collections.defaultdict(Smoothed), []
            bar = enumerate(self.loader)
            bar = tqdm(bar, total=len(self.loader), file=open(os.devnull, "w"))
            for i, batch in bar:
                self.step += 1
                fault("step", self.step)
                output = self.model(batch)
                self.scaler.scale(output.square().mean()).backward()
                self.scaler.step(self.optimizer)
                self.scaler.update()
                self.optimizer.zero_grad()
                outputs = output.detach() if i == 0 else torch.cat([outputs, output.detach()])
                if i == 1:
                    second = output.sum().item()
                predictions.extend(output.flatten().tolist() * 6000)
                meters["sum"].window.append(output.sum().item())
                meters["sum"].total += output.sum().item()
            return outputs.sum().item(), second, sum(predictions), vars(meters["sum"])

        def fit(self):
            for epoch, self.loader in perdure.epochs(4, loader=self.loader, model=self.model, optimizer=self.optimizer, scaler=self.scaler, step=self.step, history=self.history):  # was: for epoch in range(4):
                if epoch == 1:
                    continue
                torch.save(self.model.state_dict(), f"start {epoch}")
                save_file(self.model.state_dict(), f"start {epoch}.safetensors")
                if isinstance(self.loader, DataLoader):
                    self.loader.sampler.set_epoch(epoch)
                self.history.append(self.train_epoch(epoch))
            starts = [torch.load(f"start {epoch}")["0.bias"].tolist() for epoch in (0, 2, 3)]
            starts += [load_file(f"start {epoch}.safetensors")["0.bias"].tolist() for epoch in (0, 2, 3)]
            report(self.model, self.history, self.scaler.get_scale(), starts)

    Trainer().fit()
    """


def test_an_epoch_keeps_its_metrics_and_its_files(launch, tmp_path):
    script = Script(launch, tmp_path, WITH_METRICS)
    expected = script.run_alone(is_edited=False)
    faults = {"step 3": "raise", "step 10": "raise", "step 15": "kill"}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)
    assert "may not be exact" not in script.job.output()


def inline(before, inside):
    """Return `INLINE` with a statement before a plain batch loop, and one at its top."""
    return INLINE.replace(
        "BATCH_LOOP", f"{before}\n        for weight, batch in enumerate(loader):\n            {inside}"
    )


def test_an_integer_of_the_epoch_that_equals_the_rank_is_restored_and_the_process_id_is_not(launch, tmp_path):
    before = "pid = os.getpid(); boost = int(model[0].bias.equal(first))"
    source = inline(before, "assert pid == os.getpid(); weight += boost")
    script = Script(launch, tmp_path, source.replace("totals = 0, []", "totals, first = 0, [], model[0].bias.clone()"))
    expected = script.run_alone(is_edited=False)
    assert script.run_job({"step 4": "raise"}) == expected


@pytest.mark.release
def test_a_flag_that_the_epoch_sets_to_its_earlier_value_is_saved(launch, tmp_path):
    source = inline("is_late = False", "is_late = is_late or step == 11\n            weight += is_late")
    script = Script(launch, tmp_path, source)
    expected = script.run_alone(is_edited=False)
    assert script.run_job({"step 14": "raise"}) == expected


def test_a_resume_without_a_variable_of_the_epoch_is_in_doubt(launch, tmp_path):
    script = Script(launch, tmp_path, inline("hooks = []", "hooks.append(lambda: 0)"))
    script.run_job({}, exit_interval=2)
    assert "A resume within such an epoch may not be exact" in script.job.output()
    script.run_job({})
    assert "may not be exact" in script.job.log("ended")[0]["text"]
    assert "script['hooks'] has other contents" in script.job.output()


@pytest.mark.release
def test_a_list_that_is_slow_to_copy_costs_only_the_rescue(launch, tmp_path):
    source = inline("kept = []", "kept += torch.rand(8000 * (step == 0)).unbind()").replace("epochs(3", "epochs(1")
    source = source.replace("DataLoader(DATA, 4", "DataLoader(DATA, 1").replace("range(3)", "range(1)")
    script = Script(launch, tmp_path, source.replace("totals.append(total)", "totals.append(sum(kept).item())"))
    expected = script.run_alone(is_edited=False)
    assert script.run_job({"step 19": "raise"}, save_interval=12) == expected


WITH_GARBAGE = """
    import gc

    class Stream:
        def __iter__(self):
            open("reading", "x").close()
            try:
                yield from DATA.split(4)
            finally:
                os.remove("reading")

    @perdure.resilient
    def main(round):
        gc.disable()
        model = nn.Linear(3, 3)
        optimizer = torch.optim.Adam(model.parameters())
        for epoch, loader in round.epochs(1, loader=Stream(), model=model, optimizer=optimizer):
            garbage = [loader, enumerate(loader)]
            garbage.append(garbage)
            for i, batch in garbage[1]:
                fault("step", i)
                model(batch).sum().backward()
                optimizer.step()
                optimizer.zero_grad()

    main()
    """


def test_the_garbage_of_a_script_does_not_keep_its_loader_running(launch, tmp_path):
    script = Script(launch, tmp_path, WITH_GARBAGE)
    faults = {"step 1": "raise", "step 3": "raise"}
    script.run_job(faults, max_restarts=2)
    script.assert_struck(faults)


@pytest.mark.release
def test_an_epoch_continues_in_a_world_of_another_size(launch, tmp_path):
    source = LIKE_IMAGENET.replace("range(1, 5)", "range(1, 3)")
    source = source.replace("return meter.sum, meter.values, total.item()", "return meter.values")
    script = Script(launch, tmp_path, source.replace("> 1:\n            dist", "> 0:\n            dist"))
    script.run_job({}, nproc=2, exit_interval=2)
    _, values = script.run_job({})["result 0"].split(maxsplit=1)
    _, (first_epoch, (*indices, batches_run), second_epoch, _) = ast.literal_eval(values)
    assert (first_epoch, second_epoch) == (1, 2)
    # Two steps of two ranks have used four batches of one rank, and the count follows that position.
    assert indices == [1, 2, *range(5, 11)]
    assert batches_run == len(indices)


@pytest.mark.release
def test_an_epoch_on_gpus_resumes_exactly(launch_on_gpus, tmp_path):
    source = WITH_METRICS.replace('"cpu"', '"cuda"').replace("nn.Dropout(0.2))", "nn.Dropout(0.2)).cuda()")
    source = source.replace("self.model(batch)", "self.model(batch.cuda())").replace(
        "(self.model, self.h", "(self.model.cpu(), self.h"
    )
    script = Script(launch_on_gpus, tmp_path, source)
    expected = script.run_original(1)
    faults = {"step 3": "raise", "step 9": "raise"}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)
