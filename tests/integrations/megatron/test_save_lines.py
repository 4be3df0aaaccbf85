"""When Megatron's lines about checkpoints are printed. test_bridge_guide.py compares them with Bridge's own."""

from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.checkpoints.megatron_writer import save_lines
from perdure.protocol.checkpoints import Resume, SaveId

SAVED = "  successfully saved checkpoint from iteration       4 to /save [ t 1/2, p 1/1 ]"
CONFIG = SimpleNamespace(
    checkpoint=SimpleNamespace(save="/save"),
    model=SimpleNamespace(tensor_model_parallel_size=2, pipeline_model_parallel_size=1),
)
ATTEMPT = 7


@pytest.fixture
def round(monkeypatch):
    round = SimpleNamespace(rank=0, attempt_id=ATTEMPT, resume=None)
    monkeypatch.setattr(save_lines, "current_round", lambda: round)
    monkeypatch.setattr(save_lines, "_reported_steps", set())
    return round


@pytest.mark.parametrize(
    ("attempt_id", "is_durable", "expected"), [(ATTEMPT, True, [SAVED]), (ATTEMPT, False, []), (ATTEMPT - 1, True, [])]
)
def test_a_commit_between_two_rounds_is_reported_once(round, capsys, attempt_id, is_durable, expected):
    round.resume = Resume(SaveId(4, attempt_id, 0), world_size=2, durable=is_durable)
    save_lines.SaveLines(round, CONFIG).on_resume()
    save_lines.SaveLines(round, CONFIG).on_resume()
    assert capsys.readouterr().out.splitlines() == expected
