"""Jobs submitted with the NeMo-Run and submitit examples recover in process."""

import re
from pathlib import Path

import pytest

from .harness import ROOT, SlurmJob

TRAINER = """
import os, perdure

@perdure.resilient
def train(round):
    for step in range(3):
        round.ping(step)
    if round.index == 0 and round.rank == 1:
        raise ValueError("once")
    return round.index

print(f"rank of process {os.getpid()} was in round {train()}\\n", end="", flush=True)
"""


@pytest.mark.parametrize(
    ("package", "command", "found"),
    [("nemo_run", (), r"Job id: (\d+)"), ("submitit", ("python",), r"job (\d+);")],
)
def test_a_job_of_another_tool_recovers_in_place(
    run_with_launcher, tmp_path: Path, package: str, command: tuple[str, ...], found: str
) -> None:
    trainer = tmp_path / "trainer.py"
    trainer.write_text(TRAINER)
    example = ROOT / "examples" / "slurm" / f"submit_with_{package}.py"
    output = run_with_launcher(package, example, "--nodes=2", "--nproc=2", "--", *command, trainer, folder=tmp_path)
    (number,) = re.findall(found, output)
    job = SlurmJob(tmp_path)
    job.id = number
    try:
        assert job.wait_end() == ("COMPLETED", "0:0")
    finally:
        job.clean_up()
    printed = "".join(path.read_text() for path in tmp_path.rglob("*.out"))
    assert len(set(re.findall(r"rank of process (\d+) was in round 1", printed))) == 4, printed
    (log,) = tmp_path.rglob("perdure.log")
    assert "RECOVERED" in log.read_text()
