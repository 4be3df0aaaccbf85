"""What `perdure slurm` prints is the example script, except for the job's own choices."""

import difflib
import os
import re
import subprocess
from pathlib import Path

import pytest

from perdure.launchers.batch_script import EXAMPLE, JobRequest, batch_script

ROOT = Path(__file__).resolve().parents[2]
TEXT = EXAMPLE.read_text()


def changes(**request: object) -> list[str]:
    """The lines that differ from the example's, with + and -; those of its head are left out."""
    known = {"nodes": 4, "nproc": 2, "notice_s": 120, "program": ["python", "t.py"], "knobs": {}}
    script = batch_script(JobRequest(**{**known, **request}), TEXT)  # pyright: ignore[reportArgumentType]
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)
    return [
        line for line in difflib.ndiff(TEXT.split("\n"), script.split("\n")) if line[0] in "+-" and line[2:4] != "# "
    ]


def test_other_lines_of_the_example_are_unchanged() -> None:
    assert [line for line in changes() if line[0] == "-"] == [
        "- #",
        "- ranks_per_task=${RANKS_PER_TASK:-2} # the number of GPUs per node",
        "- [ $# -gt 0 ] || set -- python examples/train_gpt.py",
    ]


def test_the_request_appears_in_the_script() -> None:
    options = {"--time": "8:00:00", "--exclusive": "", "--cpus-per-task": "96", "--comment": 'a "b" #c'}
    chosen = {"nodes": 17, "nproc": 8, "notice_s": 90, "program": ["python", "-c", "a 'b"], "options": options}
    added = [line[2:] for line in changes(**chosen, knobs={"PERDURE_SAVE": "/a b"}) if line[0] == "+"]
    begin, end = added.index(""), added.index("done")
    assert added[:begin] + [line for line in added[end + 1 :] if line] == [
        "#SBATCH --nodes=17",
        "#SBATCH --cpus-per-task=96",
        "#SBATCH --signal=B:USR1@90",
        "#SBATCH --time=8:00:00",
        "#SBATCH --exclusive",
        r'#SBATCH --comment="a \"b\" #c"',
        "ranks_per_task=8 # the number of GPUs per node",
        "export PERDURE_CONFIG=/dev/null",
        "export PERDURE_SAVE='/a b'",
        """[ $# -gt 0 ] || set -- python -c 'a '"'"'b'""",
    ]


@pytest.mark.parametrize(("restarts", "failures", "code"), [(0, 1, 78), (1, 3, 0), (1, 1000, 92)])
def test_only_a_requeued_job_waits_for_its_run_directory(restarts, failures, code, tmp_path):
    start, _, _ = EXAMPLE.read_text().partition("decided()")
    outage = f'sleep() {{ ((++slept < {failures})) || rm "{tmp_path}/runs"; }}; slept=0'
    (tmp_path / "runs").touch()
    env = os.environ | {"PERDURE_RUN_DIR": f"{tmp_path}/runs/7", "SLURM_RESTART_COUNT": str(restarts)}
    done = subprocess.run(["bash", "-c", f"{outage}\n{start}"], env=env, capture_output=True, check=False)
    assert done.returncode == code
    assert (tmp_path / "runs/7/started").exists() == (code == 0)


def layout_of(request, **slurm):
    """Return the options with which the script of `request` starts its step, given Slurm's variables."""
    known = {"nodes": 3, "nproc": 8, "notice_s": 120, "program": ["t.py"], "knobs": {}}
    script = batch_script(JobRequest(**known | request), TEXT)
    section = re.search(r'^if \[ "\$\{SLURM_HET_SIZE.*?^fi\n', script, re.MULTILINE | re.DOTALL)[0]
    slurm = {"JOB_NUM_NODES": 3, "NTASKS_PER_NODE": 1, "CPUS_PER_TASK": 32} | slurm
    env = {"PATH": os.defpath} | {f"SLURM_{name}": str(value) for name, value in slurm.items()}
    return subprocess.check_output(["bash", "-uc", f'{section}echo "${{layout[@]}}"'], env=env, text=True).split()


@pytest.mark.parametrize(
    ("request_", "slurm", "cpus"),
    [
        ({}, {"JOB_CPUS_PER_NODE": "224(x3)"}, 224),
        ({"srun_options": ["--container-image=a"]}, {"JOB_CPUS_PER_NODE": "224(x2),96,1000"}, 96),
        ({}, {"JOB_CPUS_PER_NODE": "224,113(x2)", "NTASKS_PER_NODE": 2}, 56),
        ({}, {"JOB_CPUS_PER_NODE": "32(x3)"}, 32),
        ({}, {}, 32),
        ({"options": {"--cpus-per-task": "32"}}, {"JOB_CPUS_PER_NODE": "224(x3)"}, 32),
        ({"srun_options": ["--cpus-per-task=32"]}, {"JOB_CPUS_PER_NODE": "224(x3)"}, 32),
        ({"srun_options": ["--hint=nomultithread"]}, {"JOB_CPUS_PER_NODE": "224(x3)"}, 32),
        ({}, {"JOB_CPUS_PER_NODE": "224(x3)", "CPUS_PER_TASK": 48}, 48),  # from sbatch's command line
        ({}, {"JOB_CPUS_PER_NODE": "224(x3)", "HINT": "nomultithread"}, 32),
        ({}, {"JOB_CPUS_PER_NODE": "224(x3)", "THREADS_PER_CORE": 1}, 32),
    ],
)
def test_the_tasks_share_the_cpus_of_the_smallest_node_unless_the_user_has_set_a_number(request_, slurm, cpus):
    assert layout_of(request_, **slurm)[-1] == f"--cpus-per-task={cpus}"


def test_a_heterogeneous_job_gets_the_cpus_that_it_has_requested():
    assert layout_of({}, HET_SIZE=2, JOB_CPUS_PER_NODE="224(x3)") == ["--het-group=0-1"]
