"""Checks of results inside a CUDA graph, with tensors in place of the graph's buffers."""

from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.megatron.rerun_state_machine import RerunMode, RerunStateMachine


def test_a_captured_check_reads_only_the_results_of_replays():
    machine, buffer = RerunStateMachine(mode=RerunMode.VALIDATE_RESULTS), torch.zeros(())
    unreadable = SimpleNamespace(detach=lambda: SimpleNamespace(clone=lambda: buffer))
    with machine.capture_deferred_validations("training"):
        machine.validate_result(unreadable, torch.isnan, "loss is NaN")
    replays = [torch.nan, 1.0]
    while machine.should_run_forward_backward(None):
        buffer.fill_(replays.pop(0))
        machine.run_deferred_validations("training")
    assert not replays, "the rejected step is rerun"

    machine.set_mode(RerunMode.DISABLED)
    buffer.fill_(torch.nan)
    with pytest.raises(RuntimeError, match="loss is NaN"):
        machine.run_deferred_validations("training")
    machine.clear_deferred_validations("training")
    machine.run_deferred_validations("training")
