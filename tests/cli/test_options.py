"""Help formatting, and suggestions for misspelled options."""

import pytest

from perdure.cli.main import main
from perdure.cli.options import HELP_COLUMNS, nearest
from perdure.protocol.settings import KNOBS


@pytest.mark.parametrize(
    ("wrong", "meant"), [("soft_timout", "soft_timeout"), ("max_iteration", "max_iterations"), ("zzz", None)]
)
def test_a_misspelt_name_is_recognised(wrong: str, meant: str | None) -> None:
    assert nearest(wrong, KNOBS) == meant


@pytest.mark.parametrize("command", ["run", "controller", "inspect", "checkpoints"])
def test_the_help_width_is_limited(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    with pytest.raises(SystemExit):
        main([command, "--help-all" if command in ("run", "controller") else "--help"])
    assert max(map(len, capsys.readouterr().out.splitlines())) <= HELP_COLUMNS
