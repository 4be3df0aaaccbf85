"""A script in the shape of timm's: prefetching wrappers around a training and a validation loader that keep workers."""

# ruff: noqa: E501

import pytest

from ..loop_scripts import Script

pytestmark = pytest.mark.fault

LOADERS = """
    class Augmented(torch.utils.data.Dataset):
        def __len__(self):
            return len(DATA)

        def __getitem__(self, index):
            return DATA[index] + torch.rand(3) * random.random()

    class Mixup:
        is_enabled = True

        def __call__(self, samples):
            batch = torch.stack(samples)
            return batch.lerp(batch.flip(0), np.random.rand() * self.is_enabled).numpy()  # a killed worker that has shared a tensor leaves a file

    class Prefetcher:
        def __init__(self, **options):
            self.loader = DataLoader(Augmented(), 4, num_workers=1, persistent_workers=True, collate_fn=Mixup(), multiprocessing_context="fork", **options)

        def __len__(self):
            return len(self.loader)

        def __iter__(self):
            held = None
            for batch in map(torch.tensor, self.loader):
                batch[random.randrange(4)].normal_()
                if held is not None:
                    yield held
                held = batch
            yield held

    def build():
        model = nn.Sequential(nn.Dropout(0.2), nn.Linear(3, 3))
        return model, torch.optim.SGD(model.parameters(), 0.1), []

    def train(model, optimizer, batch):
        optimizer.zero_grad()
        (model(batch) - batch).square().mean().backward()
        optimizer.step()

    @torch.no_grad()
    def validate(model):
        return sum(model(batch).sum().item() for batch in validation)

    loader = Prefetcher(shuffle=True)
    validation = Prefetcher()
    """
EPOCHS = """
    model, optimizer, scores = build()
    for epoch, loader in perdure.epochs(4, loader=loader, model=model, optimizer=optimizer, scores=scores):  # was: for epoch in range(4):
        loader.loader.collate_fn.is_enabled = epoch < 2  # the workers never see this change
        for step, batch in enumerate(loader, 5 * epoch + 1):
            fault(step)
            train(model, optimizer, batch)
        scores.append(validate(model))
    report(model, scores)
    """
DECORATED_STEPS = """
    @perdure.resilient  # was: pass
    def main(round=None):
        model, optimizer, scores = build()
        for step, batch in round.steps(20, loader=loader, model=model, optimizer=optimizer, scores=scores):  # was: for step, batch in enumerate(itertools.chain(*[loader] * 4), 1):
            fault(step)
            train(model, optimizer, batch)
            if step % 3 == 0:
                scores.append(validate(model))
            fault("validated", step)
        report(model, scores)

    main()
    """


@pytest.mark.parametrize(
    ("loop", "faults"),
    [(EPOCHS, {"8": "raise", "14": "kill"}), (DECORATED_STEPS, {"validated 3": "raise", "8": "raise", "14": "kill"})],
    ids=["epochs", "decorated steps"],
)
def test_an_exception_a_kill_and_a_stop_change_no_bit(launch, tmp_path, loop, faults):
    script = Script(launch, tmp_path, LOADERS + loop)
    expected = script.run_alone(is_edited=False)
    assert script.run_job(faults, exit_interval=15) == {}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)
