"""Which pickles of Transformer Engine a resume accepts. The jobs of test_fp8.py load the real ones."""

import io
import os
import pickle
import pickletools
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch

from perdure.checkpoint_io.format.names import TRACKER
from perdure.integrations.megatron.checkpoints.fp8_pickles import (
    ALLOW_PICKLES,
    EXTRA_STATE,
    PICKLE_CHECK,
    accepting_delayed_scaling,
)
from perdure.integrations.megatron.checkpoints.origin import Origin
from perdure.integrations.megatron.checkpoints.resume.loading import CheckpointLoad

SCALES = pickle.dumps({"scale_fwd": torch.ones(3), "extra_fp8_variables": {"num_gemms": 1}})


class Reduced(tuple):
    def __reduce__(self):
        return self[0], self[1:]


@pytest.fixture
def accepts(monkeypatch):
    """Return a function that asks a stand-in for Transformer Engine, as one of its layers does."""

    def check(data, context):
        if os.environ.get(ALLOW_PICKLES) != "1":
            raise RuntimeError(ALLOW_PICKLES)
        return True

    layers = SimpleNamespace(**{PICKLE_CHECK: check})
    monkeypatch.setitem(sys.modules, EXTRA_STATE, SimpleNamespace(**{PICKLE_CHECK: check}))
    monkeypatch.setitem(sys.modules, "transformer_engine.pytorch.module.base", layers)
    monkeypatch.delenv(ALLOW_PICKLES, raising=False)

    def ask(data):
        try:
            return getattr(layers, PICKLE_CHECK)(data, "Linear")
        except RuntimeError:
            return False

    return ask


@pytest.mark.filterwarnings("ignore:TypedStorage")
def test_only_a_resume_accepts_the_scales(accepts):
    with accepting_delayed_scaling():
        assert accepts(SCALES)
        assert ALLOW_PICKLES not in os.environ
    assert not accepts(SCALES)


@pytest.mark.filterwarnings("ignore:TypedStorage")
@pytest.mark.parametrize(
    ("source", "pretrained", "has_saved", "is_accepted"),
    [
        ("save", None, True, True),
        ("save", "base", True, True),
        ("save", "base", False, False),
        ("base", None, True, False),
    ],
)
def test_a_first_load_accepts_the_scales_only_from_save(accepts, tmp_path, source, pretrained, has_saved, is_accepted):
    (save := tmp_path / "save").mkdir()
    if has_saved:
        (save / TRACKER).write_text("4")
    framework = MagicMock()
    paths = {"save": save, "load": tmp_path / source, "pretrained_checkpoint": pretrained}
    framework.config.checkpoint = SimpleNamespace(**paths, load_optim=True, finetune=False)
    load = CheckpointLoad(MagicMock(), framework, Origin(), is_restart=False)
    assert load.run_unsteered(lambda: accepts(SCALES)) == is_accepted


def test_code_is_refused_even_inside_a_storage(accepts, tmp_path):
    code = Reduced([os.mkdir, str(tmp_path / "ran")])
    storage = io.BytesIO()
    torch.save(code, storage)
    with accepting_delayed_scaling():
        assert not accepts(pickle.dumps(code))
        assert not accepts(pickle.dumps(Reduced([torch.storage._load_from_bytes, storage.getvalue()])))
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("position", range(5))
def test_code_is_refused_in_each_pickle_of_a_storage(accepts, tmp_path, position):
    _, (data,) = torch.ones(3).untyped_storage().__reduce__()
    file = io.BytesIO(data)
    for _ in range(position):
        list(pickletools.genops(file))
    code = pickle.dumps(Reduced([os.mkdir, str(tmp_path / "ran")]), protocol=2)
    with_code = data[: file.tell()] + code + data[file.tell() :]
    with accepting_delayed_scaling():
        assert accepts(pickle.dumps(Reduced([torch.storage._load_from_bytes, data])))
        assert not accepts(pickle.dumps(Reduced([torch.storage._load_from_bytes, with_code])))
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("value", ["__setstate__", None])
def test_a_storage_that_holds_another_value_or_is_cut_off_is_refused(accepts, value):
    _, (data,) = torch.ones(3).untyped_storage().__reduce__()
    file = io.BytesIO(data)
    for _ in range(3):
        list(pickletools.genops(file))
    header = data[: file.tell()]
    other = header + pickle.dumps(value, protocol=2) + pickle.dumps([], protocol=2)
    with accepting_delayed_scaling():
        assert not accepts(pickle.dumps(Reduced([torch.storage._load_from_bytes, other])))
        assert not accepts(pickle.dumps(Reduced([torch.storage._load_from_bytes, header])))


@pytest.mark.parametrize(("value", "is_accepted"), [("0", False), ("1", True)])
def test_the_users_value_holds(accepts, monkeypatch, value, is_accepted):
    monkeypatch.setenv(ALLOW_PICKLES, value)
    with accepting_delayed_scaling():
        assert accepts(SCALES) == is_accepted
