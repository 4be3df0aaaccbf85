"""A record has no value of a secret variable, and the next job uses its own."""

import os
import pickle
from types import SimpleNamespace

import pytest
from torch import nn

import perdure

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
