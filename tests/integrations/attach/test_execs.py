"""A call of exec that would end a rank's runtime."""

import pytest

import perdure
from perdure.integrations.attach.execs import Exec, refuse_in_round


def test_an_exec_inside_a_round_fails_without_a_restart(monkeypatch):
    reasons = []
    monkeypatch.setattr(perdure, "forbid_restart", reasons.append)
    with pytest.raises(RuntimeError, match="upload 'my model'") as raised:
        refuse_in_round(Exec("upload", ["upload", "my model"], None))
    assert reasons == [str(raised.value)]
