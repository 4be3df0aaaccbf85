"""A record has no value of a secret variable, and the next job uses its own."""

import os
import pickle
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import perdure
from perdure import checkpoint_io

OLD = "hf_TheTokenOfTheFirstJob"
NEW = "hf_TheTokenOfTheSecondJob"

VALUES = {
    "string": lambda token: f"Bearer {token}",
    "bytes": lambda token: f"Bearer {token}".encode(),
    "dict": lambda token: {"Authorization": f"Bearer {token}", "uploads": 3},
    "tuple": lambda token: ("user", (token, 1)),
    "set": lambda token: {token, "other"},
    "object": lambda token: SimpleNamespace(urls=[f"https://me:{token}@host/{token}", "plain"], calls=2),
    "long list": lambda token: [*range(5000), token],
}


def entry_of(model):
    return perdure.exact_state(model=model)["perdure"]["changes"]


def saved_after(train, model, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", OLD)
    changes = entry_of(model)
    train(model)
    data = pickle.dumps(changes.state_dict())
    assert OLD[:12].encode() not in data
    return pickle.loads(data)


@pytest.mark.parametrize("value_of", VALUES.values(), ids=VALUES)
def test_an_attribute_from_the_first_use_gets_the_next_jobs_token(value_of, monkeypatch):
    saved = saved_after(lambda model: setattr(model, "client", value_of(OLD)), nn.Dropout(), monkeypatch)
    monkeypatch.setenv("HF_TOKEN", NEW)
    model = nn.Dropout()
    entry_of(model).load_state_dict(saved)
    assert model.client == value_of(NEW)


def built(token):
    model = nn.Dropout()
    model.log = [token]
    model.token = token
    return model


def test_a_job_without_the_variable_keeps_its_string_and_gets_the_rest(monkeypatch):
    def train(model):
        model.log.append("step 1")
        model.token = [os.environ["HF_TOKEN"]]

    saved = saved_after(train, built(OLD), monkeypatch)
    monkeypatch.delenv("HF_TOKEN")
    model = built("a token from a file")
    entry_of(model).load_state_dict(saved)
    assert model.log == ["a token from a file", "step 1"]


def test_a_short_value_and_an_existing_path_are_restored(monkeypatch, tmp_path):
    monkeypatch.setenv("SORT_KEY", "length")
    monkeypatch.setenv("SSH_KEY", str(tmp_path))
    text = f"sorted by length in {tmp_path}"
    saved = saved_after(lambda model: setattr(model, "note", text), nn.Dropout(), monkeypatch)
    monkeypatch.setenv("SORT_KEY", "other")
    monkeypatch.setenv("SSH_KEY", "/")
    model = nn.Dropout()
    entry_of(model).load_state_dict(saved)
    assert model.note == text


def test_a_key_that_is_added_to_a_dict_of_the_set_up(monkeypatch):
    def with_counts():
        model = nn.Dropout()
        model.counts = {"a": 1}
        return model

    def train(model):
        model.counts[OLD] = 2
        model.counts["a"] = model.counts.pop("a")

    saved = saved_after(train, with_counts(), monkeypatch)
    monkeypatch.setenv("HF_TOKEN", NEW)
    model = with_counts()
    entry_of(model).load_state_dict(saved)
    assert list(model.counts.items()) == [(NEW, 2), ("a", 1)]


@dataclass
class Client:
    token: str
    headers: dict
    scale: object


@pytest.mark.parametrize("has_variable", [True, False])
@pytest.mark.parametrize("scale", [1.0, torch.ones(2)], ids=["pickled whole", "with a tensor"])
def test_a_passed_object_keeps_the_next_jobs_token_and_gets_the_rest(scale, has_variable, monkeypatch, tmp_path):
    def options(token, calls):
        return Client(token=token, headers={"key": f"Bearer {token}".encode(), "calls": calls}, scale=scale * calls)

    monkeypatch.setenv("HF_TOKEN", OLD)
    checkpoint_io.save({"args": options(OLD, 3)}, checkpoint_id=tmp_path)
    assert not any(OLD.encode() in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    monkeypatch.delenv("HF_TOKEN")
    if has_variable:
        monkeypatch.setenv("HF_TOKEN", NEW)
    args = options(NEW, 0)
    checkpoint_io.load(tmp_path, {"args": args}, trust=True)
    assert repr(args) == repr(options(NEW, 3))
