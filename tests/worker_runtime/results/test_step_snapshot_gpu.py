"""Checked steps on the GPU simulator, with a model that is not on the current device."""

import os
import sys

import pytest

from ...checkpoint_io.ranks import run_ranks
from ...simgpu import Machine
from ...warm import run_warm

pytestmark = pytest.mark.slow

HEAD = """
import itertools
from collections import defaultdict
import torch, torch.distributed as dist
from torch import nn
from perdure.worker_runtime.results.baseline import Baseline
from perdure.worker_runtime.results.checks import Rule
from perdure.worker_runtime.results.steps import CheckedSteps

def train(devices, bad_run=None, **options):
    '''Three steps with one layer on each device. Return the weights, what was reported, and the number of runs.'''
    reports, runs = [], 0
    steps = CheckedSteps(0, (), defaultdict(Baseline), reports.append, note=lambda *a: reports.append(a), **options)
    torch.manual_seed(0)
    model = nn.ModuleList(nn.Sequential(nn.Dropout(0.5), nn.Linear(40, 40)).to(device) for device in devices)
    data = (torch.randn(8, 40, device=devices[0]) for _ in itertools.count())
    for step in (1, 2, 3):
        for batches in steps.replay(step, data, (model,)):
            runs += 1
            for _ in range(2):
                values = next(batches)
                for layer, device in zip(model, devices):
                    values = layer(values.to(device))
                loss = values.square().mean() * (float("nan") if runs == bad_run else 1.0)
                loss.backward()
                steps.validate("loss", loss, Rule())
        with torch.no_grad():
            for each in model.parameters():
                each -= 0.1 * each.grad
                each.grad = None
    return [each.tolist() for each in model.parameters()], reports, runs
"""


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path / "gpus", gpus=4)


def run(machine, source):
    done = run_warm([sys.executable, "-c", HEAD + source], env={**os.environ, **machine.environment()})
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.parametrize("gpus", [[3], [2, 3]], ids=["last device", "two devices"])
def test_a_rerun_with_dropout_gives_the_same_bits_and_leaves_gpu_0_alone(machine, gpus):
    source = f"""
devices = [torch.device("cuda", index) for index in {gpus}]
clean, _, _ = train(devices)
rerun, (report,), runs = train(devices, bad_run=2)
print(clean == rerun, runs, report.device)
"""
    assert run(machine, source) == ["True", "4", f"GPU-{machine.uuid(gpus[0])}"]
    assert sorted(call["gpu"] for call in machine.calls("context")) == gpus


def test_replayed_steps_and_the_probe_find_no_false_difference_but_a_real_one(machine):
    source = """
from perdure.worker_runtime.results.outcome import Recorder, first_difference
from perdure.worker_runtime.results.probe import determinism_probe
device = torch.device("cuda", 3)
_, reports, runs = train([device], replay_every=1)
model = nn.Sequential(nn.Dropout(0.5), nn.Linear(8, 8)).to(device)
probe = determinism_probe(lambda: model(torch.ones(4, 8, device=device)).sum().backward(), model)
before = Recorder([model]).outcome({})
torch.rand(1, device=device)
print(reports, runs, probe.differing, first_difference(before, Recorder([model]).outcome({})))
"""
    assert run(machine, source) == ["[]", "6", "{}", "random", "numbers"]


def test_parameter_hashes_see_one_changed_element_and_name_the_gpu(machine):
    source = """
from perdure.protocol.reports.model_hash import RequestParameterHashes
from perdure.worker_runtime.results.parameters import ParameterHashes
model, hashes = nn.Linear(64, 64).to("cuda:3", torch.bfloat16), ParameterHashes(0, 1)
first, same = hashes.read(1, [model]), hashes.read(1, [model])
model.weight.data[63, 5] += 1
answer = hashes.answer(RequestParameterHashes("n0/0", round=0, step=1))
print(first == same, first == hashes.read(1, [model]), first.kind, answer.device)
"""
    assert run(machine, source) == ["True", "False", "Simulated", "GPU", f"GPU-{machine.uuid(3)}"]


def test_ranks_agree_over_nccl_when_the_parameters_are_offloaded_to_the_cpu(machine, monkeypatch):
    source = """
import os
from perdure.worker_runtime.results.agreement import any_rank_in
rank = int(os.environ["RANK"])
torch.cuda.set_device(2 + rank)
dist.init_process_group("nccl")
_, reports, runs = train([torch.device("cpu")], bad_run=2 if rank else None)
print(runs, *(each.device for each in reports))
try:
    any_rank_in(4 + rank, False, torch.device("cpu"))
except RuntimeError as error:
    print(type(error).__name__)
dist.destroy_process_group()
"""
    for name, value in machine.environment().items():
        monkeypatch.setenv(name, value)
    ranks = run_ranks(2, HEAD + source)
    expected = [["4", "PeerResultRejected"], ["4", f"GPU-{machine.uuid(3)}", "StepsDiffer"]]
    assert [rank.stdout.split() for rank in ranks] == expected, ranks
