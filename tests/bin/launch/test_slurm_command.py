"""`perdure slurm`: options are written into the script, and errors are reported before anything is printed."""

from pathlib import Path

import pytest

from perdure.bin.main import main
from perdure.protocol.exit_codes import ExitCode


@pytest.fixture(autouse=True)
def _without_slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def test_reserves_are_extra_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    line = "slurm --nodes 4 --nproc 8 --reserves 1 --hard-timeout 100 --sbatch time=9:00 -- python t.py --lr 3"
    assert main(line.split()) == ExitCode.COMPLETED
    script, said = capsys.readouterr()
    lines = ("#SBATCH --nodes=5", "#SBATCH --time=9:00", "export PERDURE_ACTIVE_WORLD_SIZE=32")
    assert {*lines, "export PERDURE_HARD_TIMEOUT=100s"} <= set(script.splitlines())
    assert "set -- python t.py --lr 3\n" in script
    assert "the cluster's configuration was not checked: cannot run scontrol (No such file or directory)" in said


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("--nproc 8", "end the line with `-- python train.py ...`"),
        ("--reserves 1 --active-world-size 8 -- python t.py", "leave out one of the two"),
        ("--nodes 2 --active-world-size 8 -- python t.py", "lower active_world_size to 2 or less"),
        ("--soft-timeout 99 -- python t.py", "soft_timeout < hard_timeout"),
        ("--sbatch nodes=3 -- python t.py", "write --nodes N instead"),
        ("--sbatch signal=USR1@9 -- python t.py", "write --preempt-time TIME instead"),
    ],
)
def test_a_job_that_cannot_start_gets_no_script(line: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["slurm", *line.split()]) == ExitCode.USAGE
    script, error = capsys.readouterr()
    assert script == ""
    assert said in error


@pytest.mark.parametrize("line", ["--nodes 0 -- t", "--nproc x -- t", "--sbatch -p -- t", "--sbatch 8:00:00 -- t"])
def test_malformed_options_are_rejected(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["slurm", *line.split()])
    assert caught.value.code == ExitCode.USAGE
    assert capsys.readouterr().err.startswith("usage: perdure slurm [options] -- COMMAND\n")
