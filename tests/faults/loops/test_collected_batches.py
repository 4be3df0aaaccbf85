"""A batch loop that runs all backward passes of an update at its last batch, as open_clip does.

Its sampler has no length, so the loop looks ahead, which advances a curriculum.
"""

# ruff: noqa: E501

import pytest

from ..loop_scripts import Script

pytestmark = pytest.mark.fault

CONTRASTIVE = """
    from types import SimpleNamespace

    class Shuffled:
        def __iter__(self):
            return iter(torch.randperm(len(DATA)).tolist())

    def collate(samples):
        curriculum["level"] += 1
        return torch.stack(samples).clamp(max=curriculum["level"] / 20)

    def train(model, data, epoch, optimizer):
        inputs, features, sums = [], {}, {}
        for i, batch in enumerate(data["train"].loader):
            with open("batches", "a") as file:
                print(epoch, i, file=file)
            optimizer.param_groups[0]["lr"] = 0.1 / (1 + epoch * 3 + i // 2)
            optimizer.zero_grad()
            with torch.no_grad():
                features.setdefault("image", []).append(model(batch))
            inputs.append(batch)
            fault("batch", epoch, i)
            if i % 2 == 0:
                continue
            for j in range(2):
                joined = torch.cat([*features["image"][:j], model(inputs[j]), *features["image"][j + 1 :]])
                losses = {"contrast": nn.functional.cross_entropy(joined @ joined.T, torch.arange(len(joined)))}
                losses["contrast"].backward()
            optimizer.step()
            inputs, features = [], {}
            for name, loss in losses.items():
                sums[name] = sums.get(name, 0) + loss.item()
        return sums

    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Dropout(0.2))
    optimizer = torch.optim.Adam(model.parameters())
    data, history = {"train": SimpleNamespace(loader=DataLoader(DATA, 3, sampler=Shuffled(), collate_fn=collate))}, []
    curriculum = {"level": 0}
    for epoch, data["train"].loader in perdure.epochs(3, loader=data["train"].loader, model=model, optimizer=optimizer, history=history, curriculum=curriculum):  # was: for epoch in range(3):
        history.append(train(model, data, epoch, optimizer))
    report(model, history, model[1].running_mean.tolist())
    """


def test_collected_batches_resume_after_an_exception_a_kill_and_a_stop(launch, tmp_path):
    script = Script(launch, tmp_path, CONTRASTIVE)
    expected = script.run_alone(is_edited=False)
    batches = script.work / "batches"
    batches.unlink()
    faults = {"batch 0 3": "raise", "batch 1 4": "kill"}
    # An epoch has four steps: three updates, and a batch that is left over.
    assert script.run_job(faults, exit_interval=10) == {}
    script.assert_struck(faults)
    taken = batches.read_text().splitlines()
    assert taken[:5] == ["0 0", "0 1", "0 2", "0 3", "0 2"]
    assert taken[-1] == "2 3"
    assert script.run_job(faults) == expected
    assert batches.read_text().splitlines()[len(taken) :] == ["2 4", "2 5", "2 6"]
    assert "not be exact" not in script.job.output()
