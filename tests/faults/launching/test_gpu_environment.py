"""The environment of ranks on a machine whose /dev lists two GPUs. The ranks themselves use no GPU."""

import os
import sys

import pytest

from ...mentions import Mentions
from ..harness import SCRIPT

MODE, NVLS = "TORCH_NCCL_ASYNC_ERROR_HANDLING", "NCCL_NVLS_ENABLE"

WITH_GPUS = [
    sys.executable,
    "-c",
    """
import os, sys
listdir = os.listdir
os.listdir = lambda path=".": [*listdir(path), "nvidia0", "nvidia1"] if path == "/dev" else listdir(path)
for name in [name for name in os.environ if "NCCL" in name or name == "CUDA_VISIBLE_DEVICES"]:
    del os.environ[name]
os.environ.update(pair.split("=") for pair in os.environ.pop("USER_SETS", "").split())
from perdure.cli.main import main
del sys.argv[0]
sys.exit(main())
""",
]
NCCL = "{name: value for name, value in os.environ.items() if 'NCCL' in name}"
RESILIENT = f"run(enter=lambda round: emit('has', round, nccl={NCCL}))"


@pytest.mark.parametrize("guess", [None, ["--plain"]], ids=["recognised", "taken for an unmodified script"])
def test_a_resilient_job_gets_the_defaults_in_every_process(launch, guess):
    source = f"import perdure; perdure.resilient\n{RESILIENT}"
    job = launch(
        source,
        nproc=2,
        prefix=WITH_GPUS,
        agent_options=guess and [*guess, "--granularity=rank"],
        env={"USER_SETS": f"{MODE}=1"},
    )
    first = job.wait_round(0, "has")
    job.kill(first[1])
    second = job.wait_round(1, "has")
    assert job.finish() == 0
    (line,) = job.log("environment")
    assert f"replaces {MODE}=1" in line["text"]
    for each in (*first.values(), *second.values()):
        assert (each.more["nccl"][MODE], each.more["nccl"][NVLS]) == ("0", "0")
        assert {f"{name}={value}" for name, value in each.more["nccl"].items()} <= set(
            line["text"].partition(";")[0].split()
        )
    assert job.log("gpus") == []


def test_nvls_stays_on_in_all_processes_if_the_first_function_has_had_it(launch):
    """As in a script that calls Megatron's `pretrain` twice. NCCL would not notice a change in a survivor."""
    first_function = "from perdure.worker_runtime.rank.entry import restartable\nrestartable(lambda round: None)()"
    job = launch(f"import perdure; perdure.resilient\n{first_function}\n{RESILIENT}", nproc=2, prefix=WITH_GPUS)
    first = job.wait_round(1, "has")
    job.kill(first[1])
    second = job.wait_round(2, "has")
    assert job.finish() == 0
    assert first[0].key == second[0].key
    for event in (*first.values(), *second.values()):
        assert NVLS not in event.more["nccl"]


@pytest.mark.parametrize(("sets", "has"), [("", {MODE: "1"}), (f"{MODE}=3 {NVLS}=1", {MODE: "3", NVLS: "1"})])
def test_an_unmodified_script_gets_what_torchrun_gives(launch, sets, has):
    job = launch(f"emit('has', nccl={NCCL})", head=SCRIPT, nproc=2, prefix=WITH_GPUS, env={"USER_SETS": sets})
    assert job.wait_end() == 0
    assert [each.more["nccl"] for each in job.events("has")] == [has, has]
    assert job.log("environment") == []


def test_a_cpu_job_with_more_ranks_than_gpus_runs_with_a_warning(launch):
    job = launch(nproc=3, prefix=WITH_GPUS)
    assert len(job.wait_round(0)) == 3
    assert job.finish() == 0
    (line,) = job.log("gpus")
    assert "--nproc 3 is more than the 2 visible GPUs" in line["text"]


def test_ranks_with_gpus_that_share_one_cpu_get_a_warning(launch):
    one_cpu = ["taskset", "--cpu-list", str(min(os.sched_getaffinity(0)))]
    job = launch(nproc=2, prefix=[*one_cpu, *WITH_GPUS])
    job.wait_round(0)
    assert job.finish() == 0
    assert [line["text"] for line in job.log("allocation")] == [Mentions("1 CPU", "2 ranks", "--cpus-per-task")]
