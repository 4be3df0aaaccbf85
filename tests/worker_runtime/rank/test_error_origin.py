"""The origin of an exception, and the original error of a loader's worker."""

import json

import pytest
import torch
from torch._utils import ExceptionWrapper

from perdure.protocol.faults import ErrorOrigin
from perdure.worker_runtime.rank.failure import FaultFactory


def fault_of(function):
    try:
        function()
    except Exception as error:
        return FaultFactory("n0/0", 1).exception(error, 0, 0)


@pytest.mark.parametrize("read", [lambda: {}["label"], lambda: json.loads("{"), lambda: next(iter(()))])
def test_a_workers_error_is_reported_as_if_the_rank_had_raised_it(read):
    try:
        read()
    except Exception:
        wrapper = ExceptionWrapper(where="in DataLoader worker process 0")
    forwarded = fault_of(wrapper.reraise)
    direct = fault_of(read)
    assert (forwarded.message, forwarded.signature) == (direct.message, direct.signature)


@pytest.mark.parametrize(
    ("function", "origin"),
    [
        (lambda: list(torch.utils.data.DataLoader([None])), ErrorOrigin.LOADER),
        (lambda: torch.empty(1 << 60), ErrorOrigin.MEMORY),
        (lambda: bytearray(1 << 60), ErrorOrigin.MEMORY),
        (lambda: torch.ones(2) + torch.ones(3), None),
    ],
)
def test_the_origin_of_an_exception(function, origin):
    assert fault_of(function).origin is origin


def save_to_open_file(state, path):
    with open(path, "wb") as file:
        torch.save(state, file)


@pytest.mark.parametrize("size", [1, 100_000])
@pytest.mark.parametrize("name", ["full", "missing/best", "."])
def test_a_failed_torch_save_is_a_failed_write(tmp_path, name, size):
    (tmp_path / "full").symlink_to("/dev/full")
    state = {"weight": torch.ones(size)}
    assert fault_of(lambda: torch.save(state, tmp_path / name)).origin is ErrorOrigin.WRITE
    assert fault_of(lambda: save_to_open_file(state, tmp_path / "full")).origin is ErrorOrigin.WRITE


def test_only_the_file_errors_of_safetensors_are_failed_writes(tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    state = {"weight": torch.ones(1)}
    assert fault_of(lambda: safetensors.save_file(state, tmp_path / "missing/best")).origin is ErrorOrigin.WRITE
    assert fault_of(lambda: safetensors.load(b"damaged")).origin is None
