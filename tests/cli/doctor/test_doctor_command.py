"""`perdure doctor` on this machine: its lines, its exit code, and nothing left behind."""

from pathlib import Path

import pytest

from perdure.cli.doctor.doctor_command import check_directory, check_mount
from perdure.cli.main import main
from perdure.protocol.exit_codes import ExitCode


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_a_healthy_node_passes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code = main(["doctor"])
    *_, last = capsys.readouterr().out.splitlines()
    assert last.startswith("checked ")
    assert "ERROR" not in last
    assert code == ExitCode.COMPLETED
    assert list(tmp_path.iterdir()) == []


def test_all_problems_are_reported_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    tmp_path.chmod(0o777)
    monkeypatch.setenv("PERDURE_SOFT_TIMOUT", "3")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "=none0")
    assert main(["doctor", "--run-dir", str(tmp_path), "--nproc", "1000000000"]) == ExitCode.FAILED
    errors = [line for line in capsys.readouterr().out.splitlines() if line.startswith("ERROR")]
    said = ("did you mean PERDURE_SOFT_TIMEOUT?", "NCCL_SOCKET_IFNAME", "open files", "chmod go-w")
    assert [text for text in said if not any(text in line for line in errors)] == []


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("rw,hard,local_lock=none", ""),
        ("rw,flock", ""),
        ("rw,hard,local_lock=all", ""),
        ("rw,nolock", ""),
        ("rw,localflock", ""),
        ("rw,soft,local_lock=none", "mount it with `hard`"),
    ],
)
def test_options_of_a_mount(options: str, said: str) -> None:
    found = [diagnosis.text for diagnosis in check_mount(Path("/run"), frozenset(options.split(",")))]
    assert len(found) == bool(said)
    assert said in "".join(found)


def test_checking_a_directory_leaves_no_files(tmp_path: Path) -> None:
    assert [diagnosis for diagnosis in check_directory(tmp_path) if diagnosis.is_error] == []
    assert list(tmp_path.iterdir()) == []
