"""Generators that a script passes to `perdure.steps` or `perdure.epochs` under their own names."""

# ruff: noqa: E501

import pytest

from .loop_scripts import Script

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
    validation = (torch.randn(4, 3) for _ in range(9))
    X, score = next(batches), 0.0
    for step, _ in perdure.steps(12, model=model, optimizer=optimizer, batches=batches, factors=factors, validation=validation, X=X, score=score, epoch=epoch, rng=rng):  # was: for step in range(1, 13):
        fault("step", step)
        optimizer.zero_grad()
        (model(X).square().mean() * next(factors)).backward()
        X = next(batches)
        optimizer.step()
        fault("updated", step)
        if step % 4 == 0:
            score += model(next(validation)).sum().item()
    batches.close()
    report(model, score, epoch)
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
        ("batches = vars(os).setdefault('kept', cycle(source))", "an earlier round has advanced the generator"),
    ],
    ids=["iterator", "bypassed", "saved source", "outlives the round"],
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
