"""Each program of `ordinary_programs.py` ends with the same bits under perdure's default settings as under torchrun."""

import os
import sys
from importlib import import_module
from pathlib import Path

import pytest

from ...warm import CHECKOUT, run_warm

HERE = Path(__file__).parent
with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(HERE)
    import_module("ordinary_programs")
    PROGRAMS = import_module("program_kit").PROGRAMS
ACCEPTED = [name for name, program in PROGRAMS.items() if program.refusal is None]
REFUSED = [name for name in PROGRAMS if name not in ACCEPTED]
CASES = [
    *((name, "killed") for name in ACCEPTED),
    *(pytest.param(name, None, marks=pytest.mark.release) for name in ACCEPTED),
]

pytestmark = pytest.mark.xdist_group("programs")  # the tests share one job of torchrun

SCRIPT = f"""
import os, sys, types
import perdure, torch.distributed as dist

sys.path.append({str(HERE)!r})
import ordinary_programs

dist.init_process_group("gloo")
ordinary_programs.run(os.environ["PROGRAM"], types.SimpleNamespace(steps=perdure.steps, epochs=perdure.epochs))
dist.barrier()
dist.destroy_process_group()
"""


def bits(folder, name):
    return [(folder / f"{name}.{rank}").read_text() for rank in range(2)]


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """Return a directory with the results of all programs under torchrun."""
    folder = tmp_path_factory.mktemp("torchrun")
    env = {"RESULTS": str(folder), "TMPDIR": str(folder), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    options = ["--nproc-per-node=2", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    command = [sys.executable, "-m", "torch.distributed.run", *options, HERE / "ordinary_programs.py", *PROGRAMS]
    finished = run_warm(command, env=os.environ | env)
    assert finished.returncode == 0, finished.stderr
    return folder


def start(launch, folder, name, *more_options):
    options = [f"--save={folder / 'save'}", "--save-interval=5", "--max-restarts=1", *more_options]
    return launch(SCRIPT, head="", nproc=2, agent_options=options, env={"PROGRAM": name, "RESULTS": str(folder)})


@pytest.mark.fault
@pytest.mark.parametrize(("name", "fault"), CASES)
def test_a_program_ends_with_the_bits_of_torchrun(reference, launch, tmp_path, name, fault):
    if fault is not None:
        (tmp_path / "fault").write_text(fault)
    job = start(launch, tmp_path, name)
    assert job.wait_end() == 0, job.output()
    assert len(job.log("recovered")) == int(fault is not None), job.output()
    assert bits(tmp_path, name) == bits(reference, name), job.output()
    assert "not serializable" not in job.output()
    if name.startswith("fsdp"):
        assert "differs between" not in job.output()


@pytest.mark.fault
@pytest.mark.parametrize("name", REFUSED)
def test_a_refused_program_gets_the_reason_without_a_restart(launch, tmp_path, name):
    job = start(launch, tmp_path, name)
    assert job.wait_end() != 0
    assert PROGRAMS[name].refusal in job.reason()
    assert not job.log("recovered")


@pytest.mark.fault
@pytest.mark.parametrize("name", ["fsdp1", "fsdp1_original_parameters"])
def test_fsdp1_with_standby_checkpoints_resumes_after_an_exception(reference, launch, tmp_path, name):
    """All shards survive, but a rescue would need their process group."""
    (tmp_path / "fault").write_text("raised")
    job = start(launch, tmp_path, name, "--standby-interval=2")
    assert job.wait_end() == 0, job.output()
    assert bits(tmp_path, name) == bits(reference, name)
    assert not job.log("rescue")


def test_the_manual_lists_the_programs():
    page = (CHECKOUT / "tests/tested.md").read_text()
    section = page.partition("\n## Ways to train\n")[2].partition("\n## ")[0]
    tables = [block.splitlines()[2:] for block in section.split("\n\n") if block.startswith("|")]
    accepted, refused = ([row.strip("| ").split(" | ") for row in rows] for rows in tables)
    listed = [(group, title) for group, titles in accepted for title in titles.split("; ")]
    assert listed == [(PROGRAMS[name].group, PROGRAMS[name].title) for name in ACCEPTED]
    assert [title for title, _ in refused] == [PROGRAMS[name].title for name in REFUSED]
