"""Generators that a script passes to `perdure.steps` or `perdure.epochs` under their own names, and iterators."""

# ruff: noqa: E501

import pytest

from ...mentions import Mentions
from ..loop_scripts import Script

pytestmark = pytest.mark.fault

STEPS = """
    rng = np.random.default_rng(0)
    epoch = 0

    def cycle(loader):
        global epoch
        while True:
            yield from loader
            epoch += 1

    def scales():
        while True:
            yield rng.random()

    model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2))
    optimizer = torch.optim.Adam(model.parameters())
    batches = cycle(DataLoader(DATA, 8, shuffle=True))
    factors = scales()
    given = {"targets": 0}

    def targets():
        while True:
            given["targets"] += 1
            yield torch.randn(3)

    validation = (torch.randn(4, 3) for _ in range(9))
    X, score = next(batches), 0.0
    for step, target in perdure.steps(12, loader=targets(), given=given, model=model, optimizer=optimizer, batches=batches, factors=factors, validation=validation, X=X, score=score, epoch=epoch, rng=rng):  # was: for step, target in zip(range(1, 13), targets()):
        fault("step", step)
        optimizer.zero_grad()
        ((model(X) - target).square().mean() * next(factors)).backward()
        X = next(batches)
        optimizer.step()
        fault("updated", step)
        if step % 4 == 0:
            score += model(next(validation)).sum().item()
    batches.close()
    report(model, score, epoch, given)
    """

EPOCHS = """
    def cycle(loader):
        while True:
            yield from loader

    model = nn.Linear(3, 3)
    optimizer = torch.optim.Adam(model.parameters())
    extra = cycle(DataLoader(DATA, 3, shuffle=True))
    for epoch, loader in perdure.epochs(2, model=model, optimizer=optimizer, extra=extra, loader=DataLoader(DATA, 5)):  # was: for epoch, loader in enumerate([DataLoader(DATA, 5)] * 2):
        if epoch == 1:
            next(extra)
        for index, batch in enumerate(loader):
            fault("batch", epoch, index)
            optimizer.zero_grad()
            model(torch.cat([batch, next(extra)])).square().mean().backward()
            optimizer.step()
    report(model)
    """


ITERATORS = """
    class Endless:
        def __init__(self):
            self.loader = perdure.ResumableLoader(DataLoader(DATA, 3, shuffle=True))  # was: self.loader = DataLoader(DATA, 3, shuffle=True)
            self.batches = iter(self.loader)

        def next(self):
            try:
                return next(self.batches)
            except StopIteration:
                self.batches = iter(self.loader)
                return next(self.batches)

    model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2))
    optimizer = torch.optim.Adam(model.parameters())
    endless = Endless()
    labeled = DataLoader(DATA, 5, sampler=DistributedSampler(DATA, 1, 0))
    labeled = perdure.ResumableLoader(labeled)  # was: pass
    labeled_iter, passes = iter(labeled), 0
    for epoch, steps in perdure.epochs(3, loader=range(6), model=model, optimizer=optimizer, endless=endless, labeled_iter=labeled_iter, passes=passes):  # was: for epoch, steps in enumerate([range(6)] * 3):
        for index in steps:
            fault("step", 6 * epoch + index + 1)
            try:
                batch = next(labeled_iter)
            except StopIteration:
                passes += 1
                labeled.sampler.set_epoch(passes)
                labeled_iter = iter(labeled)
                batch = next(labeled_iter)
            optimizer.zero_grad()
            model(torch.cat([batch, endless.next()])).square().mean().backward()
            optimizer.step()
    report(model, passes)
    """


def test_iterators_from_before_the_loop_continue_where_their_loaders_were_saved(launch, tmp_path):
    script = Script(launch, tmp_path, ITERATORS)
    expected = script.run_alone(is_edited=False)
    faults = {f"step {step}": "raise" for step in (2, 5, 6, 7, 8, 10, 13)} | {"step 16": "kill"}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)
    assert "until the epoch's end" not in script.job.output()


def test_generators_continue_although_they_change_the_state_or_are_rarely_read(launch, tmp_path):
    script = Script(launch, tmp_path, STEPS)
    expected = script.run_alone(is_edited=False)
    faults = {"step 3": "raise", "step 6": "raise", "updated 10": "raise"}
    assert script.run_job(faults, exit_interval=7) == {}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)


def test_an_epoch_may_read_a_generator_before_its_batch_loop(launch, tmp_path):
    script = Script(launch, tmp_path, EPOCHS)
    expected = script.run_alone(is_edited=False)
    faults = {"batch 0 2": "raise", "batch 1 2": "raise"}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)


@pytest.mark.release
@pytest.mark.parametrize(
    ("setup", "message"),
    [
        ("batches = iter(source)", "cannot continue the iterator batches"),
        ("batches = cycle(source); reader = enumerate(batches)", "no step has called next(batches)"),
        ("saved = perdure.ResumableLoader(source); batches = cycle(saved)", "would advance it twice"),
    ],
    ids=["iterator", "bypassed", "saved source"],
)
def test_data_that_a_resume_could_not_continue_is_refused(launch, tmp_path, setup, message):
    source = f"""
    def cycle(loader):
        while True:
            yield from loader

    source, saved, reader = DataLoader(DATA, 5), None, None
    {setup}
    for step, _ in perdure.steps(3, batches=batches, saved=saved):
        next(reader or batches)
        fault("step", step)
    """
    script = Script(launch, tmp_path, source)
    script.run_job({"step 2": "raise"}, code=1)
    assert message in script.job.output()


@pytest.mark.release
def test_a_generator_from_outside_a_resilient_function_is_refused_after_a_restart(launch, tmp_path):
    source = """
    batches = (batch for batch in DataLoader(DATA, 2))

    @perdure.resilient
    def train(round):
        for step, _ in round.steps(3, batches=batches):
            next(batches)
            fault("step", step)

    train()
    """
    script = Script(launch, tmp_path, source)
    script.run_job({"step 2": "raise"}, code=1)
    assert "an earlier round has advanced the generator" in script.job.output()


IN_EACH_EPOCH = """
    model = nn.Linear(3, 3)
    optimizer = torch.optim.Adam(model.parameters())
    extra = DataLoader(DATA, 2, shuffle=True)
    extra = perdure.ResumableLoader(extra)  # was: pass
    BEFORE
    for epoch, steps in perdure.epochs(3, loader=range(2), model=model, optimizer=optimizer, extra=extra):  # was: for epoch, steps in enumerate([range(2)] * 3):
        fault("epoch", epoch)
        batches = iter(extra)
        for index in steps:
            optimizer.zero_grad()
            model(next(batches)).square().mean().backward()
            optimizer.step()
        AFTER
    report(model)
    """


@pytest.mark.parametrize(("before", "after"), [("batches = iter(extra)", ""), ("", "del batches")])
def test_an_iterator_of_each_epoch_begins_again_after_a_resume(launch, tmp_path, before, after):
    script = Script(launch, tmp_path, IN_EACH_EPOCH.replace("BEFORE", before).replace("AFTER", after))
    assert script.run_job({"epoch 1": "raise"}) == script.run_alone(is_edited=False)
    script.assert_struck(["epoch 1"])


def test_a_resume_is_in_doubt_if_an_epochs_iterator_may_be_new_or_continue(launch, tmp_path):
    script = Script(launch, tmp_path, IN_EACH_EPOCH.replace("BEFORE", "").replace("AFTER", ""))
    script.run_job({"epoch 1": "raise"})
    assert "may not be exact" in script.job.output()
    assert "also create the iterator before" in script.job.output()


SENDS = """
    def read(size=2):
        position = 0
        while True:
            batch = rows[position:][:size]
            position += size
            size = (yield batch) or size

    class Reader:
        position, size = 0, 2

        def send(self, size):
            self.size = size or self.size
            self.position += self.size
            return rows[self.position - self.size : self.position]

        def state_dict(self):
            return {"position": self.position, "size": self.size}

        def load_state_dict(self, state):
            self.position, self.size = state["position"], state["size"]

    rows = torch.randn(40, 3)
    model = nn.Linear(3, 3)
    optimizer = torch.optim.Adam(model.parameters())
    batches = SOURCE  # was: batches = read()
    for step, _ in perdure.steps(8, model=model, optimizer=optimizer, batches=batches):  # was: for step in range(1, 9):
        fault("step", step)
        optimizer.zero_grad()
        model(batches.send(4 if step == 3 else None)).square().mean().backward()
        optimizer.step()
    report(model)
    """


def test_send_is_refused_in_the_first_step(launch, tmp_path):
    script = Script(launch, tmp_path, SENDS.replace("SOURCE", "read()"))
    script.run_job({"step 2": "raise"}, code=1)
    script.assert_struck({})
    assert script.job.log("ended")[0]["text"] == Mentions("batches.send", "state_dict")


@pytest.mark.release
def test_an_object_with_a_state_dict_replaces_a_generator_that_gets_values(launch, tmp_path):
    script = Script(launch, tmp_path, SENDS.replace("SOURCE", "Reader()"))
    faults = {"step 6": "kill"}
    assert script.run_job(faults) == script.run_alone(is_edited=False)
    script.assert_struck(faults)
