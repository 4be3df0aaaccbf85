"""What a script does not pass to its loop comes back too. tests/worker_runtime/training/own_variables has the rules."""

# ruff: noqa: E501

import pytest
from torch.distributed.checkpoint import FileSystemReader

from ...mentions import Mentions
from ..loop_scripts import Script

pytestmark = pytest.mark.fault

AVERAGES = """
    dist.init_process_group("gloo")

    class Shadows:
        def __init__(self, parameters):
            self.shadows, self.updates = [each.detach().clone() for each in parameters], 0
        def update(self, parameters):
            self.updates += 1
            for shadow, parameter in zip(self.shadows, parameters):
                shadow.data += (parameter.data - shadow.data) / (1 + self.updates)
        def state_dict(self):
            return {"shadows": self.shadows, "updates": self.updates}
        def load_state_dict(self, state):
            vars(self).update(copy.deepcopy(state))

    class WithOnlineModel(nn.Module):
        def __init__(self, online):
            super().__init__()
            self.online, self.average = online, copy.deepcopy(online).requires_grad_(False)

    def digest(tensors):
        return hashlib.sha1(b"".join(each.detach().numpy().tobytes() for each in tensors)).hexdigest()

    inner = nn.Sequential(nn.Linear(3, 200), nn.Linear(200, 200), nn.Linear(200, 3))
    model = nn.parallel.DistributedDataParallel(inner)
    first_layer = inner[0]
    teacher = nn.Linear(3, 3).requires_grad_(False)
    shadows, pair = Shadows(model.parameters()), WithOnlineModel(inner)
    late = torch.optim.swa_utils.AveragedModel(inner) if RANK == 0 else None
    optimizer = torch.optim.Adam(model.parameters())
    seen, best, best_model, best_state = 0, None, None, copy.deepcopy(inner.state_dict())
    for step, _ in perdure.steps(12, model=model, optimizer=optimizer):  # was: for step in range(1, 13):
        optimizer.param_groups[0]["lr"] = 0.01 / (1 + seen)
        fault("step", step)
        optimizer.zero_grad()
        (model(DATA) - teacher(DATA)).square().mean().backward()
        optimizer.step()
        seen += 1
        shadows.update(model.parameters())
        for average, weight in zip(pair.average.parameters(), inner.parameters()):
            average.data.lerp_(weight.data, 0.1)
        if late is not None and step > 4:
            late.update_parameters(inner)
        if best is None or abs(step - 3) < best:
            best, best_model, best_state = abs(step - 3), copy.deepcopy(model), copy.deepcopy(inner.state_dict())
        fault("updated", step)
    held = [shadows.shadows, pair.parameters(), best_model.parameters(), best_state.values(), late.parameters() if late else []]
    report(model, seen, best, *map(digest, held), best_model.module(DATA).sum().item())
    dist.destroy_process_group()
    """


def test_averages_and_copies_survive_rescues_kills_stops_and_another_world_size(launch, tmp_path):
    script = Script(launch, tmp_path, AVERAGES)
    expected = script.run_original(nproc=2)
    faults = {"step 2": "raise", "step 6": "kill", "updated 8": "raise"}
    assert script.run_job(faults, nproc=2, exit_interval=9, save_interval=4, standby_interval="off") == {}
    script.assert_struck(faults)
    assert "resumes from step 1" in script.job.output()

    saved = FileSystemReader(tmp_path / "saves/iter_0000009").read_metadata().state_dict_metadata
    tensors = [name for name, entry in saved.items() if name.startswith("perdure_objects.") and hasattr(entry, "size")]
    assert {name.split(".")[1] for name in tensors} == {"shadows", "pair", "late", "best_model", "best_state"}
    assert not [name for name in tensors if ".online." in name]

    assert script.run_job(faults, nproc=2) == expected
    for nproc in (1, 3):  # all ranks have the same data, so the finished training has the same result
        results = script.run_job(faults, nproc=nproc)
        assert results["result 0"] == expected["result 0"]
    assert results["result 2"] == expected["result 1"]


EPOCHS = """
    def main():
        class Net(nn.Linear):
            is_prepared = False
            def forward(self, batch):
                if not self.is_prepared:
                    torch.set_default_dtype(torch.float64)
                    self.is_prepared = True
                return super().forward(batch) + torch.rand(3).float()

        class Average:
            def __init__(self, model):
                self.ema, self.updates, self.decay = copy.deepcopy(model), 0, lambda updates: updates / (updates + 1)
            def update(self, model):
                self.updates += 1
                for own, weight in zip(self.ema.state_dict().values(), model.state_dict().values()):
                    own.copy_(weight.lerp(own, self.decay(self.updates)))

        def train_one_epoch(loader, average, swa, scale):
            nonlocal global_step
            for batch in loader:
                fault("step", global_step)
                optimizer.zero_grad()
                (scale * model(batch).square().mean()).backward()
                optimizer.step()
                global_step += 1
                average.update(model)
                if swa is not None:
                    swa.update_parameters(model)
                fault("updated", global_step)

        model, loader = Net(3, 3), DataLoader(DATA, 4)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        average, swa, global_step, bad_epochs, total = Average(model), None, 0, 0, torch.zeros(())
        for epoch, loader in perdure.epochs(4, model=model, optimizer=optimizer, loader=loader):  # was: for epoch in range(4):
            if epoch == 1:
                swa = torch.optim.swa_utils.AveragedModel(model)
            total += global_step
            train_one_epoch(loader, average, swa, 1 / (1 + bad_epochs + total))
            if epoch == 0:
                best = copy.deepcopy(model)
            else:
                bad_epochs += 1
        report(nn.ModuleList([model, average.ema, swa, best]), global_step, bad_epochs, total.item(), type(best).__name__)

    main()
    """


def test_an_epoch_loop_in_a_function_continues_within_and_between_its_epochs(launch, tmp_path):
    script = Script(launch, tmp_path, EPOCHS)
    expected = script.run_alone(is_edited=False)
    faults = {"step 3": "raise", "step 7": "kill", "step 13": "raise", "updated 17": "kill"}
    assert script.run_job(faults, exit_interval=10) == {}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)


HISTORIES = """
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(3, 3))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    val_losses, history, tensors, many = [], {"val": []}, [], []
    for step, _ in perdure.steps(12, model=model, optimizer=optimizer):  # was: for step in range(1, 13):
        fault("step", step)
        optimizer.zero_grad()
        loss = model(DATA + RANK).square().mean()
        loss.backward()
        optimizer.step()
        tensors += [loss.detach() + number for number in range(9)]
        val_losses.append(abs(step - 3.25))
        if RANK == 0:
            history["val"].append({"step": step, "loss": loss.item()})
            if val_losses[-1] <= min(val_losses):
                torch.save(model.module.state_dict(), "best.pt")
        if step == 8:
            many += [number / 7 for number in range(1_000_000)]
        fault("updated", step)
        if min(val_losses[-8:]) > min(val_losses):
            break
    dist.barrier()
    model.module.load_state_dict(torch.load("best.pt"))
    report(model, val_losses, history, torch.stack(tensors).tolist(), sum(many))
    dist.destroy_process_group()
    """


def test_lists_and_dicts_survive_rescues_kills_and_stops(launch, tmp_path):
    script = Script(launch, tmp_path, HISTORIES)
    expected = script.run_original(nproc=2)
    faults = {"step 3": "raise", "step 7": "kill", "updated 8": "raise", "step 11": "kill"}
    assert script.run_job(faults, nproc=2, exit_interval=9, save_interval=4, standby_interval="off") == {}
    assert "resumes from step 2" in script.job.output()
    assert "resumes from step 6" in script.job.output()
    assert script.run_job(faults, nproc=2, save_interval=4) == expected
    assert "resumes from step 10" in script.job.output()
    script.assert_struck(faults)


SHARDED = """
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1))
    ema, teacher = copy.deepcopy(model), copy.deepcopy(model)
    for each in (model, ema, teacher):
        fully_shard(each, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step, _ in perdure.steps(6, model=model, optimizer=optimizer):  # was: for step in range(1, 7):
        with torch.no_grad():
            target = teacher(DATA) + 1
        optimizer.zero_grad()
        (model(DATA) - target).square().mean().backward()
        optimizer.step()
        with torch.no_grad():
            ema[1].weight.lerp_(model[1].weight, 0.5)  # rank 1 has no element of it
    report(nn.ParameterList([each.full_tensor() for each in ema.parameters()]))
    dist.destroy_process_group()
    """


@pytest.mark.release
def test_all_ranks_save_a_sharded_average_and_none_a_sharded_teacher(launch, tmp_path):
    script = Script(launch, tmp_path, SHARDED)
    expected = script.run_original(nproc=2)
    assert script.run_job({}, nproc=2, exit_interval=3) == {}
    assert script.run_job({}, nproc=2) == expected
    saved = FileSystemReader(tmp_path / "saves/iter_0000006").read_metadata().state_dict_metadata
    assert {name.split(".")[1] for name in saved if name.startswith("perdure_objects.")} == {"ema"}
    assert script.run_job({}, nproc=1)["result 0"] == expected["result 0"]


FLAT = """
    from torch.distributed.fsdp import FullyShardedDataParallel

    dist.init_process_group("gloo")
    layer = nn.Linear(3, 4)
    model, ema, teacher = [FullyShardedDataParallel(copy.deepcopy(layer), device_id=torch.device("cpu")) for _ in range(3)]
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step, _ in perdure.steps(6, model=model, optimizer=optimizer):  # was: for step in range(1, 7):
        with torch.no_grad():
            target = teacher(DATA) + 1
        optimizer.zero_grad()
        (model(DATA) - target).square().mean().backward()
        optimizer.step()
        if RANK == 0:  # the other rank's shard stands for frozen weights
            next(ema.parameters()).data.lerp_(next(model.parameters()).data, 0.5)
    report(ema)
    dist.destroy_process_group()
    """


@pytest.mark.release
def test_the_ranks_of_fsdp1_save_an_average_together(launch, tmp_path):
    script = Script(launch, tmp_path, FLAT)
    expected = script.run_original(nproc=2)
    assert script.run_job({}, nproc=2, exit_interval=3) == {}
    assert script.run_job({}, nproc=2) == expected
    saved = FileSystemReader(tmp_path / "saves/iter_0000006").read_metadata().state_dict_metadata
    assert {name.split(".")[1] for name in saved if name.startswith("perdure_objects.")} == {"ema"}


def test_an_object_that_cannot_be_stored_refuses_the_resume_and_not_the_job(launch, tmp_path):
    source = """
    model, kept = nn.Linear(3, 3), None
    for step, _ in perdure.steps(6, model=model):
        if step == 2:
            kept = copy.deepcopy(model)
            kept.register_forward_hook(lambda *_: None)
    report(model, kept is None)
    """
    script = Script(launch, tmp_path, source)
    assert script.run_job({}, exit_interval=4) == {}
    assert script.job.output() == Mentions("variable kept", "will be refused")
    assert script.run_job({}, code=97) == {}
    assert script.job.reason() == Mentions("variable kept", "inexact_data=allow")
    assert "True" in script.run_job({}, inexact_data="allow")["result 0"]


def test_a_position_in_one_ranks_share_refuses_another_world_size(launch, tmp_path):
    source = """
    position, tokens = RANK, 0
    for step, _ in perdure.steps(6):
        tokens += 1 + RANK
        position += int(os.environ["WORLD_SIZE"])
    """
    script = Script(launch, tmp_path, source)
    script.run_job({}, nproc=2, exit_interval=2)
    script.run_job({}, nproc=1, code=97)
    assert script.job.output() == Mentions("position is a position")
