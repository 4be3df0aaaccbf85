"""torch's global options that training changes."""

from types import SimpleNamespace

import pytest
import torch

from perdure.worker_runtime.training.state.framework_changes import FrameworkChanges
from perdure.worker_runtime.training.state.torch_options import TorchOptions

from ..loop.runs import Run


@pytest.fixture
def options():
    options = TorchOptions()
    yield options
    options.undo()


def present():
    return (
        torch.get_default_dtype(),
        torch.get_float32_matmul_precision(),
        torch.backends.cudnn.allow_tf32,
        torch.backends.cudnn.benchmark,
        torch.is_deterministic_algorithms_warn_only_enabled(),
        torch.backends.cuda.flash_sdp_enabled(),
    )


def change():
    torch.set_default_dtype(torch.float64)
    torch.set_float32_matmul_precision("medium")
    torch.backends.cudnn.allow_tf32 = False
    torch.backends.cudnn.benchmark = True
    torch.use_deterministic_algorithms(mode=True, warn_only=True)
    torch.backends.cuda.enable_flash_sdp(enabled=False)


def test_a_resume_sets_the_changed_options_and_keeps_the_others(options):
    def train(round):
        for step, _ in round.steps(4):
            if step == 1:
                change()
        return present(), torch.backends.cudnn.deterministic

    built = present()
    first = Run(train)
    options.undo()
    assert present() == built
    torch.backends.cudnn.deterministic = True
    assert Run(train, first.saved, 2).result == (first.result[0], True)


def test_the_code_before_a_batch_loop_sees_the_options_of_its_epochs_start(options):
    def train(round):
        dtypes = {}
        for epoch, batches in round.epochs(3, loader=range(2)):
            dtypes[epoch] = torch.get_default_dtype()
            for _ in batches:
                torch.ones((), requires_grad=True).backward()
                torch.set_default_dtype((torch.float64, torch.bfloat16, torch.float32)[epoch])
        return dtypes

    first = Run(train)
    assert Run(train, first.saved, 3).result == {1: torch.float64, 2: torch.bfloat16}


def test_an_adapter_sets_the_options_after_the_hooks_that_a_resume_repeats(options):
    def start():
        changes = FrameworkChanges(SimpleNamespace(world_size=1), {"model": torch.nn.Linear(1, 1)}, {})
        with changes.repeatable(is_start=True):
            torch.set_float32_matmul_precision("high")
        return changes

    changes = start()
    change()
    saved, expected = changes.state_dict(), present()
    options.undo()
    changes = start()
    changes.load_state_dict(saved)
    changes.complete()
    assert present() == expected


def test_a_fault_undoes_the_options_for_the_next_round_of_the_process(options):
    def train(round):
        for _ in round.steps(2):
            change()
            raise OSError

    built = present()
    with pytest.raises(OSError):
        Run(train)
    assert present() == built


def test_the_newer_interface_for_tf32_is_restored_too(options):
    torch.backends.cuda.matmul.fp32_precision = "tf32"
    torch.backends.cudnn.conv.fp32_precision = "ieee"
    changes = options.changes()
    options.undo()
    assert torch.backends.cudnn.allow_tf32
    options.apply(changes)
    assert (torch.backends.cuda.matmul.fp32_precision, torch.backends.cudnn.conv.fp32_precision) == ("tf32", "ieee")
