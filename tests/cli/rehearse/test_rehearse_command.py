"""Command lines with which a rehearsal does not start."""

import pytest

from perdure.cli.main import main


@pytest.mark.parametrize(
    ("words", "fix"),
    [
        ("", "a command is required"),
        ("--steps 2 plain.py", "--steps 3 or more"),
        ("-- python missing.py", "does not exist"),
        ("-- python plain.py", "perdure.resilient"),
        ("-- torchrun plain.py", "remove torchrun"),
    ],
)
def test_errors_name_the_fix(tmp_path, monkeypatch, capsys, words, fix):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plain.py").write_text("print()")
    assert main(["rehearse", *words.split()]) == 78
    assert fix in capsys.readouterr().err
