"""The check before a process joins another round, on the CPU. tests/gpu/test_damaged_processes.py covers GPUs."""

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.overrides import TorchFunctionMode

from perdure.worker_runtime.rank.reuse.fitness import WrongResult, find_damage


def test_a_trainers_global_settings_are_no_damage():
    state = torch.get_rng_state()
    with torch.device("meta"), torch.autocast("cpu"), torch.inference_mode():
        assert find_damage([], "") == ""
    assert torch.equal(torch.get_rng_state(), state)


def test_a_mode_that_was_left_on_is_damage():
    with FakeTensorMode():
        assert "failed the check that it can still compute" in find_damage([], "")


def test_a_wrong_result_is_a_failed_health_check():
    class OffByOne(TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            result = function(*args, **(kwargs or {}))
            return result + 1 if function is torch.Tensor.sum else result

    with OffByOne(), pytest.raises(WrongResult, match=r"is 31\.0 instead of 30\.0"):
        find_damage([], "")
