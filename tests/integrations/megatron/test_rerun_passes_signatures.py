"""The passes are observed only in a rerun and in any version, with stand-ins for Megatron's modules."""

import sys
from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.megatron import reruns
from perdure.integrations.megatron.rerun_passes import SCHEDULES, observe_passes
from perdure.protocol.patching.patches import Patches

FINITE = torch.ones(2)
NAN = FINITE * torch.nan


def schedules_of(monkeypatch, **functions):
    schedules = SimpleNamespace(**functions)
    monkeypatch.setitem(sys.modules, SCHEDULES, schedules)
    return schedules


def observe(patches):
    notes = []
    trace = SimpleNamespace(
        note=lambda direction, chunk, spoiled: notes.append((direction.value, chunk, bool(spoiled)))
    )
    observe_passes(patches, trace)
    return notes


@pytest.mark.parametrize("returned", [lambda output: output, lambda output: ([output], torch.tensor(3))])
def test_a_pass_is_spoiled_only_if_its_input_was_finite(monkeypatch, returned):
    schedules = schedules_of(
        monkeypatch,
        forward_step=lambda function, data, model, microbatches, input_tensor, *others: returned(data),
        backward_step=lambda input_tensor, output_tensor, output_tensor_grad, model_type, config: [NAN],
    )
    chunks = [torch.nn.Identity(), torch.nn.Identity()]
    with Patches() as patches:
        notes = observe(patches)
        schedules.forward_step(None, FINITE, chunks[0], 1, None)
        schedules.forward_step(None, NAN, chunks[1], 1, input_tensor=[FINITE])
        schedules.forward_step(None, NAN, chunks[1], 1, [NAN])
        schedules.backward_step(None, [FINITE], [FINITE], None, None)
        schedules.backward_step(None, NAN, NAN, None, None)
    forward = [("forward", 0, False), ("forward", 1, True), ("forward", 1, False)]
    assert notes == [*forward, ("backward", 0, True), ("backward", 1, False)]


def test_a_pass_that_cannot_be_observed_still_runs(monkeypatch):
    sparse = FINITE.to_sparse()
    schedules = schedules_of(monkeypatch, forward_step=lambda batch: sparse)
    with Patches() as patches:
        notes = observe(patches)
        assert schedules.forward_step(batch=1) is sparse
    assert notes == []


def test_only_the_rerun_of_a_rejected_step_is_observed(monkeypatch):
    schedules = schedules_of(monkeypatch, forward_step=print)
    machine = reruns._MachineForMegatron(mode="validate_results")
    is_patched = []
    for loss in (1.0, torch.nan, 1.0):
        while machine.should_run_forward_backward(None):
            is_patched.append(schedules.forward_step is not print)
            machine.validate_result(torch.tensor(loss), torch.isnan, "loss")
            loss = 1.0
    assert is_patched == [False, False, True, False]
